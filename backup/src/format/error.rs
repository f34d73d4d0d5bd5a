//! Why a backup was not made, read or deleted.

use super::Claim;
use bucket::Fault;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Bucket(#[from] Fault),
    /// An object is not what was written, or makes no sense.
    #[error(
        "{object} in the bucket is damaged: {what}; points that do not need it are as good as before"
    )]
    Damaged { object: String, what: String },
    #[error("{object} in the bucket is encrypted, {why}")]
    Key {
        object: String,
        /// What is missing, and what helps.
        why: &'static str,
    },
    #[error("backups of this volume are being changed by {0}; wait until that has ended")]
    Busy(Box<Claim>),
    #[error("this point was given up a moment ago; `ubsctl backup ls` shows those that are left")]
    GivenUp,
    #[error(
        "somebody else has taken over the backups of this volume, because nothing was heard of this job for a minute; \
         run it again"
    )]
    TakenOver,
}

impl BackupError {
    pub(super) fn damaged(object: &str, what: impl ToString) -> Self {
        let (object, what) = (object.to_owned(), what.to_string());
        Self::Damaged { object, what }
    }
}
