//! Protects the data of a backup while a process reads it, even if the backup is deleted meanwhile. The protection is a
//! marker object in the bucket, called a *hold*.
//!
//! A reader writes a hold object and then checks that the backup still exists. A deleting job marks the backup as void
//! and then looks for holds. At least one of them sees the other, and a later sweep deletes the data. A reader renews
//! its hold with heartbeats, as a job renews its lease.
//!
//! An instant restore needs its backup even while its servers cannot reach the bucket. Its hold is durable: it names a
//! time until which it is valid without heartbeats.

use super::claim::Claim;
use super::lease::{delete_if_allowed, has_heartbeat, is_valid_job, system_random};
use super::listing::{exists, get_listed};
use super::pin_name::{PIN_UNTIL_UNIX_MS, PinObject};
use super::record;
use super::{BackupError, Cipher, Job, LeaseClock, Object, VolumePrefix};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, ObjectInfo, list_all};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long a durable hold is valid. It is long enough to outlast a weekend-long outage of the bucket.
const DURABLE_HOLD: Duration = Duration::from_secs(72 * 3600);

/// The record in a hold object.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HoldRecord {
    #[serde(flatten)]
    reader: Claim,
    /// The end of a durable hold, by the reader's clock. Zero for a hold that depends on heartbeats.
    #[serde(default)]
    until_unix_ms: u64,
}

/// A deleted backup that is still being read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveReader {
    pub job: Job,
    /// `None` if the hold object cannot be read.
    pub reader: Option<Claim>,
    /// The end of a durable hold. Zero for a hold that expires after a minute without a heartbeat.
    pub until_unix_ms: u64,
}

impl ActiveReader {
    /// Returns whether the reader is an S3 replica, whose hold never expires.
    pub const fn is_pin(&self) -> bool {
        self.until_unix_ms == PIN_UNTIL_UNIX_MS
    }

    pub(super) const fn unknown(job: Job) -> Self {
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

/// Protects a backup's data against deletion.
#[derive(Debug)]
pub struct Hold<'a, B> {
    bucket: &'a B,
    prefix: VolumePrefix,
    job: Job,
    reader: Claim,
    reader_id: u64,
    is_durable: bool,
    heartbeats: AtomicU32,
}

impl<'a, B: Bucket> Hold<'a, B> {
    /// Takes a hold that depends on heartbeats.
    pub async fn take(
        bucket: &'a B,
        prefix: VolumePrefix,
        job: Job,
        reader: Claim,
    ) -> Result<Self, BackupError> {
        let hold = Self {
            bucket,
            prefix,
            job,
            reader,
            // A test must repeat exactly with the same seed.
            reader_id: if cfg!(test) {
                fastrand::u64(..)
            } else {
                system_random()
            },
            is_durable: false,
            heartbeats: AtomicU32::new(0),
        };
        hold.heartbeat().await?;
        if is_valid_job(bucket, &prefix, job).await? {
            return Ok(hold);
        }
        Err(hold.release_deleted().await)
    }

    /// Takes or renews a durable hold for an instant restore. The backup may have been deleted since the first call;
    /// its data stays until [`Self::release_durable`], which the caller calls when the volume is complete or deleted.
    /// `reader_id` identifies the reader, and must be the same in each call.
    ///
    /// At the first call the backup must exist or have another durable hold. Otherwise a sweep may be deleting it.
    pub async fn take_durable(
        bucket: &'a B,
        prefix: VolumePrefix,
        job: Job,
        reader: Claim,
        reader_id: u64,
    ) -> Result<Self, BackupError> {
        let before = list_all(bucket, &Self::reader_prefix(&prefix, job, reader_id)).await?;
        let number = |found: &ObjectInfo| match prefix.parse(&found.name)? {
            (_, Object::Hold(_, number)) => Some(number),
            (_, Object::Heartbeat(_) | Object::Claim | Object::Map(_) | Object::Pack(_))
            | (_, Object::Uploaded | Object::VerificationFailed)
            | (_, Object::Checkpoint(_) | Object::Record | Object::Void | Object::Voiding) => None,
        };
        let last = before.iter().filter_map(number).max();
        let next = last.map_or(0, |last| last.saturating_add(1));
        let mut hold = Self {
            bucket,
            prefix,
            job,
            reader,
            reader_id,
            is_durable: durable_until(bucket, &prefix, &before).await? > 0,
            heartbeats: AtomicU32::new(next),
        };
        hold.heartbeat().await?;
        for found in before {
            delete_if_allowed(bucket, &found.name).await?;
        }
        if !hold.is_durable {
            if !hold.is_backup_retained().await? {
                return Err(hold.release_deleted().await);
            }
            hold.is_durable = true;
            hold.heartbeat().await?;
        }
        match exists(bucket, &prefix.name(job, Object::Record)).await? {
            true => Ok(hold),
            false => Err(hold.release_deleted().await),
        }
    }

    /// Releases the hold on a deleted backup and returns the error to report. That error is the deletion, even if the
    /// access key lacks the permission to delete the hold.
    async fn release_deleted(self) -> BackupError {
        match self.release().await {
            Ok(()) | Err(BackupError::Bucket(Fault::Refused { .. })) => BackupError::Deleted,
            Err(error) => error,
        }
    }

