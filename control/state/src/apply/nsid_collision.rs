//! Replaces a new slice that has the NSID of a leftover (rule T19).
//!
//! Two restores from one backup assign the same NSIDs until the stores have reported. A server cannot create the new
//! slice beside the old one, and metad cannot adopt the old one while it has a record of the new one.

use super::Step;
use super::recreate::plan_recreation;
use crate::model::{Phase, Slice, State};
use crate::query::{may_place_again, next_free_slot, no_free_slot};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::map::ShardGroup;
use shardmap::units::Nsid;

enum Replacement {
    /// No host has had the volume, so the new slice starts in sync, in this slot.
    Empty(u16, ShardGroup),
    /// The slice is out of sync, and the new one is resilvered instead.
    Resilvered,
}

/// Returns the refusal that the state machine would give to the replacement of this slice now.
pub fn check_slice_replacement(state: &State, nsid: Nsid) -> Result<(), Refusal> {
    plan_replacement(state, nsid).map(|_| ())
}

fn plan_replacement(state: &State, nsid: Nsid) -> Result<Replacement, Refusal> {
    let slice = state
        .slices
        .get(&nsid)
        .filter(|slice| !slice.dropped && state.volumes[&slice.volume].phase != Phase::Deleting);
    let slice = slice.ok_or_else(|| Refusal::not_found("slice", nsid))?;
    let (id, volume) = (slice.volume, &state.volumes[&slice.volume]);
    if volume.phase == Phase::Creating && volume.isr.contains(&slice.store) {
        may_place_again(state, id, slice.store)?;
        let shard_group = volume.map.group_of_slot(slice.position);
        let slot = next_free_slot(state, id, shard_group).ok_or_else(|| no_free_slot(volume))?;
        return Ok(Replacement::Empty(slot, shard_group));
    }
    if slice.confirmed {
        return Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("{nsid} may have data of volume {}", volume.name),
            "move that replica to another store",
        ));
    }
    plan_recreation(state, id, slice.store).map(|_| Replacement::Resilvered)
}

impl Step<'_> {
    pub(super) fn replace_slice(&mut self, nsid: Nsid) -> Result<(), Refusal> {
        let replacement = plan_replacement(self.state, nsid)?;
        let Slice { volume, store, .. } = self.state.slices[&nsid];
        match replacement {
            Replacement::Empty(slot, shard_group) => {
                self.replace_empty_slice(volume, store, slot, shard_group, store.real_id());
                Ok(())
            }
            Replacement::Resilvered => {
                self.recreate_with_clones(volume, store, "a leftover slice has its NSID")
            }
        }
    }
}
