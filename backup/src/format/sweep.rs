//! Garbage collection of a volume's backups: a sweep deletes the objects that no backup needs.

use super::catalog::stored;
use super::inventory::Inventory;
use super::job_states::{Jobs, State};
use super::point::Needed;
use super::{BackupError, Cipher, Job, Lease, Object, Reading, Waiting, hold};
use crate::mechanism::{Mechanism, enabled};
use bucket::{Bucket, Fault};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use std::collections::BTreeSet;

/// The maximum number of concurrent deletions.
const REQUESTS_MAX: usize = 8;
/// The maximum number of concurrent reads of backup records, each of which can take megabytes.
const RECORDS_MAX: usize = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    pub objects: u64,
    pub bytes: u64,
    /// Deleted backups whose data stays because they are being read.
    pub read: Vec<Reading>,
    /// The newest backup that is encrypted with an unknown key. The data of all jobs up to this one stays.
    pub other_key: Option<Job>,
}

/// Decides which objects a sweep retains.
struct Keep {
    jobs: Jobs,
    /// The number of the sweeping job.
    number: u32,
    needed: Needed,
    /// Deleted backups that are being read.
    read: BTreeSet<Job>,
    other_key: Option<Job>,
}

impl Keep {
    fn keeps(&self, job: Job, object: Object) -> bool {
        let state = self.jobs.state(job);
        // The job is running, or began after this one.
        if state == State::Open || (job.number >= self.number && state != State::Void) {
            return true;
        }
        // A backup shares data only with earlier jobs.
        let may_be_needed = self.other_key.is_some_and(|by| job.number <= by.number);
        match object {
            Object::Map(number) => may_be_needed || self.needed.has_map(job, number),
            Object::Pack(number) => may_be_needed || self.needed.has_pack(job, number),
            Object::Beat(_) | Object::Checkpoint(_) => false,
            // A complete job may have become void since the listing, and must stay void.
            Object::Claim | Object::Point | Object::Reader(..) | Object::Void => {
                state == State::Complete || self.read.contains(&job)
            }
        }
    }
}

/// Returns the phase in which an object is deleted. The objects that mark a job as void go last, so that an interrupted
/// sweep is repeated.
fn phase(object: Object) -> usize {
    match object {
        Object::Beat(_) | Object::Checkpoint(_) | Object::Map(_) | Object::Pack(_) => 0,
        Object::Claim | Object::Reader(..) => 0,
        Object::Point => 1,
        Object::Void => 2,
    }
}

