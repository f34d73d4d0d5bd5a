//! The jobs that create, find and delete backups.
//!
//! A job works on a [`Repository`], talks to the cluster through [`Cluster`], and gets its clock and its identity from
//! a [`Runtime`]. It prints nothing: progress and warnings go to an [`Observer`].
//! Programs use [`Repository::open`], [`MetadCluster`] and [`Process`]; tests use models.

mod cluster;
mod create;
mod damaged_objects;
mod encryption;
mod error;
pub mod find;
mod metad_cluster;
mod prune;
mod repository;
mod retention;
mod runtime;
mod s3_replica;
mod snapshots;
#[cfg(test)]
mod test;

pub use cluster::{Cluster, Owner, S3ReplicaInfo, SnapshotInfo, VolumeInfo};
pub use create::{CreateOptions, CreatedBackup, Outcome, create};
pub use damaged_objects::DamagedObjects;
pub use error::JobError;
pub use metad_cluster::{MetadCluster, SnapshotSource};
pub(crate) use prune::after_backup;
pub use prune::{DeletedBackups, delete, prune};
pub use repository::{Repository, RetryingS3, with_hold};
pub use retention::{BackupTime, Retention, keep_newest};
pub use runtime::{Observer, Process, Progress, Runtime, host_name};
pub(crate) use s3_replica::publish;
pub use s3_replica::{BackupCheck, check_s3_backups};
