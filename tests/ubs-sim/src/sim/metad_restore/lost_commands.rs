//! Simulates commands that are lost when metad is restored from an older backup, and an operator who repeats them. It
//! checks that after the restore no volume is truncated, no volume that is in use is deleted, and no complete
//! snapshot is lost.

use super::SECOND_NS;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use crate::sim::trash::RETENTION_S_MAX;
use control_state::{Change, Command, Phase, Reply, State, Volume, VolumeChange};
use shardmap::generations::{FIRST_GENERATION, SnapshotState};
use shardmap::units::{Generation, ReplicaId, VolumeId};

/// How often the operator checks on a restored cluster.
const CHECK_NS: u64 = 2 * SECOND_NS;
/// The operator looks into the trash only when the original retention has long expired.
const TRASH_CHECK_AFTER_MS: u64 = 2 * RETENTION_S_MAX * 1000;
/// The operator declares a blank store lost if a volume has waited for it for this long.
const DECLARE_LOST_AFTER_MS: u64 = 60_000;
/// The time in which all volumes are verified. A storaged pauses for up to 300 s after a failure.
const VERIFIED_S: u64 = 700;
/// No group snapshot is begun before a backup once a volume has this many snapshots, because the stores are small.
const SNAPSHOTS_MAX: usize = 3;

impl Sim {
    /// Makes a backup. Often a neighbour is in the trash or has a pending group snapshot at just that moment, and often
    /// it grows just afterwards.
    pub(super) fn back_up_amid_commands(&mut self) {
        let volumes = self.metad.state.volumes.iter();
        let ready = volumes.filter(|(id, v)| self.neighbours.has(**id) && v.phase == Phase::Ready);
        let ready: Vec<VolumeId> = ready.map(|(id, _)| *id).collect();
        if ready.is_empty() || !self.metad.up {
            return self.back_up();
        }
        let prng = &mut self.backups().prng;
        let volume = ready[index(prng, ready.len())];
        let (trashes, grows) = (prng.chance(1, 3), prng.chance(1, 2));
        let keep_s = prng.within(1, RETENTION_S_MAX);
        let other = ready[index(prng, ready.len())];
        if trashes {
            self.back_up_in_trash(volume, keep_s);
        } else {
            self.begin_group_snapshot([volume, other]);
            self.back_up();
        }
        if grows {
            self.grow_neighbour(volume);
        }
    }

    fn begin_group_snapshot(&mut self, pair: [VolumeId; 2]) {
        let is_below_limit = |id| self.metad.state.volumes[id].snapshots.len() < SNAPSHOTS_MAX;
        if pair[0] != pair[1] && pair.iter().all(is_below_limit) {
            let name = format!("before-backup-{}", self.time().unix_ms);
            let volumes = pair.into();
            let reply = self.execute(Command::CreateSnapshot { volumes, name });
            self.log(format_args!("operator: a group snapshot: {reply:?}"));
        }
    }

    /// Simulates an operator who deletes a volume by mistake, and restores it from the trash after the backup.
    fn back_up_in_trash(&mut self, volume: VolumeId, keep_s: u64) {
        let host = self.metad.state.volumes[&volume].desired;
        self.execute(Command::ForceDetach { volume });
        let change = VolumeChange::Trash {
            with_snapshots: true,
            keep_s,
        };
        self.execute(Command::ChangeVolume { volume, change }); // refused while a snapshot is pending
        self.back_up();
        self.take_out_of_trash(volume);
        if let Some(host) = host {
            self.execute(Command::SetDesiredAttachment { volume, host });
        }
    }

    fn take_out_of_trash(&mut self, volume: VolumeId) {
        let change = VolumeChange::Restore(String::new());
        self.execute_or_fail(Command::ChangeVolume { volume, change });
    }

    pub(super) fn delete_permanently(&mut self, volume: VolumeId) {
        self.execute_or_fail(Command::ForceDetach { volume });
        self.execute_or_fail(Command::DeleteVolume {
            volume,
            with_snapshots: true,
        });
    }

    pub(crate) fn execute_or_fail(&mut self, command: Command) {
        let reply = self.execute(command.clone());
        if reply != Reply::Done {
            self.fail(format!("operator: {command:?}: {reply:?}"));
        }
    }

