//! Checks that a device fails with lost data only for a cause that the simulator has itself produced.
//!
//! A crash of the stores is no such cause, because the host sends its unflushed writes again (rule L6).

use crate::sim::Sim;
use shardmap::units::{ReplicaId, ShardIndex, VolumeId};
use std::collections::BTreeSet;
use volume::VolumeStatus;

/// What the simulator knows about the device that a client serves.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceOrigin {
    /// When the volume was first granted for this device.
    pub(crate) since_ns: u64,
    /// The device has outlived an earlier client, and with it that client's retained writes.
    pub(crate) is_takeover: bool,
}

impl Sim {
    /// Checks the failure of a device on a host.
    pub(crate) fn check_data_was_lost(&mut self, index: usize, volume: VolumeId) {
        let host = &self.hosts[index];
        let origin = host.origins.get(&volume).copied().unwrap_or_default();
        let status = host.status(volume);
        self.check_cause_of_loss(&format!("host {index}"), volume, origin, status);
    }

    /// Checks that every in-sync store of some shard has lost writes that the client cannot send again. The in-sync
    /// set is the client's. If the client has already closed the volume, it is the last that metad has verified.
    pub(crate) fn check_cause_of_loss(
        &mut self,
        client: &str,
        id: VolumeId,
        origin: DeviceOrigin,
        status: Option<VolumeStatus>,
    ) {
        let Some(record) = self.last_verified_record(id) else {
            return; // the volume was deleted with its slices
        };
        let isr = record.isr.clone();
        // A flush of the application covers the writes of the earlier client.
        let has_flushed = status.as_ref().is_some_and(|it| it.counters.flushes > 0);
        let lacks_writes = origin.is_takeover && !has_flushed;
        let isr = status.map_or(isr, |it| it.isr);
        let origin = DeviceOrigin {
            is_takeover: lacks_writes,
            ..origin
        };
        if !self.has_lost_a_shard(id, &isr, origin) {
            self.fail(format!(
                "{client}: the device of {id} failed with a data loss, but a store of each shard in {isr:?} has the \
                 data or could be sent it again"
            ));
        }
    }

    /// Returns whether all of these stores of some shard have lost their disks' history, or have lost their caches
    /// while the client did not retain every unflushed write.
    pub(crate) fn has_lost_a_shard(
        &self,
        volume: VolumeId,
        isr: &BTreeSet<ReplicaId>,
        origin: DeviceOrigin,
    ) -> bool {
        let can_resend = self.plan.options.resend_bytes_max > 0 && !origin.is_takeover;
        let is_since = |at_ns: Option<u64>| at_ns.is_some_and(|at| at >= origin.since_ns);
        let has_lost = |store: ReplicaId| {
            self.find_bay(store.real_id()).is_none_or(|bay| {
                let disk = self.disk(bay);
                is_since(disk.history_lost_at_ns) || !can_resend && is_since(disk.lost_at_ns)
            })
        };
        let map = &self.metad.state.volumes[&volume].map;
        let mut shards = (0..map.shard_count()).map(ShardIndex);
        shards.any(|shard| {
            map.stores_of(shard)
                .filter(|s| isr.contains(s))
                .all(has_lost)
        })
    }
}
