//! Records a volume as the inventories of the stores describe it (rules T18 to T22). The volume stays unverified,
//! because an inventory fences no writer. No slice is deleted: one that loses its record becomes a leftover.

use super::checks::check_new_name;
use super::outdated_clones::{keeps_clones, outdated_clone_slices};
use super::{Step, check_limit, check_name};
use crate::adoption::{AdoptedBackups, Adoption};
use crate::command::{Change, Subject, VolumeEvent};
use crate::durable_checksums::DurableChecksums;
use crate::limits::{SNAPSHOTS_CLUSTER_MAX, VOLUMES_MAX};
use crate::model::{
    Approval, Content, DISCOVERED_SNAPSHOT_PREFIX, InstantRestore, InventoryCheck, Origin, Phase,
    SetId, Slice, Snapshot, State, Volume,
};
use crate::pool::Pool;
use crate::query::{bytes_at, family, shard_without};
use crate::refusal::{Refusal, RefusalCode};
use crate::schedule::SnapshotOwner;
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::map::SLOTS_MAX;
use shardmap::units::{Generation, MembershipSeq, ReplicaId, VolumeId};
use std::collections::BTreeSet;

/// Returns the refusal that the state machine would give to this adoption now.
pub fn check_adoption(state: &State, adoption: &Adoption) -> Result<(), Refusal> {
    checked_record(state, adoption, 0).map(drop)
}

fn ensure(holds: bool, otherwise: &str) -> Result<(), Refusal> {
    let refusal = || {
        Refusal::new(
            RefusalCode::NotReady,
            otherwise,
            "see `ubsctl store leftovers`",
        )
    };
    holds.then_some(()).ok_or_else(refusal)
}

/// Returns the record that the volume gets.
fn checked_record(state: &State, adoption: &Adoption, now_unix_ms: u64) -> Result<Volume, Refusal> {
    let mut volume = match state.volumes.get(&adoption.volume) {
        Some(record) => {
            let is_same = (record.seq, record.epoch) == (adoption.recorded_seq, adoption.epoch)
                && record.map.size_blocks == adoption.map.size_blocks
                && record.map.shape == adoption.map.shape
                && record.seq <= adoption.seq
                && (adoption.clone_of.is_none() || adoption.clone_of == record.clone_of);
            let is_open = record.awaits_verification() && record.phase != Phase::Deleting;
            ensure(
                is_same && is_open,
                "the volume has changed since its adoption was planned",
            )?;
            record.clone()
        }
        None => new_record(state, adoption, now_unix_ms)?,
    };
    check_slices(state, adoption)?;
    place(&mut volume, adoption);
    record_backups(&mut volume, &adoption.backups)?;
    let map = &volume.map;
    let has_store = |shard| map.stores_of(shard).any(|store| !map.is_s3_store(store));
    let is_covered = shard_without(map, &volume.isr).is_none() && map.period().all(has_store);
    ensure(
        is_covered,
        "some of the volume's data is in no usable in-sync slice",
    )?;
    if let Some(origin) = adoption.clone_of {
        let fits = |parent: &Volume| {
            // The holder may remove a leaving replica at any time, without regard to clones (rule V8).
            let is_needed = |store: &ReplicaId| parent.alias_in(*store, &volume).is_some();
            let leaves = parent.verified && parent.leaving.iter().any(is_needed);
            parent.phase != Phase::Deleting && volume.is_beside(parent) && !leaves
        };
        let has_parent =
            snapshot_of(state, origin).is_some() && fits(&state.volumes[&origin.volume]);
        ensure(
            has_parent,
            "the volume is a clone of a snapshot that was deleted or has moved",
        )?;
    }
    ensure(
        keeps_clones(state, adoption.volume, &volume),
        "a clone reads from a slice that the volume no longer has",
    )?;
    Ok(volume)
}

fn snapshot_of(state: &State, Origin { volume, generation }: Origin) -> Option<&Snapshot> {
    let parent = state.volumes.get(&volume)?;
    let snapshot = parent
        .snapshots
        .get(&generation)
        .or_else(|| parent.retained.get(&generation));
    snapshot.filter(|snapshot| snapshot.state == SnapshotState::Complete)
}

