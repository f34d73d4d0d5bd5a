//! Corrects a volume's size after metad is restored from a metadata backup. The volume may have grown since that
//! backup, so its size is taken from its replicas on the stores (rule T12).
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use crate::apply::Step;
use crate::apply::volume::check_size;
use crate::command::Change;
use crate::limits::VOLUME_BYTES_MAX;
use crate::query::bytes_at;
use crate::refusal::Refusal;
use shardmap::units::{BLOCK_BYTES, VolumeId};

/// Refuses a size that no volume can have.
pub(super) fn check(name: &str, size_blocks: u64) -> Result<(), Refusal> {
    let too_large = VOLUME_BYTES_MAX / u64::from(BLOCK_BYTES) + 1;
    check_size(name, size_blocks.min(too_large) * u64::from(BLOCK_BYTES))
}

impl Step<'_> {
    /// Grows the volume to `found_blocks`, which all in-sync slices cover. This does not wait for the other slices and
    /// ignores the space limits, because the volume may already have data there.
    pub(in crate::apply) fn adopt_size(&mut self, id: VolumeId, found_blocks: u64) {
        if found_blocks <= self.state.volumes[&id].map.size_blocks {
            return;
        }
        let level = self.state.level();
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        let target = volume.growing_to.unwrap_or(0).max(found_blocks);
        let size_blocks = volume.covered_size(found_blocks);
        let has_grown = size_blocks > volume.map.size_blocks;
        volume.map.size_blocks = size_blocks;
        volume.growing_to = (target > size_blocks).then_some(target);
        for nsid in &volume.slices {
            let slice = self.state.slices.get_mut(nsid).expect("a volume's slice");
            slice.provisioned_bytes = bytes_at(level, &volume.map, target, slice.position);
            if volume.isr.contains(&slice.store) {
                slice.size_blocks = slice.size_blocks.max(found_blocks);
            }
            // The storaged confirms a smaller slice again when it has grown it.
            slice.confirmed &= slice.size_blocks >= size_blocks;
        }
        if has_grown {
            let size_bytes = size_blocks * u64::from(BLOCK_BYTES);
            self.emit(Change::VolumeGrown(id, size_bytes));
        }
    }
}
