//! One at a time: who writes or deletes below a volume's prefix, from whatever machine.
//!
//! Who wants to puts a claim there, and then lists the others. Of two that begin at once at least one sees the other,
//! whoever sees another takes its claim back, so there are never two. Who is at work shows it by a new object now and
//! then; one of whom nothing new is seen for a minute is taken for dead. No clocks are compared, and nothing depends on
//! conditional writes.

use super::jobs::{Jobs, Standing};
use super::point::{self, Claim};
use super::{BackupError, Job, Object, Place, Vault};
use bucket::frame::{self, Header, Kind};
use bucket::{Bucket, Fault, Part, list_all};
use futures::future::{Either, select};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// How often who is at work shows it.
const BEAT: Duration = Duration::from_secs(15);
/// How long nothing new of somebody is seen before it is taken for dead.
const SILENCE: Duration = Duration::from_secs(60);
/// How often that is looked at.
const LOOK: Duration = Duration::from_secs(10);
/// How long a job believes that it still has its turn: less than `SILENCE` by more than a request takes.
const CERTAIN: Duration = Duration::from_secs(25);
/// Tries to be the only one, if many begin at once.
const TRIES_MAX: u32 = 20;

pub trait Clock: std::fmt::Debug + Sync {
    /// By two clocks: one stands still while a machine sleeps, the other one can be set.
    fn now(&self) -> (Instant, SystemTime) {
        (Instant::now(), SystemTime::now())
    }
}

/// What who waits for others needs of its program.
pub trait Waiting: Clock {
    fn pass(&self, time: Duration) -> impl Future<Output = ()> + Send;

    /// Whether it is known here that somebody is dead.
    fn is_dead(&self, other: &Claim) -> bool;

    /// It will take a while to see whether somebody is.
    fn watches(&self, other: &Claim);
}

/// The right to change the backups of a volume.
#[derive(Debug)]
pub struct Turn<'a, B> {
    pub(super) bucket: &'a B,
    pub(super) place: Place,
    pub(super) job: Job,
    /// All that there were when it began.
    pub(super) jobs: Jobs,
    beats: AtomicU32,
    clock: &'a dyn Clock,
    /// When it was last seen that nobody has taken it.
    seen: Mutex<(Instant, SystemTime)>,
}

impl<'a, B: Bucket> Turn<'a, B> {
    /// Takes the turn, if nobody has it. `above`: its number is higher.
    pub async fn take(
        bucket: &'a B,
        place: Place,
        (claim, above): (&Claim, u32),
        waiting: &'a impl Waiting,
    ) -> Result<Self, BackupError> {
        for _ in 0..TRIES_MAX {
            let before = Jobs::list(bucket, &place).await?;
            let job = Job {
                number: before.next_number().max(above.saturating_add(1)),
                random: fastrand::u64(..),
            };
            let began = waiting.now();
            let name = place.name(job, Object::Claim);
            let none = Vault::default();
            let object = point::write(Kind::Claim, place.cluster, (&name, &none), claim);
            bucket.put(&name, object).await?;
            let jobs = Jobs::list(bucket, &place).await?;
            if jobs.standing(job) != Standing::Open {
                let why = "the bucket does not list an object that was just written";
                let remedy = "use a server that does: S3 itself, MinIO, Ceph and Garage do";
                return Err(Fault::refused(why, remedy).into());
            }
            let other = jobs.that_are(Standing::Open).find(|other| *other != job);
            // Somebody else may have had the number between the two listings, and have ended.
            if other.is_none() && !jobs.is_overtaken(job) {
                return Ok(Self {
                    bucket,
                    place,
                    job,
                    jobs,
                    beats: AtomicU32::new(0),
                    clock: waiting,
                    seen: Mutex::new(began),
                });
            }
            withdraw(bucket, &place, job).await?;
            if let Some(other) = other {
                end(bucket, &place, other, waiting).await?;
                let pause = Duration::from_millis(fastrand::u64(..500));
                waiting.pass(pause).await;
            }
        }
        let why = format!("{TRIES_MAX} others wanted to change the backups of this volume");
        Err(Fault::refused(why, "try again, and not all at once").into())
    }

    /// Number of the job; its point is called so.
    pub const fn number(&self) -> u32 {
        self.job.number
    }

    /// Shows that the turn is still needed: see [`at_work`].
    pub async fn beat(&self) -> Result<(), BackupError> {
        let number = self.beats.fetch_add(1, Ordering::Relaxed);
        let name = |number| self.place.name(self.job, Object::Beat(number));
        self.bucket.put(&name(number), empty(&self.place)).await?;
        if let Some(before) = number.checked_sub(1) {
            delete_if_allowed(self.bucket, &name(before)).await?;
        }
        self.confirm().await
    }

    /// Makes sure that nobody has taken it over.
    pub(super) async fn confirm(&self) -> Result<(), BackupError> {
        let began = self.clock.now();
        if !counts(self.bucket, &self.place, self.job).await? {
            return Err(BackupError::TakenOver);
        }
        *self.seen.lock().unwrap_or_else(PoisonError::into_inner) = began;
        Ok(())
    }

