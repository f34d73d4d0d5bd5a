//! The reasons why an instant restore does not progress, each with its remedy.

use crate::format::BackupError;
use bucket::Fault;

/// Why a [`super::Target`] refused an operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(
        "the store is full except for the space that is reserved for other volumes, so the restore is paused; delete \
         volumes or snapshots on that store, enlarge it (`ubsctl store grow`), or delete the restored volume"
    )]
    Full,
    #[error("{0}")]
    Other(String),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Config(String),
    #[error(
        "bucket {0} cannot be reached: {1}; check that its server is running, and that this server can reach the \
         endpoint in the bucket file"
    )]
    Unreachable(String, String),
    #[error("bucket {0}: {1}")]
    Backup(String, BackupError),
    #[error(
        "the backup was deleted from bucket {0} before this store had fetched all of it; if another replica is \
         complete (`ubsctl volume explain`), run `ubsctl store evacuate` for this store; otherwise restore \
         another backup"
    )]
    Deleted(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Error {
    pub(crate) fn from_backup_error(bucket: &str, error: BackupError) -> Self {
        let bucket = bucket.to_owned();
        if let BackupError::Bucket(Fault::Transient(reason) | Fault::Unreachable(reason)) = error {
            Self::Unreachable(bucket, reason)
        } else if matches!(error, BackupError::Deleted) {
            Self::Deleted(bucket)
        } else {
            Self::Backup(bucket, error)
        }
    }
}
