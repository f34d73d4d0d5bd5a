//! Derives from the disks' record of damage which corruption the leader must report, and which it may report.

use crate::sim::Sim;
use crate::sim::metad::replicas_of;
use crate::stamp::HEAD;
use control_state::Volume;
use shardmap::units::{Generation, Lba, Nsid, ReplicaId, VolumeId};
use store::Store;

impl Sim {
    /// Returns whether a slice's own copy is damaged, and neither a crash nor a missing checksum can hide that.
    pub(super) fn is_provably_corrupt(
        &self,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let has_checksum = |it: &Store| {
            it.generation_that_wrote(nsid, Lba(block), generation)
                .is_some()
                && it.known_checksum(nsid, Lba(block), generation).is_some()
        };
        self.copy_of(slice, block, generation).is_some_and(|copy| {
            self.is_damaged(copy)
                && self.is_settled(copy)
                && !self.may_lack_checksum(copy)
                && self.with_store(store.real_id(), has_checksum) == Some(true)
        })
    }

    /// Returns whether a store refused to read a block before `before_ns` that is still corrupt there, and good on
    /// another member.
    pub(crate) fn has_refused_block(
        &self,
        volume: &Volume,
        store: ReplicaId,
        before_ns: u64,
    ) -> bool {
        // The writes of an unfinished rollback may have reached only some members, and will be repeated.
        let acknowledged = volume.rollback.map_or(HEAD, |it| it.before);
        let mut refused = self.disk(self.bay_of(store)).ledger.refused_ns.iter();
        refused.any(|(&(nsid, block), &at_ns)| {
            let slice = (store, nsid);
            at_ns < before_ns
                && volume
                    .slices_by_slot()
                    .any(|(_, store, nsid)| (store, nsid) == slice)
                && block < volume.map.size_blocks
                && self.is_provably_corrupt(slice, block, HEAD)
                && self
                    .copy_of(slice, block, HEAD)
                    .is_some_and(|copy| self.history_of(copy).written_ns < at_ns)
                && replicas_of(volume, block).any(|other| {
                    self.good_copy(volume, other, (block, acknowledged), at_ns)
                        .is_some()
                })
        })
    }

    /// Returns whether a slice has a bad copy of a block, or inherits one. Its store knows the parent, because a
    /// flatten can end there later than in metad.
    fn reads_bad_copy(
        &self,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let inherited_from = |it: &Store| {
            let is_own = it
                .generation_that_wrote(nsid, Lba(block), generation)
                .is_some();
            it.slice(nsid)?.spec.parent.filter(|_| !is_own)
        };
        match self.with_store(store.real_id(), inherited_from).flatten() {
            Some(parent) => self.reads_bad_copy((store, parent.nsid), block, parent.generation),
            None => self.has_bad_copy(slice, block, generation),
        }
    }

    /// Returns whether corruption must make a volume degraded after a scrub. storaged's findings count only if the
    /// volume has a bad copy that a store cannot be required to detect.
    pub(crate) fn has_reportable_corruption(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        let is_reported = self.storaged_reports_corruption(id);
        if !is_reported
            && !volume
                .isr
                .iter()
                .any(|store| self.has_had_damage(self.bay_of(*store)))
        {
            return false;
        }
        let is_corrupt = |slice, block, generation| match is_reported {
            true => {
                self.reads_bad_copy(slice, block, generation)
                    || self.has_failed_in_chain(volume, slice, block, generation) == Ok(true)
            }
            false => self.is_provably_corrupt(slice, block, generation),
        };
        let blocks = self.touched_blocks(id);
        let mut generations = volume.generations().snapshots.into_keys().chain([HEAD]);
        generations.any(|generation| {
            blocks.iter().any(|&block| {
                replicas_of(volume, block).any(|slice| {
                    volume.isr.contains(&slice.0) && is_corrupt(slice, block, generation)
                })
            })
        })
    }
}
