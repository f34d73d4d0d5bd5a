//! Creates, completes and deletes snapshots. metad records a snapshot's name and state. The daemon that has the volume
//! attached then makes the stores freeze the writable *generation* (the head) and start the next one.
//!
//! ```text
//! CreateSnapshot:    head g ──► snapshot g, pending + head g+1
//! CompleteSnapshot:  pending ──► complete
//! DeleteSnapshot:    complete ──► deleted; the storageds drop generation g (retained while it has clones)
//! DeleteLater:       complete ──► retained for a resilver that is copying it ──DropKept──► deleted
//! ```
//!
//! For crash-consistent snapshots of several volumes, see `group_snapshot.rs`.

use super::super::command::{Change, Reply, SnapshotEvent};
use super::super::limits;
use super::super::model::{Origin, Phase, Snapshot, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::super::s3_replica::S3Replica;
use super::super::schedule::SnapshotOwner;
use super::checks::not_verified;
use super::instant_restore::check_not_restoring;
use super::rollback::check_not_in_rollback;
use super::unfinished::check_finished;
use super::view::check_no_views;
use super::{Step, check_name};
use crate::query::{check_not_view, not_ready};
use crate::wording::text;
use shardmap::generations::{SNAPSHOTS_MAX, SnapshotState};
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

impl Step<'_> {
    pub(super) fn create_snapshot(
        &mut self,
        volumes: BTreeSet<VolumeId>,
        name: &str,
    ) -> Result<Reply, Refusal> {
        self.check_snapshot(name, volumes.len())?;
        for id in &volumes {
            let volume = self.state.volumes.get(id);
            let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
            may_snapshot(self.state, volume, name)?;
        }
        let alone = volumes.len() == 1;
        let begun = volumes
            .iter()
            .map(|id| (*id, self.begin_snapshot(*id, name)));
        let begun: BTreeMap<_, _> = begun.collect();
        if !alone {
            self.begin_group(begun);
        }
        Ok(Reply::Done)
    }

    /// Checks a snapshot's name and its number of volumes, and that the cluster can have that many more snapshots.
    pub(super) fn check_snapshot(&self, name: &str, volumes: usize) -> Result<(), Refusal> {
        check_name("snapshot", name)?;
        if !(1..=limits::SNAPSHOT_GROUP_MAX).contains(&volumes) {
            return Err(Refusal::invalid(
                text!("a snapshot cannot cover {count} volumes", count = volumes),
                format!("name 1 to {}", limits::SNAPSHOT_GROUP_MAX),
            ));
        }
        let have = self.state.snapshot_count();
        if have + volumes > limits::SNAPSHOTS_CLUSTER_MAX {
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!("the cluster has {have} snapshots, and no room for more"),
                format!("delete some; it can have {}", limits::SNAPSHOTS_CLUSTER_MAX),
            ));
        }
        Ok(())
    }

    pub(super) fn begin_snapshot(&mut self, id: VolumeId, name: &str) -> Generation {
        let created_unix_ms = self.at_unix_ms;
        let volume = self.state.volumes.get_mut(&id).expect("checked before");
        let generation = volume.head;
        let snapshot = Snapshot {
            name: name.to_owned(),
            created_unix_ms,
            state: SnapshotState::Pending,
            part: None,
            aborted: false,
            content: volume.content,
            sector_size: volume.sector_size,
            owner: SnapshotOwner::User,
            size_blocks: 0,
        };
        volume.snapshots.insert(generation, snapshot);
        volume.head = Generation(generation.0 + 1);
        self.emit(Change::Snapshot(id, name.to_owned(), SnapshotEvent::Begun));
        self.on_generations_changed(id);
        self.retry_offline_resilver(id);
        generation
    }

    pub(super) fn complete_snapshot(
        &mut self,
        id: VolumeId,
        generation: Generation,
        epoch: Epoch,
        held: bool,
    ) -> Result<Reply, Refusal> {
        let records_size = self.state.level() >= Level(14);
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        if generation >= volume.head {
            let (name, head) = (&volume.name, volume.head);
            return Err(Refusal::invalid(
                format!("{generation} of volume {name} is not a snapshot, its head is {head}"),
                text!("complete the pending snapshot"),
            ));
        }
        volume.unfenced = false; // every store of the in-sync set is open under this epoch
        // If the snapshot is already complete or has been deleted, this is a retry after a lost answer.
        let pending = volume.snapshots.get_mut(&generation);
        let Some(snapshot) = pending.filter(|s| s.state == SnapshotState::Pending) else {
            return Ok(Reply::Done);
        };
        volume.reverted = false; // every in-sync store has followed the holder to this generation
        // A pending snapshot may receive writes after a growth. An unverified volume may be larger than its record.
        if records_size && volume.verified {
            snapshot.size_blocks = volume.map.size_blocks;
        }
        if snapshot.aborted {
            self.drop_snapshot(id, generation);
        } else if snapshot.part.is_some() {
            self.complete_part(id, generation, epoch, held);
        } else {
            self.set_complete(id, generation);
        }
        Ok(Reply::Done)
    }

    /// Deletes a snapshot. Its data is retained if it has clones, if the S3 replica starts from it, or if `is_copied`
    /// says that a resilver is copying it.
    pub(super) fn delete_snapshot(
        &mut self,
        id: VolumeId,
        generation: Generation,
        is_copied: bool,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let Some(snapshot) = volume.snapshots.get(&generation) else {
            let of = &volume.name;
            return Err(Refusal::new(
                RefusalCode::NotFound,
                format!("{generation} of volume {of} is not a snapshot"),
                format!("see `ubsctl snapshot ls {of}`"),
            ));
        };
        if let Some(part) = snapshot.part {
            self.abort_group(part.group);
            return Ok(Reply::Done);
        }
        if snapshot.state == SnapshotState::Pending {
            return Err(still_pending(volume, snapshot));
        }
        if !volume.verified {
            return Err(not_verified(self.state, &self.state.volumes[&id]));
        }
        check_not_in_rollback(volume, generation)?;
        check_not_restoring(volume, generation)?;
        let name = snapshot.name.clone();
        check_no_views(self.state, id, Some(generation))?;
        let has_clones = self.state.clones_of(id, Some(generation)).next().is_some();
        let volume = self.volume(id)?;
        let is_s3_base = volume.s3_base() == Some(generation);
        let deleted = volume.snapshots.remove(&generation).expect("just read");
        if has_clones || is_copied || is_s3_base {
            let is_s3_backup = |s3: &S3Replica| matches!(&deleted.owner, SnapshotOwner::Backup(b) if *b == s3.bucket);
            let is_for_s3 = is_s3_base || volume.s3_replica.as_ref().is_some_and(is_s3_backup);
            volume.retained.insert(generation, deleted);
            let stage = match has_clones {
                true => SnapshotEvent::RetainedForClones,
                false if is_for_s3 => SnapshotEvent::RetainedForS3Replica,
                false => SnapshotEvent::RetainedForResilver,
            };
            self.emit(Change::Snapshot(id, name, stage));
            return Ok(Reply::Done);
        }
        let rolls_back = volume.rollback.is_some();
        self.emit(Change::Snapshot(id, name, SnapshotEvent::Deleted));
        self.on_generations_changed(id);
        if rolls_back {
            self.retry_offline_resilver(id); // the rollback may have enough space now
        }
        Ok(Reply::Done)
    }

    /// Drops a snapshot that was retained for a resilver. Refuses for an unverified volume, whose stores must first
    /// report their snapshots.
    pub(super) fn drop_retained(
        &mut self,
        id: VolumeId,
        generation: Generation,
    ) -> Result<Reply, Refusal> {
        if !self.volume(id)?.verified {
            return Err(not_verified(self.state, &self.state.volumes[&id]));
        }
        self.release_snapshot(
            Origin {
                volume: id,
                generation,
            },
            SnapshotEvent::ReleasedByResilver,
        );
        Ok(Reply::Done)
    }

    /// Drops a retained snapshot, unless it has clones.
    pub(super) fn release_snapshot(&mut self, kept: Origin, stage: SnapshotEvent) {
        let has_clones = self
            .state
            .clones_of(kept.volume, Some(kept.generation))
            .next()
            .is_some();
        if !has_clones {
            self.remove_retained(kept, stage);
        }
    }

    pub(super) fn remove_retained(&mut self, kept: Origin, stage: SnapshotEvent) {
        let Origin { volume, generation } = kept;
        let of = self.state.volumes.get_mut(&volume);
        if let Some(kept) = of.and_then(|of| of.retained.remove(&generation)) {
            self.emit(Change::Snapshot(volume, kept.name, stage));
            self.on_generations_changed(volume);
            self.touch(volume);
        }
    }

    /// Wakes the volume's holder and its storageds after its generations have changed.
    pub(super) fn on_generations_changed(&mut self, id: VolumeId) {
        self.drop_overwritten_guesses(id);
        self.wake_holders(id);
        self.wake_stores(id);
        let offline_resilver = self.state.volumes.get(&id).and_then(|v| v.offline_resilver);
        if let Some(offline_resilver) = offline_resilver {
            self.wake_server(offline_resilver.server);
        }
    }
}

