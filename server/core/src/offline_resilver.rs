//! Schedules the offline resilvers of this server (ADR 0006): decides which detached volumes it attaches next. This
//! module performs no IO.
//!
//! Only one large volume is resilvered at a time. Small volumes, snapshots and rollbacks have slots of their own, because
//! they are quick or a user is waiting for them. The volume with the fewest in-sync replicas goes first, and then the one
//! that has waited longest. Failures are retried with exponential backoff.
//!
//! Each volume passes through these stages:
//!
//! ```text
//! assigned --> requesting --granted--> attached --> detaching --> reporting to metad --> assigned, or done
//!                 | refused: retry later   | the attachment failed ------^
//! ```

mod progress;

use self::progress::{
    ProgressMarker, has_disconnected_member, has_done_quick_work, is_in_sync, is_large,
    is_reconciled, is_resilvering, lacks_targets, store_accepts_data, store_refuses_data,
};
use crate::rollback::RollbackProgress;
use control_state::desired_state::{is_of_earlier_lineage, was_restored_between};
use control_state::{DesiredOfflineResilver, Rollback};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Epoch, Generation, Moment, VolumeId};
use std::collections::BTreeMap;
use volume::VolumeStatus;
use volume::limits::GUESS_WAIT_MS;

/// The interval at which the status of an attached volume is polled, in milliseconds.
pub const POLL_MS: u64 = 5_000;
/// How long to wait for a volume's end event after the reactor has stopped listing the volume.
const END_EVENT_WAIT_MS: u64 = 1_000;
/// A volume is released after this long without progress, because it is waiting for something that is offline.
pub const STALL_TIMEOUT_MS: u64 = 60_000;
/// The shorter timeout for a volume that has not been able to open any of its out-of-sync stores.
const OFFLINE_TIMEOUT_MS: u64 = 10_000;
/// The timeout for a volume that only waits for stores to leave after a move. They leave at once unless too few other
/// replicas are in sync. It also applies to a volume that has changed and copies nothing, because it may have a new
/// target.
const LEAVE_TIMEOUT_MS: u64 = 5_000;
/// The timeout for a volume that waits only for stores that it could not open, if metad has probably removed them or
/// other volumes need its slot.
const REPLACED_TIMEOUT_MS: u64 = 250;
/// The maximum number of small volumes that are resilvered at once, besides the one of any size.
pub const SMALL_AT_A_TIME: usize = 4;
/// The maximum number of volumes that are attached for a snapshot at once. A snapshot is quick, but needs some buffers
/// after an unclean detach. The volumes of a group snapshot hold their writes for each other, so they must be attached
/// together.
pub const SNAPSHOTS_AT_A_TIME: usize = 8;
/// The maximum number of volumes that stay attached after yielding their slot. They keep their record of the missing
/// blocks.
pub const RETRIED_AT_A_TIME: usize = 8;
/// The first and the longest delay before an unfinished volume is retried.
const BACKOFF_MS: (u64, u64) = (1_000, 300_000);
/// The first delay for an unchanged volume that needed no work. Attaching many such volumes again and again would delay
/// the reports that metad waits for.
const NOTHING_TO_DO_BACKOFF_MS: u64 = 10_000;
/// The longest delay after a refusal by metad. The request is cheap for metad.
const REFUSED_BACKOFF_MS_MAX: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask metad for the volume, then call [`ResilverScheduler::on_granted`] or [`ResilverScheduler::on_refused`].
    Request(VolumeId),
    Attach(VolumeId),
    /// Poll the reactor for the volume's status, then call [`ResilverScheduler::on_status`].
    Poll(VolumeId),
    /// Ask the reactor to detach the volume, then call [`ResilverScheduler::on_ended`].
    Detach(VolumeId),
    /// Ask the reactor to drop the volume at once, as a crash would, then call [`ResilverScheduler::on_ended`].
    Abandon(VolumeId),
    /// Tell metad that the volume is detached, then call [`ResilverScheduler::on_detach_recorded`].
    ReportDetached(VolumeId, Epoch),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttachmentEnd {
    Detached,
    Fenced,
    Failed(String),
}