    /// Returns whether the operator still uses the volume, regardless of what metad has recorded.
    pub(crate) fn is_in_use(&self, id: VolumeId) -> bool {
        id == VOLUME || self.neighbours.has(id) || self.clones.has(id) || self.is_guest_disk(id)
    }

    /// Counts what the restore will lose, and saves the volumes for later checks. Must be called just before the state
    /// is replaced.
    pub(super) fn note_lost_commands(&mut self, backup: &State) {
        let state = &self.metad.state;
        for (id, then) in backup.volumes.iter() {
            let now = state.volumes.get(id).filter(|_| self.is_in_use(*id));
            let has_grown = now.is_some_and(|now| now.map.size_blocks > then.map.size_blocks);
            let has_moved = now.is_some_and(|now| now.slices != then.slices);
            let lost = [
                (Rare::GrowthLost, has_grown),
                (Rare::MoveLost, has_moved),
                (Rare::UntrashLost, now.is_some() && then.trash.is_some()),
                (Rare::DeletionLost, now.is_none() && !then.is_deleted()),
                (Rare::CloneRestored, then.clone_of.is_some()),
            ];
            for (rare, is_lost) in lost {
                self.rare.add(rare, is_lost.into());
            }
        }
        self.remember_volumes();
    }

    /// Saves the records that a recovery is compared with. Those of volumes that are not recovered yet stay.
    pub(super) fn remember_volumes(&mut self) {
        let verified = self.metad.state.volumes.iter().filter(|(_, v)| v.verified);
        let records: Vec<_> = verified
            .map(|(id, v)| (*id, v.clone(), self.count_stamped(v)))
            .collect();
        for (id, volume, stamped) in records {
            self.backups().before.insert(id, volume);
            self.backups().stamped_members.insert(id, stamped);
        }
    }

    pub(super) fn last_verified<'a>(&'a self, id: VolumeId, record: &'a Volume) -> &'a Volume {
        let saved = self.backups.as_ref().and_then(|it| it.before.get(&id));
        saved.filter(|_| !record.verified).unwrap_or(record)
    }

    /// Repeats the deletions that the restore has undone, and force-detaches the clones from their visitor.
    pub(super) fn repeat_deletions(&mut self) {
        let volumes = self.metad.state.volumes.iter();
        let listed = volumes.filter(|(_, v)| v.phase != Phase::Deleting);
        for volume in listed.map(|(id, _)| *id).collect::<Vec<_>>() {
            if !self.is_in_use(volume) {
                self.delete_permanently(volume);
            } else if self.clones.has(volume) {
                self.execute_or_fail(Command::ForceDetach { volume });
            }
        }
        self.schedule(CHECK_NS, Task::AfterRestore);
    }

    /// Returns the volumes that `ubsctl doctor` lists as being in the trash since before the restore.
    fn postponed_deletions(&self) -> Vec<VolumeId> {
        let state = &self.metad.state;
        let volumes = state.volumes.iter();
        let postponed = volumes.filter(|(_, v)| {
            let since = v.trash.map(|trash| trash.since_unix_ms);
            v.phase != Phase::Deleting && since.is_some_and(|at| at <= state.restored_unix_ms())
        });
        postponed.map(|(id, _)| *id).collect()
    }

    pub(crate) fn may_have_leftovers(&self) -> bool {
        self.backups.as_ref().is_some_and(|b| b.may_have_leftovers)
    }

    fn restore_is_complete(&self) -> bool {
        !self.may_have_leftovers()
            && self.all_are_verified()
            && self
                .metad
                .state
                .volumes
                .values()
                .all(|v| v.divergent.is_empty())
            && self.postponed_deletions().is_empty()
    }

    pub(crate) fn after_restore(&mut self) {
        if self.restore_is_complete() {
            return;
        }
        self.schedule(CHECK_NS, Task::AfterRestore);
        if !self.metad.up {
            return;
        }
        self.report_for_visitor();
        self.report_for_intruder();
        self.handle_leftovers();
        self.declare_blank_members_lost();
        if self.all_are_verified() {
            self.delete_clones_of_divergent_replicas();
        }
        if self.time().unix_ms < self.metad.state.restored_unix_ms() + TRASH_CHECK_AFTER_MS {
            return;
        }
        for volume in self.postponed_deletions() {
            if self.is_in_use(volume) {
                self.take_out_of_trash(volume);
            } else {
                self.delete_permanently(volume);
            }
        }
    }

