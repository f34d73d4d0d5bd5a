//! Dispatches `ChangeVolume`, and implements renaming, labels, the trash and `min_in_sync`.
//!
//! ```text
//! Trash:         detached ──► in the trash: the data is kept, and every use is refused
//! Retire:        detached ──► retired: its snapshots stay usable ──last one deleted──► in the trash, if time is left
//! Restore:       in the trash, or retired ──► live again
//! DeleteVolume:  permanent; sent by the operator, or by the leader when the retention expires
//! ```

use super::super::command::{Change, Command, Replication, Reply, VolumeChange, VolumeEvent};
use super::super::limits;
use super::super::model::{Countdown, Phase, State, Trash, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::checks::check_free_name;
use super::clone::{Deletion, check_parent_not_in_trash};
use super::cluster::check_labels_of;
use super::countdowns::countdown_at;
use super::snapshot_owner::has_needed_snapshots;
use super::volume::check_min_in_sync;
use crate::query::not_ready;
use crate::reservation::Reservation;
use crate::wording::text;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeMap;

impl Step<'_> {
    #[expect(clippy::too_many_lines, reason = "one arm for each change")]
    pub(super) fn change_volume(
        &mut self,
        id: VolumeId,
        change: VolumeChange,
    ) -> Result<Reply, Refusal> {
        use VolumeChange as V;
        match change {
            V::Rename(name) => self.rename(id, name),
            V::Label(labels) => self.label(id, labels),
            V::Trash {
                with_snapshots,
                keep_s,
            } => self.trash(id, with_snapshots, keep_s),
            V::Restore(name) => self.restore(id, name),
            V::Retire => self.retire(id, self.state.space_limits().keep_deleted_s),
            V::RetireWithoutTrash => self.retire(id, 0),
            V::TrashUsage { nsid, bytes } => self.record_trash_usage(id, nsid, bytes),
            V::MinInSync(replicas) => self.set_min_in_sync(id, replicas),
            V::Publish(host) => self.publish(id, host),
            V::Release { host, force } => self.release(id, host, force),
            V::Content { epoch, content } => self.record_content(id, epoch, content),
            V::AttachVia { host, via } => self.attach_via(id, host, via),
            V::AttachForVm(request) => self.attach_for_vm(id, request),
            V::RequestSwitchover { host, assignment } => {
                self.request_switchover(id, host, assignment)
            }
            V::SwitchOver { epoch, equal, stay } => self.switch_over(id, epoch, equal, stay),
            V::LeavePair { host, assignment } => self.leave_pair(id, host, assignment),
            V::ForceRelease(host) => self.force_release(id, host),
            V::Reclaim {
                host,
                epoch,
                via,
                held_since,
                ..
            } => self.reclaim(id, host, epoch, via, held_since),
            V::SectorSize(size) => self.set_sector_size(id, size),
            V::Move { from, to } => self.move_or_place_again(id, from, to.real_id()),
            V::Replication {
                replicas,
                domain,
                stride,
            } => self.set_replication(Replication {
                replicas,
                volume: id,
                domain,
                stride,
            }),
            V::AddReplica { shard_group, to } => self.add_replica(id, shard_group, to.real_id()),
            V::Split {
                from,
                shard_group,
                to,
            } => self.split(id, from, shard_group, to.real_id()),
            V::RemoveReplica(store) => self.remove_or_start_without(id, store),
            V::DeclareLost(store) => self.declare_lost_for_volume(id, store),
            V::DeleteAndRetain(generation) => self.delete_snapshot(id, generation, true),
            V::DropRetained(generation) => self.drop_retained(id, generation),
            V::Schedule {
                bucket,
                every_s,
                keep,
            } => self.schedule_backups(id, bucket, every_s, keep),
            V::BackedUp {
                bucket,
                point,
                at_unix_ms,
            } => self.backed_up(id, bucket, point, at_unix_ms),
            V::OwnedSnapshot { name, owner } => self.create_owned_snapshot(id, &name, owner),
            V::SnapshotOwner { generation, owner } => {
                self.set_snapshot_owner(id, generation, owner)
            }
            V::BeginRun {
                schedule,
                version,
                machine,
            } => self.begin_run(id, schedule, version, machine),
            V::RenewRun { schedule, version } => self.renew_run(id, &schedule, version),
            V::EndRun {
                schedule,
                version,
                outcome,
            } => self.end_run(id, schedule, version, outcome),
            V::AcceptReverted(lost) => self.accept_reverted(id, &lost),
            V::EndRevert => self.end_revert(id),
            V::AutoStride => self.set_auto_stride(id),
            V::SetDestination(destination) => self.set_destination(id, destination),
            V::Widen(widening) => self.widen(id, widening),
            V::IfRevision { revision, change } => self.if_revision(id, revision, change),
            V::KeepHeld => self.keep_held(id),
            V::AttachForRecovery(host) => self.attach_for_recovery(id, host),
            V::AcceptStale(acceptance) => self.accept_stale(id, &acceptance),
            V::RecreateReplica {
                epoch,
                store,
                generation,
            } => self.recreate_replica(id, generation, epoch, store),
            V::S3Replica { bucket } => self.set_s3_replica(id, bucket),
            V::S3BackedUp { bucket, backup } => self.s3_backed_up(id, &bucket, backup),
            V::ReplicationWithS3 {
                replicas,
                domain,
                bucket,
            } => {
                let replication = Replication {
                    replicas,
                    volume: id,
                    domain,
                    stride: 0,
                };
                self.set_replication_with_s3(replication, bucket)
            }
            V::S3Status { problem, idle } => self.set_s3_status(id, problem, idle),
            V::S3Checked { bucket, outcome } => self.s3_checked(id, &bucket, outcome),
            V::Flatten => self.flatten(id),
            V::SliceFlattened(nsid) => self.slice_flattened(id, nsid, 0),
            V::SliceFlattenedWithLoss { nsid, lost_bytes } => {
                self.slice_flattened(id, nsid, lost_bytes)
            }
            V::KeepSlowReplicas(keep) => self.keep_slow_replicas(id, keep),
            V::Reserve(reservation) => self.reserve(id, reservation),
            V::DurableChecksums(setting) => self.set_durable_checksums(id, setting),
            V::Pool(pool) => self.set_pool(id, pool),
            V::Limits {
                iops_max,
                bytes_per_s_max,
            } => self.set_io_limits(id, iops_max, bytes_per_s_max),
            V::AcceptUnfinished => self.accept_unfinished(id),
            V::ReportGuesses {
                nsid,
                ranges,
                oldest,
            } => self.record_guesses(id, nsid, ranges, oldest),
            V::GuessesOverwritten { epoch, remaining } => {
                self.record_overwrites(id, epoch, remaining)
            }
            V::ClearGuesses(revision) => self.clear_guesses(id, revision),
            V::SliceReverted(nsid) => self.slice_reverted(id, nsid),
            V::SliceStamped { nsid, seq } => self.slice_stamped(id, nsid, seq),
            V::CheckAfterCrash => self.check_after_crash(id),
            V::RolledBackWithLoss {
                epoch,
                rollback,
                lost_bytes,
            } => self.complete_rollback(id, epoch, rollback, lost_bytes),
        }
    }

    fn move_or_place_again(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        if self.is_being_created(id) {
            self.place_again(id, from, to)
        } else {
            self.move_slice(id, from, to)
        }
    }

    fn remove_or_start_without(
        &mut self,
        id: VolumeId,
        store: ReplicaId,
    ) -> Result<Reply, Refusal> {
        if self.is_being_created(id) {
            self.start_without(id, store)
        } else {
            self.remove_surplus_replica(id, store)
        }
    }

    fn rename(&mut self, id: VolumeId, name: String) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.phase == Phase::Deleting {
            return Err(not_ready(volume));
        }
        if volume.name == name {
            return Ok(Reply::Done);
        }
        check_free_name(self.state, &name)?;
        let was = std::mem::replace(&mut self.volume(id)?.name, name);
        self.emit(Change::VolumeChanged(id, VolumeEvent::Renamed(was)));
        self.count_rename(id)?;
        self.wake_holders(id);
        Ok(Reply::Done)
    }

    fn label(&mut self, id: VolumeId, new: BTreeMap<String, String>) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let mut labels = volume.labels.clone();
        labels.extend(new);
        labels.retain(|_, value| !value.is_empty());
        check_labels_of(&format!("volume {}", volume.name), &labels)?;
        if labels != volume.labels {
            self.volume(id)?.labels = labels;
            self.apply_schedules(id, false);
            self.emit(Change::VolumeChanged(id, VolumeEvent::Labelled));
        }
        Ok(Reply::Done)
    }

    fn trash(&mut self, id: VolumeId, with_snapshots: bool, keep_s: u64) -> Result<Reply, Refusal> {
        check_retention(keep_s)?;
        self.may_delete(id, with_snapshots, Deletion::ToTrash)?;
        let trash = self.trash_for(keep_s);
        let countdown = countdown_at(self.state.level(), trash.retention_ms());
        let may_have_data = self.is_outdated(id);
        let volume = self.volume(id)?;
        if volume.is_deleted() {
            return Ok(Reply::Done);
        }
        if volume.origin.is_some() || volume.phase == Phase::Creating && !may_have_data {
            return self.delete_volume(id, with_snapshots); // there is nothing to keep
        }
        if volume.phase != Phase::Ready {
            return Err(not_ready(volume));
        }
        if let Some((_, snapshot)) = volume.pending_snapshot() {
            let (name, volume_name) = (&snapshot.name, &volume.name);
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("snapshot {volume_name}@{name} is not complete yet"),
                text!(
                    "wait until it is complete; `ubsctl volume explain {name}` shows what it is waiting for",
                    name = volume_name
                ),
            ));
        }
        (volume.trash, volume.trash_countdown) = (Some(trash), countdown);
        self.emit(Change::VolumeChanged(id, VolumeEvent::Trashed(keep_s)));
        self.set_reservation(id, Reservation::None);
        Ok(Reply::Done)
    }

    const fn trash_for(&self, keep_s: u64) -> Trash {
        Trash {
            since_unix_ms: self.at_unix_ms,
            until_unix_ms: self.at_unix_ms.saturating_add(keep_s * 1000),
        }
    }

    fn restore(&mut self, id: VolumeId, name: String) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.phase == Phase::Deleting {
            return Err(not_ready(volume));
        }
        if !volume.is_restorable() {
            return Ok(Reply::Done);
        }
        let name = Some(name).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| volume.name.clone());
        check_free_name(self.state, &name)?;
        check_parent_not_in_trash(self.state, &self.state.volumes[&id])?;
        self.provision_in_full(id)?;
        let volume = self.volume(id)?;
        (volume.name, volume.trash, volume.retired) = (name, None, false);
        volume.trash_countdown = Countdown::default();
        self.apply_schedules(id, true);
        self.ensure_s3_schedule(id);
        self.emit(Change::VolumeChanged(id, VolumeEvent::Restored));
        self.count_rename(id)?;
        self.leave_evidence(id);
        Ok(Reply::Done)
    }

    fn retire(&mut self, id: VolumeId, mut keep_s: u64) -> Result<Reply, Refusal> {
        if self.is_outdated(id) {
            keep_s = keep_s.max(limits::RESTORE_HOLD_S); // the stores may have snapshots that are still needed
        }
        let volume = self.detached_volume(id)?;
        if volume.is_deleted() {
            return Ok(Reply::Done);
        }
        if !has_needed_snapshots(self.state, id) {
            return match keep_s {
                0 => self.delete_volume(id, true),
                _ => self.trash(id, true, keep_s),
            };
        }
        if volume.phase != Phase::Ready {
            return Err(not_ready(volume));
        }
        let trash = (keep_s > 0).then(|| self.trash_for(keep_s));
        let countdown = countdown_at(self.state.level(), keep_s * 1000);
        let volume = self.volume(id)?;
        (volume.retired, volume.trash) = (true, trash);
        volume.trash_countdown = countdown;
        self.emit(Change::VolumeChanged(id, VolumeEvent::Retired));
        self.set_reservation(id, Reservation::None);
        Ok(Reply::Done)
    }

    /// Deletes a retired volume once it has no needed snapshot. If its retention has not expired, it stays in the
    /// trash.
    pub(super) fn end_retired(&mut self, id: VolumeId) {
        let now = self.at_unix_ms;
        let is_retired = |v: &Volume| v.retired && v.phase == Phase::Ready;
        if !self.state.volumes.get(&id).is_some_and(is_retired)
            || has_needed_snapshots(self.state, id)
        {
            return;
        }
        let is_outdated = self.is_outdated(id);
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let stays = |trash: Trash| trash.until_unix_ms > now || is_outdated;
        if volume.trash.is_some_and(stays) || volume.trash_countdown.is_running() {
            volume.retired = false;
        } else {
            self.begin_deletion(id);
        }
    }

    fn set_min_in_sync(&mut self, id: VolumeId, replicas: u8) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        check_min_in_sync(&volume.name, replicas, volume.map.replicas())?;
        let fewest_replicas = volume.fewest_replicas();
        if replicas > volume.min_in_sync && usize::from(replicas) > fewest_replicas {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                text!(
                    "volume {name} has only {count} replicas of some data, so requiring {replicas} would block its \
                     IO",
                    name = volume.name,
                    count = fewest_replicas,
                    replicas
                ),
                text!("wait until the other replicas are in sync (`ubsctl moves`)"),
            ));
        }
        if std::mem::replace(&mut volume.min_in_sync, replicas) != replicas {
            self.emit(Change::VolumeChanged(id, VolumeEvent::MinInSync(replicas)));
            self.wake_holders(id);
        }
        Ok(Reply::Done)
    }
}

