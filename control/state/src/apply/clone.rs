//! Clones: writable copy-on-write volumes that start with the contents of a complete snapshot of their parent.
//!
//! A clone has its own slices, each on the same store as the parent's slice, and otherwise behaves like any volume. No
//! data is copied: blocks that the clone has not written are read from the parent's slice (ADR 0010).
//!
//! ```text
//! CreateClone:     slices on the parent's stores, in sync where the parent is ──► Creating
//! ConfirmSlice:    every in-sync slice exists ──► Ready; the others are resilvered
//! DeleteSnapshot:  a snapshot with clones loses its name, and is retained until its last clone is gone
//! ```

use super::super::command::{Change, Replication, Reply, SnapshotEvent};
use super::super::limits;
use super::super::model::{Origin, Phase, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::checks::check_new_name;
use super::checks::until_verified;
use super::view::complete_snapshot;
use super::{Step, check_limit};
use crate::placement::auto_stride::possible_stride;
use crate::placement::replication;
use crate::query::{bytes_at, shard_without};
use crate::stride::StrideMode;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::map::VolumeMap;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Refuses a clone that would take a store's last slices. A clone of a widened volume has several on each store.
fn check_slice_counts(state: &State, parent: &Volume, map: &VolumeMap) -> Result<(), Refusal> {
    let max = limits::STORE_SLICES_MAX - limits::SPARE_SLICES;
    if state.level() < Level(15) || state.slices.len() < max {
        return Ok(());
    }
    let stores: BTreeSet<StoreId> = map.slots().map(|(_, it)| it.real_id()).collect();
    let count = |store| state.slices.by_key(crate::SliceKey::Store(store)).count();
    match stores.into_iter().find(|store| count(*store) >= max) {
        None => Ok(()),
        Some(store) => Err(Refusal::new(
            RefusalCode::Limit,
            format!(
                "a clone of volume {} needs slices on {}, which has reached its limit of {max}",
                parent.name,
                state.store_name(store)
            ),
            "delete clones, or make further ones from a copy of the volume on other stores",
        )),
    }
}

impl Step<'_> {
    pub(super) fn create_clone(
        &mut self,
        id: VolumeId,
        name: String,
        origin: Origin,
        avoid: &BTreeSet<StoreId>,
    ) -> Result<Reply, Refusal> {
        check_new_name(self.state, id, &name)?;
        check_limit("volume", self.state.volumes.len(), limits::VOLUMES_MAX)?;
        let parent = complete_snapshot(self.state, origin)?;
        check_depth(self.state, parent, origin)?;
        check_verified(self.state, parent)?;
        let map = VolumeMap {
            size_blocks: parent.snapshot_blocks(origin.generation),
            ..map_for_clone(self.state, origin.volume)
        };
        check_not_leaving(parent, &map)?;
        check_slice_counts(self.state, parent, &map)?;
        let isr = in_sync_for_clone(parent, &map, avoid)?;
        let content = parent.snapshots[&origin.generation].content;
        let bucket = parent.wanted_s3_replica().map(|s3| s3.bucket.clone());
        let fits = map.slots().try_for_each(|(slot, store)| {
            let bytes = bytes_at(self.state.level(), &map, map.size_blocks, slot);
            self.check_overcommit(store.real_id(), 0, bytes)
        });
        if let Err(refusal) = fits
            && !self.widening_makes_room(origin.volume, 0, map.size_blocks)
        {
            return Err(suggest_wider_stride(self.state, origin.volume, refusal));
        }
        let volume = Volume {
            min_in_sync: parent.min_in_sync,
            keep_slow_replicas: parent.keep_slow_replicas,
            durable_checksums: parent.durable_checksums.or_default_at(self.state.level()),
            pool: parent.pool.clone(),
            changing_pool: parent.changing_pool,
            stride_mode: parent.stride_mode.of_clone(),
            iops_max: parent.iops_max,
            bytes_per_s_max: parent.bytes_per_s_max,
            isr,
            clone_of: Some(origin),
            guesses: parent.guesses.for_clone(),
            content,
            last_alias: parent.last_alias.clone(), // it inherits the parent's aliases
            sector_size: parent.snapshots[&origin.generation].sector_size,
            ..Volume::new(name, map, parent.set)
        };
        let slices = self.add_slices(id, &volume.map);
        self.state.volumes.insert(id, Volume { slices, ..volume });
        self.apply_schedules(id, false);
        self.wake_stores(id);
        self.update_stride_set(id);
        self.emit(Change::CloneCreated(id));
        self.apply_s3_replica(id, bucket.unwrap_or_default());
        self.review_stride(id);
        Ok(Reply::Volume(id))
    }

    /// Marks the slices of all in-sync stores as confirmed. They must exist, even if their storageds have not reported
    /// it yet.
    pub(super) fn confirm_in_sync_slices(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        for nsid in &volume.slices {
            let slice = self.state.slices.get_mut(nsid).expect("a volume's slice");
            if !slice.confirmed && volume.isr.contains(&slice.store) {
                slice.confirmed = true;
                slice.size_blocks = volume.map.size_blocks;
            }
        }
    }

    /// Handles the removal or flatten of a clone. Drops the parent's retained snapshot if this was its last clone, and
    /// wakes the stores of a parent whose deletion was waiting for the clone.
    pub(super) fn release_parent(&mut self, clone_of: Option<Origin>) {
        let Some(origin) = clone_of else {
            return;
        };
        let parent = self.state.volumes.get(&origin.volume);
        if parent.is_some_and(|parent| parent.phase == Phase::Deleting) {
            self.wake_stores(origin.volume);
        }
        let parent = self.state.volumes.get(&origin.volume);
        if parent.is_none_or(|parent| parent.s3_base() != Some(origin.generation)) {
            self.release_snapshot(origin, SnapshotEvent::Released);
        }
    }
}