/// The job for which a volume is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// Resilvering replicas, at a limited rate.
    Resilver,
    /// Resilvering a volume that has not turned out to be large, while another one has the slot of [`Self::Resilver`].
    Small,
    /// Periodically retrying the resilver of a store that has refused data. When the store accepts data again, the
    /// volume needs the slot of [`Self::Resilver`], like any large volume.
    Retry,
    /// Completing a snapshot.
    Snapshot,
    /// Rolling back. A user is waiting to attach the volume.
    Rollback,
}

impl Job {
    /// Returns how many volumes may be attached for this job at once.
    const fn slots(self) -> usize {
        match self {
            Self::Resilver | Self::Rollback => 1,
            Self::Small => SMALL_AT_A_TIME,
            Self::Retry => RETRIED_AT_A_TIME,
            Self::Snapshot => SNAPSHOTS_AT_A_TIME,
        }
    }
}

#[derive(Debug)]
struct Assigned {
    name: String,
    generations: VolumeGenerations,
    /// The generations come from a metadata backup and have not been checked against the stores.
    unverified: bool,
    rollback: Option<Rollback>,
    /// The epoch that metad records for this server, and the ticket for it.
    ticket: Option<(Epoch, Vec<u8>)>,
    due_index: u64,
    fewest_in_sync: u8,
    /// It has not finished in a slot of [`Job::Small`], and is not tried there again until it changes.
    is_large: bool,
    not_before: Moment,
    backoff_ms: u64,
    /// A snapshot that metad has recorded as complete for this volume. It may still be pending, if it waits for other
    /// volumes of its group.
    recorded: Option<Generation>,
    /// Why the work is not finished yet, for the operator.
    note: String,
    /// Why the volume could not be opened while it was unverified.
    verification_failure: Option<String>,
}

impl Assigned {
    fn has_unfinished_snapshot(&self) -> bool {
        let pending = self.generations.pending();
        pending.is_some() && pending != self.recorded
    }

