//! Accepts the error of a request only if the simulator knows a cause for it.

use crate::sim::Sim;
use crate::sim::guest::GUEST_DISK;
use crate::sim::in_flight::{InFlight, Issuer, Kind, Target};
use crate::sim::metad::{VOLUME, replicas_of};
use crate::stamp::HEAD;
use shardmap::units::{MembershipSeq, Nsid, ReplicaId, VolumeId};
use slice::StoreSpace;
use std::collections::BTreeSet;
use std::ops::Range;
use volume::limits::RESTORE_TIMEOUT_MS;
use volume::{HostFault, VolumeStatus};

/// The client's membership at the start of a request whose parts read separately.
#[derive(Debug)]
pub(crate) struct SplitRead {
    seq: MembershipSeq,
    /// The members whose removal the client had not requested (rule D3).
    read_set: BTreeSet<ReplicaId>,
}

impl Sim {
    /// Returns the blocks that a request touches.
    fn blocks_of(&self, volume: VolumeId, op: &InFlight) -> Range<u64> {
        let unit = self.units_per_block(volume);
        op.start / unit..op.end.div_ceil(unit)
    }

    /// Returns whether a request covers only a part of some block, which the client then reads.
    fn is_partial(&self, volume: VolumeId, op: &InFlight) -> bool {
        let unit = self.units_per_block(volume);
        !op.start.is_multiple_of(unit) || !op.end.is_multiple_of(unit)
    }

    fn client_status(&self, target: Target) -> Option<VolumeStatus> {
        match target.issuer {
            Issuer::Host(host) => self.hosts[host].status(target.volume),
            Issuer::Visitor => self.visitor_status(),
        }
    }

    /// Records the membership for a new request, if it consists of several parts.
    pub(super) fn track_split_read(&mut self, target: Target, id: u64, op: &InFlight) {
        if self.is_partial(target.volume, op)
            && self.blocks_of(target.volume, op).count() > 1
            && let Some(status) = self.client_status(target)
        {
            let (seq, mut read_set) = (status.seq, status.isr);
            read_set.retain(|store| {
                !status
                    .stores
                    .get(store)
                    .is_some_and(|it| it.removal_requested)
            });
            self.split_reads.insert(id, SplitRead { seq, read_set });
        }
    }

    /// Logs the result of a request, and checks the cause of an error. The reads of a client that is not `current` may
    /// fail beside a good copy, because it does not know the in-sync set.
    pub(crate) fn check_result(
        &mut self,
        target: Target,
        (id, op): (u64, &InFlight),
        result: Result<(), HostFault>,
        is_current: bool,
    ) {
        let (Target { volume, issuer }, split) = (target, self.split_reads.remove(&id));
        self.log(format_args!("{issuer:?}: #{id} {result:?}"));
        let Err(fault) = result else { return };
        let is_explained = match (fault, op.kind) {
            (HostFault::Failed, _) => {
                self.has_device_failed(target) || self.is_removing_refused_device(target)
            }
            (HostFault::NotAttached, _) => self.is_detaching(target),
            (HostFault::Range | HostFault::ReadOnly, _)
            | (_, Kind::Flush)
            | (HostFault::NoSpace, Kind::Read) => false,
            (HostFault::NoSpace, _) => {
                op.found_full_store || self.any_replica(volume, op, |slice| self.may_be_full(slice))
            }
            (HostFault::Medium, Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard)
                if self.any_replica(volume, op, |(store, _)| {
                    self.has_failed_io_since(store, op.issued_ns)
                }) =>
            {
                true
            }
            // A partial write reads its block, and a zeroing may wait for a vote.
            (HostFault::Medium, _) => {
                let reads = !matches!(op.kind, Kind::Write { .. }) || self.is_partial(volume, op);
                if reads && is_current {
                    self.check_unreadable(target, op, split.as_ref());
                }
                reads
            }
        };
        if !is_explained {
            self.fail(format!(
                "{issuer:?}: #{id} {:?} of {volume} fails without a cause: {fault}",
                op.kind
            ));
        }
    }

    /// The cause of a device's failure is checked when the device fails.
    fn has_device_failed(&self, Target { volume, issuer }: Target) -> bool {
        match (issuer, volume) {
            (Issuer::Visitor, _) => false, // the visit ends with its device
            (Issuer::Host(host), VOLUME) => self.hosts[host].failed,
            (Issuer::Host(host), GUEST_DISK) => self.hosts[host].guest_device.borrow().has_failed,
            (Issuer::Host(_), _) => !self.neighbours.is_served(volume),
        }
    }

    /// Returns whether a host removes a device that it could not reclaim. Requests that have waited for the reclaim then
    /// fail. The cause of the refusal is checked when it arrives.
    fn is_removing_refused_device(&self, Target { volume, issuer }: Target) -> bool {
        let Issuer::Host(host) = issuer else {
            return false;
        };
        let host = &self.hosts[host];
        volume == VOLUME && host.open_device.is_refused && host.detaching_since_ns.is_some()
    }

