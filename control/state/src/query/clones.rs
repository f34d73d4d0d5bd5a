//! The clones that share a store with their origin. They must leave the store before the origin does.

use super::successor;
use crate::marks::VolumeMark;
use crate::model::{Phase, State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::{StoreId, VolumeId};

/// Whether clones of the volume lie beside it on the store: they leave first. Those that are being deleted are waited for
/// by the store itself, which may be gone for good.
pub(crate) fn has_clones_on(state: &State, id: VolumeId, store: StoreId) -> bool {
    clones_on(state, id, store).next().is_some()
}

pub(crate) fn clones_on(
    state: &State,
    id: VolumeId,
    store: StoreId,
) -> impl Iterator<Item = &Volume> {
    let volume = &state.volumes[&id];
    let clones = state.clones_of(id, None);
    clones.filter(move |clone| {
        clone.phase != Phase::Deleting && volume.beside(store, clone).is_some()
    })
}

/// Clones that were following their volume to a store that never had it whole: they leave it with the volume, the deepest
/// first, with what they call it. `None`: one of them may have nothing else there, and follows when another store has the
/// place.
pub(crate) fn clones_that_came_along(
    state: &State,
    id: VolumeId,
    store: StoreId,
) -> Option<Vec<(VolumeId, StoreId)>> {
    let (mut found, mut looked_at) = (vec![(id, store)], 0);
    while let Some((of, store)) = found.get(looked_at).copied() {
        looked_at += 1;
        let volumes = state.volumes.with(VolumeMark::Origin(of));
        let clones = volumes.filter(|(_, v)| {
            v.phase != Phase::Deleting && v.clone_of.is_some_and(|o| o.volume == of)
        });
        for (clone, volume) in clones {
            let Some(ours) = state.volumes[&of].beside(store, volume) else {
                continue;
            };
            let may_have_come = !volume.verified || volume.isr.contains(&ours);
            if may_have_come || successor(volume, ours).is_none() {
                return None;
            }
            found.push((*clone, ours));
        }
    }
    Some(found.into_iter().skip(1).rev().collect())
}

pub(crate) fn below_no_clone(state: &State, id: VolumeId, store: StoreId) -> Result<(), Refusal> {
    if !has_clones_on(state, id, store) {
        return Ok(());
    }
    let (name, store) = (state.volume_name(id), state.store_name(store));
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("a clone of volume {name} looks through to {store}"),
        "wait until the clone has moved; that happens by itself",
    ))
}