fn check_slices(state: &State, adoption: &Adoption) -> Result<(), Refusal> {
    let Adoption { map, slices, .. } = adoption;
    ensure(
        map.stores.len() <= usize::from(SLOTS_MAX),
        "the volume has too many replica slots",
    )?;
    let limit = state.highest_plausible_nsid().0.max(state.last_ids.nsid);
    ensure(
        slices.iter().all(|slice| slice.nsid.0 <= limit),
        "a slice of the volume has an NSID that metad cannot have assigned",
    )?;
    let nsids: BTreeSet<_> = slices.iter().map(|slice| slice.nsid).collect();
    let is_one_each = nsids.len() == slices.len() && slices.len() == map.slots().count();
    ensure(is_one_each, "two slices of the volume have the same NSID")?;
    for ((_, store), slice) in map.slots().zip(slices) {
        let is_own = |known: &Slice| {
            (known.volume, known.store, known.dropped) == (adoption.volume, store, false)
        };
        ensure(
            state.slices.get(&slice.nsid).is_none_or(is_own),
            "a slice of the volume has the NSID of another slice",
        )?;
        let exists = state.store(store.real_id()).is_some()
            && !state.recovery().is_discarded(store.real_id(), slice.nsid);
        ensure(exists, "a slice of the volume, or its store, was removed")?;
        ensure(
            !slice.in_sync || slice.size_blocks >= map.size_blocks,
            "an in-sync slice is smaller than the volume",
        )?;
    }
    Ok(())
}

/// Returns a record with defaults for everything that the stores do not know. The content stays unknown, so that the
/// CSI driver never formats the volume. The snapshots belong to the user, so that no schedule deletes them.
fn new_record(state: &State, adoption: &Adoption, now_unix_ms: u64) -> Result<Volume, Refusal> {
    let (name, found) = (
        Adoption::name_of(adoption.volume),
        &adoption.generations.snapshots,
    );
    ensure(
        adoption.recorded_seq.0 == 0,
        "the volume was deleted since its adoption was planned",
    )?;
    check_new_name(state, adoption.volume, &name)?;
    check_limit("volume", state.volumes.len(), VOLUMES_MAX)?;
    if !found.is_empty() {
        ensure(
            !adoption.open_access,
            "the volume has open access and snapshots",
        )?;
        check_limit(
            "snapshot",
            state.snapshot_count() + found.len() - 1,
            SNAPSHOTS_CLUSTER_MAX,
        )?;
    }
    let origin = adoption
        .clone_of
        .and_then(|origin| snapshot_of(state, origin));
    let sector_size = origin
        .map(|snapshot| snapshot.sector_size)
        .unwrap_or_default();
    let snapshot = |generation: Generation, state| Snapshot {
        name: format!("{DISCOVERED_SNAPSHOT_PREFIX}{}", generation.0),
        created_unix_ms: now_unix_ms,
        state,
        part: None,
        aborted: false,
        content: Content::Unknown,
        sector_size,
        owner: SnapshotOwner::User,
        size_blocks: 0,
    };
    Ok(Volume {
        open_access: adoption.open_access,
        phase: Phase::Ready,
        epoch: adoption.epoch,
        verified: false,
        head: adoption.generations.head,
        snapshots: found
            .iter()
            .map(|(g, state)| (*g, snapshot(*g, *state)))
            .collect(),
        clone_of: adoption.clone_of,
        unfenced: true,
        unfinished: adoption.unfinished,
        sector_size,
        durable_checksums: DurableChecksums::Unset.or_default_at(state.level()),
        ..Volume::new(name, adoption.map.clone(), SetId::default())
    })
}