impl<B: Bucket> Lease<'_, B> {
    /// Returns whether earlier jobs have left something to sweep.
    pub fn has_leftovers(&self) -> bool {
        let mut leftovers = self.jobs.in_state(State::Void);
        leftovers.next().is_some() || self.jobs.with_checkpoints().next().is_some()
    }

    /// Returns whether the objects left to sweep include the data of failed jobs.
    pub fn has_failed_jobs(&self) -> bool {
        self.jobs.has_failed()
    }

    /// Deletes the objects that no backup needs. After an error, the next sweep deletes the rest.
    ///
    /// # Errors
    /// If the record of a backup cannot be read, it is unknown what the backup needs, and no data is deleted.
    pub async fn sweep(
        &self,
        cipher: &Cipher,
        waiting: &impl Waiting,
    ) -> Result<Swept, BackupError> {
        let (bucket, place) = (self.bucket, &self.place);
        // A job that begins later must not resume from data that this sweep deletes.
        self.delete_checkpoints().await?;
        let mut jobs = Jobs::list(bucket, place).await?;
        self.confirm_alone(&jobs).await?;
        jobs.add_live(&self.jobs);
        for job in &self.state().deleted {
            jobs.insert(*job, Object::Void);
        }
        let holds = hold::hold_objects(bucket, place, jobs.void_with_readers()).await?;
        let mut swept = Swept::default();
        for job in jobs.void_with_readers() {
            let reading = hold::reading(bucket, place, job, waiting).await?;
            swept.read.extend(reading);
        }
        let inventory = Inventory::list(bucket, place).await?;
        jobs.add_live(&inventory.jobs);
        let keep = self.keep(jobs, &swept.read, cipher).await?;
        swept.other_key = keep.other_key;
        // A reader that sent no heartbeat for a long time may have renewed its hold in the meantime.
        let now = Jobs::list(bucket, place).await?;
        let now = hold::hold_objects(bucket, place, now.void_with_readers()).await?;
        let mut new = now
            .into_iter()
            .filter(|(name, _)| !holds.contains_key(name));
        if let Some((_, job)) = new.find(|(_, job)| !keep.read.contains(job)) {
            swept.read.push(Reading::by_unknown_reader(job));
            return Ok(swept);
        }
        for current in 0..3 {
            let all = inventory.objects.iter();
            let all = all.flat_map(|(job, all)| all.iter().map(move |listed| (*job, *listed)));
            let garbage = all.filter(|(job, listed)| {
                phase(listed.object) == current && !keep.keeps(*job, listed.object)
            });
            let deletions = garbage.map(|(job, listed)| {
                swept.objects += 1;
                swept.bytes += u64::from(listed.bytes);
                self.delete(job, listed.object)
            });
            let deletions = stream::iter(deletions).buffer_unordered(REQUESTS_MAX);
            deletions.try_collect::<()>().await?;
        }
        Ok(swept)
    }

    async fn delete_checkpoints(&self) -> Result<(), BackupError> {
        for job in self.jobs.with_checkpoints() {
            for number in self.checkpoint_numbers(job).await? {
                self.delete(job, Object::Checkpoint(number)).await?;
            }
        }
        Ok(())
    }

    /// Checks that no job is running that could build on what this one deletes.
    async fn confirm_alone(&self, jobs: &Jobs) -> Result<(), BackupError> {
        if !self.has_claim && jobs.in_state(State::Open).next().is_some() {
            let why = "another job has started on the backups of this volume";
            return Err(Fault::refused(why, "run the command again").into());
        }
        self.confirm().await
    }

    /// Reads the records of all backups that exist or are being read.
    async fn keep(
        &self,
        jobs: Jobs,
        readings: &[Reading],
        cipher: &Cipher,
    ) -> Result<Keep, BackupError> {
        let read: BTreeSet<Job> = readings.iter().map(|reading| reading.job).collect();
        let live = jobs.in_state(State::Complete).chain(read.iter().copied());
        let live: Vec<Job> = live.collect();
        let mut keep = Keep {
            jobs,
            number: self.job.number,
            needed: Needed::default(),
            read,
            other_key: None,
        };
        let get = |job| async move { (job, stored(self.bucket, &self.place, job, cipher).await) };
        let mut records = stream::iter(live).map(get).buffer_unordered(RECORDS_MAX);
        while let Some((job, found)) = records.next().await {
            match found?.map(|found| found.point) {
                Some(Ok(point)) => keep.needed.add(&point.layers),
                Some(Err(BackupError::Key { .. })) => {
                    keep.other_key = keep.other_key.max(Some(job));
                }
                None if keep.read.contains(&job) => {}
                Some(Err(_)) | None if !enabled(Mechanism::StopAtUnreadable) => {}
                Some(Err(why)) => return Err(why),
                None => return Err(self.missing(job, Object::Point)),
            }
        }
        Ok(keep)
    }

    async fn delete(&self, job: Job, object: Object) -> Result<(), BackupError> {
        self.confirm_if_stale().await?;
        Ok(self.bucket.delete(&self.place.name(job, object)).await?)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_objects_of_a_job_that_began_after_the_listing_are_kept() {
        let job = |number| Job { number, random: 7 };
        let mut jobs = Jobs::default();
        jobs.insert(job(3), Object::Claim);
        jobs.insert(job(3), Object::Point);
        let keep = Keep {
            jobs,
            number: 4,
            needed: Needed::default(),
            read: BTreeSet::new(),
            other_key: None,
        };
        assert!(!keep.keeps(job(2), Object::Pack(1)));
        assert!(keep.keeps(job(3), Object::Claim));
        assert!(keep.keeps(job(4), Object::Claim));
        assert!(keep.keeps(job(4), Object::Pack(1)));
    }
}
