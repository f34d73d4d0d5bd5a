//! Keeps a point readable while somebody reads it, whatever is given up meanwhile.
//!
//! Who reads puts an object beside the point, and then looks whether the point still counts. Who deletes first says that
//! it does not, and then looks for such objects. So one of them sees the other, and what a point needs that is being read
//! is deleted the next time. Who reads shows that it lives as who writes does, by a new object now and then.
//!
//! A volume that is restored while it is used cannot do without the point, also if its servers do not reach the bucket for
//! a while: what they put there says until when they need no sign of life.

use super::lease::{counts, delete_if_allowed, shows_life, system_random};
use super::listing::{exists, get_listed};
use super::point::{self, Claim};
use super::{BackupError, Cipher, Job, Object, Place, Waiting};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, Found, list_all};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long who insists is waited for: a weekend without the bucket.
const INSISTS: Duration = Duration::from_secs(72 * 3600);

/// What says that somebody reads a point.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Held {
    #[serde(flatten)]
    reader: Claim,
    /// Until then it is waited for, by its own clock, though nobody hears of it; zero: it shows that it lives.
    #[serde(default)]
    until_unix_ms: u64,
}

/// A point that does not count any more, and is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    pub job: Job,
    /// As far as that is known.
    pub reader: Option<Claim>,
    /// How long it is waited for if nobody hears of it; zero: for a minute.
    pub until_unix_ms: u64,
}

impl Reading {
    pub(super) const fn by_unknown_reader(job: Job) -> Self {
        Self {
            job,
            reader: None,
            until_unix_ms: 0,
        }
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// The right to read a point to its end.
#[derive(Debug)]
pub struct Hold<'a, B> {
    bucket: &'a B,
    place: Place,
    job: Job,
    reader: Claim,
    who: u64,
    insists: bool,
    beats: AtomicU32,
}

impl<'a, B: Bucket> Hold<'a, B> {
    /// Takes it, for `reader`.
    pub async fn take(
        bucket: &'a B,
        place: Place,
        job: Job,
        reader: Claim,
    ) -> Result<Self, BackupError> {
        let hold = Self {
            bucket,
            place,
            job,
            reader,
            // A test must repeat exactly with the same seed.
            who: if cfg!(test) {
                fastrand::u64(..)
            } else {
                system_random()
            },
            insists: false,
            beats: AtomicU32::new(0),
        };
        hold.beat().await?;
        if counts(bucket, &place, job).await? {
            return Ok(hold);
        }
        Err(hold.end().await)
    }

    /// Takes it for a volume that needs the point until it has all, and takes it again after an error. Meanwhile the point
    /// may have been given up: it is there as long as this was not given back, and that is to be done when the volume has all,
    /// or is gone ([`Self::release`]). `who`: the same each time, and nobody else.
    ///
    /// The first time the point has to count, or somebody else has to insist on it: it may just be being deleted.
    pub async fn insist(
        bucket: &'a B,
        place: Place,
        job: Job,
        (reader, who): (Claim, u64),
    ) -> Result<Self, BackupError> {
        let before = list_all(bucket, &Self::prefix((&place, job), who)).await?;
        let number = |found: &Found| match place.parse(&found.name)? {
            (_, Object::Reader(_, number)) => Some(number),
            (_, Object::Beat(_) | Object::Claim | Object::Map(_) | Object::Pack(_))
            | (_, Object::Checkpoint(_) | Object::Point | Object::Void) => None,
        };
        let last = before.iter().filter_map(number).max();
        let next = last.map_or(0, |last| last.saturating_add(1));
        let mut hold = Self {
            bucket,
            place,
            job,
            reader,
            who,
            insists: insisted_until(bucket, &place, &before).await? > 0,
            beats: AtomicU32::new(next),
        };
        hold.beat().await?;
        for found in before {
            delete_if_allowed(bucket, &found.name).await?;
        }
        if !hold.insists {
            if !hold.is_kept().await? {
                return Err(hold.end().await);
            }
            hold.insists = true;
            hold.beat().await?;
        }
        match exists(bucket, &place.name(job, Object::Point)).await? {
            true => Ok(hold),
            false => Err(hold.end().await),
        }
    }

    /// The point is not to be read. That is what counts, also if a key may not delete what was put there.
    async fn end(self) -> BackupError {
        match self.give_back().await {
            Ok(()) | Err(BackupError::Bucket(Fault::Refused { .. })) => BackupError::GivenUp,
            Err(error) => error,
        }
    }

