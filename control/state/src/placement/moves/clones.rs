//! Clones follow what they look through to: which ones, and where.

use super::{Seen, is_unwanted, misplaced};
use crate::model::{State, Volume};
use crate::placement::copies::family;
use crate::query::{clones_on, successor};
use crate::refusal::Refusal;
use shardmap::level::Level;
use shardmap::map::Place;
use shardmap::units::{StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The stores that volumes leave when their clones have followed them elsewhere. They are found once for each volume: it
/// may have thousands.
pub(super) struct Awaited<'a> {
    pub(super) state: &'a State,
    pub(super) seen: &'a Seen,
    pub(super) drained: &'a BTreeSet<StoreId>,
    pub(super) found: BTreeMap<VolumeId, Vec<StoreId>>,
}

impl Awaited<'_> {
    /// Such stores of a clone.
    pub(super) fn stores_of(&mut self, clone: &Volume) -> Vec<StoreId> {
        let (state, seen, drained) = (self.state, self.seen, self.drained);
        let of = clone.clone_of.map(|of| of.volume);
        let of = of.and_then(|id| Some((id, state.volumes.get(&id)?)));
        let Some((id, of)) = of.filter(|(_, of)| !of.map.is_settled()) else {
            return Vec::new();
        };
        if !self.found.contains_key(&id) {
            let mut left = misplaced(state, seen, (id, of));
            left.extend(self.stores_of(of)); // it may be a clone itself
            let is_unwanted = |store| is_unwanted(seen, drained, &left, store);
            let has_heir = |from: &StoreId| {
                let to = heir_of_clones(state, (id, of), *from, is_unwanted);
                to.is_some_and(|to| of.isr.contains(&to))
            };
            let found = of.isr.iter().copied().filter(has_heir).collect();
            self.found.insert(id, found);
        }
        let left = &self.found[&id];
        let is_awaited = |store: &StoreId| {
            let below = clone.beside(*store, of);
            below.is_some_and(|below| left.contains(&below))
        };
        let stores = clone.map.seats().map(|(_, store)| store);
        stores.filter(is_awaited).collect()
    }
}

/// Where the clones go that a volume has on a store: to the one that takes its place, or, if some of them are there
/// already and nobody wants either of the two to be empty, to the one that came later.
pub(super) fn heir_of_clones(
    state: &State,
    (id, volume): (VolumeId, &Volume),
    from: StoreId,
    is_unwanted: impl Fn(StoreId) -> bool,
) -> Option<StoreId> {
    let to = successor(volume, from).filter(|to| !is_unwanted(*to))?;
    let came = |store| {
        let ours = volume.parts().find(|(_, s, _)| *s == store);
        ours.map(|(.., nsid)| nsid)
    };
    let stays = |clone: &Volume| {
        let there = volume.beside(to, clone);
        there.is_some_and(|there| !clone.leaving.contains(&there))
    };
    let are_split = || came(from) < came(to) && clones_on(state, id, to).any(stays);
    (is_unwanted(from) || are_split()).then_some(to)
}

/// The draining disk to which a clone moves from `from`, which is draining too.
///
/// A volume cannot leave a store before its clones. If its move between two stores has left clones on both, and both are
/// draining, all clones therefore gather on the later store, and the whole family then moves on from there. The family's
/// first volume decides the direction, so that clones of clones agree with it.
pub(super) fn gathering_disk(
    state: &State,
    seen: &Seen,
    drained: &BTreeSet<StoreId>,
    (id, from): (VolumeId, StoreId),
) -> Option<StoreId> {
    if state.level() < Level(13) || !drained.contains(&from.disk()) {
        return None;
    }
    let volume = &state.volumes[&id];
    if let Some(origin) = volume.clone_of {
        let below = volume.beside(from, state.volumes.get(&origin.volume)?)?;
        return gathering_disk(state, seen, drained, (origin.volume, below));
    }
    let to = heir_of_clones(state, (id, volume), from, |_| false)?;
    let can_take = volume.isr.contains(&to) && !seen.lost.contains(&to.disk());
    (can_take && volume.isr.contains(&from) && drained.contains(&to.disk())).then_some(to.disk())
}

/// The error for a volume whose clones are split between two draining stores and cannot [gather](gathering_disk) on one.
pub(super) fn split_clones(
    state: &State,
    id: VolumeId,
    from: StoreId,
    to: StoreId,
) -> Option<Refusal> {
    let volume = &state.volumes[&id];
    let has_own_clone =
        |here, other| clones_on(state, id, here).any(|clone| volume.beside(other, clone).is_none());
    (has_own_clone(from, to) && has_own_clone(to, from)).then(|| {
        let (from, to) = (state.store_name(from), state.store_name(to));
        Refusal::invalid(
            format!("the clones of volume {} are split between {from} and {to}, which are both draining", volume.name),
            match state.level() < Level(13) {
                true => format!("run `ubsctl upgrade finish`, or uncordon {from} until the clones have moved there, then drain it again"),
                false => "bring back the store that is offline, or declare it lost with `ubsctl store give-up`".to_owned(),
            },
        )
    })
}

/// Clones that lie beside a part of a volume, and theirs: they follow it.
pub(super) fn clones_at(
    state: &State,
    id: VolumeId,
    (place, store): (Place, StoreId),
) -> Vec<VolumeId> {
    let mut clones = family(state, id).split_off(1);
    clones.retain(|clone| {
        let mut there = state.volumes[clone].map.stores_at(place);
        there.any(|s| s.disk() == store.disk())
    });
    clones
}

/// Stores that a clone is leaving for one that it has lost since. It cannot stay, so all go to a third one.
pub(super) fn deserted(
    state: &State,
    (id, volume): (VolumeId, &Volume),
    drained: &BTreeSet<StoreId>,
) -> Vec<StoreId> {
    if volume.map.is_settled() || volume.clone_of.is_some() {
        return Vec::new();
    }
    let mut deserted = Vec::new();
    for clone in family(state, id).split_off(1) {
        let clone = &state.volumes[&clone];
        let is_lost = |to: StoreId| !clone.isr.contains(&to) && drained.contains(&to.disk());
        let leaving = clone.leaving.iter().copied();
        let in_vain = leaving.filter(|from| successor(clone, *from).is_some_and(is_lost));
        deserted.extend(in_vain.filter_map(|from| clone.beside(from, volume)));
    }
    deserted
}
