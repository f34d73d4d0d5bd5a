//! Schedules the offline resilvers of this server (ADR 0006): decides which detached volumes it attaches next. This
//! module performs no IO.
//!
//! Only one volume is resilvered at a time. Snapshots and rollbacks have slots of their own, because they are quick or
//! a user is waiting for them. The volume that has waited longest goes first, and failures are retried with exponential
//! backoff.
//!
//! Each volume passes through these stages:
//!
//! ```text
//! assigned --> requesting --granted--> attached --> detaching --> reporting to metad --> assigned, or done
//!                 | refused: retry later   | the attachment failed ------^
//! ```

use control_state::desire::{is_of_lost_history, was_restored_between};
use control_state::{DesiredMaintenance, Rollback};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Epoch, Generation, Moment, StoreId, VolumeId};
use std::collections::BTreeMap;
use volume::{StoreState, VolumeStatus};

/// The interval at which the status of an attached volume is polled, in milliseconds.
pub const LOOK_MS: u64 = 5_000;
/// How long to wait for a volume's end event after the reactor has stopped listing the volume.
const WORD_MS: u64 = 1_000;
/// A volume is released after this long without progress, because it is waiting for something that is offline.
pub const STILL_MS: u64 = 60_000;
/// The shorter timeout for a volume that has not been able to open any of its out-of-sync stores.
const AWAY_MS: u64 = 10_000;
/// The timeout for a volume that only waits for stores to leave after a move. They leave at once unless too few other
/// replicas are in sync. It also applies to a volume that has changed and copies nothing, because it may have a new
/// target.
const LEAVE_MS: u64 = 5_000;
/// After this many consecutive failed attempts to resilver a store, the volume yields its slot to another volume. The
/// store does not accept the missing data, for example because it is full.
const VAIN_ATTEMPTS: u32 = 3;
/// The maximum number of volumes that are attached for a snapshot at once. A snapshot is quick, but needs some buffers
/// after an unclean detach. The volumes of a group snapshot hold their writes for each other, so they must be attached
/// together.
pub const SNAPSHOTS_AT_A_TIME: usize = 8;
/// The maximum number of volumes that stay attached after yielding their slot. They keep their record of the missing
/// blocks.
pub const RETRIED_AT_A_TIME: usize = 8;
/// The first and the longest delay before an unfinished volume is retried.
const PAUSE_MS: (u64, u64) = (1_000, 300_000);
/// The longest delay after a refusal by metad. The request is cheap for metad.
const REFUSED_PAUSE_MS_MAX: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask metad for the volume, then call [`Maintenance::on_granted`] or [`Maintenance::on_refused`].
    Ask(VolumeId),
    Host(VolumeId),
    /// Poll the reactor for the volume's status, then call [`Maintenance::on_status`].
    Look(VolumeId),
    /// Ask the reactor to detach the volume, then call [`Maintenance::on_ended`].
    LetGo(VolumeId),
    /// Ask the reactor to drop the volume at once, as a crash would, then call [`Maintenance::on_ended`].
    Abandon(VolumeId),
    /// Tell metad that the volume is detached, then call [`Maintenance::on_told`].
    TellGone(VolumeId, Epoch),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    LetGo,
    Fenced,
    Failed(String),
}

/// The job for which a volume is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Errand {
    /// Resilvering replicas, at a limited rate.
    Copies,
    /// Periodically retrying the resilver of a store that has refused data. When the store accepts data again, the
    /// volume needs the slot of [`Self::Copies`], because the rate limit applies to one volume.
    Retries,
    /// Completing a snapshot.
    Snapshot,
    /// Rolling back. A user is waiting to attach the volume.
    Rollback,
}

impl Errand {
    /// Returns how many volumes may be attached for this job at once.
    const fn room(self) -> usize {
        match self {
            Self::Copies | Self::Rollback => 1,
            Self::Retries => RETRIED_AT_A_TIME,
            Self::Snapshot => SNAPSHOTS_AT_A_TIME,
        }
    }
}