/// Checks that a trash retention is in range.
pub(super) fn check_retention(s: u64) -> Result<(), Refusal> {
    check_time(text!("a trash retention of"), s)
}

pub(super) fn check_time(what: &str, s: u64) -> Result<(), Refusal> {
    if s <= limits::TIME_S_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(
        text!(
            "{setting} {seconds} s is too long",
            setting = what,
            seconds = s
        ),
        format!("use at most {} s, ten years", limits::TIME_S_MAX),
    ))
}

/// Returns the volumes that a command uses, and that therefore must not be deleted.
fn used_by(command: &Command) -> Vec<VolumeId> {
    if let Command::SetDesiredAttachment { volume, .. }
    | Command::GrowVolume { volume, .. }
    | Command::RollBack { volume, .. }
    | Command::ChangeVolume {
        volume,
        change:
            VolumeChange::Rename(_)
            | VolumeChange::Label(_)
            | VolumeChange::MinInSync(_)
            | VolumeChange::KeepSlowReplicas(_)
            | VolumeChange::Reserve(_)
            | VolumeChange::DurableChecksums(_)
            | VolumeChange::Pool(_)
            | VolumeChange::Limits { .. }
            | VolumeChange::AcceptUnfinished
            | VolumeChange::Replication { .. }
            | VolumeChange::ReplicationWithS3 { .. }
            | VolumeChange::S3Replica { .. }
            | VolumeChange::AttachVia { .. }
            | VolumeChange::AttachForVm(_)
            | VolumeChange::AttachForRecovery(_)
            | VolumeChange::Reclaim { .. }
            | VolumeChange::SectorSize(_)
            | VolumeChange::OwnedSnapshot { .. }
            | VolumeChange::Publish(_),
    } = command
    {
        vec![*volume]
    } else if let Command::CreateView { origin, .. } | Command::CreateClone { origin, .. } = command
    {
        vec![origin.volume]
    } else if let Command::CreateSnapshot { volumes, .. } = command {
        volumes.iter().copied().collect()
    } else {
        Vec::new()
    }
}

/// Refuses to use a deleted volume. The snapshots of a retired volume can still be viewed and cloned.
pub(super) fn check_not_deleted(state: &State, command: &Command) -> Result<(), Refusal> {
    let used = used_by(command);
    let mut used = used.iter().filter_map(|id| state.volumes.get(id));
    let of_snapshot = matches!(
        command,
        Command::CreateView { .. } | Command::CreateClone { .. }
    );
    match used.find(|v| v.is_restorable() && !(v.retired && of_snapshot)) {
        None => Ok(()),
        Some(volume) => Err(Refusal::new(
            RefusalCode::NotReady,
            format!("volume {} was deleted", volume.name),
            text!(
                "restore it first: `ubsctl volume restore {name}`",
                name = volume.name
            ),
        )),
    }
}

#[cfg(test)]
mod test;