    /// Whether the point counts, or is there for somebody who insists on it. Who deletes sees them, or us after them.
    async fn is_kept(&self) -> Result<bool, BackupError> {
        if counts(self.bucket, &self.place, self.job).await? {
            return Ok(true);
        }
        let readers = list_all(self.bucket, &self.place.readers(self.job)).await?;
        let until = insisted_until(self.bucket, &self.place, &readers).await?;
        Ok(until > unix_ms(SystemTime::now()))
    }

    fn name(&self, number: u32) -> String {
        let object = Object::Reader(self.who, number);
        self.place.name(self.job, object)
    }

    /// What all that somebody puts there begins with.
    fn prefix((place, job): (&Place, Job), who: u64) -> String {
        format!("{}{who:016x}-", place.readers(job))
    }

    /// Shows that the point is still read: see [`super::at_work`].
    pub async fn beat(&self) -> Result<(), BackupError> {
        let number = self.beats.fetch_add(1, Ordering::Relaxed);
        let name = self.name(number);
        self.bucket.put(&name, self.object(&name)).await?;
        if let Some(before) = number.checked_sub(1) {
            delete_if_allowed(self.bucket, &self.name(before)).await?;
        }
        Ok(())
    }

    fn object(&self, name: &str) -> Bytes {
        let none = Cipher::default();
        let until = self.insists.then(|| unix_ms(SystemTime::now() + INSISTS));
        let held = Held {
            reader: self.reader.clone(),
            until_unix_ms: until.unwrap_or(0),
        };
        point::write(Kind::Claim, self.place.cluster, (name, &none), &held)
    }

    /// The point was read, or is not to be read any more.
    /// If this fails, who deletes it waits for a minute, or as long as this insists.
    pub async fn give_back(self) -> Result<(), BackupError> {
        Self::release(self.bucket, self.place, self.job, self.who).await
    }

    /// Ends what somebody took by [`Self::insist`] before.
    pub async fn release(bucket: &B, place: Place, job: Job, who: u64) -> Result<(), BackupError> {
        // Also what was put there although nobody has said so.
        for found in list_all(bucket, &Self::prefix((&place, job), who)).await? {
            bucket.delete(&found.name).await?;
        }
        Ok(())
    }
}

/// Until when the last one of these readers is waited for; zero: none insists.
async fn insisted_until(
    bucket: &impl Bucket,
    place: &Place,
    readers: &[Found],
) -> Result<u64, BackupError> {
    let mut until = 0;
    for found in readers {
        let Some(object) = get_listed(bucket, &found.name).await? else {
            continue;
        };
        let name = (&*found.name, &Cipher::default());
        if let Ok((held, _)) = point::read::<Held>(Kind::Claim, place.cluster, name, &object) {
            until = until.max(held.until_unix_ms);
        }
    }
    Ok(until)
}

/// What readers have put beside these points.
pub(super) async fn signs(
    bucket: &impl Bucket,
    place: &Place,
    jobs: impl Iterator<Item = Job>,
) -> Result<BTreeMap<String, Job>, Fault> {
    let mut signs = BTreeMap::new();
    for job in jobs {
        let found = list_all(bucket, &place.readers(job)).await?;
        signs.extend(found.into_iter().map(|found| (found.name, job)));
    }
    Ok(signs)
}

/// Who reads the point of a job that does not count any more, if somebody does.
pub(super) async fn reading(
    bucket: &impl Bucket,
    place: &Place,
    job: Job,
    waiting: &impl Waiting,
) -> Result<Option<Reading>, BackupError> {
    let prefix = place.readers(job);
    let now = unix_ms(waiting.now().1);
    let mut may_live = None;
    for found in list_all(bucket, &prefix).await? {
        let mut reading = Reading::by_unknown_reader(job);
        let Some(object) = get_listed(bucket, &found.name).await? else {
            // The reader has just renewed its hold, or has finished. The next sweep finds out which.
            return Ok(Some(reading));
        };
        let name = (&*found.name, &Cipher::default());
        // A damaged one tells that there is somebody, too.
        if let Ok((held, _)) = point::read::<Held>(Kind::Claim, place.cluster, name, &object) {
            if held.until_unix_ms <= now && waiting.is_dead(&held.reader) {
                continue;
            }
            reading.until_unix_ms = held.until_unix_ms;
            reading.reader = Some(held.reader);
        }
        if reading.until_unix_ms > now {
            return Ok(Some(reading));
        }
        may_live = Some(reading);
    }
    let Some(reading) = may_live else {
        return Ok(None);
    };
    if let Some(reader) = &reading.reader {
        waiting.watches(reader);
    }
    let lives =
        shows_life(bucket, &prefix, waiting).await? && !list_all(bucket, &prefix).await?.is_empty();
    Ok(lives.then_some(reading))
}
