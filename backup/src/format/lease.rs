//! A lease on a volume's backup prefix: at most one job writes or deletes there.
//!
//! A job writes a claim and then lists the claims of other jobs. Of two jobs that start together at least one sees the
//! other, and a job that sees another withdraws its claim. The holder writes a new heartbeat object at intervals, and
//! is considered dead after a minute without one. The protocol compares no clocks and needs no conditional writes.
//!
//! A job that takes over writes [`Object::Voiding`] and then looks for the holder's record. The holder writes its record
//! and then looks for that object. At least one sees the other, so a takeover never deletes a successful backup.
//! [`Lease::confirm_commit`] covers the takeovers that do not write that object.
//!
//! A full bucket accepts no claim. A job that only deletes then works without one: it removes backups by deleting their
//! claims, and frees their data only if a later listing shows no running job. A job that starts after that listing
//! cannot see the removed backups, so it does not build on them.

use super::claim::Claim;
use super::job_states::{JobState, JobStates};
use super::listing::{exists, fingerprint, get_listed, next_page};
use super::record::{self, ClaimRecord};
use super::{BackupError, Cipher, Job, Object, VolumePrefix};
use crate::mechanism::{Mechanism, enabled};
use bucket::frame::{self, Header, Kind};
use bucket::{Bucket, Fault};
use futures::future::{Either, select};
use ring::rand::{self, SystemRandom};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A job without a new heartbeat for this long is considered dead.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a waiting job polls for a new heartbeat.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a job trusts a confirmation of its lease. The rest of `LEASE_TIMEOUT` is the margin for a slow request.
const CONFIRMATION_VALID: Duration = Duration::from_secs(25);
/// The maximum number of attempts to take the lease when several jobs start together.
const ATTEMPTS_MAX: u32 = 20;

pub trait Clock: std::fmt::Debug + Sync {
    /// Reads the monotonic clock and the wall clock. Both are needed: the first stops while the machine is suspended,
    /// and the second can be changed.
    fn now(&self) -> (Instant, SystemTime) {
        (Instant::now(), SystemTime::now())
    }
}

/// What a job needs from its program to wait for other jobs.
pub trait LeaseClock: Clock {
    /// Sleeps for the given time.
    fn sleep_for(&self, time: Duration) -> impl Future<Output = ()> + Send;

    /// Returns whether the process that wrote a claim is known to have exited.
    fn is_dead(&self, other: &Claim) -> bool;

    /// Reports that the job will wait up to a minute for a heartbeat of another process.
    fn report_waiting_for(&self, other: &Claim);

    /// Returns the random part of a job's name. Encryption keys are derived from it, so only tests override this
    /// method.
    fn random(&self) -> u64 {
        system_random()
    }
}

pub(super) fn system_random() -> u64 {
    let random = rand::generate::<[u8; 8]>(&SystemRandom::new());
    u64::from_le_bytes(random.expect("Linux provides getrandom").expose())
}

/// The right to change the backups of a volume.
#[derive(Debug)]
pub struct Lease<'a, B> {
    pub(super) bucket: &'a B,
    pub(super) prefix: VolumePrefix,
    pub(super) job: Job,
    /// The jobs that existed when the lease was taken.
    pub(super) jobs: JobStates,
    /// `false` if the bucket was too full to accept the claim.
    pub(super) has_claim: bool,
    pub(super) clock: &'a dyn Clock,
    state: Mutex<LeaseState>,
}

#[derive(Debug)]
pub(super) struct LeaseState {
    /// When the job last saw that it still has the lease.
    confirmed: (Instant, SystemTime),
    /// When the job began to write its last heartbeat, or its claim.
    renewed: (Instant, SystemTime),
    /// Two renewals were so far apart that another job may have considered this one dead.
    was_silent: bool,
    heartbeats: u32,
    pub(super) checkpoints: u32,
    pub(super) is_resumable: bool,
    /// The job may have written objects other than its claim and its heartbeat.
    pub(super) has_written: bool,
    pub(super) may_have_committed: bool,
    /// The backups that this job has deleted.
    pub(super) deleted: BTreeSet<Job>,
}

