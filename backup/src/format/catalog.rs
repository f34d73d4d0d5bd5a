//! The backup catalog: lists the backups in a bucket and reads their records.

use super::inventory::Inventory;
use super::job_states::{Jobs, State};
use super::listing::get_listed;
use super::point::{self, Point};
use super::{BackupError, Cipher, Job, Lease, Object, Place};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, uuids};
use futures::future::ready;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

/// The maximum number of concurrent requests.
const REQUESTS_MAX: usize = 8;

/// A backup in the bucket.
#[derive(Debug)]
pub struct Stored {
    pub job: Job,
    /// Its record, or why that cannot be read.
    pub point: Result<Point, BackupError>,
    /// Whether a new backup would be encrypted in the same way, and could therefore share its data.
    pub same_key: bool,
    /// `None` if the record is corrupt or archived.
    pub encryption: Option<Encryption>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    None,
    /// The key that the bucket file names.
    ThisKey,
    /// A key that the bucket file does not name.
    OtherKey,
}

/// Returns all volumes that have objects in the bucket.
pub async fn places(bucket: &impl Bucket) -> Result<Vec<Place>, Fault> {
    let mut places = Vec::new();
    for cluster in uuids(bucket, "").await? {
        let volumes = uuids(bucket, &format!("{cluster}/vol/")).await?;
        places.extend(volumes.into_iter().map(|volume| Place { cluster, volume }));
    }
    Ok(places)
}

/// Returns the jobs that have created a volume's backups, oldest first.
pub async fn complete_jobs(bucket: &impl Bucket, place: &Place) -> Result<Vec<Job>, Fault> {
    let jobs = Jobs::list(bucket, place).await?;
    Ok(jobs.in_state(State::Complete).collect())
}

/// Returns the backups of a volume, oldest first. Their layers are left out, because they are large.
pub async fn points(
    bucket: &impl Bucket,
    place: &Place,
    cipher: &Cipher,
) -> Result<Vec<Stored>, BackupError> {
    summaries(bucket, place, complete_jobs(bucket, place).await?, cipher).await
}

/// Returns the newest backup of a volume, without its layers.
pub async fn newest(
    bucket: &impl Bucket,
    place: &Place,
    cipher: &Cipher,
) -> Result<Option<Stored>, BackupError> {
    let last = complete_jobs(bucket, place).await?.pop();
    Ok(summaries(bucket, place, Vec::from_iter(last), cipher)
        .await?
        .pop())
}

/// Reads the whole record of one backup. Returns `None` if the record does not exist.
pub async fn stored(
    bucket: &impl Bucket,
    place: &Place,
    job: Job,
    cipher: &Cipher,
) -> Result<Option<Stored>, BackupError> {
    let name = place.name(job, Object::Point);
    let decoded = match get_listed(bucket, &name).await {
        Ok(None) => return Ok(None),
        Ok(Some(object)) => point::read(Kind::Point, place.cluster, &name, cipher, &object),
        Err(why @ (BackupError::Damaged { .. } | BackupError::Bucket(Fault::Archived(_)))) => {
            Err(why)
        }
        Err(why) => return Err(why),
    };
    let encryption = match &decoded {
        Ok((_, used)) if used.has_key() => Some(Encryption::ThisKey),
        Ok(_) => Some(Encryption::None),
        Err(BackupError::Key { .. }) => Some(Encryption::OtherKey),
        Err(_) => None,
    };
    let same_key = decoded.as_ref();
    Ok(Some(Stored {
        job,
        same_key: same_key.is_ok_and(|(_, used)| used.mark() == cipher.mark()),
        point: decoded.map(|(point, _)| point),
        encryption,
    }))
}

async fn summaries(
    bucket: &impl Bucket,
    place: &Place,
    jobs: Vec<Job>,
    cipher: &Cipher,
) -> Result<Vec<Stored>, BackupError> {
    let read = |job| async move {
        let mut found = stored(bucket, place, job, cipher).await?;
        if let Some(Ok(point)) = found.as_mut().map(|found| &mut found.point) {
            point.layers = Vec::new();
        }
        Ok::<_, BackupError>(found)
    };
    let all = stream::iter(jobs).map(read).buffered(REQUESTS_MAX);
    all.try_filter_map(|found| ready(Ok(found)))
        .try_collect()
        .await
}

impl<B: Bucket> Lease<'_, B> {
    /// Returns the jobs of the backups that existed when the lease was taken, oldest first.
    pub fn complete(&self) -> Vec<Job> {
        self.jobs.in_state(State::Complete).collect()
    }

    /// Returns the backups that existed when the lease was taken, without their layers.
    pub async fn summaries(&self, cipher: &Cipher) -> Result<Vec<Stored>, BackupError> {
        summaries(self.bucket, &self.place, self.complete(), cipher).await
    }

    /// Reads the complete record of one backup, including its layers.
    pub async fn read_point(&self, job: Job, cipher: &Cipher) -> Result<Point, BackupError> {
        let found = stored(self.bucket, &self.place, job, cipher).await?;
        found.ok_or_else(|| self.missing(job, Object::Point))?.point
    }

    pub(super) fn missing(&self, job: Job, object: Object) -> BackupError {
        BackupError::damaged(
            &self.place.name(job, object),
            "it was deleted after it was listed",
        )
    }

    /// Returns the reason why a backup cannot be restored, if a listing of the bucket reveals one.
    pub async fn find_loss(
        &self,
        job: Job,
        cipher: &Cipher,
    ) -> Result<Option<String>, BackupError> {
        let point = self.read_point(job, cipher).await?;
        let inventory = Inventory::list(self.bucket, &self.place).await?;
        if inventory.jobs.state(job) != State::Complete {
            return Ok(Some("it has been deleted".into()));
        }
        let audit = inventory.audit(&point.layers);
        let loss = audit.lost_map.or(audit.lost_pack);
        let is_short = point.usage.is_some_and(|u| audit.pack_bytes < u.pack_bytes);
        let truncated = || is_short.then(|| "one of its packs is truncated".to_owned());
        Ok(loss.map(|loss| loss.to_string()).or_else(truncated))
    }
}
