//! Simulates a restore of metad from a backup: its replicated state returns to an earlier moment and begins a new
//! lineage. The stores have newer information, including which snapshots were created and deleted since, and must be
//! consulted before a volume is served.
//!
//! metad is restored only when the manual says that it recovers without the operator declaring a store lost: the backup
//! knows every key, and the stores can tell the newest membership of every volume.

mod adoption;
mod lost_commands;
mod rebuild;
mod reverted;

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::security::has_same_keys;
use crate::sim::task::Task;
use control_state::{Command, Phase, Reply, RollbackEvent, State, Volume};
use reactor::sim::Prng;
use shardmap::units::{Nsid, ReplicaId, VolumeId};
use std::collections::BTreeMap;

const SECOND_NS: u64 = 1_000_000_000;
/// The range of the pause before a backup is made. `AGE_NS` is the range of its age when metad is restored from it.
const PAUSE_NS: (u64, u64) = (10 * SECOND_NS, 150 * SECOND_NS);
const AGE_NS: (u64, u64) = (SECOND_NS / 10, 60 * SECOND_NS);
/// The age of a backup that replaces one that lacked a key.
const SHORT_AGE_NS: (u64, u64) = (SECOND_NS / 10, 8 * SECOND_NS);
/// The delay before checking again whether metad can be restored.
const RETRY_NS: u64 = SECOND_NS / 2;
/// The range of the time for which the volume stays detached after a restore.
const IDLE_NS: (u64, u64) = (SECOND_NS / 2, 15 * SECOND_NS);

#[derive(Clone, Debug)]
struct Backup {
    state: State,
    index: u64,
    created_ns: u64,
}

#[derive(Debug)]
pub(crate) struct Backups {
    prng: Prng,
    latest: Option<Backup>,
    /// The newest lineage so far.
    lineage: u16,
    /// The last verified record that each volume had before a restore.
    before: BTreeMap<VolumeId, Volume>,
    /// How many members were known to have the stamp of that record.
    stamped_members: BTreeMap<VolumeId, usize>,
    /// The operator has not seen an empty list of leftovers since the last restore.
    may_have_leftovers: bool,
}

impl Backups {
    /// Returns `None` if metad is never restored in this run. `needed` says that a script requires a restore.
    pub(crate) fn draw(mut prng: Prng, needed: bool) -> Option<Self> {
        let restores = prng.chance(1, 3);
        (restores || needed).then_some(Self {
            prng,
            latest: None,
            lineage: 1,
            before: BTreeMap::new(),
            stamped_members: BTreeMap::new(),
            may_have_leftovers: false,
        })
    }
}

