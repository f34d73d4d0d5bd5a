//! Estimates from the extent map how much space a rollback needs, before anything is written (ADR 0015).
//!
//! A rollback rewrites every block that changed after the snapshot, in a new generation. It therefore allocates one
//! extent for each extent in which the snapshot has data for a changed block. Changed blocks that the snapshot lacks
//! are zeroed, which needs only a cell.
//!
//! An S3 slice does not know what its backups contain. It counts every locally changed block that the snapshot may have
//! in a backup, and cannot count the changes between two offloaded snapshots. Its free space ends at the high-water
//! mark.

use super::Core;
use super::cell::{known_lanes, present_lanes};
use super::clones::visible_states;
use super::errors::StoreFault;
use super::free_space::Use;
use super::io::{CommandId, Effect, Outbox, Response};
use super::status::RollbackCost;
use crate::limits::SPACE_CELLS_MAX;
use shardmap::units::{EXTENT_BLOCKS, EXTENT_BYTES, Generation, Lba, Nsid};

impl Core {
    pub(super) fn read_cost(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        from: u64,
        to: Generation,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get(&nsid.0).filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        if !slice.has_complete(to) {
            let requested = to;
            return Err(StoreFault::UnknownGeneration { nsid, requested });
        }
        let cost = self.rollback_cost(nsid.0, to.0, from, SPACE_CELLS_MAX);
        out.push(Effect::respond(id, Ok(Response::Cost(cost))));
        Ok(())
    }

    /// Computes the cost starting at the leaf that contains extent `from`, and stops after about `cells_max` cells.
    pub(super) fn rollback_cost(
        &self,
        nsid: u32,
        to: u32,
        from: u64,
        cells_max: u64,
    ) -> RollbackCost {
        let (slice, parent_chain) = (&self.slices[&nsid], self.parent_chain(nsid, to));
        let newer = slice.first_visible().max(to + 1)..=u32::MAX;
        let available = self.available(Some(slice), Use::Host);
        let mut cost = RollbackCost {
            free_bytes: available.extents * u64::from(EXTENT_BYTES),
            free_pages: available.pages_max(),
            ..RollbackCost::default()
        };
        let mut visited = 0;
        // An out-of-range start lies after the last leaf, so the loop finds nothing.
        let first = u32::try_from(from / u64::from(slice.leaf_extents())).unwrap_or(u32::MAX);
        for (number, leaf) in slice.leaves.range(first..) {
            if visited >= cells_max {
                cost.next = Some(slice.extent_number(*number, 0));
                break;
            }
            visited += 1;
            if leaf.generation_counts_in(&newer).is_empty() {
                continue;
            }
            visited += u64::from(leaf.extents());
            let mut cells = 0;
            for index in 0..leaf.extents() {
                let differing = known_lanes(leaf.states(index, &newer));
                if differing != 0 {
                    let extent = slice.extent_number(*number, index);
                    let states =
                        visible_states(&parent_chain, Lba(extent * u64::from(EXTENT_BLOCKS)));
                    let in_backup = if slice.spec.s3 {
                        !known_lanes(states)
                    } else {
                        0
                    };
                    let is_copied = (present_lanes(states) | in_backup) & differing != 0;
                    cost.needed_bytes += u64::from(is_copied) * u64::from(EXTENT_BYTES);
                    cells += 1;
                }
            }
            cost.needed_pages += leaf.pages_needed(cells) as u64;
        }
        cost
    }
}