impl<'a, B: Bucket> Lease<'a, B> {
    /// Takes the lease, unless a live job holds it. The job's number is higher than `number_above`.
    pub async fn take(
        bucket: &'a B,
        prefix: VolumePrefix,
        claim: &Claim,
        number_above: u32,
        clock: &'a impl LeaseClock,
    ) -> Result<Self, BackupError> {
        let (claim, schedule) = (claim.clone(), None);
        Self::take_with(
            bucket,
            prefix,
            &ClaimRecord { claim, schedule },
            number_above,
            clock,
        )
        .await
    }

    /// Takes the lease like [`Self::take`], for a job that a named schedule may have started.
    pub async fn take_with(
        bucket: &'a B,
        prefix: VolumePrefix,
        claim: &ClaimRecord,
        number_above: u32,
        clock: &'a impl LeaseClock,
    ) -> Result<Self, BackupError> {
        for _ in 0..ATTEMPTS_MAX {
            let before = JobStates::list(bucket, &prefix).await?;
            let job = Job {
                number: before.next_number().max(number_above.saturating_add(1)),
                random: clock.random(),
            };
            let began = clock.now();
            let name = prefix.name(job, Object::Claim);
            let plain = Cipher::default();
            let object = record::write(Kind::Claim, prefix.cluster, &name, &plain, claim);
            bucket.put(&name, object).await?;
            let jobs = JobStates::list(bucket, &prefix).await?;
            if jobs.state(job) != JobState::Open {
                withdraw(bucket, &prefix, job).await?;
                let reason = "the bucket does not list an object that was just written";
                let remedy =
                    "use a server with consistent listings, such as S3, MinIO, Ceph or Garage";
                return Err(Fault::refused(reason, remedy).into());
            }
            let other = jobs.in_state(JobState::Open).find(|other| *other != job);
            // Another job may have used the number between the two listings, and finished.
            if other.is_none() && !jobs.has_same_or_higher_number(job) {
                return Ok(Self::new(bucket, prefix, job, jobs, clock, began));
            }
            withdraw(bucket, &prefix, job).await?;
            if let Some(other) = other {
                take_over(bucket, &prefix, other, clock).await?;
                let pause = Duration::from_millis(clock.random() % 500);
                clock.sleep_for(pause).await;
            }
        }
        let reason =
            format!("other jobs took the lease on this volume's backups {ATTEMPTS_MAX} times");
        Err(Fault::refused(reason, "run the command again when they have finished").into())
    }

    /// Takes the lease for a job that only deletes. This also works if the bucket is full.
    pub async fn take_to_delete(
        bucket: &'a B,
        prefix: VolumePrefix,
        claim: &Claim,
        clock: &'a impl LeaseClock,
    ) -> Result<Self, BackupError> {
        match Self::take(bucket, prefix, claim, 0, clock).await {
            Err(BackupError::Bucket(Fault::Full(_))) if enabled(Mechanism::DeleteWhenFull) => {}
            taken => return taken,
        }
        let before = JobStates::list(bucket, &prefix).await?;
        for other in before.in_state(JobState::Open) {
            take_over(bucket, &prefix, other, clock).await?;
        }
        let jobs = JobStates::list(bucket, &prefix).await?;
        let job = Job {
            number: jobs.next_number(),
            random: clock.random(),
        };
        Ok(Self {
            has_claim: false,
            ..Self::new(bucket, prefix, job, jobs, clock, clock.now())
        })
    }

