//! Checkpoints, from which a later job resumes an interrupted full backup.
//!
//! A checkpoint is a backup of the beginning of a volume. The next job takes a new snapshot, sends what has changed in
//! that beginning since the checkpoint's snapshot, and then sends the rest. A sweep deletes the checkpoints of all
//! other jobs.

use super::lease::delete_if_allowed;
use super::listing::get_listed;
use super::record::{self, BackupRecord, Snapshot, Volume};
use super::{BackupError, Cipher, Job, Lease, Object, UnreadableBlocks};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, list_all};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    #[serde(rename = "point")]
    pub record: BackupRecord,
    /// The layers cover the blocks below this one. It is a multiple of the size of a map page.
    pub end_block: u64,
}

impl Checkpoint {
    /// Creates a checkpoint without data, which only records the snapshot that a job has created.
    pub fn empty(volume: Volume, snapshot: Snapshot) -> Self {
        let record = BackupRecord {
            volume,
            snapshot,
            sent_bytes: 0,
            layers: Vec::new(),
            usage: None,
            schedule: None,
            older_snapshots: None,
            late: false,
            unreadable: UnreadableBlocks::default(),
        };
        Self {
            record,
            end_block: 0,
        }
    }
}

/// The latest checkpoint of an earlier job.
#[derive(Clone, Debug)]
pub struct SavedCheckpoint {
    pub job: Job,
    number: u32,
    /// The checkpoint's record, without its layers.
    pub record: BackupRecord,
    /// Whether the checkpoint has data and is encrypted as a new backup would be.
    pub resumable: bool,
}

impl<B: Bucket> Lease<'_, B> {
    /// Replaces this job's checkpoint.
    pub async fn save_checkpoint(
        &self,
        checkpoint: &Checkpoint,
        cipher: &Cipher,
    ) -> Result<(), BackupError> {
        let number = {
            let mut state = self.state();
            state.has_written = true;
            state.checkpoints += 1;
            state.checkpoints - 1
        };
        let name = |number| self.prefix.name(self.job, Object::Checkpoint(number));
        let cluster = self.prefix.cluster;
        let object = record::write(
            Kind::BackupRecord,
            cluster,
            &name(number),
            cipher,
            checkpoint,
        );
        self.bucket.put(&name(number), object).await?;
        self.state().is_resumable = checkpoint.end_block > 0;
        if let Some(previous) = number.checked_sub(1) {
            delete_if_allowed(self.bucket, &name(previous)).await?;
        }
        Ok(())
    }

    /// Returns whether this job has saved a checkpoint with data.
    pub fn is_resumable(&self) -> bool {
        self.state().is_resumable
    }

    /// Returns the readable checkpoints of earlier jobs, oldest first.
    pub async fn checkpoints(&self, cipher: &Cipher) -> Result<Vec<SavedCheckpoint>, BackupError> {
        let mut all = Vec::new();
        for job in self.jobs.with_checkpoints() {
            let Some(number) = self.checkpoint_numbers(job).await?.pop() else {
                continue;
            };
            let (mut checkpoint, used) = match self.get_checkpoint(job, number, cipher).await {
                // An unusable checkpoint only means that its data is sent again.
                Err(BackupError::Corrupt { .. } | BackupError::Key { .. })
                | Err(BackupError::Bucket(Fault::Archived(_))) => continue,
                result => result?,
            };
            checkpoint.record.layers = Vec::new();
            all.push(SavedCheckpoint {
                job,
                number,
                record: checkpoint.record,
                resumable: checkpoint.end_block > 0 && used.key_id() == cipher.key_id(),
            });
        }
        Ok(all)
    }

    pub async fn read_checkpoint(
        &self,
        saved: &SavedCheckpoint,
        cipher: &Cipher,
    ) -> Result<Checkpoint, BackupError> {
        Ok(self
            .get_checkpoint(saved.job, saved.number, cipher)
            .await?
            .0)
    }

    async fn get_checkpoint(
        &self,
        job: Job,
        number: u32,
        cipher: &Cipher,
    ) -> Result<(Checkpoint, Cipher), BackupError> {
        let name = self.prefix.name(job, Object::Checkpoint(number));
        let object = get_listed(self.bucket, &name).await?;
        let object =
            object.ok_or_else(|| self.missing_object_error(job, Object::Checkpoint(number)))?;
        record::read(
            Kind::BackupRecord,
            self.prefix.cluster,
            &name,
            cipher,
            &object,
        )
    }

    /// Returns the numbers of a job's checkpoints, in ascending order.
    pub(super) async fn checkpoint_numbers(&self, job: Job) -> Result<Vec<u32>, Fault> {
        let found = list_all(self.bucket, &self.prefix.checkpoints_path(job)).await?;
        let numbers = found.iter().filter_map(|found| {
            let (_, Object::Checkpoint(number)) = self.prefix.parse(&found.name)? else {
                return None;
            };
            Some(number)
        });
        Ok(numbers.collect())
    }
}
