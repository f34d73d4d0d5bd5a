//! Checks the failed reads of additional volumes (*neighbours*), which may be in an instant restore or have 512-byte
//! sectors.

use super::state::SplitRead;
use crate::sim::Sim;
use crate::sim::metad::replicas_of;
use crate::sim::workload::{InFlight, Kind};
use crate::stamp::HEAD;
use shardmap::units::{Nsid, ReplicaId, VolumeId};
use std::ops::Range;
use volume::VolumeStatus;
use volume::limits::RESTORE_TIMEOUT_MS;

/// Returns the blocks that a request touches, if a block has `unit` sectors.
const fn blocks_of(op: &InFlight, unit: u64) -> Range<u64> {
    op.start / unit..op.end.div_ceil(unit)
}

impl Sim {
    /// Records the membership for a new request, if it is a read that consists of several parts.
    pub(super) fn track_split_reads(&mut self, volume: VolumeId, id: u64, op: &InFlight) {
        let unit = self.neighbours.units_per_block();
        let is_aligned = op.start.is_multiple_of(unit) && op.end.is_multiple_of(unit);
        if op.kind != Kind::Read || is_aligned || blocks_of(op, unit).count() == 1 {
            return;
        }
        let served = self.neighbours.all[&volume].served;
        let status = served.and_then(|it| self.hosts[it.host].status(volume));
        let neighbour = self.neighbour(volume);
        neighbour
            .split_reads
            .retain(|id, _| neighbour.ops.contains_key(id));
        if let Some(VolumeStatus { seq, isr, .. }) = status {
            neighbour.split_reads.insert(id, SplitRead { seq, isr });
        }
    }

    /// Checks a read that has failed with a medium error.
    pub(super) fn check_failed_neighbour_read(
        &mut self,
        id: VolumeId,
        read: &InFlight,
        split: Option<&SplitRead>,
    ) {
        let Some(served) = self.neighbours.all[&id].served else {
            return;
        };
        let blocks = blocks_of(read, self.neighbours.units_per_block());
        let mut status = self.hosts[served.host].status(id);
        if let Some((status, split)) = status.as_mut().zip(split) {
            self.omit_joined_members(id, status, split, read.issued_ns);
        }
        let is_voting = status
            .as_ref()
            .is_some_and(|it| it.regions_to_reconcile > 0);
        let waited_ns = self.elapsed_on_host_ns(served.host, read.issued_ns);
        let explains_error =
            |block| self.has_waited_for_restore(id, block, read.issued_ns, is_voting);
        if waited_ns < RESTORE_TIMEOUT_MS * 1_000_000 || !blocks.clone().any(explains_error) {
            self.check_failed_read(id, status, blocks, read.issued_ns);
        }
    }

    /// Omits the members that may have joined after one part of a read had failed. A store that has left and joined
    /// again has a new session.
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
            if !read.isr.contains(&store)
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
