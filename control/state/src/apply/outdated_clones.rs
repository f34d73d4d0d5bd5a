//! Keeps the records of clones beside their parent when an adoption takes a slice from it (rule T21).
//!
//! The parent has left that slice since the metadata backup, so its clones had left the store too. Until their own
//! adoption, their records keep the member as a missing slice, which makes them wait for the inventories of all stores.

use super::Step;
use crate::model::{Phase, State, Volume};
use crate::query::{family, shard_without};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the recorded slices of clones that read from a slice which `adopted` lacks, each with the store on which its
/// record continues, unless `adopted` has left that shard group. Parents come first.
pub(super) fn outdated_clone_slices(
    state: &State,
    id: VolumeId,
    adopted: &Volume,
) -> Vec<(Nsid, Option<StoreId>)> {
    let Some(record) = state
        .volumes
        .get(&id)
        .filter(|_| state.level() >= Level(15))
    else {
        return Vec::new();
    };
    let mut outdated = Vec::new();
    for (slot, store, _) in record
        .slices_by_slot()
        .filter(|(.., nsid)| !adopted.slices.contains(nsid))
    {
        let group = record.map.group_of_slot(slot);
        let to = successor(record, adopted, group, store);
        if to.is_none() && adopted.map.stores_of_group(group).next().is_some() {
            continue;
        }
        let clones = family(state, id)
            .into_iter()
            .skip(1)
            .map(|id| &state.volumes[&id]);
        for clone in clones.filter(|clone| clone.phase != Phase::Deleting) {
            let aliases: Vec<ReplicaId> = record.aliases_in(store, clone).collect();
            let slices = clone
                .slices_by_slot()
                .filter(|(_, it, _)| aliases.contains(it));
            outdated.extend(slices.map(|(.., nsid)| (nsid, to)));
        }
    }
    outdated
}

/// Returns the store of the slice that takes the place of the one on `store`, or `None` if the clones need no other.
///
/// That is an empty slice under the same alias. A wide volume may have had no free replica slot for one, and then any
/// of its slices in the shard group serves.
fn successor(
    record: &Volume,
    adopted: &Volume,
    group: ShardGroup,
    store: ReplicaId,
) -> Option<StoreId> {
    if adopted.map.slot_of(store).is_some() {
        return Some(store.real_id());
    }
    let in_group = || {
        adopted
            .slices_by_slot()
            .filter(|(slot, ..)| adopted.map.group_of_slot(*slot) == group)
    };
    if in_group()
        .any(|(_, other, nsid)| other.real_id() == store.real_id() && record.slices.contains(&nsid))
    {
        return None;
    }
    in_group().next().map(|(_, other, _)| other.real_id())
}

/// Returns whether the clones of a volume are beside it after this adoption.
pub(super) fn keeps_clones(state: &State, id: VolumeId, adopted: &Volume) -> bool {
    let outdated = BTreeMap::from_iter(outdated_clone_slices(state, id, adopted).into_iter().rev());
    let is_beside = |clone: &Volume| {
        let mut clone = clone.clone();
        for (old, to) in &outdated {
            match to {
                Some(to) => _ = replace_slice(&mut clone, *old, Nsid(u32::MAX), *to),
                None => remove_slice(&mut clone, *old),
            }
        }
        clone.is_beside(adopted)
    };
    let may_change = |nsid: &Nsid| state.volumes[&state.slices[nsid].volume].awaits_verification();
    let keeps_data = |(nsid, to): (&Nsid, &Option<StoreId>)| {
        let clone = &state.volumes[&state.slices[nsid].volume];
        let stays = |(_, store, it)| (outdated.get(&it) != Some(&None)).then_some(store);
        let staying = clone.slices_by_slot().filter_map(stays).collect();
        to.is_some() || shard_without(&clone.map, &(&clone.isr & &staying)).is_none()
    };
    state.clones_of(id, None).all(is_beside)
        && outdated.keys().all(may_change)
        && outdated.iter().all(keeps_data)
}

/// Returns the sets of a volume that can contain a replica.
fn sets_of_replicas(volume: &mut Volume) -> impl Iterator<Item = &mut BTreeSet<ReplicaId>> {
    let Volume {
        isr,
        joining,
        leaving,
        divergent,
        reverted_stores,
        instant_restore,
        ..
    } = volume;
    let restoring = instant_restore.as_mut().map(|restore| &mut restore.stores);
    [isr, joining, leaving, divergent, reverted_stores]
        .into_iter()
        .chain(restoring)
}

/// Takes a slice out of the clone's record, if it is there.
fn remove_slice(clone: &mut Volume, old: Nsid) {
    let Some((slot, store, _)) = clone.slices_by_slot().find(|(.., nsid)| *nsid == old) else {
        return;
    };
    clone.slices.retain(|nsid| *nsid != old);
    clone.map.free_slot(slot);
    clone.map.trim();
    clone.last_alias.entry(store.real_id()).or_insert(store);
    sets_of_replicas(clone).for_each(|replicas| _ = replicas.remove(&store));
    clone.declared_lost.remove(&store);
    clone.holds.remove(&store);
}

/// Gives a slice of the clone another NSID and store, and returns its alias. Returns `None` if it has no such slice.
fn replace_slice(clone: &mut Volume, old: Nsid, new: Nsid, to: StoreId) -> Option<ReplicaId> {
    let (slot, from, _) = clone.slices_by_slot().find(|(.., nsid)| *nsid == old)?;
    clone
        .slices
        .iter_mut()
        .filter(|nsid| **nsid == old)
        .for_each(|nsid| *nsid = new);
    if from.real_id() == to {
        return Some(from);
    }
    let alias = clone.next_alias(to);
    clone
        .map
        .assign_slot(slot, alias, clone.map.group_of_slot(slot).replica_set);
    clone.last_alias.insert(to, alias);
    for replicas in sets_of_replicas(clone) {
        if replicas.remove(&from) {
            replicas.insert(alias);
        }
    }
    // These describe the former store.
    clone.declared_lost.remove(&from);
    clone.holds.remove(&from);
    Some(alias)
}

impl Step<'_> {
    /// Makes a clone's slice a leftover. Its record stays, as that of a missing slice with a new NSID on `to`, if
    /// there is such a store.
    pub(super) fn renumber_slice(&mut self, (old, to): (Nsid, Option<StoreId>)) {
        let Some(mut slice) = self.state.slices.remove(&old) else {
            return; // the parent has had two slices in this shard group of the store
        };
        let (id, from) = (slice.volume, slice.store);
        self.wake_stores(id);
        let Some(to) = to else {
            remove_slice(self.volume(id).expect("it has a slice"), old);
            self.update_stride_set(id);
            return self.end_verification_attempt(id);
        };
        self.state.last_ids.nsid += 1;
        let new = Nsid(self.state.last_ids.nsid);
        let clone = self.volume(id).expect("it has a slice");
        slice.store = replace_slice(clone, old, new, to).expect("the slice is recorded");
        self.state.slices.insert(new, slice);
        if let Some(domain) = self
            .state
            .domain_of(&self.state.volumes[&id])
            .filter(|_| from.real_id() != to)
            .cloned()
        {
            self.assign_stride_set(id, &domain);
            self.wake_store(to);
        }
        self.end_verification_attempt(id);
    }
}