    fn new(
        bucket: &'a B,
        prefix: VolumePrefix,
        job: Job,
        jobs: JobStates,
        clock: &'a dyn Clock,
        confirmed: (Instant, SystemTime),
    ) -> Self {
        let state = LeaseState {
            confirmed,
            renewed: confirmed,
            was_silent: false,
            heartbeats: 0,
            checkpoints: 0,
            is_resumable: false,
            has_written: false,
            may_have_committed: false,
            deleted: BTreeSet::new(),
        };
        Self {
            bucket,
            prefix,
            job,
            jobs,
            has_claim: true,
            clock,
            state: Mutex::new(state),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LeaseState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub const fn job(&self) -> Job {
        self.job
    }

    /// Returns the number of the job, which is also the number of its backup.
    pub const fn number(&self) -> u32 {
        self.job.number
    }

    /// Renews the lease. See [`with_heartbeats`].
    pub async fn heartbeat(&self) -> Result<(), BackupError> {
        if !self.has_claim {
            return Ok(());
        }
        let began = self.clock.now();
        let number = self.state().heartbeats;
        let name = |number| self.prefix.name(self.job, Object::Heartbeat(number));
        match self.bucket.put(&name(number), marker(&self.prefix)).await {
            // A deletion must continue in a full bucket. If another job takes over, the confirmation fails.
            Err(Fault::Full(_)) => return self.confirm().await,
            written => written?,
        }
        let was_silent = self.may_have_expired();
        {
            let mut state = self.state();
            (state.renewed, state.was_silent) = (began, was_silent);
            state.heartbeats += 1;
        }
        if let Some(previous) = number.checked_sub(1) {
            delete_if_allowed(self.bucket, &name(previous)).await?;
        }
        self.confirm().await
    }

    /// Checks that no other job has taken over the lease.
    pub async fn confirm(&self) -> Result<(), BackupError> {
        let began = self.clock.now();
        if self.has_claim && !self.is_held().await? {
            return Err(BackupError::TakenOver);
        }
        self.state().confirmed = began;
        Ok(())
    }

    /// Like [`is_valid_job`], but also returns false if another job has only begun to take over.
    async fn is_held(&self) -> Result<bool, Fault> {
        let name = |object| self.prefix.name(self.job, object);
        let markers = [Object::Void, Object::Voiding].map(name);
        let page = next_page(self.bucket, &markers[0], "").await?;
        let is_marked = page
            .objects
            .iter()
            .any(|found| markers.contains(&found.name));
        Ok(!is_marked && exists(self.bucket, &name(Object::Claim)).await?)
    }

    /// Confirms the lease unless that was done recently. This precedes every deletion.
    pub(super) async fn confirm_if_stale(&self) -> Result<(), BackupError> {
        let confirmed = self.state().confirmed;
        if self.elapsed_since(confirmed) < CONFIRMATION_VALID {
            return Ok(());
        }
        self.confirm().await
    }

    /// Checks after the commit that no unannounced takeover deletes the backup. Releases up to 0.3 do not announce a
    /// takeover, and no job can in a full bucket. Only a job that was silent is taken over, so only such a job waits.
    pub async fn confirm_commit(&self, clock: &impl LeaseClock) -> Result<(), BackupError> {
        if !self.may_have_expired() {
            return Ok(());
        }
        clock.sleep_for(LEASE_TIMEOUT).await;
        let is_valid = is_valid_job(self.bucket, &self.prefix, self.job).await?;
        is_valid.then_some(()).ok_or(BackupError::Deleted)
    }

    fn may_have_expired(&self) -> bool {
        let state = self.state();
        state.was_silent || self.elapsed_since(state.renewed) >= LEASE_TIMEOUT
    }

    /// Returns the longer time by the two clocks. A wall clock that ran backwards counts as a timeout.
    fn elapsed_since(&self, (monotonic, wall): (Instant, SystemTime)) -> Duration {
        let (now, now_wall) = self.clock.now();
        let by_wall = now_wall.duration_since(wall).unwrap_or(LEASE_TIMEOUT);
        now.duration_since(monotonic).max(by_wall)
    }

    /// Returns the claim of another job, or `None` if it cannot be read.
    pub async fn claim_of(&self, job: Job) -> Result<Option<ClaimRecord>, BackupError> {
        read_claim(self.bucket, &self.prefix, job).await
    }

    /// Deletes backups. Their data stays until [`Self::sweep`]. After an error, some of them may still exist.
    pub async fn mark_deleted(
        &self,
        jobs: impl IntoIterator<Item = Job>,
    ) -> Result<(), BackupError> {
        for job in jobs {
            self.confirm_if_stale().await?;
            mark_void(self.bucket, &self.prefix, job).await?;
            self.state().deleted.insert(job);
        }
        Ok(())
    }

    /// Deletes the heartbeat and the checkpoint after the commit, which has ended the lease.
    /// After an error, a later sweep deletes them.
    pub async fn finish(&self) -> Result<(), BackupError> {
        Ok(self.delete_temporary_objects().await?)
    }

    async fn delete_temporary_objects(&self) -> Result<(), Fault> {
        let temporary = {
            let state = self.state();
            let checkpoint = state.checkpoints.checked_sub(1).map(Object::Checkpoint);
            [
                state.heartbeats.checked_sub(1).map(Object::Heartbeat),
                checkpoint,
            ]
        };
        for object in temporary.into_iter().flatten() {
            let name = self.prefix.name(self.job, object);
            self.bucket.delete(&name).await?;
        }
        Ok(())
    }

    /// Ends a job that has uploaded no data. After an error, the next job takes the lease over.
    pub async fn release(self) -> Result<(), BackupError> {
        if !self.has_claim {
            return Ok(());
        }
        let cleaned = self.delete_temporary_objects().await;
        let claim = self.prefix.name(self.job, Object::Claim);
        let deleted = self.bucket.delete(&claim).await;
        if let Err(Fault::Refused { .. }) = deleted {
            mark_void(self.bucket, &self.prefix, self.job).await?;
        }
        Ok(cleaned.and(deleted)?)
    }

    /// Returns whether the job's backup may exist. Such a job must not be abandoned: another job may have deleted the
    /// older backups already, because it has seen this one.
    pub fn may_have_committed(&self) -> bool {
        self.state().may_have_committed
    }

    /// Ends a job that has failed. Its data stays until a later job resumes from it or sweeps it.
    pub async fn abandon(self) -> Result<(), BackupError> {
        let has_written = self.state().has_written;
        if has_written {
            Ok(mark_void(self.bucket, &self.prefix, self.job).await?)
        } else {
            self.release().await
        }
    }
}

/// Withdraws a claim. If the access key lacks the permission to delete, marks the job as void instead.
async fn withdraw(bucket: &impl Bucket, prefix: &VolumePrefix, job: Job) -> Result<(), Fault> {
    match bucket.delete(&prefix.name(job, Object::Claim)).await {
        Err(Fault::Refused { .. }) => mark_void(bucket, prefix, job).await,
        done => done,
    }
}

/// Invalidates a job and its backup. In a full bucket, deleting the claim has the same effect.
async fn mark_void(bucket: &impl Bucket, prefix: &VolumePrefix, job: Job) -> Result<(), Fault> {
    let name = prefix.name(job, Object::Void);
    match bucket.put(&name, marker(prefix)).await {
        Err(Fault::Full(_)) => {
            // In this order, the claim never looks lost.
            bucket.delete(&prefix.name(job, Object::Uploaded)).await?;
            bucket.delete(&prefix.name(job, Object::Claim)).await
        }
        done => done,
    }
}

/// Deletes an obsolete object that does no harm if it stays. If the access key lacks the permission to delete, a later
/// sweep reports that.
pub(super) async fn delete_if_allowed(bucket: &impl Bucket, name: &str) -> Result<(), Fault> {
    match bucket.delete(name).await {
        Err(Fault::Refused { .. }) => Ok(()),
        done => done,
    }
}

/// Runs `work` and calls `heartbeat` at intervals. A failed heartbeat aborts the work.
pub async fn with_heartbeats<T, E: From<BackupError>>(
    clock: &impl LeaseClock,
    heartbeat: impl AsyncFn() -> Result<(), BackupError>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let heartbeats = async {
        loop {
            clock.sleep_for(HEARTBEAT_INTERVAL).await;
            if let Err(error) = heartbeat().await {
                return error;
            }
        }
    };
    match select(pin!(work), pin!(heartbeats)).await {
        Either::Left((done, _)) => done,
        Either::Right((error, _)) => Err(error.into()),
    }
}

/// Returns whether a job has a claim and is not void.
pub(super) async fn is_valid_job(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
) -> Result<bool, Fault> {
    // A sweep deletes the claim before the void marker, so this order cannot miss both changes.
    Ok(!exists(bucket, &prefix.name(job, Object::Void)).await?
        && exists(bucket, &prefix.name(job, Object::Claim)).await?)
}

/// Returns the content of a marker object, which carries information only in its name.
pub(super) fn marker(prefix: &VolumePrefix) -> bytes::Bytes {
    frame::finish(frame::begin(&Header::plain(Kind::Claim, prefix.cluster)))
}

/// Returns whether the objects below a prefix change within the lease timeout.
pub(super) async fn has_heartbeat(
    bucket: &impl Bucket,
    prefix: &str,
    clock: &impl LeaseClock,
) -> Result<bool, Fault> {
    let before = fingerprint(bucket, prefix).await?;
    let mut waited = Duration::ZERO;
    while waited < LEASE_TIMEOUT {
        clock.sleep_for(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
        if fingerprint(bucket, prefix).await? != before {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a job's claim. Returns `None` if the claim is missing, corrupt or archived.
pub async fn read_claim(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
) -> Result<Option<ClaimRecord>, BackupError> {
    let name = prefix.name(job, Object::Claim);
    let object = match get_listed(bucket, &name).await {
        Err(BackupError::Corrupt { .. } | BackupError::Bucket(Fault::Archived(_))) => None,
        result => result?,
    };
    let plain = Cipher::default();
    let read = |object| record::read(Kind::Claim, prefix.cluster, &name, &plain, &object).ok();
    Ok(object.and_then(read).map(|(claim, _)| claim))
}

/// Waits until another job has finished or is considered dead, and invalidates it in the second case.
///
/// # Errors
/// [`BackupError::Busy`] if the job is alive.
async fn take_over(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    other: Job,
    clock: &impl LeaseClock,
) -> Result<(), BackupError> {
    let is_open = || async {
        let jobs = JobStates::list(bucket, prefix).await;
        jobs.map(|jobs| jobs.state(other) == JobState::Open)
    };
    let claim = match read_claim(bucket, prefix, other).await? {
        Some(record) => record.claim,
        None if is_open().await? => Claim::unreadable(),
        None => return Ok(()),
    };
    let has_exited = clock.is_dead(&claim);
    let is_alive = !has_exited && {
        clock.report_waiting_for(&claim);
        has_heartbeat(bucket, &prefix.job_path(other), clock).await?
    };
    if !is_open().await? {
        return Ok(());
    }
    if is_alive {
        return Err(BackupError::Busy(Box::new(claim)));
    }
    if !has_exited {
        let name = prefix.name(other, Object::Voiding);
        match bucket.put(&name, marker(prefix)).await {
            // A deletion must continue in a full bucket. If the other job commits, `confirm_commit` protects it.
            Err(Fault::Full(_)) => {}
            written => written?,
        }
    }
    if !exists(bucket, &prefix.name(other, Object::Record)).await? {
        mark_void(bucket, prefix, other).await?;
    }
    Ok(())
}