/// Gives a record the adopted replica slots and membership. The leader decides again which replicas leave.
fn place(volume: &mut Volume, adoption: &Adoption) {
    let stores = || adoption.map.slots().map(|(_, store)| store);
    let in_sync = stores()
        .zip(&adoption.slices)
        .filter(|(_, slice)| slice.in_sync);
    volume.isr = in_sync.map(|(store, _)| store).collect();
    volume.slices = adoption.slices.iter().map(|slice| slice.nsid).collect();
    for (_, store) in volume.map.slots().chain(adoption.map.slots()) {
        let last = volume.last_alias.entry(store.real_id()).or_insert(store);
        *last = store.max(*last);
    }
    (volume.map, volume.seq) = (adoption.map.clone(), adoption.seq);
    let stale: BTreeSet<ReplicaId> = volume.out_of_sync().collect();
    volume.leaving.clear();
    volume.joining = &volume.joining & &stale;
    volume.reverted_stores = &volume.reverted_stores & &volume.isr;
    volume.declared_lost = &volume.declared_lost & &stores().collect();
    volume.divergent = match adoption.may_be_stale {
        true => stale,
        false => &volume.divergent & &stale,
    };
}

/// Records the S3 replica or the instant restore that the adopted slices belong to.
fn record_backups(volume: &mut Volume, backups: &AdoptedBackups) -> Result<(), Refusal> {
    if let Some(backup) = &backups.s3 {
        check_name("bucket", backup.bucket())?;
        volume.instant_restore = None; // a volume gets an S3 replica only after its restore
        let s3 = volume.s3_replica.get_or_insert_default();
        backup.bucket().clone_into(&mut s3.bucket);
        s3.newest.take_if(|it| it.generation < backup.generation);
        s3.newest.get_or_insert_with(|| backup.clone());
    }
    let slices = volume.slices_by_slot();
    let restoring = slices.filter(|(.., nsid)| backups.restoring.contains(nsid));
    for (_, store, _) in restoring.collect::<Vec<_>>() {
        let restore = volume
            .instant_restore
            .get_or_insert_with(|| InstantRestore {
                backup: backups.instant_restore.clone(),
                stores: BTreeSet::new(),
            });
        restore.stores.insert(store);
    }
    ensure(
        volume.s3_replica.is_none() || volume.instant_restore.is_none() && !volume.open_access,
        "the volume has an S3 replica together with open access or an instant restore",
    )
}

/// Returns the volume's `pool` and `changing_pool`. New replicas are placed only in a volume's pool, so the stores that
/// the record lacks show whether the pool has changed since the metadata backup.
fn adopted_pool(state: &State, adoption: &Adoption) -> (Pool, bool) {
    if let Some(origin) = adoption.clone_of {
        let parent = &state.volumes[&origin.volume];
        return (parent.pool.clone(), parent.changing_pool);
    }
    let record = state.volumes.get(&adoption.volume);
    let mut added: BTreeSet<_> = adoption.map.slots().map(|(_, s)| s.real_id()).collect();
    added.retain(|store| record.is_none_or(|record| record.aliases_on(*store).next().is_none()));
    let pool = state.pool_of_most(added.iter().copied());
    match record.filter(|record| added.is_empty() || record.pool == pool) {
        Some(record) => (record.pool.clone(), record.changing_pool),
        None => (pool, false),
    }
}