/// Returns whether metad would accept `volume set --stride max`, and spread the volume over more stores.
fn can_widen(state: &State, id: VolumeId) -> bool {
    let volume = &state.volumes[&id];
    let request = Replication {
        replicas: volume.map.replicas(),
        volume: id,
        domain: state.domain_of(volume).cloned().unwrap_or_default(),
        stride: limits::STRIDE_WIDEST,
    };
    !volume.is_deleted()
        && request.resolved(state).stride > volume.map.stride()
        && replication::check(state, &request).is_ok()
}

/// Extends the refusal of a clone or a growth that does not fit on the stores of its family, if that can use more of them.
pub(super) fn suggest_wider_stride(state: &State, id: VolumeId, mut refusal: Refusal) -> Refusal {
    let first = state.first_parent(id);
    if state.level() >= StrideMode::AUTO_SINCE {
        let volume = &state.volumes[&first];
        if volume.stride_mode.is_auto() {
            refusal.remedy = format!("add stores and run `ubsctl rebalance`, {}", refusal.remedy);
        } else if possible_stride(state, first).is_some() {
            refusal.remedy = format!(
                "let metad spread {0} over more stores (`ubsctl volume set {0} --stride auto`), {1}",
                volume.name, refusal.remedy
            );
        }
        return refusal;
    }
    if state.level() >= Level(14) && can_widen(state, first) {
        let name = &state.volumes[&first].name;
        refusal.remedy = format!(
            "clones stay on the stores of {name}, so spread it over more of them (`ubsctl volume set {name} --stride \
             max`), {}",
            refusal.remedy
        );
    }
    refusal
}

/// Returns the volume map of a new clone: the parent's stores, without those that are receiving missing replicas. Such
/// replicas may never complete, so the clone gets its own after the parent does. Its S3 slices are placed once it
/// has a backup of its own. It starts on the destination of a move if the parent has arrived there, so that new clones
/// cannot prolong the move forever.
fn map_for_clone(state: &State, id: VolumeId) -> VolumeMap {
    let parent = &state.volumes[&id];
    let mut map = parent.settled_slots();
    for it in &state.volumes[&state.first_parent(id)].destinations {
        let arrived = parent.staying_on(it.shard_group, it.store);
        let Some(arrived) = arrived.filter(|it| parent.isr.contains(it)) else {
            continue;
        };
        for (slot, store) in parent.map.slots() {
            if store == arrived {
                map.assign_slot(slot, store, it.shard_group.replica_set);
            } else if parent.map.group_of_slot(slot) == it.shard_group {
                map.free_slot(slot);
            }
        }
    }
    let left_out = parent.joining.iter().copied().chain(parent.map.s3_stores());
    let left_out = left_out.filter_map(|store| parent.map.slot_of(store));
    left_out.for_each(|slot| map.free_slot(slot));
    map.trim();
    map
}

fn check_verified(state: &State, parent: &Volume) -> Result<(), Refusal> {
    if !parent.verified {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "the membership of volume {} was restored and is not verified",
                parent.name
            ),
            until_verified(state),
        ));
    }
    Ok(())
}

fn check_not_leaving(parent: &Volume, map: &VolumeMap) -> Result<(), Refusal> {
    if !map
        .slots()
        .any(|(_, store)| parent.leaving.contains(&store))
    {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::NotReady,
        text!(
            "volume {name} is moving off a store on which its clone would be placed",
            name = parent.name
        ),
        text!("try again when the replacement store is back online (`ubsctl moves`)"),
    ))
}

