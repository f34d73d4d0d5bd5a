//! Errors of backup jobs.

use crate::format::{BackupError, ReadError};
use control_api::client::MetadError;

/// The variants with a text correspond to the exit codes of `ubsctl`. Each text includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Metad(#[from] MetadError),
    #[error("{0}")]
    Failed(String),
    /// An argument or the bucket file is invalid or ambiguous.
    #[error("{0}")]
    Usage(String),
    /// The job was refused because it could lose or expose data.
    #[error("{0}")]
    Unsafe(String),
    #[error("{0}")]
    NotFound(String),
    /// The bucket certainly lacks the backup. One that a wrong key or a reused name may hide is `NotFound`.
    #[error("{0}")]
    NoSuchBackup(String),
}

impl ReadError for JobError {
    fn is_unreadable(&self) -> bool {
        matches!(self, Self::Backup(error) if error.is_unreadable())
    }
}

impl From<bucket::Fault> for JobError {
    fn from(fault: bucket::Fault) -> Self {
        Self::Backup(fault.into())
    }
}

impl From<crate::snapshot_reader::Fault> for JobError {
    fn from(fault: crate::snapshot_reader::Fault) -> Self {
        match fault {
            crate::snapshot_reader::Fault::Metad(error) => Self::Metad(error),
            crate::snapshot_reader::Fault::StorageServers(reason) => Self::Failed(reason),
            crate::snapshot_reader::Fault::Unreadable(range) => {
                Self::Backup(BackupError::Unreadable {
                    offset_bytes: range.offset_bytes(),
                })
            }
        }
    }
}