/// Checks that a user can create a snapshot of the volume with this name.
fn may_snapshot(state: &State, volume: &Volume, name: &str) -> Result<(), Refusal> {
    if volume.phase != Phase::Ready {
        return Err(not_ready(volume));
    }
    check_finished(volume, volume.head)?;
    may_add_snapshot(state, volume, name)
}

/// Checks that the volume can have another snapshot with this name, regardless of its phase.
pub(super) fn may_add_snapshot(state: &State, volume: &Volume, name: &str) -> Result<(), Refusal> {
    let of = &volume.name;
    check_not_view(volume, "has no snapshots of its own")?;
    if volume.open_access {
        return Err(Refusal::invalid(
            text!(
                "volume {name} is open to standard NVMe hosts, so it does not support snapshots",
                name = of
            ),
            "use a volume that is attached by clientd",
        ));
    }
    if !volume.verified {
        return Err(not_verified(state, volume));
    }
    if let Some((_, abandoned)) = volume.pending_snapshot().filter(|(_, s)| s.aborted) {
        return Err(still_pending(volume, abandoned));
    }
    if volume.snapshot_named(name).is_some() {
        return Err(Refusal::new(
            RefusalCode::NameTaken,
            format!("there is a snapshot {of}@{name} already"),
            "choose another name, or delete the other snapshot",
        ));
    }
    if let Some((_, pending)) = volume.pending_snapshot() {
        return Err(still_pending(volume, pending));
    }
    let count = volume.snapshots.len() + volume.retained.len();
    if count >= SNAPSHOTS_MAX || volume.head.0 == u32::MAX {
        return Err(Refusal::new(
            RefusalCode::Limit,
            format!(
                "volume {of} has {count} snapshots and its head is {}",
                volume.head
            ),
            format!("it can have {SNAPSHOTS_MAX}; delete some (`ubsctl snapshot rm {of}@NAME`)"),
        ));
    }
    Ok(())
}

fn still_pending(volume: &Volume, snapshot: &Snapshot) -> Refusal {
    let (of, name) = (&volume.name, &snapshot.name);
    if snapshot.aborted {
        return Refusal::new(
            RefusalCode::NotReady,
            text!(
                "snapshot {volume}@{name} was aborted and has not been deleted yet",
                volume = of,
                name
            ),
            format!("try again; `ubsctl volume explain {of}` says what the volume waits for"),
        );
    }
    Refusal::new(
        RefusalCode::NotReady,
        format!("snapshot {of}@{name} is still pending"),
        format!(
            "wait until it is complete (`ubsctl snapshot ls {of}`); `ubsctl volume explain {of}` \
             says what the volume waits for"
        ),
    )
}

#[cfg(test)]
mod test;
