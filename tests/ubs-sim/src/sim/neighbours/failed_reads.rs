//! Checks the failed reads of additional volumes (*neighbours*), which may be in an instant restore or have 512-byte
//! sectors.

use super::state::SplitRead;
use crate::sim::Sim;
use crate::sim::metad::replicas_of;
use crate::sim::workload::{InFlight, Kind};
use crate::stamp::HEAD;
use shardmap::units::{Nsid, ReplicaId, VolumeId};
use std::ops::Range;
use volume::limits::RESTORE_TIMEOUT_MS;

/// Returns the blocks that a request touches, if a block has `unit` sectors.
const fn blocks_of(op: &InFlight, unit: u64) -> Range<u64> {
    op.start / unit..op.end.div_ceil(unit)
}

const fn is_write(op: &InFlight) -> bool {
    !matches!(op.kind, Kind::Read | Kind::Flush)
}

impl Sim {
    /// Records what a new request means for the reads that consist of several parts.
    pub(super) fn track_split_reads(&mut self, volume: VolumeId, id: u64, op: &InFlight) {
        let unit = self.neighbours.units_per_block();
        let neighbour = self.neighbour(volume);
        neighbour
            .split_reads
            .retain(|id, _| neighbour.ops.contains_key(id));
        if is_write(op) {
            neighbour
                .split_reads
                .values_mut()
                .for_each(|read| read.writes.push(*op));
        }
        let is_aligned = op.start.is_multiple_of(unit) && op.end.is_multiple_of(unit);
        if op.kind != Kind::Read || is_aligned || blocks_of(op, unit).count() == 1 {
            return;
        }
        let writes = neighbour.ops.values().copied().filter(is_write).collect();
        let is_bad = |block: &u64| {
            self.metad.state.volumes.get(&volume).is_none_or(|it| {
                !replicas_of(it, *block)
                    .all(|slice| self.can_serve(it, slice, *block, op.issued_ns))
            })
        };
        let read = SplitRead {
            bad_blocks: blocks_of(op, unit).filter(is_bad).collect(),
            faults: self.faults_and_torn_writes(),
            writes,
        };
        self.neighbour(volume).split_reads.insert(id, read);
    }

    fn faults_and_torn_writes(&self) -> u64 {
        let torn = self
            .bays()
            .into_iter()
            .map(|bay| self.medium(bay).counters().torn_writes);
        self.faults_count + torn.sum::<u64>()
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
        let status = self.hosts[served.host].status(id);
        let is_voting = status
            .as_ref()
            .is_some_and(|it| it.regions_to_reconcile > 0);
        let explains_error = |block| {
            split.is_some_and(|split| self.was_bad_until_replaced(split, block))
                || self.has_restore_timed_out(id, block, read.issued_ns, is_voting)
        };
        if !blocks.clone().any(explains_error) {
            self.check_failed_read(id, status, blocks, read.issued_ns);
        }
    }

    /// Returns whether a block was replaced during a read, and may have been bad before: from the start, through a new
    /// fault, or through the failure of another write.
    fn was_bad_until_replaced(&self, read: &SplitRead, block: u64) -> bool {
        let unit = self.neighbours.units_per_block();
        let replaces = |op: &InFlight| op.start <= block * unit && (block + 1) * unit <= op.end;
        let writes = read
            .writes
            .iter()
            .filter(|op| blocks_of(op, unit).contains(&block));
        writes.clone().any(replaces)
            && (read.bad_blocks.contains(&block)
                || read.faults != self.faults_and_torn_writes()
                || writes.count() > 1)
    }

    /// Returns whether a read has waited as long as it may for a restore: of this block, or of those that a vote needs.
    fn has_restore_timed_out(
        &self,
        id: VolumeId,
        block: u64,
        issued_ns: u64,
        is_voting: bool,
    ) -> bool {
        let Some(volume) = self.metad.state.volumes.get(&id) else {
            return false;
        };
        let is_restoring = |(store, nsid): &(ReplicaId, Nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(*nsid));
            slice.flatten().is_some_and(|it| it.spec.restoring)
        };
        let lacked_block = |slice| {
            let copy = self.copy_of(slice, block, HEAD);
            copy.is_none_or(|it| {
                self.medium(it.bay).history(it.offset_bytes).written_ns >= issued_ns
            })
        };
        self.world.now_ns() - issued_ns >= RESTORE_TIMEOUT_MS * 1_000_000
            && replicas_of(volume, block)
                .filter(is_restoring)
                .any(|slice| is_voting || lacked_block(slice))
    }
}