    fn job(&self) -> Job {
        if self.rollback.is_some() {
            Job::Rollback
        } else if self.has_unfinished_snapshot() {
            Job::Snapshot
        } else {
            Job::Resilver
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Requesting,
    Attached,
    Detaching,
    Reporting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReleaseReason {
    /// The job is finished, a different job is needed, or another volume has the slot.
    Done,
    /// The volume needed no work. metad lists it until it has received the reports of the members' stamps.
    NothingToDo,
    /// A store does not accept the data that it lacks.
    StoreRefuses,
    /// A store cannot leave after a move, because too few other replicas are in sync.
    CannotLeave,
    /// The volume makes no progress.
    Stalled,
}

#[derive(Debug)]
struct Work {
    job: Job,
    /// The [`Assigned::due_index`] at the time when the volume was requested.
    due_index: u64,
    stage: Stage,
    epoch: Epoch,
    /// The rollback that this attachment performs.
    rollback: Option<Rollback>,
    poll_at: Moment,
    /// The volume's state at its last progress. `progressed_at` is the time of that progress.
    progress: ProgressMarker,
    progressed_at: Moment,
    /// When the reactor was first found not to have the volume.
    missing_since: Option<Moment>,
    /// Why the volume is being released.
    release_reason: ReleaseReason,
}

impl Work {
    fn is_attached(&self) -> bool {
        matches!(self.stage, Stage::Attached | Stage::Detaching)
    }

    /// Returns whether the volume has changed in metad since it was requested. It may have a new store, which the
    /// current attachment does not learn about.
    fn is_changed(&self, assigned: &Assigned) -> bool {
        assigned.due_index > self.due_index && !assigned.has_unfinished_snapshot()
    }

    fn is_outdated(&self, assigned: &Assigned) -> bool {
        self.job == Job::Retry && self.is_changed(assigned)
    }

    fn resilvers(&self) -> bool {
        matches!(self.job, Job::Resilver | Job::Small)
    }

    fn poll_soon(&mut self, now: Moment) {
        self.poll_at = self.poll_at.min(now.plus_ms(REPLACED_TIMEOUT_MS));
    }

    fn start_detach(&mut self, now: Moment, release_reason: ReleaseReason) {
        (self.stage, self.progressed_at) = (Stage::Detaching, now);
        self.release_reason = release_reason;
    }
}

const NOTE_STORE_REFUSES: &str = "an out-of-sync store does not accept the missing data";
const NOTE_CANNOT_LEAVE: &str =
    "the source store of a move cannot be removed: too few other replicas are in sync";
/// `ubsctl` recognises this note by its first word.
const NOTE_RECONCILING: &str = "comparing the replicas after a crash";

/// Describes the reconciliation that precedes a resilver, for the operator. The text is empty if there is none.
fn reconcile_note(regions: u64) -> String {
    match regions {
        0 => String::new(),
        n => format!("{NOTE_RECONCILING}: {} MiB remain", n * 4),
    }
}

#[derive(Debug, Default)]
pub struct ResilverScheduler {
    assigned: BTreeMap<VolumeId, Assigned>,
    work: BTreeMap<VolumeId, Work>,
}

impl ResilverScheduler {
    /// Replaces the list of volumes that metad has assigned to this server.
    pub fn on_desired(&mut self, now: Moment, desired: Vec<DesiredOfflineResilver>) -> Vec<Step> {
        let mut before = std::mem::take(&mut self.assigned);
        for d in desired {
            let known = before.remove(&d.volume);
            let same_history = |w: &&Assigned| !was_restored_between(w.due_index, d.due_index);
            let recorded = known.as_ref().filter(same_history);
            let recorded = recorded.and_then(|w| w.recorded);
            let failure = known.as_ref().filter(same_history);
            let failure = failure.and_then(|w| w.verification_failure.clone());
            let known = known.filter(|w| w.due_index >= d.due_index);
            let mut assigned = known.unwrap_or(Assigned {
                name: d.name,
                generations: VolumeGenerations::default(),
                unverified: false,
                rollback: None,
                ticket: None,
                due_index: d.due_index,
                fewest_in_sync: 0,
                is_large: false,
                not_before: now,
                backoff_ms: BACKOFF_MS.0,
                recorded,
                note: String::new(),
                verification_failure: None,
            });
            assigned.verification_failure = failure.filter(|_| d.unverified);
            if assigned.rollback.is_some() && d.rollback.is_none() {
                assigned.note.clear(); // the rollback's progress is obsolete
            }
            (assigned.generations, assigned.unverified) = (d.generations, d.unverified);
            (assigned.rollback, assigned.fewest_in_sync) = (d.rollback, d.fewest_in_sync);
            assigned.ticket = d
                .epoch
                .zip(Some(d.ticket).filter(|ticket| !ticket.is_empty()));
            self.assigned.insert(d.volume, assigned);
        }
        let mut steps = self.detach_unassigned(now);
        self.poll_changed_soon(now);
        steps.extend(self.next(now));
        steps.extend(self.poll_snapshots());
        steps
    }

    /// Brings forward the next poll of the volumes that have changed, because their attachment may have nothing left to do.
    fn poll_changed_soon(&mut self, now: Moment) {
        for (volume, work) in &mut self.work {
            if self
                .assigned
                .get(volume)
                .is_some_and(|it| work.is_changed(it))
            {
                work.poll_soon(now);
            }
        }
    }

    /// Releases the volumes that are no longer assigned. Also releases, to attach them again, those whose rollback has
    /// changed, and those with a refusing store that have changed at all, because they may have a new store.
    fn detach_unassigned(&mut self, now: Moment) -> Vec<Step> {
        let attached = self
            .work
            .iter_mut()
            .filter(|(_, w)| w.stage == Stage::Attached);
        let gone = attached.filter(|(volume, work)| {
            let assigned = self.assigned.get(*volume);
            assigned.is_none_or(|assigned| {
                assigned.rollback != work.rollback || work.is_outdated(assigned)
            })
        });
        let detach = |(volume, work): (&VolumeId, &mut Work)| {
            work.start_detach(now, ReleaseReason::Done);
            Step::Detach(*volume)
        };
        gone.map(detach).collect()
    }

    /// Lists the attached volumes with their latest generations from metad. These are also sent to the reactor right
    /// after a grant, because a snapshot may have been deleted while the grant was in flight.
    pub fn generations(&self) -> impl Iterator<Item = (VolumeId, &VolumeGenerations)> {
        let attached = self.work.iter().filter(|(_, work)| work.is_attached());
        attached.filter_map(|(volume, work)| {
            let assigned = self.assigned.get(volume)?;
            let is_known =
                !assigned.unverified && !is_of_earlier_lineage(assigned.due_index, work.epoch);
            is_known.then_some((*volume, &assigned.generations))
        })
    }

    /// Lists the attached volumes with their latest tickets. metad replaces a ticket when security begins and when the
    /// cluster key is rotated.
    pub fn tickets(&self) -> impl Iterator<Item = (VolumeId, &[u8])> {
        let attached = self.work.iter().filter(|(_, work)| work.is_attached());
        attached.filter_map(|(volume, work)| {
            let (epoch, ticket) = self.assigned.get(volume)?.ticket.as_ref()?;
            (*epoch == work.epoch).then_some((*volume, ticket.as_slice()))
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
        let is_assigned = self.assigned.contains_key(&volume) && is_free;
        if !is_free {
            self.back_off(
                now,
                volume,
                BACKOFF_MS.0,
                "another volume is being rolled back",
            );
        }
        let Some(work) = self.at(volume, Stage::Requesting) else {
            return Vec::new();
        };
        work.epoch = epoch;
        work.progressed_at = now;
        work.poll_at = now.plus_ms(POLL_MS);
        if is_assigned {
            (work.stage, work.rollback) = (Stage::Attached, rollback);
            if rollback.is_some() {
                work.job = Job::Rollback;
            }
            return vec![Step::Attach(volume)];
        }
        work.stage = Stage::Reporting;
        vec![Step::ReportDetached(volume, epoch)]
    }

    pub fn on_refused(&mut self, now: Moment, volume: VolumeId, reason: &str) -> Vec<Step> {
        if self.at(volume, Stage::Requesting).is_none() {
            return Vec::new();
        }
        self.work.remove(&volume);
        self.back_off(now, volume, REFUSED_BACKOFF_MS_MAX, reason);
        self.next(now)
    }

    /// The volumes that are unverified after a restore of metad and could not be opened, each with the reason.
    pub fn verification_failures(&self) -> impl Iterator<Item = (VolumeId, &str)> {
        let assigned = self.assigned.iter();
        assigned.filter_map(|(volume, w)| Some((*volume, w.verification_failure.as_deref()?)))
    }

    /// metad has recorded that a snapshot is complete here.
    pub fn on_recorded(&mut self, volume: VolumeId, snapshot: Generation) -> Vec<Step> {
        if let Some(assigned) = self.assigned.get_mut(&volume) {
            assigned.recorded = Some(snapshot);
        }
        self.poll_snapshots()
    }

    /// Polls all volumes that are attached for a snapshot, if other volumes wait for their slots. Otherwise a finished
    /// volume stays until its next poll, because before level 12 a group snapshot is aborted if it begins while one of
    /// its volumes is detaching.
    fn poll_snapshots(&self) -> Vec<Step> {
        let waits = |(id, assigned): (&VolumeId, &Assigned)| {
            !self.work.contains_key(id) && assigned.job() == Job::Snapshot
        };
        if self.has_free_slot(Job::Snapshot) || !self.assigned.iter().any(waits) {
            return Vec::new();
        }
        let same = |w: &Work| w.stage == Stage::Attached && w.job == Job::Snapshot;
        let attached = self.work.iter().filter(|(_, work)| same(work));
        attached.map(|(volume, _)| Step::Poll(*volume)).collect()
    }

    /// Handles a polled status. `None` means that the reactor does not have the volume.
    pub fn on_status(
        &mut self,
        now: Moment,
        volume: VolumeId,
        status: Option<&VolumeStatus>,
    ) -> Vec<Step> {
        let Some(work) = self.work.get_mut(&volume).filter(|w| w.is_attached()) else {
            return Vec::new();
        };
        let Some(status) = status else {
            let since = *work.missing_since.get_or_insert(now);
            if now < since.plus_ms(END_EVENT_WAIT_MS) {
                return Vec::new(); // the end event is probably in flight
            }
            return self.on_ended(
                now,
                volume,
                &AttachmentEnd::Failed("the result of the last attempt was lost".into()),
            );
        };
        if work.stage == Stage::Detaching {
            let timeout_ms = match has_disconnected_member(status) {
                true => LEAVE_TIMEOUT_MS,
                false => STALL_TIMEOUT_MS,
            };
            if now < work.progressed_at.plus_ms(timeout_ms) {
                return Vec::new();
            }
            // The detach may never finish, because a store that is lost now is not reopened.
            work.progressed_at = now;
            return vec![Step::Abandon(volume)];
        }
        if let (Some(assigned), None) = (self.assigned.get_mut(&volume), work.rollback) {
            let note = reconcile_note(status.regions_to_reconcile);
            if !note.is_empty() || assigned.note.starts_with(NOTE_RECONCILING) {
                assigned.note = note;
            }
        }
        let progress = ProgressMarker::of(status);
        if progress != work.progress {
            (work.progress, work.progressed_at) = (progress, now);
        }
        if work.job == Job::Small && is_large(status) {
            return self.leave_small_slot(now, volume);
        }
        if self.stops_waiting_for_targets(now, volume, status) {
            let work = self.at(volume, Stage::Attached).expect("just seen");
            work.poll_soon(now);
        }
        if self.yield_slot(volume, status) {
            return self.next(now);
        }
        let Some(release_reason) = self.release_reason(now, volume, status) else {
            return Vec::new();
        };
        let work = self.at(volume, Stage::Attached).expect("just seen");
        work.start_detach(now, release_reason);
        vec![Step::Detach(volume)]
    }

    /// Returns whether a volume has only targets that it could not open, and waits for them only briefly.
    fn stops_waiting_for_targets(
        &self,
        now: Moment,
        volume: VolumeId,
        status: &VolumeStatus,
    ) -> bool {
        let (work, assigned) = (&self.work[&volume], self.assigned.get(&volume));
        let needs_slot = |(id, other): (&VolumeId, &Assigned)| {
            other.job() == Job::Resilver && other.not_before <= now && !self.work.contains_key(id)
        };
        lacks_targets(status)
            && (assigned.is_some_and(|it| work.is_changed(it))
                || has_done_quick_work(status) && self.assigned.iter().any(needs_slot))
    }

    /// Gives the resilver slot to a volume that has turned out to be large, or releases it if that slot is taken.
    fn leave_small_slot(&mut self, now: Moment, volume: VolumeId) -> Vec<Step> {
        if self.take_resilver_slot(volume) {
            return self.next(now);
        }
        if let Some(assigned) = self.assigned.get_mut(&volume) {
            assigned.is_large = true;
        }
        let work = self.at(volume, Stage::Attached).expect("just seen");
        work.start_detach(now, ReleaseReason::Done);
        vec![Step::Detach(volume)]
    }

    /// Moves a volume whose store refuses data to a retry slot, so that it stays attached while another volume is
    /// resilvered. Returns whether it did.
    fn yield_slot(&mut self, volume: VolumeId, status: &VolumeStatus) -> bool {
        let (work, assigned) = (&self.work[&volume], self.assigned.get(&volume));
        let stays = work.resilvers() && !assigned.is_some_and(|assigned| work.is_changed(assigned));
        if !stays || !store_refuses_data(status) || !self.has_free_slot(Job::Retry) {
            return false;
        }
        self.work.get_mut(&volume).expect("just seen").job = Job::Retry;
        if let Some(assigned) = self.assigned.get_mut(&volume) {
            NOTE_STORE_REFUSES.clone_into(&mut assigned.note);
        }
        true
    }

    /// Decides whether to release an attached volume, and why. A finished volume stays until metad has recorded its
    /// result, which could not be recorded under this epoch after the release.
    fn release_reason(
        &mut self,
        now: Moment,
        volume: VolumeId,
        status: &VolumeStatus,
    ) -> Option<ReleaseReason> {
        let assigned = self.assigned.get(&volume);
        let unrecorded = assigned.is_some_and(Assigned::has_unfinished_snapshot);
        let work = &self.work[&volume];
        let stalled_for = |ms: u64| now >= work.progressed_at.plus_ms(ms);
        let is_reconciled = !unrecorded && work.rollback.is_none() && is_reconciled(status);
        if is_reconciled && is_in_sync(status) {
            return match status.leaving_stores {
                0 if work.resilvers() && status.counters.metad_requests == 0 => {
                    Some(ReleaseReason::NothingToDo)
                }
                0 => Some(ReleaseReason::Done),
                _ => stalled_for(LEAVE_TIMEOUT_MS).then_some(ReleaseReason::CannotLeave),
            };
        }
        let is_changed = assigned.is_some_and(|assigned| work.is_changed(assigned));
        let waits = !is_resilvering(status)
            && (store_refuses_data(status) || stalled_for(LEAVE_TIMEOUT_MS));
        let is_replaced = is_reconciled
            && stalled_for(REPLACED_TIMEOUT_MS)
            && self.stops_waiting_for_targets(now, volume, status);
        if work.resilvers() && (is_changed && waits || is_replaced) {
            return Some(ReleaseReason::Done);
        }
        if work.resilvers() && store_refuses_data(status) {
            return Some(ReleaseReason::StoreRefuses);
        }
        if work.job == Job::Retry && !unrecorded && store_accepts_data(status) {
            return (!self.take_resilver_slot(volume)).then_some(ReleaseReason::Done);
        }
        let timeout_ms = if is_reconciled && lacks_targets(status) {
            OFFLINE_TIMEOUT_MS
        } else if status.regions_to_reconcile > 0 {
            // The volume may be waiting for a store before it guesses, and a new attachment would restart that wait.
            GUESS_WAIT_MS + STALL_TIMEOUT_MS
        } else {
            STALL_TIMEOUT_MS
        };
        if stalled_for(timeout_ms) {
            return Some(ReleaseReason::Stalled);
        }
        let is_short_job = matches!(work.job, Job::Snapshot | Job::Rollback);
        (is_reconciled && is_short_job && !self.take_resilver_slot(volume))
            .then_some(ReleaseReason::Done)
    }

    /// Gives the resilver slot to a volume that was attached for another job, if the slot is free. Returns whether it
    /// did.
    fn take_resilver_slot(&mut self, volume: VolumeId) -> bool {
        let has_free_slot = self.has_free_slot(Job::Resilver);
        if has_free_slot {
            self.work.get_mut(&volume).expect("just seen").job = Job::Resilver;
        }
        has_free_slot
    }

    pub fn on_rollback_progress(
        &mut self,
        now: Moment,
        volume: VolumeId,
        progress: RollbackProgress,
    ) {
        let Some(work) = self.at(volume, Stage::Attached) else {
            return;
        };
        work.progressed_at = now;
        if let Some(assigned) = self.assigned.get_mut(&volume) {
            assigned.note = progress.to_string();
        }
    }

    /// Handles the end of a volume's attachment on the reactor.
    pub fn on_ended(&mut self, now: Moment, volume: VolumeId, how: &AttachmentEnd) -> Vec<Step> {
        let work = self.work.get_mut(&volume).filter(|w| w.is_attached());
        let Some(work) = work else {
            return Vec::new();
        };
        let (release_reason, epoch, rollback) = (work.release_reason, work.epoch, work.rollback);
        let due_index = work.due_index;
        let assigned = self.assigned.get(&volume).and_then(|w| w.rollback);
        let is_rolled_back = rollback.is_some() && assigned != rollback;
        work.stage = Stage::Reporting;
        match how {
            // metad already knows the new holder.
            AttachmentEnd::Fenced => {
                self.work.remove(&volume);
                self.back_off(
                    now,
                    volume,
                    BACKOFF_MS.1,
                    "another host or server has attached it",
                );
                return self.next(now);
            }
            AttachmentEnd::Detached if is_rolled_back => {
                self.back_off(now, volume, BACKOFF_MS.0, "")
            }
            AttachmentEnd::Detached => match release_reason {
                ReleaseReason::Done => self.back_off(now, volume, BACKOFF_MS.0, ""),
                ReleaseReason::NothingToDo => {
                    let unchanged = self.assigned.get_mut(&volume);
                    if let Some(assigned) = unchanged.filter(|it| it.due_index <= due_index) {
                        assigned.backoff_ms = assigned.backoff_ms.max(NOTHING_TO_DO_BACKOFF_MS);
                    }
                    self.back_off(now, volume, REFUSED_BACKOFF_MS_MAX, "");
                }
                ReleaseReason::StoreRefuses => {
                    self.back_off(now, volume, BACKOFF_MS.1, NOTE_STORE_REFUSES)
                }
                ReleaseReason::CannotLeave => {
                    self.back_off(now, volume, BACKOFF_MS.1, NOTE_CANNOT_LEAVE)
                }
                ReleaseReason::Stalled => {
                    self.back_off(now, volume, BACKOFF_MS.1, "a store is offline")
                }
            },
            AttachmentEnd::Failed(reason) => {
                if let Some(assigned) = self.assigned.get_mut(&volume).filter(|w| w.unverified) {
                    assigned.verification_failure = Some(reason.clone());
                }
                self.back_off(now, volume, BACKOFF_MS.1, reason);
            }
        }
        vec![Step::ReportDetached(volume, epoch)]
    }

    /// Handles metad's confirmation that the volume is detached.
    pub fn on_detach_recorded(&mut self, now: Moment, volume: VolumeId) -> Vec<Step> {
        if self.at(volume, Stage::Reporting).is_none() {
            return Vec::new();
        }
        self.work.remove(&volume);
        self.next(now)
    }

    pub fn on_time(&mut self, now: Moment) -> Vec<Step> {
        let attached = self.work.iter_mut().filter(|(_, work)| work.is_attached());
        let due = attached.filter(|(_, work)| work.poll_at <= now);
        let poll = |(volume, work): (&VolumeId, &mut Work)| {
            work.poll_at = now.plus_ms(POLL_MS);
            Step::Poll(*volume)
        };
        let mut steps: Vec<Step> = due.map(poll).collect();
        steps.extend(self.next(now));
        steps
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        let attached = self.work.values().filter(|work| work.is_attached());
        let polls = attached.map(|work| work.poll_at);
        let takes = self.waiting().map(|(_, assigned)| assigned.not_before);
        polls.chain(takes).min()
    }

    /// Lists the assigned volumes, each with the reason why it is not finished. Active volumes come first.
    pub fn notes(&self) -> impl Iterator<Item = (VolumeId, &str)> {
        let is_active = |id: &VolumeId| self.work.contains_key(id);
        let first = self.assigned.iter().filter(move |(id, _)| is_active(id));
        let rest = self.assigned.iter().filter(move |(id, _)| !is_active(id));
        first.chain(rest).map(|(id, w)| (*id, w.note.as_str()))
    }

    pub fn name(&self, volume: VolumeId) -> Option<&str> {
        self.assigned.get(&volume).map(|w| w.name.as_str())
    }

    fn at(&mut self, volume: VolumeId, stage: Stage) -> Option<&mut Work> {
        self.work.get_mut(&volume).filter(|w| w.stage == stage)
    }

    fn back_off(&mut self, now: Moment, volume: VolumeId, backoff_ms_max: u64, reason: &str) {
        if let Some(assigned) = self.assigned.get_mut(&volume) {
            assigned.not_before = now.plus_ms(assigned.backoff_ms.min(backoff_ms_max));
            assigned.backoff_ms = (assigned.backoff_ms * 2).min(BACKOFF_MS.1);
            reason.clone_into(&mut assigned.note);
        }
    }

    fn has_free_slot(&self, job: Job) -> bool {
        let same = self.work.values().filter(|work| work.job == job);
        same.count() < job.slots()
    }

    /// Returns the job under which a volume can be attached now, if one has a free slot.
    fn free_job(&self, assigned: &Assigned) -> Option<Job> {
        let job = assigned.job();
        let small = (job == Job::Resilver && !assigned.is_large).then_some(Job::Small);
        let mut jobs = std::iter::once(job).chain(small);
        jobs.find(|job| self.has_free_slot(*job))
    }

    /// Lists the volumes that have a free slot, whether or not their backoff has expired.
    fn waiting(&self) -> impl Iterator<Item = (&VolumeId, &Assigned)> {
        let idle = |id: &VolumeId| !self.work.contains_key(id);
        let assigned = self.assigned.iter();
        assigned.filter(move |(id, assigned)| idle(id) && self.free_job(assigned).is_some())
    }

    /// Requests the most urgent volumes, until the slots are full.
    fn next(&mut self, now: Moment) -> Vec<Step> {
        let mut steps = Vec::new();
        loop {
            let ready = self.waiting().filter(|(_, w)| w.not_before <= now);
            let first = ready.min_by_key(|(id, w)| (w.fewest_in_sync, w.not_before, **id));
            let Some((volume, assigned)) = first else {
                return steps;
            };
            let volume = *volume;
            let work = Work {
                job: self.free_job(assigned).expect("it has a free slot"),
                due_index: assigned.due_index,
                stage: Stage::Requesting,
                epoch: Epoch(0),
                rollback: None,
                poll_at: now,
                progress: ProgressMarker::default(),
                progressed_at: now,
                missing_since: None,
                release_reason: ReleaseReason::Stalled,
            };
            self.work.insert(volume, work);
            steps.push(Step::Request(volume));
        }
    }
}

#[cfg(test)]
mod test;