#[derive(Debug)]
struct Wanted {
    name: String,
    generations: VolumeGenerations,
    /// The generations come from a metadata backup and have not been checked against the stores.
    unverified: bool,
    rollback: Option<Rollback>,
    due_index: u64,
    not_before: Moment,
    pause_ms: u64,
    /// A snapshot that metad has recorded as complete for this volume. It may still be pending, if it waits for other
    /// volumes of its group.
    recorded: Option<Generation>,
    /// Why the work is not finished yet, for the operator.
    note: String,
    /// Why the volume could not be opened while it was unverified.
    verification_failure: Option<String>,
}

impl Wanted {
    fn has_unfinished_snapshot(&self) -> bool {
        let pending = self.generations.pending();
        pending.is_some() && pending != self.recorded
    }

    fn errand(&self) -> Errand {
        if self.rollback.is_some() {
            Errand::Rollback
        } else if self.has_unfinished_snapshot() {
            Errand::Snapshot
        } else {
            Errand::Copies
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Asking,
    Here,
    Leaving,
    Telling,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Parting {
    /// The job is finished, a different job is needed, or another volume has the slot.
    Done,
    /// A store does not accept the data that it lacks.
    InVain,
    /// A store cannot leave after a move, because too few other replicas are in sync.
    Missed,
    /// The volume makes no progress.
    Still,
}

#[derive(Debug)]
struct Work {
    errand: Errand,
    /// The [`Wanted::due_index`] at the time when the volume was requested.
    due_index: u64,
    stage: Stage,
    epoch: Epoch,
    /// The rollback that this attachment performs.
    rollback: Option<Rollback>,
    look_at: Moment,
    /// The volume's state at its last progress. `moved_at` is the time of that progress.
    sight: Sight,
    moved_at: Moment,
    /// When the reactor was first found not to have the volume.
    missing_since: Option<Moment>,
    /// Why the volume is being released.
    parting: Parting,
}

impl Work {
    fn is_here(&self) -> bool {
        matches!(self.stage, Stage::Here | Stage::Leaving)
    }

    /// Returns whether the volume has changed in metad since it was requested. It may have a new store, which the
    /// current attachment does not learn about.
    fn is_changed(&self, wanted: &Wanted) -> bool {
        wanted.due_index > self.due_index && !wanted.has_unfinished_snapshot()
    }

    fn is_outdated(&self, wanted: &Wanted) -> bool {
        self.errand == Errand::Retries && self.is_changed(wanted)
    }

    fn leave(&mut self, now: Moment, parting: Parting) {
        (self.stage, self.moved_at) = (Stage::Leaving, now);
        self.parting = parting;
    }
}

/// The parts of a volume's status whose change counts as progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Sight {
    serving: bool,
    regions_to_reconcile: u64,
    moves: u64,
    stores: BTreeMap<StoreId, StoreState>,
}

impl Sight {
    fn of(status: &VolumeStatus) -> Self {
        let stores = status.stores.iter();
        Self {
            serving: status.serving,
            regions_to_reconcile: status.regions_to_reconcile,
            moves: status.moves,
            stores: stores.map(|(id, s)| (*id, s.state)).collect(),
        }
    }
}

/// Returns whether all in-sync stores are reconciled and have completed all snapshots.
fn is_equal(status: &VolumeStatus) -> bool {
    let complete = status.generations.pending().is_none();
    status.serving && status.regions_to_reconcile == 0 && complete
}

fn is_in_sync(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.all(|s| s.state == StoreState::InSync)
}

/// Returns whether a store is being resilvered.
fn copies(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.any(|s| s.state == StoreState::Resilvering)
}

/// Returns whether there are out-of-sync stores and none of them could be opened.
fn lacks_targets(status: &VolumeStatus) -> bool {
    let stores = status.stores.iter();
    let mut behind = stores
        .filter(|(id, _)| !status.isr.contains(*id))
        .peekable();
    behind.peek().is_some() && behind.all(|(_, s)| s.incarnation.is_none())
}

/// Returns whether the out-of-sync stores keep refusing the data that they lack.
fn is_in_vain(status: &VolumeStatus) -> bool {
    status.vain_attempts >= VAIN_ATTEMPTS && !copies(status)
}

/// Returns whether a store is being resilvered and accepts the data. A mere attempt copies almost nothing.
fn is_copied(status: &VolumeStatus) -> bool {
    status.vain_attempts < VAIN_ATTEMPTS && copies(status)
}

const IN_VAIN: &str = "an out-of-sync store does not accept the missing data";
const MISSED: &str =
    "the source store of a move cannot be removed: too few other replicas are in sync";
/// `ubsctl` recognises this note by its first word.
const COMPARING: &str =
    "comparing replicas first, where writes were in flight when the last client ended";

/// Describes the reconciliation that precedes a resilver, for the operator. The text is empty if there is none.
fn comparing(regions: u64) -> String {
    match regions {
        0 => String::new(),
        n => format!("{COMPARING}: {n} regions of 4 MiB"),
    }
}

#[derive(Debug, Default)]
pub struct Maintenance {
    wanted: BTreeMap<VolumeId, Wanted>,
    work: BTreeMap<VolumeId, Work>,
}

impl Maintenance {
    /// Replaces the list of volumes that metad has assigned to this server.
    pub fn on_desire(&mut self, now: Moment, desired: Vec<DesiredMaintenance>) -> Vec<Step> {
        let mut before = std::mem::take(&mut self.wanted);
        for d in desired {
            let known = before.remove(&d.volume);
            let same_history = |w: &&Wanted| !was_restored_between(w.due_index, d.due_index);
            let recorded = known.as_ref().filter(same_history);
            let recorded = recorded.and_then(|w| w.recorded);
            let failure = known.as_ref().filter(same_history);
            let failure = failure.and_then(|w| w.verification_failure.clone());
            let known = known.filter(|w| w.due_index >= d.due_index);
            let mut wanted = known.unwrap_or(Wanted {
                name: d.name,
                generations: VolumeGenerations::default(),
                unverified: false,
                rollback: None,
                due_index: d.due_index,
                not_before: now,
                pause_ms: PAUSE_MS.0,
                recorded,
                note: String::new(),
                verification_failure: None,
            });
            wanted.verification_failure = failure.filter(|_| d.unverified);
            if wanted.rollback.is_some() && d.rollback.is_none() {
                wanted.note.clear(); // the rollback's progress is obsolete
            }
            (wanted.generations, wanted.unverified) = (d.generations, d.unverified);
            wanted.rollback = d.rollback;
            self.wanted.insert(d.volume, wanted);
        }
        let mut steps = self.let_go_unwanted(now);
        steps.extend(self.next(now));
        steps.extend(self.hurry());
        steps
    }

    /// Releases the volumes that are no longer assigned. Also releases, to attach them again, those whose rollback has
    /// changed, and those with a refusing store that have changed at all, because they may have a new store.
    fn let_go_unwanted(&mut self, now: Moment) -> Vec<Step> {
        let here = self.work.iter_mut().filter(|(_, w)| w.stage == Stage::Here);
        let gone = here.filter(|(volume, work)| {
            let wanted = self.wanted.get(*volume);
            wanted.is_none_or(|wanted| wanted.rollback != work.rollback || work.is_outdated(wanted))
        });
        let let_go = |(volume, work): (&VolumeId, &mut Work)| {
            work.leave(now, Parting::Done);
            Step::LetGo(*volume)
        };
        gone.map(let_go).collect()
    }

    /// Lists the attached volumes with their latest generations from metad. These are also sent to the reactor right
    /// after a grant, because a snapshot may have been deleted while the grant was in flight.
    pub fn generations(&self) -> impl Iterator<Item = (VolumeId, &VolumeGenerations)> {
        let here = self.work.iter().filter(|(_, work)| work.is_here());
        here.filter_map(|(volume, work)| {
            let wanted = self.wanted.get(volume)?;
            let is_known = !wanted.unverified && !is_of_lost_history(wanted.due_index, work.epoch);
            is_known.then_some((*volume, &wanted.generations))
        })
    }

    /// Handles metad's grant of a volume. Only the grant decides whether to roll back, not the desired state: another
    /// server may have completed the rollback, and hosts may have written since.
    pub fn on_granted(
        &mut self,
        now: Moment,
        volume: VolumeId,
        (epoch, rollback): (Epoch, Option<Rollback>),
    ) -> Vec<Step> {
        // A rollback may have begun since the volume was requested, and only one may run at a time.
        let rolls = |(other, w): (&VolumeId, &Work)| *other != volume && w.rollback.is_some();
        let is_free = rollback.is_none() || !self.work.iter().any(rolls);
        let is_wanted = self.wanted.contains_key(&volume) && is_free;
        if !is_free {
            self.pause(
                now,
                volume,
                PAUSE_MS.0,
                "another volume is being rolled back",
            );
        }
        let Some(work) = self.at(volume, Stage::Asking) else {
            return Vec::new();
        };
        work.epoch = epoch;
        work.moved_at = now;
        work.look_at = now.plus_ms(LOOK_MS);
        if is_wanted {
            (work.stage, work.rollback) = (Stage::Here, rollback);
            if rollback.is_some() {
                work.errand = Errand::Rollback;
            }
            return vec![Step::Host(volume)];
        }
        work.stage = Stage::Telling;
        vec![Step::TellGone(volume, epoch)]
    }

    pub fn on_refused(&mut self, now: Moment, volume: VolumeId, why: &str) -> Vec<Step> {
        if self.at(volume, Stage::Asking).is_none() {
            return Vec::new();
        }
        self.work.remove(&volume);
        self.pause(now, volume, REFUSED_PAUSE_MS_MAX, why);
        self.next(now)
    }

    /// The volumes that are unverified after a restore of metad and could not be opened, each with the reason.
    pub fn verification_failures(&self) -> impl Iterator<Item = (VolumeId, &str)> {
        let wanted = self.wanted.iter();
        wanted.filter_map(|(volume, w)| Some((*volume, w.verification_failure.as_deref()?)))
    }

    /// metad has recorded that a snapshot is complete here.
    pub fn on_recorded(&mut self, volume: VolumeId, snapshot: Generation) -> Vec<Step> {
        if let Some(wanted) = self.wanted.get_mut(&volume) {
            wanted.recorded = Some(snapshot);
        }
        self.hurry()
    }

    /// Polls all volumes that are attached for a snapshot, if other volumes wait for their slots. Otherwise a finished
    /// volume stays until its next poll, because before level 12 a group snapshot is aborted if it begins while one of
    /// its volumes is detaching.
    fn hurry(&self) -> Vec<Step> {
        let waits = |(id, wanted): (&VolumeId, &Wanted)| {
            !self.work.contains_key(id) && wanted.errand() == Errand::Snapshot
        };
        if self.has_room(Errand::Snapshot) || !self.wanted.iter().any(waits) {
            return Vec::new();
        }
        let same = |w: &Work| w.stage == Stage::Here && w.errand == Errand::Snapshot;
        let here = self.work.iter().filter(|(_, work)| same(work));
        here.map(|(volume, _)| Step::Look(*volume)).collect()
    }

    /// Handles a polled status. `None` means that the reactor does not have the volume.
    pub fn on_status(
        &mut self,
        now: Moment,
        volume: VolumeId,
        status: Option<&VolumeStatus>,
    ) -> Vec<Step> {
        let Some(work) = self.work.get_mut(&volume).filter(|w| w.is_here()) else {
            return Vec::new();
        };
        let Some(status) = status else {
            let since = *work.missing_since.get_or_insert(now);
            if now < since.plus_ms(WORD_MS) {
                return Vec::new(); // the end event is probably in flight
            }
            return self.on_ended(
                now,
                volume,
                &Ending::Failed("the result of the last attempt was lost".into()),
            );
        };
        if work.stage == Stage::Leaving {
            if now < work.moved_at.plus_ms(STILL_MS) {
                return Vec::new();
            }
            // The detach may never finish, because a store that is lost now is not reopened.
            work.moved_at = now;
            return vec![Step::Abandon(volume)];
        }
        if let (Some(wanted), None) = (self.wanted.get_mut(&volume), work.rollback) {
            let note = comparing(status.regions_to_reconcile);
            if !note.is_empty() || wanted.note.starts_with(COMPARING) {
                wanted.note = note;
            }
        }
        let sight = Sight::of(status);
        if sight != work.sight {
            (work.sight, work.moved_at) = (sight, now);
        }
        if self.makes_room(volume, status) {
            return self.next(now);
        }
        let Some(parting) = self.parting(now, volume, status) else {
            return Vec::new();
        };
        let work = self.at(volume, Stage::Here).expect("just seen");
        work.leave(now, parting);
        vec![Step::LetGo(volume)]
    }

    /// Moves a volume whose store refuses data to a retry slot, so that it stays attached while another volume is
    /// resilvered. Returns whether it did.
    fn makes_room(&mut self, volume: VolumeId, status: &VolumeStatus) -> bool {
        let (work, wanted) = (&self.work[&volume], self.wanted.get(&volume));
        let stays =
            work.errand == Errand::Copies && !wanted.is_some_and(|wanted| work.is_changed(wanted));
        if !stays || !is_in_vain(status) || !self.has_room(Errand::Retries) {
            return false;
        }
        self.work.get_mut(&volume).expect("just seen").errand = Errand::Retries;
        if let Some(wanted) = self.wanted.get_mut(&volume) {
            IN_VAIN.clone_into(&mut wanted.note);
        }
        true
    }

    /// Decides whether to release an attached volume, and why. A finished volume stays until metad has recorded its
    /// result, which could not be recorded under this epoch after the release.
    fn parting(&mut self, now: Moment, volume: VolumeId, status: &VolumeStatus) -> Option<Parting> {
        let wanted = self.wanted.get(&volume);
        let unrecorded = wanted.is_some_and(Wanted::has_unfinished_snapshot);
        let work = &self.work[&volume];
        let still_for = |ms: u64| now >= work.moved_at.plus_ms(ms);
        let is_equal = !unrecorded && work.rollback.is_none() && is_equal(status);
        if is_equal && is_in_sync(status) {
            return match status.leavers {
                0 => Some(Parting::Done),
                _ => still_for(LEAVE_MS).then_some(Parting::Missed),
            };
        }
        let is_changed = wanted.is_some_and(|wanted| work.is_changed(wanted));
        let waits = !copies(status) && (is_in_vain(status) || still_for(LEAVE_MS));
        if work.errand == Errand::Copies && is_changed && waits {
            return Some(Parting::Done);
        }
        if work.errand == Errand::Copies && is_in_vain(status) {
            return Some(Parting::InVain);
        }
        if work.errand == Errand::Retries && !unrecorded && is_copied(status) {
            return (!self.stays_for_copies(volume)).then_some(Parting::Done);
        }
        let patience = if is_equal && lacks_targets(status) {
            AWAY_MS
        } else {
            STILL_MS
        };
        if still_for(patience) {
            return Some(Parting::Still);
        }
        let is_visit = matches!(work.errand, Errand::Snapshot | Errand::Rollback);
        (is_equal && is_visit && !self.stays_for_copies(volume)).then_some(Parting::Done)
    }

    /// Gives the resilver slot to a volume that was attached for another job, if the slot is free. Returns whether it
    /// did.
    fn stays_for_copies(&mut self, volume: VolumeId) -> bool {
        let has_room = self.has_room(Errand::Copies);
        if has_room {
            self.work.get_mut(&volume).expect("just seen").errand = Errand::Copies;
        }
        has_room
    }

    pub fn on_rolling(&mut self, now: Moment, volume: VolumeId, percent: u64) {
        let Some(work) = self.at(volume, Stage::Here) else {
            return;
        };
        work.moved_at = now;
        if let Some(wanted) = self.wanted.get_mut(&volume) {
            wanted.note = format!("rolling back, {percent} %");
        }
    }

    /// Handles the end of a volume's attachment on the reactor.
    pub fn on_ended(&mut self, now: Moment, volume: VolumeId, how: &Ending) -> Vec<Step> {
        let work = self.work.get_mut(&volume).filter(|w| w.is_here());
        let Some(work) = work else {
            return Vec::new();
        };
        let (parting, epoch, rollback) = (work.parting, work.epoch, work.rollback);
        let wanted = self.wanted.get(&volume).and_then(|w| w.rollback);
        let is_rolled_back = rollback.is_some() && wanted != rollback;
        work.stage = Stage::Telling;
        match how {
            // metad already knows the new holder.
            Ending::Fenced => {
                self.work.remove(&volume);
                self.pause(
                    now,
                    volume,
                    PAUSE_MS.1,
                    "another host or server has attached it",
                );
                return self.next(now);
            }
            Ending::LetGo if is_rolled_back => self.pause(now, volume, PAUSE_MS.0, ""),
            Ending::LetGo => match parting {
                Parting::Done => self.pause(now, volume, PAUSE_MS.0, ""),
                Parting::InVain => self.pause(now, volume, PAUSE_MS.1, IN_VAIN),
                Parting::Missed => self.pause(now, volume, PAUSE_MS.1, MISSED),
                Parting::Still => self.pause(now, volume, PAUSE_MS.1, "a store is offline"),
            },
            Ending::Failed(why) => {
                if let Some(wanted) = self.wanted.get_mut(&volume).filter(|w| w.unverified) {
                    wanted.verification_failure = Some(why.clone());
                }
                self.pause(now, volume, PAUSE_MS.1, why);
            }
        }
        vec![Step::TellGone(volume, epoch)]
    }

    /// Handles metad's confirmation that the volume is detached.
    pub fn on_told(&mut self, now: Moment, volume: VolumeId) -> Vec<Step> {
        if self.at(volume, Stage::Telling).is_none() {
            return Vec::new();
        }
        self.work.remove(&volume);
        self.next(now)
    }

    pub fn on_time(&mut self, now: Moment) -> Vec<Step> {
        let here = self.work.iter_mut().filter(|(_, work)| work.is_here());
        let due = here.filter(|(_, work)| work.look_at <= now);
        let look = |(volume, work): (&VolumeId, &mut Work)| {
            work.look_at = now.plus_ms(LOOK_MS);
            Step::Look(*volume)
        };
        let mut steps: Vec<Step> = due.map(look).collect();
        steps.extend(self.next(now));
        steps
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        let here = self.work.values().filter(|work| work.is_here());
        let looks = here.map(|work| work.look_at);
        let takes = self.waiting().map(|(_, wanted)| wanted.not_before);
        looks.chain(takes).min()
    }

    /// Lists the assigned volumes, each with the reason why it is not finished. Active volumes come first.
    pub fn notes(&self) -> impl Iterator<Item = (VolumeId, &str)> {
        let at_work = |id: &VolumeId| self.work.contains_key(id);
        let first = self.wanted.iter().filter(move |(id, _)| at_work(id));
        let rest = self.wanted.iter().filter(move |(id, _)| !at_work(id));
        first.chain(rest).map(|(id, w)| (*id, w.note.as_str()))
    }

    pub fn name(&self, volume: VolumeId) -> Option<&str> {
        self.wanted.get(&volume).map(|w| w.name.as_str())
    }

    fn at(&mut self, volume: VolumeId, stage: Stage) -> Option<&mut Work> {
        self.work.get_mut(&volume).filter(|w| w.stage == stage)
    }

    fn pause(&mut self, now: Moment, volume: VolumeId, pause_ms_max: u64, why: &str) {
        if let Some(wanted) = self.wanted.get_mut(&volume) {
            wanted.not_before = now.plus_ms(wanted.pause_ms.min(pause_ms_max));
            wanted.pause_ms = (wanted.pause_ms * 2).min(PAUSE_MS.1);
            why.clone_into(&mut wanted.note);
        }
    }

    fn has_room(&self, errand: Errand) -> bool {
        let same = self.work.values().filter(|work| work.errand == errand);
        same.count() < errand.room()
    }

    /// Lists the volumes that have a free slot, whether or not their backoff has expired.
    fn waiting(&self) -> impl Iterator<Item = (&VolumeId, &Wanted)> {
        let idle = |id: &VolumeId| !self.work.contains_key(id);
        let wanted = self.wanted.iter();
        wanted.filter(move |(id, wanted)| idle(id) && self.has_room(wanted.errand()))
    }

    /// Requests the volumes that have waited longest, until the slots are full.
    fn next(&mut self, now: Moment) -> Vec<Step> {
        let mut steps = Vec::new();
        loop {
            let ready = self.waiting().filter(|(_, w)| w.not_before <= now);
            let Some((volume, wanted)) = ready.min_by_key(|(id, w)| (w.not_before, **id)) else {
                return steps;
            };
            let volume = *volume;
            let work = Work {
                errand: wanted.errand(),
                due_index: wanted.due_index,
                stage: Stage::Asking,
                epoch: Epoch(0),
                rollback: None,
                look_at: now,
                sight: Sight::default(),
                moved_at: now,
                missing_since: None,
                parting: Parting::Still,
            };
            self.work.insert(volume, work);
            steps.push(Step::Ask(volume));
        }
    }
}

#[cfg(test)]
mod test;
