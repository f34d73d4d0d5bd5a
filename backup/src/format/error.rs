//! Errors that occur when a backup is created, read or deleted.

use super::Claim;
use bucket::Fault;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Bucket(#[from] Fault),
    /// An object is missing, or differs from what was written.
    #[error(
        "{object} in the bucket is corrupt or missing: {what}; backups that do not need it are not affected"
    )]
    Corrupt { object: String, what: String },
    #[error("{object} in the bucket is encrypted, {problem}")]
    Key {
        object: String,
        /// What is wrong with the key, and the remedy.
        problem: &'static str,
    },
    #[error("the backups of this volume are being changed by {0}; wait until it has finished")]
    Busy(Box<Claim>),
    #[error("this backup has just been deleted; `ubsctl backup ls` shows the remaining ones")]
    Deleted,
    #[error(
        "another job has taken over the lease on this volume's backups, because this job sent no heartbeat for a \
         minute; run the command again"
    )]
    TakenOver,
    /// A read of a snapshot that begins at this offset has failed on every replica.
    #[error(
        "no replica can read the block at byte offset {offset_bytes} of the volume; run the backup or export with \
         --skip-unreadable to continue without it; recover its data from an earlier backup or snapshot before you \
         overwrite or discard it"
    )]
    Unreadable { offset_bytes: u64 },
    #[error(
        "more than {max} blocks are unreadable; check the disks with `ubsctl doctor`, or restore an earlier backup"
    )]
    TooManyUnreadable { max: usize },
    #[error(
        "the backup is incomplete: it lacks blocks that were unreadable when it was made, which `ubsctl backup show` \
         lists; use another backup, or restore or export it with --skip-unreadable to get zeroes there"
    )]
    Incomplete,
}

impl BackupError {
    pub(super) fn corrupt(object: &str, what: impl ToString) -> Self {
        let (object, what) = (object.to_owned(), what.to_string());
        Self::Corrupt { object, what }
    }
}
