//! What no store can take whole goes in pieces (rule V12).
//!
//! Five servers have three replicas of a volume that lies on all of them: each has some of the shards of each other one, and
//! yet every shard has two servers without it.

use crate::core::apply::reseat::{beside, domain_of, successor};
use crate::core::model::{State, Volume};
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// Stores of a volume that are to be empty, and whose shards go to several others. Clones follow what they look through to.
pub(super) fn going(state: &State, drained: &BTreeSet<StoreId>, volume: &Volume) -> Vec<StoreId> {
    if drained.is_empty() || volume.clone_of.is_some() || volume.map.widening() > 1 {
        return Vec::new();
    }
    let stays = |s: &StoreId| !volume.leaving.contains(s) && !volume.coming.contains(s);
    let stores = volume.map.seats().map(|(_, store)| store);
    let emptied = stores.filter(|s| drained.contains(&s.disk()) && stays(s));
    let goes = |from: &StoreId| {
        let heir = successor(volume, *from).filter(|heir| !drained.contains(&heir.disk()));
        heir.is_none() && has_places_for_pieces_only(state, drained, volume, *from)
    };
    emptied.filter(goes).collect()
}

/// Whether every failure domain has some of its shards already, and there are enough of them for each shard.
fn has_places_for_pieces_only(
    state: &State,
    drained: &BTreeSet<StoreId>,
    volume: &Volume,
    from: StoreId,
) -> bool {
    let (Some(rule), Some(place)) = (state.domain_of(volume), volume.map.place_of_store(from))
    else {
        return false;
    };
    let is_there = |store: &StoreId| !drained.contains(&store.disk());
    let domain = |store| domain_of(state, rule, store);
    let taken = beside(volume, place, &[]).filter(is_there);
    let taken: BTreeSet<String> = taken.filter_map(domain).collect();
    let stores = state.stores.keys().copied().filter(is_there);
    let mut domains = stores.filter_map(domain);
    taken.len() >= usize::from(volume.map.replicas()) && domains.all(|d| taken.contains(&d))
}
