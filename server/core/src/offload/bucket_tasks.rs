//! The requests that the offload decision sends to the bucket, and their results. `backup::s3_replica` executes them.

use shardmap::units::{Generation, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::{BackupJob, Offloaded};

/// Work in a bucket for one S3 slice. It is completed by [`BucketEvent::Done`]. A slice has at most one in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketTask {
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// The name of the bucket file.
    pub bucket: String,
    pub action: BucketAction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketAction {
    /// Read the record of the backup at an address from metad. The result is [`BucketReply::Opened`].
    OpenAddress(String),
    /// Read the record of one of the volume's backups. The result is [`BucketReply::Opened`].
    OpenJob(BackupJob),
    /// Protect these backups from deletion. Fails unless they all still exist.
    Pin(BTreeSet<BackupJob>),
    /// Remove the slice's pins from all backups that are older than the newest one in `keep` and are not in `keep`. If
    /// `keep` is empty, remove all its pins.
    Unpin { keep: BTreeSet<BackupJob> },
    /// Find out whether any of these backups needs an object. The result is [`BucketReply::Needed`].
    FindObject {
        object: String,
        jobs: BTreeSet<BackupJob>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketReply {
    Opened(BackupSummary),
    Needed(bool),
    Done,
}

/// The contents of a backup's record that the offload decision checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    pub volume: VolumeId,
    /// The snapshot that was backed up, and the job that did it.
    pub backup: Offloaded,
    /// The backups of all older snapshots. `None` if the backup was not made for an S3 replica.
    pub older_snapshots: Option<BTreeMap<Generation, BackupJob>>,
}

/// Why the gateway cannot use a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketProblem {
    /// The cause and the remedy, for the operator.
    pub message: String,
    /// The name of the object, if the cause is that it is lost or corrupt.
    pub damaged_object: Option<String>,
}

impl BucketProblem {
    /// Creates a problem that does not involve a lost or corrupt object.
    pub const fn new(message: String) -> Self {
        Self {
            message,
            damaged_object: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketEvent {
    /// The result of a [`BucketTask`].
    Done(Result<BucketReply, BucketProblem>),
    /// A [`super::BackupRead`] has failed.
    ReadFailed {
        /// The slice's offloaded snapshot when the read began.
        offloaded: Offloaded,
        /// The snapshot whose backup could not be read.
        snapshot: Generation,
        problem: BucketProblem,
    },
}