/// Returns the in-sync set of a new clone. Every in-sync store of the parent has all complete snapshots. Offline stores
/// are left out if every shard has another replica.
fn in_sync_for_clone(
    parent: &Volume,
    map: &VolumeMap,
    avoid: &BTreeSet<StoreId>,
) -> Result<BTreeSet<ReplicaId>, Refusal> {
    let members = map.slots().map(|(_, store)| store);
    let members = members.filter(|store| !parent.divergent.contains(store)); // rule B8
    let members = members.filter(|store| !parent.is_held(*store));
    let members: BTreeSet<ReplicaId> = members.filter(|s| parent.isr.contains(s)).collect();
    let mut present = members.clone();
    present.retain(|store| !avoid.contains(&store.real_id()));
    if shard_without(map, &present).is_none() {
        return Ok(present);
    }
    if shard_without(map, &members).is_none() {
        return Ok(members);
    }
    if parent
        .map
        .s3_stores()
        .any(|store| parent.isr.contains(&store))
    {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "some data of volume {} has no full replica in sync, and a clone needs one",
                parent.name
            ),
            format!(
                "try again when it is in sync (`ubsctl volume explain {}`)",
                parent.name
            ),
        ));
    }
    Err(Refusal::new(
        RefusalCode::NotReady,
        text!(
            "volume {name} is moving off its last in-sync store, and its clone would be placed on the other stores",
            name = parent.name
        ),
        format!(
            "try again when they are in sync (`ubsctl volume explain {}`)",
            parent.name
        ),
    ))
}

fn check_depth(state: &State, parent: &Volume, origin: Origin) -> Result<(), Refusal> {
    let parents = state.clone_depth(parent) + 1;
    if parents <= limits::PARENTS_MAX {
        return Ok(());
    }
    let max = limits::PARENTS_MAX;
    let remedy = if state.level() >= Level(13) {
        let name = &parent.name;
        format!(
            "the limit is {max}; run `ubsctl volume flatten {name} --wait`, and clone the snapshot again"
        )
    } else {
        text!(
            "the limit is {max}; make a full copy (`ubsctl snapshot export`, `import`), and clone the copy",
            max
        )
    };
    Err(Refusal::new(
        RefusalCode::Limit,
        text!(
            "a clone of {snapshot} would have a chain of {parents} parent volumes",
            snapshot = state.snapshot_name(origin),
            parents
        ),
        remedy,
    ))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    ToTrash,
    Final,
}

/// Returns whether a volume is in the trash. A retired volume is not, because its snapshots are still in use.
fn is_in_trash(volume: &Volume) -> bool {
    volume.trash.is_some() && !volume.retired
}

/// Refuses to restore a clone whose parent is in the trash, because the parent would expire while the clone needs it.
pub(super) fn check_parent_not_in_trash(state: &State, clone: &Volume) -> Result<(), Refusal> {
    let origin = clone
        .clone_of
        .and_then(|origin| state.volumes.get(&origin.volume));
    match origin.filter(|origin| state.level() >= Level(13) && is_in_trash(origin)) {
        None => Ok(()),
        Some(Volume { name, .. }) => Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "volume {} is a clone of volume {name}, which is in the trash",
                clone.name
            ),
            format!(
                "restore both: `ubsctl volume restore {name} {}`",
                clone.name
            ),
        )),
    }
}

/// Refuses to delete a volume that has clones. Clones that are being deleted do not count, because they cannot be
/// restored and their slices are removed first. From level 13, a volume may follow its clones into the trash.
pub(super) fn check_has_no_clones(
    state: &State,
    id: VolumeId,
    deletion: Deletion,
) -> Result<(), Refusal> {
    let is_kept = |clone: &Volume| state.level() >= Level(13) && is_in_trash(clone);
    let clones = state.clones_of(id, None);
    let clones = clones.filter(|v| state.level() < Level(12) || v.phase != Phase::Deleting);
    let clones: Vec<&Volume> = clones
        .filter(|v| deletion == Deletion::Final || !is_kept(v))
        .collect();
    let all_are_kept = clones.iter().all(|clone| is_kept(clone));
    let Some(first) = clones.iter().min_by_key(|clone| is_kept(clone)) else {
        return Ok(());
    };
    let first = &first.name;
    let names = clones.iter().map(|clone| {
        let place = if is_kept(clone) {
            " (in the trash)"
        } else {
            ""
        };
        format!("{}{place}", clone.name)
    });
    let (volume_name, names) = (state.volume_name(id), Vec::from_iter(names).join(", "));
    let mut remedy = format!("delete them first (`ubsctl volume delete {first}`)");
    if state.level() >= Level(13) {
        remedy.push_str(&format!(
            ", or make them independent (`ubsctl volume flatten {first} --wait`)"
        ));
    }
    if all_are_kept {
        remedy = "they are in the trash; remove them first (`ubsctl volume delete UUID --now`), or move this volume to \
                  the trash too (--keep-for)".into();
    }
    if state.level() < Level(12) {
        remedy.push_str(", and wait until they are gone (`ubsctl volume ls`)");
    }
    Err(Refusal::new(
        RefusalCode::StillUsed,
        text!(
            "volume {name} has clones that depend on its snapshots: {names}",
            name = volume_name,
            names
        ),
        remedy,
    ))
}

#[cfg(test)]
pub(in crate::apply) mod test;
