//! Which volumes this server brings up to date next (ADR 0006): one at a time whose replicas are copied, and beside it
//! what is quick or waited for; fairly, with pauses that grow where it does not succeed. Decides; asks and orders
//! nothing by itself.
//!
//! Each volume goes this way:
//!
//! ```text
//! wanted --Ask--> asking --granted: Host--> here --LetGo--> leaving --TellGone--> telling --> wanted, or done
//!                    |refused: a pause        |the volume ended by itself ----------^
//! ```

use control_state::desire::{is_of_lost_history, was_restored_between};
use control_state::{DesiredMaintenance, Rollback};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Epoch, Generation, Moment, StoreId, VolumeId};
use std::collections::BTreeMap;
use volume::{StoreState, VolumeStatus};

/// How often a volume is looked at while it is here, in milliseconds.
pub const LOOK_MS: u64 = 5_000;
/// How long the word that a volume has ended may be on its way when it is not there any more.
const WORD_MS: u64 = 1_000;
/// A volume that has not moved for so long is let go: what it waits for is away.
pub const STILL_MS: u64 = 60_000;
/// The same, if it has never been able to open a store that is out of sync.
const AWAY_MS: u64 = 10_000;
/// The same, if only stores are still to go that it moves away from: they go at once, unless others would miss them. And if
/// it has changed, and nothing is copied: there may be another store to copy to.
const LEAVE_MS: u64 = 5_000;
/// After so many attempts in a row to bring a store up to date that came to nothing the volume makes room for another:
/// the store does not take what it lacks, as one that is full.
const VAIN_ATTEMPTS: u32 = 3;
/// Volumes that are here for a snapshot at a time. It takes moments, and some buffers if hosts have ended without a
/// detach. Those of a group that hold their writes for each other have to be here together.
pub const SNAPSHOTS_AT_A_TIME: usize = 8;
/// Volumes at a time that have made room and stay, with what is known of what their stores lack.
pub const RETRIED_AT_A_TIME: usize = 8;
/// First and longest pause of a volume that could not be finished.
const PAUSE_MS: (u64, u64) = (1_000, 300_000);
/// Longest pause after metad has refused: asking costs it nothing.
const REFUSED_PAUSE_MS_MAX: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask metad for the volume; [`Maintenance::on_granted`] or [`Maintenance::on_refused`].
    Ask(VolumeId),
    Host(VolumeId),
    /// Ask the reactor how it looks; [`Maintenance::on_status`].
    Look(VolumeId),
    /// Tell the reactor to detach it; [`Maintenance::on_ended`].
    LetGo(VolumeId),
    /// Tell the reactor to let it go at once, as a crash would; [`Maintenance::on_ended`].
    Abandon(VolumeId),
    /// Tell metad that it is free; [`Maintenance::on_told`].
    TellGone(VolumeId, Epoch),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    LetGo,
    Fenced,
    Failed(String),
}

/// What a volume is here for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Errand {
    /// Replicas are brought up to date: slow on purpose.
    Copies,
    /// The same, of a store that has refused: it is asked from time to time. When it takes something again, the volume
    /// needs the place of [`Self::Copies`]: the speed limit is for one volume.
    Retries,
    /// A snapshot is completed.
    Snapshot,
    /// Somebody waits to attach it.
    Rollback,
}

impl Errand {
    /// How many volumes may be here for it.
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
    /// These are those of a backup of metad.
    unverified: bool,
    rollback: Option<Rollback>,
    due_index: u64,
    not_before: Moment,
    pause_ms: u64,
    /// A snapshot that metad has recorded as complete here. It may still be pending: for others of its group.
    recorded: Option<Generation>,
    /// Why it is not done yet, for people.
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
    /// What it was here for is done, or something else is wanted, or it is another one's turn.
    Done,
    /// A store does not take what it lacks.
    InVain,
    /// Others would miss a store that it moves away from.
    Missed,
    /// It does not move.
    Still,
}

#[derive(Debug)]
struct Work {
    errand: Errand,
    /// [`Wanted::due_index`] when it was asked for.
    due_index: u64,
    stage: Stage,
    epoch: Epoch,
    /// What it is rolled back with while it is here.
    rollback: Option<Rollback>,
    look_at: Moment,
    /// How it looked when it last moved, and when that was.
    sight: Sight,
    moved_at: Moment,
    /// Since when the reactor does not have it.
    missing_since: Option<Moment>,
    /// Why it is let go.
    parting: Parting,
}

impl Work {
    fn is_here(&self) -> bool {
        matches!(self.stage, Stage::Here | Stage::Leaving)
    }

