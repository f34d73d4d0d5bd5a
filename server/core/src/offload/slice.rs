//! The offload state machine of one S3 slice.

use super::checks::backups_of_snapshots;
use super::{BackupSummary, BucketAction, BucketProblem, BucketReply};
use control_state::S3Backup;
use shardmap::canary::{Mechanism, enabled};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, Moment, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::{BackupJob, Offloaded};

/// The first and the longest delay before a failed step is retried.
const BACKOFF_MS: (u64, u64) = (1000, 30_000);
/// How long after its last successful step a slice reads the record of its backup again.
pub(super) const PROBE_AFTER_MS: u64 = 120_000;
/// How long a successful step proves that the slice can read the bucket.
pub const PROOF_MS: u64 = 180_000;
/// A store may refuse an offload briefly, for example while it completes the snapshot. The refusal is reported when it
/// has happened this many times in a row.
const REFUSALS_REPORTED: u32 = 3;
/// The record of a backup counts as damaged when this many probes have found it lost or corrupt.
const DAMAGED_PROBES_REPORTED: u32 = 3;
/// The removal of a deleted slice's pins is attempted for about a day. A later backup run removes any that remain.
pub(super) const UNPIN_ATTEMPTS_MAX: u32 = 2880;

/// What the server saves about an S3 slice, so that it needs no metad after a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedS3Slice {
    pub volume: VolumeId,
    /// The name of the bucket file.
    pub bucket: String,
    /// The store has removed the slice, and its pins remain to be removed.
    pub removed: bool,
    /// An object that the slice needs and that is lost or corrupt.
    pub damaged_object: Option<String>,
}

/// metad's description of the slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Desired {
    pub(super) backup: S3Backup,
    /// `None` while a restored metad does not know which snapshots exist.
    pub(super) generations: Option<VolumeGenerations>,
}

/// The slice on an open store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Local {
    pub(super) store_index: usize,
    pub(super) offloaded: Option<Offloaded>,
}

/// A checked backup that the slice is moving to.
#[derive(Clone, Debug)]
struct Plan {
    address: String,
    target: Offloaded,
    backups: BTreeMap<Generation, BackupJob>,
}

impl Plan {
    fn jobs(&self) -> BTreeSet<BackupJob> {
        self.backups.values().copied().collect()
    }
}

/// A step of the state machine. It is either in flight or the next to start.
#[derive(Clone, Debug)]
enum Stage {
    Open(S3Backup),
    Pin(Plan),
    Offload(Plan),
    FindDamage(Plan, String),
    UnpinOlder(Plan),
    /// Read the record of the current backup, to learn whether the bucket can be used.
    Probe(BackupJob),
    UnpinAll,
}

pub(super) enum Work {
    Bucket(BucketAction),
    Offload {
        store_index: usize,
        offloaded: Offloaded,
        snapshots: Vec<Generation>,
    },
}

#[derive(Debug)]
pub(super) struct S3Slice {
    pub(super) saved: SavedS3Slice,
    desired: Option<Desired>,
    pub(super) local: Option<Local>,
    in_flight: Option<Stage>,
    next: Option<Stage>,
    /// The address from metad that needs no more work.
    settled: Option<String>,
    /// When the next probe is due. `None` means now: after the start of the process, or after a failed read.
    probe_at: Option<Moment>,
    /// Set while the slice is proved to be readable.
    proved_until: Option<Moment>,
    /// The number of probes that have found the current record lost or corrupt since it was last read. It is not saved,
    /// because the slice reads the record again after a restart.
    damaged_probes: u32,
    /// The backups that this process has pinned for the slice.
    pinned: BTreeSet<BackupJob>,
    /// The number of attempts in a row that have failed.
    failures: u32,
    retry_at: Option<Moment>,
    failure: Option<String>,
    /// The start of the current failure or damage.
    problem_since: Moment,
}

impl S3Slice {
    pub(super) fn new(saved: SavedS3Slice) -> Self {
        Self {
            saved,
            desired: None,
            local: None,
            in_flight: None,
            next: None,
            settled: None,
            probe_at: None,
            proved_until: None,
            damaged_probes: 0,
            pinned: BTreeSet::new(),
            failures: 0,
            retry_at: None,
            failure: None,
            problem_since: Moment::default(),
        }
    }