    /// Declares a blank store lost for each volume whose verification waits for it, because no store has the stamp of
    /// its removal (rule T2).
    fn declare_blank_members_lost(&mut self) {
        let state = &self.metad.state;
        if self.time().unix_ms < state.restored_unix_ms() + DECLARE_LOST_AFTER_MS {
            return;
        }
        let waiting = state.volumes.iter().filter(|(_, volume)| !volume.verified);
        let blank = waiting.filter_map(|(id, it)| Some((*id, self.awaited_blank_store(*id, it)?)));
        for (volume, store) in blank.collect::<Vec<_>>() {
            self.log(format_args!("operator: declares {store} lost for {volume}"));
            let change = VolumeChange::DeclareLost(store);
            self.execute_or_fail(Command::ChangeVolume { volume, change });
        }
    }

    /// Returns a blank store that had left the in-sync set before the restore, but that the newest stamp still lists.
    fn awaited_blank_store(&self, id: VolumeId, volume: &Volume) -> Option<ReplicaId> {
        let slices = volume.slices_by_slot().map(|(slot, store, nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid))??;
            Some((slot, store, slice))
        });
        let slices: Vec<_> = slices.collect::<Option<_>>()?;
        let stamps = slices.iter().map(|(.., slice)| slice.stamp);
        let newest = stamps.max_by_key(|stamp| stamp.seq)?;
        let in_sync = &self.last_verified(id, volume).isr;
        let mut blank = slices.iter().filter(|(.., slice)| slice.incomplete);
        let awaited = blank.find(|(slot, store, _)| {
            newest.isr.iter().any(|at| at.index() == usize::from(*slot))
                && !in_sync.contains(store)
                && !volume.declared_lost.contains(store)
        });
        awaited.map(|(_, store, _)| *store)
    }

    /// Checks a command that has verified a volume: the volume has lost nothing, and no volume in use was deleted.
    pub(crate) fn check_verification(&mut self, changes: &[Change]) {
        let Some(id) = changes.iter().find_map(|change| {
            let Change::MembershipVerified { volume, .. } = change else {
                return None;
            };
            Some(*volume)
        }) else {
            return;
        };
        let before = self.backups().before.get(&id).cloned();
        let now = &self.metad.state.volumes[&id];
        let is_deleted = |generation| id == VOLUME && self.snapshots.is_deleted(generation);
        if let Some(loss) = before.and_then(|before| loss_between(&before, now, is_deleted)) {
            self.fail(format!("volume {id} is verified, and {loss}"));
        }
        for change in changes {
            if let Change::VolumeDeleting(deleted) = change
                && self.is_in_use(*deleted)
            {
                self.fail(format!(
                    "the verification of volume {id} deletes volume {deleted}, which is in use"
                ));
            }
        }
    }

    pub(crate) fn check_restore_is_complete(&mut self) {
        if self.backups.is_some() {
            let what = "all volumes are verified after the restore";
            self.wait_for(VERIFIED_S, what, Self::restore_is_complete);
        }
    }
}

/// Describes what a volume had before a restore of metad and lacks after its verification.
fn loss_between(
    before: &Volume,
    now: &Volume,
    is_deleted: impl Fn(Generation) -> bool,
) -> Option<String> {
    let (had, has) = (before.map.size_blocks, now.map.size_blocks);
    if has < had {
        return Some(format!("has {has} of its {had} blocks"));
    }
    // The end of an instant restore deletes the snapshot that it has filled.
    let is_restored = before.instant_restore.is_some() && now.instant_restore.is_none();
    let is_deleted = |it| is_deleted(it) || is_restored && it == FIRST_GENERATION;
    let (_, lost) = before.snapshots.iter().find(|(generation, snapshot)| {
        let is_kept = now.snapshots.get(generation).is_some_and(|s| !s.aborted);
        let was_complete = snapshot.state == SnapshotState::Complete;
        let was_listed = !snapshot.aborted && !before.retained.contains_key(generation);
        was_complete && was_listed && !is_kept && !is_deleted(**generation)
    })?;
    Some(format!("has lost its snapshot {}", lost.name))
}