    /// Something has changed since it was taken: it may have another store, of which it hears nothing while it is here.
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

/// What shows that a volume moves.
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

/// Whether all in-sync stores hold the same and have all snapshots.
fn is_equal(status: &VolumeStatus) -> bool {
    let complete = status.generations.pending().is_none();
    status.serving && status.regions_to_reconcile == 0 && complete
}

fn is_in_sync(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.all(|s| s.state == StoreState::InSync)
}

/// Whether a store is being brought up to date just now.
fn copies(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.any(|s| s.state == StoreState::Resilvering)
}

/// Whether stores lack something, and none of them could be opened.
fn lacks_targets(status: &VolumeStatus) -> bool {
    let stores = status.stores.iter();
    let mut behind = stores
        .filter(|(id, _)| !status.isr.contains(*id))
        .peekable();
    behind.peek().is_some() && behind.all(|(_, s)| s.incarnation.is_none())
}

/// Whether those that are out of sync do not take what they lack.
fn is_in_vain(status: &VolumeStatus) -> bool {
    status.vain_attempts >= VAIN_ATTEMPTS && !copies(status)
}

/// Whether a store is given what it lacks, and takes it: an attempt alone copies nothing to speak of.
fn is_copied(status: &VolumeStatus) -> bool {
    status.vain_attempts < VAIN_ATTEMPTS && copies(status)
}

const IN_VAIN: &str = "a store that is out of sync does not take what it lacks";
const MISSED: &str = "a store that it moves away from has to stay: too few others are in sync";
const COMPARING: &str = "comparing first what was being written when its last client ended";

/// What comes before stores are brought up to date, for people; nothing, if there is nothing to compare.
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
    /// What metad wants of this server now.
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
                wanted.note.clear(); // how far it was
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

    /// One that is rolled back now, or to something else, is taken anew. So is one whose store has refused, if anything
    /// has changed: it may have another store.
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

    /// The volumes that the reactor has, and their generations as metad had them last. The reactor is told of them when
    /// it is given a volume, too: the grant may have been on its way while a snapshot was deleted.
    pub fn generations(&self) -> impl Iterator<Item = (VolumeId, &VolumeGenerations)> {
        let here = self.work.iter().filter(|(_, work)| work.is_here());
        here.filter_map(|(volume, work)| {
            let wanted = self.wanted.get(volume)?;
            let is_known = !wanted.unverified && !is_of_lost_history(wanted.due_index, work.epoch);
            is_known.then_some((*volume, &wanted.generations))
        })
    }

    /// metad has granted the volume, under this epoch, to be rolled back. That it was wanted for a rollback is
    /// no reason for one: somebody may have completed it, and others have written since.
    pub fn on_granted(
        &mut self,
        now: Moment,
        volume: VolumeId,
        (epoch, rollback): (Epoch, Option<Rollback>),
    ) -> Vec<Step> {
        // metad may have begun a rollback since it was asked.
        let rolls = |(other, w): (&VolumeId, &Work)| *other != volume && w.rollback.is_some();
        let is_free = rollback.is_none() || !self.work.iter().any(rolls);
        let is_wanted = self.wanted.contains_key(&volume) && is_free;
        if !is_free {
            self.pause(now, volume, PAUSE_MS.0, "another volume is rolled back");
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

    /// Volumes whose snapshot is complete stay until they are looked at next: before level 12 a group that is begun while one
    /// is on its way out is given up. If others wait for a place, all are looked at now.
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

    /// How a volume looks; `None`: it is not here.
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
                return Vec::new(); // how it has ended is about to be heard
            }
            return self.on_ended(now, volume, &Ending::Failed("its end was lost".into()));
        };
        if work.stage == Stage::Leaving {
            if now < work.moved_at.plus_ms(STILL_MS) {
                return Vec::new();
            }
            // What it waits for may never come: a store that is lost now is not opened again.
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

    /// Whether a volume whose store does not take what it lacks leaves its place to another one, and stays.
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

    /// Whether a volume that is here is to be let go, and why. Earlier than metad has recorded what it was here for, that
    /// could not be recorded under our epoch any more.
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

    /// One that is here for something else stays for its replicas if no other volume is here for that.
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

    /// The reactor has let go of the volume.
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
            // Whoever fenced us has told metad.
            Ending::Fenced => {
                self.work.remove(&volume);
                self.pause(now, volume, PAUSE_MS.1, "another one has taken it");
                return self.next(now);
            }
            Ending::LetGo if is_rolled_back => self.pause(now, volume, PAUSE_MS.0, ""),
            Ending::LetGo => match parting {
                Parting::Done => self.pause(now, volume, PAUSE_MS.0, ""),
                Parting::InVain => self.pause(now, volume, PAUSE_MS.1, IN_VAIN),
                Parting::Missed => self.pause(now, volume, PAUSE_MS.1, MISSED),
                Parting::Still => self.pause(now, volume, PAUSE_MS.1, "some store is not there"),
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

    /// metad knows that the volume is free.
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

    /// When [`Self::on_time`] has something to do.
    pub fn next_deadline(&self) -> Option<Moment> {
        let here = self.work.values().filter(|work| work.is_here());
        let looks = here.map(|work| work.look_at);
        let takes = self.waiting().map(|(_, wanted)| wanted.not_before);
        looks.chain(takes).min()
    }

    /// Volumes to bring up to date, with what keeps them from it; those at work first.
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

    /// Volumes that could be taken but for their pause.
    fn waiting(&self) -> impl Iterator<Item = (&VolumeId, &Wanted)> {
        let idle = |id: &VolumeId| !self.work.contains_key(id);
        let wanted = self.wanted.iter();
        wanted.filter(move |(id, wanted)| idle(id) && self.has_room(wanted.errand()))
    }

    /// Asks for those that have waited longest, as many as there is room for.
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