impl Step<'_> {
    pub(super) fn adopt(&mut self, adoption: &Adoption) -> Result<(), Refusal> {
        let id = adoption.volume;
        let volume = checked_record(self.state, adoption, self.at_unix_ms)?;
        let domain = self
            .state
            .domain_of(&volume)
            .unwrap_or(&adoption.domain)
            .clone();
        let (is_new, origin) = (!self.state.volumes.contains_key(&id), volume.clone_of);
        let text = describe(&volume, is_new);
        self.wake_stores(id);
        let outdated = outdated_clone_slices(self.state, id, &volume);
        self.replace_slices(&volume, adoption);
        outdated
            .into_iter()
            .for_each(|slice| self.renumber_slice(slice));
        let (pool, is_changing) = adopted_pool(self.state, adoption);
        self.state.volumes.insert(id, volume);
        self.assign_pool(id, &pool, is_changing);
        self.assign_stride_set(id, &domain);
        self.emit(Change::Noted(Subject::Volume(id), text));
        if is_new {
            self.apply_schedules(id, false);
        } else {
            self.end_verification_attempt(id);
            self.finish_instant_restore(id);
            self.finish_creation(id);
        }
        if let Some(backup) = &adoption.backups.s3 {
            self.schedule_adopted_s3_replica(id, backup.bucket());
        }
        if origin != adoption.clone_of {
            self.remove_parent(id, VolumeEvent::Flattened);
        }
        if self.state.level() >= Level(15) {
            self.give_family_one_stride(id);
        }
        self.touched.extend(origin.map(|origin| origin.volume)); // it may have kept a slice for this clone
        let members = adoption.slices.iter().filter(|slice| slice.in_sync);
        let approval = Approval {
            volume: id,
            seq: adoption.seq,
            members: members.map(|slice| slice.nsid).collect(),
        };
        self.allow_verification(id, InventoryCheck::Approved(approval));
        self.end_pool_change(id);
        Ok(())
    }

    /// Gives all clones the stride of their first parent, which an adoption may have raised. A clone with another stride
    /// would never leave the old slices that its parent must remove.
    fn give_family_one_stride(&mut self, id: VolumeId) {
        let first = self.state.first_parent(id);
        let map = &self.state.volumes[&first].map;
        let (stride, strides_apart) = (map.stride(), map.strides_apart);
        let mut others = family(self.state, first);
        // A volume with an S3 replica cannot change its stride.
        others.retain(|member| {
            let Volume {
                map, s3_replica, ..
            } = &self.state.volumes[member];
            (map.stride(), map.strides_apart) != (stride, strides_apart) && s3_replica.is_none()
        });
        for member in others {
            let volume = self.state.volumes.get_mut(&member).expect("just seen");
            volume.set_stride(stride);
            volume.map.strides_apart = strides_apart;
            self.touch(member);
            self.update_views(member);
            self.wake_holders(member);
        }
    }

    /// Adds the schedule that an S3 replica needs. Its retention was lost, so it deletes no backup.
    fn schedule_adopted_s3_replica(&mut self, id: VolumeId, bucket: &str) {
        let recorded = self.state.volumes[&id].backups.get(bucket);
        if recorded.is_some_and(|it| it.every_s > 0) {
            return;
        }
        self.ensure_s3_schedule(id);
        let volume = self.state.volumes.get_mut(&id).expect("just adopted");
        if let Some(schedule) = volume.backups.get_mut(bucket) {
            schedule.keep = 0;
            let text = format!(
                "the S3 replica of volume {} was adopted, and keeps all backups until you set its retention with \
                 `ubsctl backup schedule`",
                volume.name
            );
            self.emit(Change::Noted(Subject::Volume(id), text));
        }
    }

    fn replace_slices(&mut self, volume: &Volume, adoption: &Adoption) {
        let before = self.state.volumes.get(&adoption.volume);
        for nsid in before.into_iter().flat_map(|record| &record.slices) {
            self.state.slices.remove(nsid);
        }
        let (map, target_blocks) = (&volume.map, volume.target_blocks());
        for ((position, store), found) in map.slots().zip(&adoption.slices) {
            let slice = Slice {
                volume: adoption.volume,
                store,
                position,
                provisioned_bytes: bytes_at(self.state.level(), map, target_blocks, position),
                // The storaged grows and confirms a smaller slice, and repeats the growth that made a slice larger.
                confirmed: found.size_blocks >= map.size_blocks,
                size_blocks: found.size_blocks.min(target_blocks),
                dropped: false,
                awaited_stamp: MembershipSeq(0),
            };
            self.state.slices.insert(found.nsid, slice);
            self.skip_nsids(found.nsid);
        }
    }

    /// Ends the epoch of a holder that was granted the previous map. A host then attaches the volume again.
    pub(super) fn end_verification_attempt(&mut self, id: VolumeId) {
        self.wake_holders(id);
        self.set_offline_resilver(id, None);
        let volume = self.state.volumes.get_mut(&id).expect("just adopted");
        (volume.attachment, volume.epoch) = (None, volume.epoch.next());
    }
}

fn describe(volume: &Volume, is_new: bool) -> String {
    let name = &volume.name;
    match is_new {
        true if volume.s3_replica.is_some() => format!(
            "volume {name} was adopted from the stores, which do not record its name, labels, IO limits or sector size; \
             set them again before you attach it"
        ),
        true => format!(
            "volume {name} was adopted from the stores, which do not record its name, labels, IO limits, sector size \
             or S3 replica; set them again before you attach it"
        ),
        false => {
            format!("volume {name} has adopted the replicas that it got after the metadata backup")
        }
    }
}