    /// Returns whether the backup exists or has a durable hold. A concurrent sweep sees either that hold or this one.
    async fn is_backup_retained(&self) -> Result<bool, BackupError> {
        if is_valid_job(self.bucket, &self.prefix, self.job).await? {
            return Ok(true);
        }
        let readers = list_all(self.bucket, &self.prefix.holds_path(self.job)).await?;
        let until = durable_until(self.bucket, &self.prefix, &readers).await?;
        Ok(until > unix_ms(SystemTime::now()))
    }

    fn name(&self, number: u32) -> String {
        let object = Object::Hold(self.reader_id, number);
        self.prefix.name(self.job, object)
    }

    /// Returns the prefix of one reader's hold objects.
    fn reader_prefix(prefix: &VolumePrefix, job: Job, reader_id: u64) -> String {
        format!("{}{reader_id:016x}-", prefix.holds_path(job))
    }

    /// Renews the hold. See [`super::with_heartbeats`].
    pub async fn heartbeat(&self) -> Result<(), BackupError> {
        let number = self.heartbeats.fetch_add(1, Ordering::Relaxed);
        let name = self.name(number);
        self.bucket.put(&name, self.object(&name)).await?;
        if let Some(before) = number.checked_sub(1) {
            delete_if_allowed(self.bucket, &self.name(before)).await?;
        }
        Ok(())
    }

    fn object(&self, name: &str) -> Bytes {
        let until = self
            .is_durable
            .then(|| unix_ms(SystemTime::now() + DURABLE_HOLD));
        hold_object(&self.prefix, name, &self.reader, until.unwrap_or(0))
    }

    /// Releases the hold.
    /// If this fails, a sweep waits until the hold has expired.
    pub async fn release(self) -> Result<(), BackupError> {
        Self::release_durable(self.bucket, self.prefix, self.job, self.reader_id).await
    }

    /// Releases a hold that was taken with [`Self::take_durable`].
    pub async fn release_durable(
        bucket: &B,
        prefix: VolumePrefix,
        job: Job,
        reader_id: u64,
    ) -> Result<(), BackupError> {
        // The listing also finds objects whose PUT was not acknowledged.
        for found in list_all(bucket, &Self::reader_prefix(&prefix, job, reader_id)).await? {
            bucket.delete(&found.name).await?;
        }
        Ok(())
    }
}

/// Encodes the content of a hold object.
pub(super) fn hold_object(
    prefix: &VolumePrefix,
    name: &str,
    reader: &Claim,
    until_unix_ms: u64,
) -> Bytes {
    let held = HoldRecord {
        reader: reader.clone(),
        until_unix_ms,
    };
    record::write(Kind::Claim, prefix.cluster, name, &Cipher::default(), &held)
}

/// Returns the end of the longest durable hold among these, or zero if none is durable.
async fn durable_until(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    readers: &[ObjectInfo],
) -> Result<u64, BackupError> {
    let mut until = 0;
    for found in readers {
        let Some(object) = get_listed(bucket, &found.name).await? else {
            continue;
        };
        let (name, plain) = (&found.name, &Cipher::default());
        if let Ok((held, _)) =
            record::read::<HoldRecord>(Kind::Claim, prefix.cluster, name, plain, &object)
        {
            until = until.max(held.until_unix_ms);
        }
    }
    Ok(until)
}

/// Returns the hold objects of these backups.
pub(super) async fn hold_objects(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    jobs: impl Iterator<Item = Job>,
) -> Result<BTreeMap<String, Job>, Fault> {
    let mut objects = BTreeMap::new();
    for job in jobs {
        let found = list_all(bucket, &prefix.holds_path(job)).await?;
        objects.extend(found.into_iter().map(|found| (found.name, job)));
    }
    Ok(objects)
}

/// Returns the reader of a deleted backup, if it has one.
pub(super) async fn active_reader(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
    clock: &impl LeaseClock,
) -> Result<Option<ActiveReader>, BackupError> {
    let holds = prefix.holds_path(job);
    let now = unix_ms(clock.now().1);
    let mut may_be_alive = None;
    for found in list_all(bucket, &holds).await? {
        let mut active = ActiveReader::unknown(job);
        // The name identifies a pin, so a pin that is corrupt or archived does not expire either.
        let parsed = prefix.parse(&found.name);
        if parsed.is_some_and(|(_, object)| PinObject::parse(object).is_some()) {
            active.until_unix_ms = PIN_UNTIL_UNIX_MS;
            return Ok(Some(active));
        }
        let object = match get_listed(bucket, &found.name).await {
            Ok(Some(object)) => object,
            // The reader has just renewed its hold, or has finished. The next sweep finds out which.
            Ok(None) => return Ok(Some(active)),
            Err(BackupError::Bucket(Fault::Archived(_))) => Bytes::new(),
            Err(error) => return Err(error),
        };
        let (name, plain) = (&found.name, &Cipher::default());
        // An unreadable hold object still shows that there is a reader.
        if let Ok((held, _)) =
            record::read::<HoldRecord>(Kind::Claim, prefix.cluster, name, plain, &object)
        {
            if held.until_unix_ms <= now && clock.is_dead(&held.reader) {
                continue;
            }
            active.until_unix_ms = held.until_unix_ms;
            active.reader = Some(held.reader);
        }
        if active.until_unix_ms > now {
            return Ok(Some(active));
        }
        may_be_alive = Some(active);
    }
    let Some(active) = may_be_alive else {
        return Ok(None);
    };
    if let Some(reader) = &active.reader {
        clock.report_waiting_for(reader);
    }
    let is_alive =
        has_heartbeat(bucket, &holds, clock).await? && !list_all(bucket, &holds).await?.is_empty();
    Ok(is_alive.then_some(active))
}