    /// The same, unless that was seen a moment ago. Before each deletion.
    pub(super) async fn is_certain(&self) -> Result<(), BackupError> {
        let (at, clock) = *self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, by_clock) = self.clock.now();
        let by_clock = by_clock.duration_since(clock).unwrap_or(CERTAIN);
        if now.duration_since(at).max(by_clock) < CERTAIN {
            return Ok(());
        }
        self.confirm().await
    }

    /// Ends showing that somebody is at work, when the job has made its point. If this fails, what is left is nobody's
    /// trouble, and goes with what else is swept.
    pub async fn rest(&self) -> Result<(), BackupError> {
        Ok(self.delete_beat().await?)
    }

    async fn delete_beat(&self) -> Result<(), Fault> {
        match self.beats.load(Ordering::Relaxed).checked_sub(1) {
            Some(last) => {
                let name = self.place.name(self.job, Object::Beat(last));
                self.bucket.delete(&name).await
            }
            None => Ok(()),
        }
    }

    /// Gives the turn back, of a job that makes no point.
    /// If this fails, the next one finds out that nobody has it.
    pub async fn give_back(self) -> Result<(), BackupError> {
        let rested = self.delete_beat().await;
        let claim = self.place.name(self.job, Object::Claim);
        let deleted = self.bucket.delete(&claim).await;
        if let Err(Fault::Refused { .. }) = deleted {
            void(self.bucket, &self.place, self.job).await?;
        }
        Ok(rested.and(deleted)?)
    }
}

/// Takes a claim back. Where nothing can be deleted another object does so, and who sweeps is told.
async fn withdraw(bucket: &impl Bucket, place: &Place, job: Job) -> Result<(), Fault> {
    match bucket.delete(&place.name(job, Object::Claim)).await {
        Err(Fault::Refused { .. }) => void(bucket, place, job).await,
        done => done,
    }
}

/// From now on a job does not count.
pub(super) async fn void(bucket: &impl Bucket, place: &Place, job: Job) -> Result<(), Fault> {
    let name = place.name(job, Object::Void);
    bucket.put(&name, empty(place)).await
}

/// Deletes what is of no use and in nobody's way. Where nothing can be deleted it stays, and who sweeps is told.
pub(super) async fn delete_if_allowed(bucket: &impl Bucket, name: &str) -> Result<(), Fault> {
    match bucket.delete(name).await {
        Err(Fault::Refused { .. }) => Ok(()),
        done => done,
    }
}

/// Does something while others can see that somebody is at work, which `beat` shows them.
pub async fn at_work<T, E: From<BackupError>>(
    waiting: &impl Waiting,
    beat: impl AsyncFn() -> Result<(), BackupError>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let beats = async {
        loop {
            waiting.pass(BEAT).await;
            if let Err(error) = beat().await {
                return error;
            }
        }
    };
    match select(pin!(work), pin!(beats)).await {
        Either::Left((done, _)) => done,
        Either::Right((error, _)) => Err(error.into()),
    }
}

/// Whether a job counts, or will when it is complete.
pub(super) async fn counts(bucket: &impl Bucket, place: &Place, job: Job) -> Result<bool, Fault> {
    let last = Part::Last(frame::END_BYTES as u64);
    let claim = place.name(job, Object::Claim);
    let void = place.name(job, Object::Void);
    let claim = bucket.get(&claim, last.clone()).await;
    match (claim, bucket.get(&void, last).await) {
        (Ok(_), Err(Fault::NotThere(_))) => Ok(true),
        (Err(Fault::NotThere(_)), _) | (_, Ok(_)) => Ok(false),
        (Err(fault), _) | (_, Err(fault)) => Err(fault),
    }
}

/// What only has to be there.
fn empty(place: &Place) -> bytes::Bytes {
    frame::finish(frame::begin(&Header::plain(Kind::Claim, place.cluster)))
}

/// Whether something changes below a prefix within a minute: who is at work there does so more often.
pub(super) async fn shows_life(
    bucket: &impl Bucket,
    prefix: &str,
    waiting: &impl Waiting,
) -> Result<bool, Fault> {
    let before = list_all(bucket, prefix).await?;
    let mut watched = Duration::ZERO;
    while watched < SILENCE {
        waiting.pass(LOOK).await;
        watched += LOOK;
        if list_all(bucket, prefix).await? != before {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits until a job has ended, or has shown that it lives, or can be taken for dead. Then it does not count any more.
async fn end(
    bucket: &impl Bucket,
    place: &Place,
    other: Job,
    waiting: &impl Waiting,
) -> Result<(), BackupError> {
    let name = place.name(other, Object::Claim);
    let object = match bucket.get(&name, Part::All).await {
        Err(Fault::NotThere(_)) => return Ok(()),
        object => object?,
    };
    let none = Vault::default();
    let (claim, _): (Claim, _) = point::read(Kind::Claim, place.cluster, (&name, &none), &object)?;
    if !waiting.is_dead(&claim) {
        waiting.watches(&claim);
        if shows_life(bucket, &place.of_job(other), waiting).await? {
            let jobs = Jobs::list(bucket, place).await?;
            return match jobs.standing(other) {
                Standing::Open => Err(BackupError::Busy(Box::new(claim))),
                Standing::Complete | Standing::Void | Standing::Gone => Ok(()),
            };
        }
    }
    // It may have ended well just before.
    let last = Part::Last(frame::END_BYTES as u64);
    match bucket.get(&place.name(other, Object::Point), last).await {
        Err(Fault::NotThere(_)) => Ok(void(bucket, place, other).await?),
        there => Ok(there.map(drop)?),
    }
}