    /// The guest keeps its device open, and the visitor detaches only after its last request.
    fn is_detaching(&self, target: Target) -> bool {
        match (target.issuer, target.volume) {
            (Issuer::Visitor, _) => false,
            (Issuer::Host(_), GUEST_DISK) => self.has_device_failed(target),
            (Issuer::Host(host), volume) => self.hosts[host].detaching.contains(&volume),
        }
    }

    fn any_replica(
        &self,
        id: VolumeId,
        op: &InFlight,
        matches: impl Fn((ReplicaId, Nsid)) -> bool,
    ) -> bool {
        let Some(volume) = self.metad.state.volumes.get(&id) else {
            return true; // it was deleted, or a restored metad has not adopted it yet
        };
        let blocks = self.blocks_of(id, op);
        let shard_blocks = u64::from(volume.map.shape.shard_blocks);
        let shards = blocks.start / shard_blocks..blocks.end.div_ceil(shard_blocks);
        let mut replicas = shards.flat_map(|shard| replicas_of(volume, shard * shard_blocks));
        replicas.any(matches)
    }

    /// Returns whether a running store lacks space for a request. It may have some again when the error arrives.
    pub(super) fn has_full_store(&self, volume: VolumeId, op: &InFlight) -> bool {
        self.any_replica(volume, op, |(store, nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid));
            slice
                .flatten()
                .is_some_and(|it| it.space != StoreSpace::Ample)
        })
    }

    /// Checks the stores when a write of the main volume is refused, because space may return after its last retry.
    pub(super) fn on_wait_for_space(&mut self, host: usize, id: u64) {
        self.write_log.issued_again(id);
        let op = self.hosts[host].ops.get(&id);
        if op.is_some_and(|op| self.has_full_store(VOLUME, op)) {
            let op = self.hosts[host].ops.get_mut(&id).expect("just seen");
            op.found_full_store = true;
        }
    }

    fn may_be_full(&self, (store, nsid): (ReplicaId, Nsid)) -> bool {
        let slice = self.with_store(store.real_id(), |it| it.slice(nsid));
        slice.is_none_or(|slice| slice.is_some_and(|it| it.space != StoreSpace::Ample))
    }

    /// A failed read counts too, because a store may have to read before it writes.
    fn has_failed_io_since(&self, store: ReplicaId, since_ns: u64) -> bool {
        let disk = self.medium(self.bay_of(store));
        disk.write_failed_ns().max(disk.read_failed_ns(0..u64::MAX)) >= Some(since_ns)
    }

    /// Checks that some block of a request had no good copy, or was not restored in time.
    fn check_unreadable(&mut self, target: Target, read: &InFlight, split: Option<&SplitRead>) {
        let (id, blocks) = (target.volume, self.blocks_of(target.volume, read));
        let mut status = self.client_status(target);
        if let Some((status, split)) = status.as_mut().zip(split) {
            self.omit_joined_members(id, status, split, read.issued_ns);
        }
        let is_voting = status
            .as_ref()
            .is_some_and(|it| it.regions_to_reconcile > 0);
        let has_timed_out = matches!(target.issuer, Issuer::Host(host)
            if self.elapsed_on_host_ns(host, read.issued_ns) >= RESTORE_TIMEOUT_MS * 1_000_000);
        let explains_error =
            |block| self.has_waited_for_restore(id, block, read.issued_ns, is_voting);
        if !has_timed_out || !blocks.clone().any(explains_error) {
            self.check_failed_read(id, status, blocks, read.issued_ns);
        }
    }

    /// Omits the members that may have joined the read set after one part of a read had failed. A store that has left
    /// and joined again has a new session.
    fn omit_joined_members(
        &self,
        id: VolumeId,
        status: &mut VolumeStatus,
        read: &SplitRead,
        issued_ns: u64,
    ) {
        let volume = self.metad.state.volumes.get(&id);
        let Some(volume) = volume.filter(|_| status.seq != read.seq) else {
            return;
        };
        for (_, store, nsid) in volume.slices_by_slot() {
            if !read.read_set.contains(&store)
                || self.corruption.answers.was_opened_since(nsid, issued_ns)
            {
                status.stores.remove(&store);
            }
        }
    }

    /// Returns whether a read has waited for a restore: of this block, or of those that a vote needs.
    fn has_waited_for_restore(
        &self,
        id: VolumeId,
        block: u64,
        issued_ns: u64,
        is_voting: bool,
    ) -> bool {
        let Some(volume) = self.metad.state.volumes.get(&id) else {
            return false;
        };
        let was_restoring = |(_, nsid): &(ReplicaId, Nsid)| {
            self.corruption
                .answers
                .was_restoring_since(*nsid, issued_ns)
        };
        let lacked_block = |slice| {
            let copy = self.copy_of(slice, block, HEAD);
            copy.is_none_or(|it| {
                self.medium(it.bay).history(it.offset_bytes).written_ns >= issued_ns
            })
        };
        replicas_of(volume, block)
            .filter(was_restoring)
            .any(|slice| is_voting || lacked_block(slice))
    }
}