    pub(super) fn offloaded(&self) -> Option<Offloaded> {
        self.local?.offloaded
    }

    pub(super) const fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) const fn is_proved(&self) -> bool {
        self.proved_until.is_some()
    }

    pub(super) const fn is_damaged(&self) -> bool {
        self.saved.damaged_object.is_some() || self.damaged_probes >= DAMAGED_PROBES_REPORTED
    }

    const fn on_proved(&mut self, now: Moment) {
        self.damaged_probes = 0;
        self.probe_at = Some(now.plus_ms(PROBE_AFTER_MS));
        self.proved_until = Some(now.plus_ms(PROOF_MS));
    }

    pub(super) fn next_due(&self) -> Option<Moment> {
        let of_proof = self
            .probe_at
            .or(self.proved_until)
            .filter(|_| enabled(Mechanism::OffloadProbe));
        self.retry_at.into_iter().chain(of_proof).min()
    }

    pub(super) fn on_time(&mut self, now: Moment) {
        self.retry_at.take_if(|at| *at <= now);
        if enabled(Mechanism::OffloadProbe) {
            self.probe_at.take_if(|at| *at <= now);
            self.proved_until.take_if(|at| *at <= now);
        }
    }

    /// Returns whether the server has no more reason to remember the slice.
    pub(super) const fn is_obsolete(&self) -> bool {
        self.desired.is_none() && self.local.is_none() && !self.saved.removed && !self.is_busy()
    }

    /// Returns the cause and the remedy of the slice's problem, and since when it has one.
    pub(super) fn problem(&self) -> Option<(String, Moment)> {
        let damage = || {
            Some(format!(
                "{} in bucket {} is lost or corrupt; run `ubsctl backup create --full` while a full replica is in \
                 sync, or wait for the next scheduled backup",
                self.saved.damaged_object.as_ref()?,
                self.saved.bucket
            ))
        };
        Some((self.failure.clone().or_else(damage)?, self.problem_since))
    }

    pub(super) fn set_desired(&mut self, desired: Option<Desired>) {
        if self.desired.as_ref().map(|d| &d.backup) != desired.as_ref().map(|d| &d.backup) {
            // A new backup may succeed where the previous one failed.
            self.retry_at = None;
        }
        self.desired = desired;
    }

    /// Records that a store has opened with the slice or has created it, or that the slice is no longer accessible.
    pub(super) fn set_local(&mut self, local: Option<Local>) {
        self.local = local;
        self.saved.removed &= local.is_none();
        self.pinned.clear();
        (self.failures, self.damaged_probes) = (0, 0);
        (self.next, self.settled, self.retry_at) = (None, None, None);
        (self.probe_at, self.proved_until) = (None, None);
    }

    /// Returns the backup that the slice should move to, if there is one.
    fn candidate(&self) -> Option<(&S3Backup, &VolumeGenerations)> {
        let Desired {
            backup,
            generations,
        } = self.desired.as_ref()?;
        let generations = generations.as_ref()?;
        // A restored metad may name a backup that the slice has left behind, or one whose snapshot is deleted.
        let is_outdated = self
            .offloaded()
            .is_some_and(|current| backup.generation < current.generation);
        let exists = generations.complete().any(|g| g == backup.generation)
            || !enabled(Mechanism::OffloadDeleted);
        let is_settled = self.settled.as_ref() == Some(&backup.address);
        (exists && !is_outdated && !is_settled).then_some((backup, generations))
    }

    fn first_stage(&self) -> Option<Stage> {
        if self.saved.removed {
            return Some(Stage::UnpinAll);
        }
        let local = self.local?;
        if let Some((backup, _)) = self.candidate() {
            return Some(Stage::Open(backup.clone()));
        }
        let current = local.offloaded.filter(|_| self.probe_at.is_none())?;
        Some(Stage::Probe(current.job))
    }

    /// Starts the next step, if one is needed and may start now.
    pub(super) fn start(&mut self) -> Option<Work> {
        if self.is_busy() || self.retry_at.is_some() {
            return None;
        }
        let next = self.next.take().filter(|stage| self.is_current(stage));
        let Some(stage) = next.or_else(|| self.first_stage()) else {
            // Nothing is left to retry, so the last failure no longer applies.
            (self.failures, self.failure) = (0, None);
            return None;
        };
        let work = self.work_of(&stage);
        self.in_flight = Some(stage);
        Some(work)
    }

    /// Returns whether a step is still right, given what the store and metad have reported since the previous one.
    fn is_current(&self, stage: &Stage) -> bool {
        match stage {
            Stage::Pin(plan) | Stage::Offload(plan) => {
                let is_planned = |(backup, _): (&S3Backup, _)| backup.address == plan.address;
                self.local.is_some() && self.candidate().is_some_and(is_planned)
            }
            Stage::FindDamage(plan, _) | Stage::UnpinOlder(plan) => {
                self.offloaded() == Some(plan.target)
            }
            Stage::Open(_) | Stage::Probe(_) | Stage::UnpinAll => false,
        }
    }

    fn work_of(&mut self, stage: &Stage) -> Work {
        Work::Bucket(match stage {
            Stage::Open(backup) => BucketAction::OpenAddress(backup.address.clone()),
            Stage::Probe(job) => BucketAction::OpenJob(*job),
            Stage::Pin(plan) => BucketAction::Pin(&plan.jobs() - &self.pinned),
            Stage::Offload(plan) => {
                return Work::Offload {
                    store_index: self.local.expect("the step is current").store_index,
                    offloaded: plan.target,
                    snapshots: plan.backups.keys().copied().collect(),
                };
            }
            Stage::FindDamage(plan, object) => BucketAction::FindObject {
                object: object.clone(),
                jobs: plan.jobs(),
            },
            Stage::UnpinOlder(plan) => {
                let keep = plan.jobs();
                self.pinned.retain(|job| keep.contains(job));
                BucketAction::Unpin { keep }
            }
            Stage::UnpinAll => {
                self.pinned.clear();
                let keep = BTreeSet::new();
                BucketAction::Unpin { keep }
            }
        })
    }

    pub(super) fn on_bucket_done(
        &mut self,
        now: Moment,
        result: Result<BucketReply, BucketProblem>,
    ) {
        let stage = self.in_flight.take().expect("a task is in flight");
        let reply = match result {
            Ok(reply) => reply,
            Err(_) if self.saved.removed && self.failures + 1 >= UNPIN_ATTEMPTS_MAX => {
                self.saved.removed = false;
                return;
            }
            Err(problem) if matches!(stage, Stage::Probe(_)) => {
                let found = u32::from(problem.damaged_object.is_some());
                self.damaged_probes = self.damaged_probes.saturating_add(found);
                return self.on_problem(now, BucketProblem::new(problem.message));
            }
            Err(problem) => return self.on_problem(now, problem),
        };
        match (stage, reply) {
            (Stage::Open(backup), BucketReply::Opened(summary)) => {
                self.on_opened(now, &backup, &summary);
            }
            (Stage::Probe(_), BucketReply::Opened(_)) => self.on_proved(now),
            (Stage::Pin(plan), BucketReply::Done) => {
                self.pinned.extend(plan.jobs());
                self.next = Some(self.after_pin(plan));
            }
            (Stage::FindDamage(plan, object), BucketReply::Needed(is_needed)) => {
                let damaged = &mut self.saved.damaged_object;
                damaged.take_if(|damaged| *damaged == object && !is_needed);
                self.next = Some(Stage::UnpinOlder(plan));
            }
            (Stage::UnpinOlder(plan), BucketReply::Done) => {
                self.on_proved(now);
                (self.failures, self.failure) = (0, None);
                self.settled = (self.offloaded() == Some(plan.target)).then_some(plan.address);
            }
            (Stage::UnpinAll, BucketReply::Done) => self.saved.removed = false,
            (stage, reply) => unreachable!("{reply:?} is not a result of {stage:?}"),
        }
    }

    fn on_opened(&mut self, now: Moment, opened: &S3Backup, summary: &BackupSummary) {
        let candidate = self.candidate().filter(|(backup, _)| *backup == opened);
        let Some((_, generations)) = candidate else {
            return;
        };
        let (address, target) = (opened.address.clone(), summary.backup);
        let was_replaced = |current: Offloaded| {
            current.generation == target.generation && target.job < current.job
        };
        if self.offloaded().is_some_and(was_replaced) {
            // A restored metad names a backup that a later upload of the same snapshot has replaced.
            self.settled = Some(address);
            return;
        }
        match backups_of_snapshots(summary, self.saved.volume, opened.generation, generations) {
            Ok(backups) => {
                let plan = Plan {
                    address,
                    target,
                    backups,
                };
                self.next = Some(match enabled(Mechanism::OffloadPin) {
                    true => Stage::Pin(plan),
                    false => self.after_pin(plan),
                });
            }
            Err(message) => self.on_problem(now, BucketProblem::new(message)),
        }
    }

    fn after_pin(&self, plan: Plan) -> Stage {
        match self.offloaded() == Some(plan.target) {
            true => self.after_offload(plan),
            false => Stage::Offload(plan),
        }
    }

    fn after_offload(&self, plan: Plan) -> Stage {
        match &self.saved.damaged_object {
            Some(object) => Stage::FindDamage(plan, object.clone()),
            None => Stage::UnpinOlder(plan),
        }
    }

    /// Handles the store's answer to an offload. Success means that the offload is durable.
    pub(super) fn on_offloaded(&mut self, now: Moment, result: Result<(), String>) {
        let Some(Stage::Offload(plan)) = self.in_flight.take() else {
            unreachable!("an offload is in flight")
        };
        match (result, &mut self.local) {
            (_, None) => {}
            (Ok(()), Some(local)) => {
                local.offloaded = Some(plan.target);
                self.damaged_probes = 0;
                self.next = Some(self.after_offload(plan));
            }
            (Err(reason), Some(_)) => {
                self.back_off(now);
                if self.failures >= REFUSALS_REPORTED {
                    let number = plan.target.job.number;
                    let message = format!(
                        "the store cannot switch to backup {number}: {reason}; if this persists, make a new backup \
                         with `ubsctl backup create`"
                    );
                    self.begin_problem(now);
                    self.failure = Some(message);
                }
            }
        }
    }

    pub(super) fn on_read_failed(
        &mut self,
        now: Moment,
        offloaded: Offloaded,
        snapshot: Generation,
        problem: BucketProblem,
    ) {
        // A backup that the slice has left behind, or that of a deleted snapshot, may have been deleted on purpose.
        let generations = self.desired.as_ref().and_then(|d| d.generations.as_ref());
        let is_deleted = snapshot != offloaded.generation
            && generations.is_some_and(|g| !g.snapshots.contains_key(&snapshot));
        if self.offloaded() != Some(offloaded) || is_deleted {
            return;
        }
        self.begin_problem(now);
        if let Some(object) = problem.damaged_object {
            self.saved.damaged_object.get_or_insert(object);
            return;
        }
        // No further read may come, so a probe must find out when the problem has ended.
        (self.failure, self.probe_at) = (Some(problem.message), None);
        if self.retry_at.is_none() {
            self.back_off(now);
        }
    }

    fn on_problem(&mut self, now: Moment, problem: BucketProblem) {
        self.begin_problem(now);
        self.failure = Some(problem.message);
        if let Some(object) = problem.damaged_object {
            self.saved.damaged_object.get_or_insert(object);
        }
        self.back_off(now);
    }

    const fn begin_problem(&mut self, now: Moment) {
        if self.failure.is_none() && self.saved.damaged_object.is_none() {
            self.problem_since = now;
        }
    }

    fn back_off(&mut self, now: Moment) {
        let delay_ms = (BACKOFF_MS.0 << self.failures.min(16)).min(BACKOFF_MS.1);
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(now.plus_ms(delay_ms));
    }
}
