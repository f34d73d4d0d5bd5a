//! Points that are there, and giving them up.

use super::jobs::{Jobs, Standing, leftovers};
use super::point::{Needed, Point};
use super::read::read_point;
use super::turn::void;
use super::{BackupError, Job, Object, Place, Reading, Turn, Vault, Waiting, hold};
use bucket::uuids;
use bucket::{Bucket, Fault, list_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use std::collections::BTreeSet;

/// Requests at a time.
const REQUESTS_MAX: usize = 8;

/// A point that counts.
#[derive(Debug)]
pub struct Stored {
    pub job: Job,
    /// What it is, or why that cannot be read.
    pub point: Result<Point, BackupError>,
    /// Whether it is sealed with the key at hand, or neither: another one can look through to it.
    pub same_key: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    pub objects: u64,
    pub bytes: u64,
    /// Points that were given up, and need what is there until they are read.
    pub read: Vec<Reading>,
}

/// All volumes of which something is in the bucket.
pub async fn places(bucket: &impl Bucket) -> Result<Vec<Place>, Fault> {
    let mut places = Vec::new();
    for cluster in uuids(bucket, "").await? {
        let volumes = uuids(bucket, &format!("{cluster}/vol/")).await?;
        places.extend(volumes.into_iter().map(|volume| Place { cluster, volume }));
    }
    Ok(places)
}

/// The points of a volume that count, the oldest first.
pub async fn points(
    bucket: &impl Bucket,
    place: &Place,
    vault: &Vault,
) -> Result<Vec<Stored>, BackupError> {
    let jobs = Jobs::list(bucket, place).await?;
    read_all(bucket, place, jobs.that_are(Standing::Complete), vault).await
}

/// The newest one only; nothing if there is none.
pub async fn newest(
    bucket: &impl Bucket,
    place: &Place,
    vault: &Vault,
) -> Result<Option<Stored>, BackupError> {
    let jobs = Jobs::list(bucket, place).await?;
    let last = jobs.that_are(Standing::Complete).next_back();
    let read = read_all(bucket, place, last.into_iter(), vault).await?;
    Ok(read.into_iter().next())
}

async fn read_all(
    bucket: &impl Bucket,
    place: &Place,
    jobs: impl Iterator<Item = Job>,
    vault: &Vault,
) -> Result<Vec<Stored>, BackupError> {
    let read = |job| async move {
        match read_point(bucket, place, job, vault).await {
            // Given up meanwhile.
            Err(BackupError::Bucket(Fault::NotThere(_))) => Ok(None),
            Err(BackupError::Bucket(fault)) => Err(fault.into()),
            read => {
                let same_key = read.as_ref().is_ok_and(|(_, of)| of.mark() == vault.mark());
                let point = read.map(|(point, _)| point);
                Ok(Some(Stored {
                    job,
                    point,
                    same_key,
                }))
            }
        }
    };
    let jobs: Vec<Job> = jobs.collect();
    let all = stream::iter(jobs).map(read).buffered(REQUESTS_MAX);
    all.try_filter_map(async |stored| Ok(stored))
        .try_collect()
        .await
}

impl<B: Bucket> Turn<'_, B> {
    /// The points that count, the oldest first.
    pub async fn points(&self, vault: &Vault) -> Result<Vec<Stored>, BackupError> {
        let complete = self.jobs.that_are(Standing::Complete);
        read_all(self.bucket, &self.place, complete, vault).await
    }

    /// The jobs of these, without asking again.
    pub fn complete(&self) -> Vec<Job> {
        self.jobs.that_are(Standing::Complete).collect()
    }

    /// Whether there is something to [`Self::sweep`] that others have left.
    pub fn has_leftovers(&self) -> bool {
        self.jobs.that_are(Standing::Void).next().is_some()
    }

    /// From now on these points do not count. [`Self::sweep`] deletes what nobody else needs of them.
    /// If this fails, some may count still.
    pub async fn give_up(&self, jobs: impl IntoIterator<Item = Job>) -> Result<(), BackupError> {
        for job in jobs {
            self.is_certain().await?;
            void(self.bucket, &self.place, job).await?;
        }
        Ok(())
    }

    /// Ends a job that has sent something and makes no point after all.
    /// If this fails, the next job finds out.
    pub async fn abandon(self) -> Result<(), BackupError> {
        self.give_up([self.job]).await
    }

    /// Deletes what no point needs.
    /// Fails if a point cannot be read, so that it is not known what it needs. What is left is deleted the next time.
    pub async fn sweep(&self, vault: &Vault, waiting: &impl Waiting) -> Result<Swept, BackupError> {
        let mut jobs = Jobs::list(self.bucket, &self.place).await?;
        jobs.merge(&self.jobs);
        let signs = hold::signs(self.bucket, &self.place, jobs.void_with_readers()).await?;
        let mut readings = Vec::new();
        for job in jobs.void_with_readers() {
            readings.extend(hold::reading(self.bucket, &self.place, job, waiting).await?);
        }
        let read: BTreeSet<Job> = readings.iter().map(|reading| reading.job).collect();
        let shown = jobs.that_are(Standing::Complete);
        let shown = shown.chain(read.iter().copied());
        let points = read_all(self.bucket, &self.place, shown, vault).await?;
        let points = points.into_iter().map(|stored| stored.point);
        let points = points.collect::<Result<Vec<_>, _>>()?;
        let needed = Needed::by(points.iter());
        let all = list_all(self.bucket, &self.place.prefix()).await?;
        let left = leftovers(&self.place, &all, (&jobs, self.job), (&needed, &read));
        // Somebody whom nobody had heard of for long may have come back meanwhile.
        let now = Jobs::list(self.bucket, &self.place).await?;
        let now = hold::signs(self.bucket, &self.place, now.void_with_readers()).await?;
        let is_new = |(name, job): &(String, Job)| !signs.contains_key(name) && !read.contains(job);
        if let Some((_, job)) = now.into_iter().find(is_new) {
            readings.push(Reading::by_somebody(job));
            return Ok(Swept {
                read: readings,
                ..Swept::default()
            });
        }
        // What says that a job is void goes last.
        let is_void = |name: &&String| {
            self.place
                .parse(name)
                .is_some_and(|(_, o)| o == Object::Void)
        };
        let (voids, others): (Vec<_>, Vec<_>) = left.iter().partition(is_void);
        for names in [others, voids] {
            let deleted = stream::iter(names).map(|name| self.delete(name));
            deleted
                .buffer_unordered(REQUESTS_MAX)
                .try_collect::<()>()
                .await?;
        }
        let bytes = all
            .iter()
            .filter(|found| left.binary_search(&found.name).is_ok());
        Ok(Swept {
            objects: left.len() as u64,
            bytes: bytes.map(|found| found.bytes).sum(),
            read: readings,
        })
    }

    async fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.is_certain().await?;
        Ok(self.bucket.delete(name).await?)
    }
}
