//! Defines `Environment`, the interface through which the backup scheduler reaches the cluster, the buckets and the
//! local machine's clocks. Tests replace it with a model that runs in virtual time.

use super::core::{Job, Policy, RunResult, Task};
use crate::jobs::BackupCheck;
use control_api::SnapshotView;
use control_api::client::MetadError;
use control_health::schedules::Observation;
use control_state::Command;
use shardmap::units::VolumeId;
use std::time::Duration;

/// Why a step of a run did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RunError {
    pub run_result: RunResult,
    pub message: String,
}

impl RunError {
    pub fn new(run_result: RunResult, message: impl ToString) -> Self {
        let message = message.to_string();
        Self {
            run_result,
            message,
        }
    }
}

impl From<MetadError> for RunError {
    fn from(error: MetadError) -> Self {
        Self::new(RunResult::Failed, error)
    }
}

/// An event that the scheduler reports to the program that runs it.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Snapshot {
        task: &'a Task,
        name: &'a str,
        deleted: &'a [String],
    },
    Warning(&'a str),
}

pub trait Environment {
    /// A backup that [`Self::create_backup`] has made.
    type Backup;

    fn machine(&self) -> String;

    /// Reads the monotonic clock.
    fn elapsed(&self) -> Duration;

    /// Reads the wall clock of this machine.
    fn local_unix_ms(&self) -> u64;

    fn sleep(&self, time: Duration) -> impl Future<Output = ()>;

    fn report(&self, event: Event<'_>);

    /// Returns the tasks of one volume, or of all.
    fn observe(
        &self,
        volume: Option<VolumeId>,
    ) -> impl Future<Output = Result<Observation, MetadError>>;

    fn command(&self, command: Command) -> impl Future<Output = Result<(), MetadError>>;

    /// Returns the snapshots of a volume, oldest first.
    fn snapshots(
        &self,
        volume: VolumeId,
    ) -> impl Future<Output = Result<Vec<SnapshotView>, MetadError>>;

    /// Creates a snapshot that the task's schedule owns, and waits until it is complete.
    fn create_snapshot(
        &self,
        task: &Task,
        name: &str,
    ) -> impl Future<Output = Result<(), RunError>>;

    /// Checks that this machine has a valid file for the bucket. It sends no request.
    fn check_bucket(&self, bucket: &str) -> Result<(), String>;

    /// Makes a backup without recording it in metad. Also returns its number and the time of its snapshot.
    fn create_backup(
        &self,
        job: &Job,
    ) -> impl Future<Output = Result<(Self::Backup, u32, u64), RunError>>;

    /// Reads a sample of the data that the backup depends on. A corrupt object is an error with [`RunResult::Corrupt`].
    fn verify(&self, backup: &Self::Backup) -> impl Future<Output = Result<(), RunError>>;

    /// Lets the volume's S3 replica offload to a verified backup. Does nothing for an ordinary backup.
    fn publish(&self, backup: &Self::Backup) -> impl Future<Output = Result<(), RunError>>;

    /// Returns whether the backup sent data again because the bucket had lost an object.
    fn has_found_loss(&self, backup: &Self::Backup) -> bool;

    /// Compares the backups of the volume's S3 replica with a listing of the bucket.
    fn check_s3_backups(&self, task: &Task) -> impl Future<Output = Result<BackupCheck, RunError>>;

    /// Deletes the task's expired backups if there is a policy, and reports the verified backup to the program.
    fn finish_backup(
        &self,
        task: &Task,
        backup: Self::Backup,
        policy: Option<&Policy>,
    ) -> impl Future<Output = Result<(), RunError>>;
}
