//! Merges the slices that a volume got after the metadata backup into its recorded map.

use crate::backups;
use crate::holdings::Holdings;
use crate::layout::{self, SHAPES_DIFFER};
use crate::report::Obstacle;
use crate::survey::Found;
use control_state::query::are_strides_apart;
use control_state::{AdoptedSlice, Adoption, Domain, Origin, Phase, State, Volume};
use shardmap::generations::VolumeGenerations;
use shardmap::level::Level;
use shardmap::map::{SLOTS_MAX, VolumeMap};
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The replicas that a recorded volume is to have.
#[derive(Debug, Default)]
pub(super) struct Replicas<'a> {
    /// The slices that the record lacks.
    pub(super) added: Vec<Found<'a>>,
    pub(super) in_sync: BTreeSet<u16>,
    pub(super) clone_of: Option<Origin>,
}

/// Returns the adoption of these replicas, with the recorded version of the membership.
pub(super) fn adoption(
    holdings: &Holdings<'_>,
    id: VolumeId,
    record: &Volume,
    replicas: &Replicas<'_>,
) -> Result<Adoption, Obstacle> {
    layout::checked_strides(&replicas.added)?;
    let state = holdings.state;
    let parent = replicas
        .clone_of
        .map(|origin| &state.volumes[&origin.volume]);
    let (mut map, mut nsids) = (record.map.clone(), BTreeMap::new());
    for (slot, store, nsid) in record.slices_by_slot() {
        if holdings.lacks(store.real_id(), nsid)
            || replicas.added.iter().any(|found| found.slice.slot == slot)
        {
            map.free_slot(slot);
        } else {
            nsids.insert(slot, nsid);
        }
    }
    for found in &replicas.added {
        let set = match parent {
            Some(parent) => layout::replica_set_beside(state, parent, *found),
            None => layout::replica_set_for(&map, *found),
        };
        let (slot, set) = (found.slice.slot, set.ok_or(SHAPES_DIFFER)?);
        map.assign_slot(
            slot,
            new_alias(record, &map, found.store).ok_or(SHAPES_DIFFER)?,
            set,
        );
        nsids.insert(slot, found.slice.nsid);
        if set.stride_factor() > map.stride_factor() {
            map.desired_stride_factor = set.stride_factor();
        }
    }
    // With the recorded count alone, the leader would delete a replica that the operator has added.
    let found = layout::replica_count(&map, &BTreeSet::new(), &BTreeSet::new());
    let count = found
        .min(parent.map_or(u8::MAX, |parent| parent.map.replicas()))
        .max(record.map.replicas());
    keep_needed_slots(holdings, id, record, &mut map, &mut nsids);
    map.trim();
    layout::set_replica_count(&mut map, count);
    map.strides_apart = counts_strides_together(state, record, &map);
    let slices = map.slots().map(|(slot, store)| {
        let (nsid, mut reported) = (nsids[&slot], holdings.slices_of(id).iter());
        let found =
            reported.find(|found| (found.store, found.slice.nsid) == (store.real_id(), nsid));
        AdoptedSlice {
            nsid,
            size_blocks: found.map_or(0, |found| found.slice.size_blocks),
            in_sync: replicas.in_sync.contains(&slot),
        }
    });
    Ok(Adoption {
        volume: id,
        recorded_seq: record.seq,
        epoch: record.epoch,
        seq: record.seq,
        slices: slices.collect(),
        map,
        clone_of: replicas.clone_of,
        may_be_stale: false,
        backups: backups::of_slices(&replicas.added)?,
        generations: VolumeGenerations::default(),
        open_access: false,
        unfinished: record.unfinished,
        domain: Domain::default(),
    })
}

/// Returns whether the replicas of both strides count together (rule V25). A change of the stride may have begun since
/// the backup. It ran in turns if neither stride has all replicas.
fn counts_strides_together(state: &State, record: &Volume, map: &VolumeMap) -> bool {
    let factors = map
        .full_slots()
        .map(|(slot, _)| map.group_of_slot(slot).replica_set.stride_factor());
    let is_in_turns = factors.collect::<BTreeSet<_>>().len() > 1
        && layout::replica_count(map, &BTreeSet::new(), &BTreeSet::new()) < map.replicas();
    let domain = state.domain_of(record).unwrap_or(&Domain::Server);
    state.level() >= Level(15)
        && (record.map.strides_apart || is_in_turns)
        && are_strides_apart(state, domain, map)
}

/// Returns an alias that no holder can take for an earlier replica on the store (rule V6).
fn new_alias(record: &Volume, map: &VolumeMap, store: StoreId) -> Option<ReplicaId> {
    let last = record.last_alias.get(&store);
    let newer = store.replica_ids().filter(|alias| Some(alias) > last);
    newer
        .chain(store.replica_ids())
        .find(|alias| map.slot_of(*alias).or(record.map.slot_of(*alias)).is_none())
}

/// Keeps a recorded slice that no longer exists, if the record of a clone is beside it or a shard has no other store.
/// Its store creates it again as an out-of-sync replica, in another slot if its own was reused. The store may also
/// be lost, and then has sent no inventory.
///
/// A slice that still exists in a reused slot becomes a leftover. From level 15, its clones' records are kept beside an
/// empty slice with a new NSID.
fn keep_needed_slots(
    holdings: &Holdings<'_>,
    id: VolumeId,
    record: &Volume,
    map: &mut VolumeMap,
    nsids: &mut BTreeMap<u16, Nsid>,
) {
    for (slot, store, nsid) in record.slices_by_slot() {
        let group = record.map.group_of_slot(slot);
        let mut reported = holdings.slices_of(id).iter();
        let exists =
            reported.any(|found| (found.store, found.slice.nsid) == (store.real_id(), nsid));
        if map.slot_of(store).is_some() || group.replica_set.is_s3() {
            continue;
        }
        let mut clones = holdings.state.clones_of(id, None);
        let has_clone = clones
            .any(|clone| clone.phase != Phase::Deleting && record.alias_in(store, clone).is_some());
        let is_only = |shard| {
            map.holds(group, shard) && map.stores_of(shard).all(|other| map.is_s3_store(other))
        };
        let (is_needed, nsid) = if exists {
            let known = nsids.values().map(|nsid| nsid.0);
            let last = known.fold(holdings.state.last_ids.nsid, u32::max);
            (
                has_clone && holdings.state.level() >= Level(15),
                Nsid(last.saturating_add(1)),
            )
        } else {
            (
                has_clone || record.map.period().chain(map.period()).any(is_only),
                nsid,
            )
        };
        let stride = map.shape.of_replica_set(group.replica_set).stride;
        let mut slots = [slot]
            .into_iter()
            .chain((group.position..SLOTS_MAX).step_by(stride.into()));
        if let Some(free) = slots.find(|slot| is_needed && !nsids.contains_key(slot)) {
            map.assign_slot(free, store, group.replica_set);
            nsids.insert(free, nsid);
        }
    }
}