impl Sim {
    /// Schedules the next backup.
    pub(crate) fn schedule_backup(&mut self) {
        if let Some(backups) = &mut self.backups {
            let pause = backups.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause, Task::Backup);
        }
    }

    pub(crate) fn on_backup(&mut self) {
        if self.faults_ended {
            return;
        }
        self.back_up_for_restore(AGE_NS);
    }

    fn backups(&mut self) -> &mut Backups {
        self.backups.as_mut().expect("metad has backups")
    }

    fn back_up_for_restore(&mut self, age_ns: (u64, u64)) {
        self.back_up_amid_commands();
        let age_ns = self.backups().prng.within(age_ns.0, age_ns.1);
        self.schedule(age_ns, Task::Restore);
    }

    pub(crate) fn back_up(&mut self) {
        let backup = Backup {
            state: self.metad.state.clone(),
            index: self.metad.index,
            created_ns: self.world.now_ns(),
        };
        if let Some(backups) = &mut self.backups {
            backups.latest = Some(backup);
        }
    }

    pub(crate) fn on_restore(&mut self) {
        if self.faults_ended {
            return;
        }
        let Some(backup) = self.backups.as_ref().and_then(|b| b.latest.as_ref()) else {
            return; // metad was restored from it earlier
        };
        let state = &self.metad.state;
        if !has_same_keys(&backup.state, state) {
            return self.back_up_for_restore(SHORT_AGE_NS);
        }
        let is_recoverable = |(id, volume): (&VolumeId, &Volume)| {
            // No holder changes the stores of a volume that waits for its adoption.
            let volume = if volume.awaits_inventory() && volume.phase != Phase::Deleting {
                self.last_verified(*id, volume)
            } else {
                volume
            };
            self.membership_is_on_stores(*id, volume, &backup.state)
        };
        if !state.volumes.iter().all(is_recoverable) {
            return self.schedule(RETRY_NS, Task::Restore);
        }
        self.restore();
        self.schedule_backup();
    }

    /// Returns whether there is a backup in which this member is not in sync.
    pub(crate) fn backup_lacks(&self, member: ReplicaId) -> bool {
        let latest = self.backups.as_ref().and_then(|b| b.latest.as_ref());
        latest.is_some_and(|b| !b.state.volumes[&VOLUME].isr.contains(&member))
    }

    /// Returns whether the newest membership of a volume can be found on its stores. If a slice that an older
    /// membership names may be blank or missing, all in-sync slices must be intact, and stamped unless the backup has
    /// the same membership.
    fn membership_is_on_stores(&self, id: VolumeId, volume: &Volume, backup: &State) -> bool {
        if volume.phase == Phase::Deleting || !backup.volumes.contains_key(&id) {
            return true;
        }
        if volume
            .slices
            .iter()
            .any(|nsid| !backup.slices.contains_key(nsid))
        {
            return volume.phase != Phase::Creating
                && self.count_stamped(volume) == volume.isr.len()
                && self.can_be_adopted(volume);
        }
        let is_in_backup = backup.volumes.get(&id).is_some_and(|v| v.seq == volume.seq);
        let stamped = |(_, store, nsid): (u16, ReplicaId, Nsid)| {
            let slice = self
                .with_store(store.real_id(), |it| it.slice(nsid))
                .flatten();
            let intact = slice.filter(|slice| !slice.incomplete && !slice.held);
            let is_current = intact.is_some_and(|s| s.stamp.seq == volume.seq || is_in_backup);
            !volume.isr.contains(&store) || is_current
        };
        let is_created = |nsid: &Nsid| {
            self.metad
                .state
                .slices
                .get(nsid)
                .is_some_and(|it| it.confirmed)
        };
        // A store that left the in-sync set of a new volume creates its slice as incomplete.
        let was_new = backup
            .volumes
            .get(&id)
            .is_some_and(|v| v.phase == Phase::Creating);
        // Only the host of the main volume is sure to notice soon that a dead disk was replaced.
        let may_be_blank = self.wiped_at_seq.is_some()
            || self.losses.is_some()
            || was_new && !is_in_backup
            || !volume.slices.iter().all(is_created)
            || id != VOLUME && self.disk_layout.has_several();
        let is_settled = volume.verified && volume.phase != Phase::Creating;
        is_settled && (!may_be_blank || volume.slices_by_slot().all(stamped))
    }

    pub(crate) fn all_are_verified(&self) -> bool {
        let mut volumes = self.metad.state.volumes.values();
        volumes.all(|volume| volume.verified || volume.phase == Phase::Deleting)
            && !self.has_forgotten_volumes()
    }

    /// Restores metad's state and begins a new lineage, in which the volume has no holder. Sometimes the operator
    /// leaves the volume detached for a while. Otherwise an application keeps its device open.
    fn restore(&mut self) {
        let backups = self.backups.as_mut().expect("metad has backups");
        let backup = backups.latest.take().expect("checked above");
        let idle_ns = backups.prng.within(IDLE_NS.0, IDLE_NS.1);
        let detaches = backups.prng.chance(1, 2);
        let age_ms = (self.world.now_ns() - backup.created_ns) / 1_000_000;
        self.faults_count += 1;
        self.log(format_args!(
            "FAULT metad is restored from a backup that is {age_ms} ms old"
        ));
        self.rare.note(Rare::MetadRestored);
        let is_secure = !backup.state.security().keys.is_empty();
        self.rare.add(Rare::SecureRestore, is_secure.into());
        let is_adopting = self.has_forgotten_volumes()
            || self
                .metad
                .state
                .volumes
                .values()
                .any(Volume::awaits_inventory);
        self.rare
            .add(Rare::RestoredDuringAdoption, is_adopting.into());
        if !detaches {
            self.keep_devices_open();
        }
        self.revert_metad(backup);
        self.begin_lineage();
        if detaches || self.main_volume().desired.is_none() {
            self.detach_for(idle_ns);
        }
    }

    /// Restores metad from the latest backup, which stays available.
    pub(crate) fn restore_again(&mut self) {
        let backup = self
            .backups()
            .latest
            .clone()
            .expect("the script has made one");
        self.revert_metad(backup);
        self.begin_lineage();
    }

    /// Has the operator check for leftovers again. A restored metad does not discard an unknown held slice (rule B26).
    pub(crate) fn on_slices_held(&mut self) {
        if self.metad.state.lineage() > 1
            && !std::mem::replace(&mut self.backups().may_have_leftovers, true)
        {
            self.schedule(RETRY_NS, Task::AfterRestore);
        }
    }

    fn revert_metad(&mut self, backup: Backup) {
        let forgets = backup.state.volumes[&VOLUME].rollback.is_none();
        if forgets && self.main_volume().rollback.is_some() {
            self.on_rollback_change(RollbackEvent::Aborted);
        }
        if self.clones.visits.is_some() {
            self.end_visit();
        }
        self.note_lost_commands(&backup.state);
        self.forget_newer_volumes(&backup.state);
        (self.metad.state, self.metad.index) = (backup.state, backup.index);
        self.record_restore();
    }

    /// Starts metad on its current state in a new lineage, as `--restore`, `--recover` and `--rebuild` do.
    fn begin_lineage(&mut self) {
        let lineage = self.backups().lineage.max(self.metad.state.lineage()) + 1;
        self.backups().lineage = lineage;
        self.backups().may_have_leftovers = true;
        self.begin_term();
        let begun = self.execute(Command::BeginLineage { lineage });
        if begun != Reply::Done {
            return self.fail(format!("cannot begin lineage {lineage}: {begun:?}"));
        }
        self.repeat_deletions();
    }

    /// Counts whether the membership found on the stores is the restored one or a newer one.
    pub(crate) fn note_found(&mut self, isr: &std::collections::BTreeSet<ReplicaId>) {
        let found = if *isr == self.main_volume().isr {
            Rare::FoundAsInBackup
        } else {
            Rare::FoundNewer
        };
        self.rare.note(found);
    }
}
