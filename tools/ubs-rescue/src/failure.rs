//! The errors of ubs-rescue, and the exit code of each. The codes have the same meaning as those of ubsctl.

use rescue::export::ImageError;
use rescue::{DiskError, SelectError};

/// The summary of the exit codes in `--help`.
pub(crate) const EXIT_CODES: &str = "Exit codes: 0 success; 1 error; 2 wrong usage; 3 refused for safety; \
    4 the image is incomplete and can be continued; 5 not found.";

/// The reason why a command failed, including the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Error(String),
    /// The command line, or a value in it, is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command was refused, because it could return wrong data or overwrite other data.
    #[error("{0}")]
    Unsafe(String),
    /// An export has copied what it could. Another run can continue the image.
    #[error("{0}")]
    Incomplete(String),
    #[error("{0}")]
    NotFound(String),
}

impl Failure {
    pub(crate) const fn exit_code(&self) -> u8 {
        match self {
            Self::Error(_) => 1,
            Self::Usage(_) => 2,
            Self::Unsafe(_) => 3,
            Self::Incomplete(_) => 4,
            Self::NotFound(_) => 5,
        }
    }
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        let text = error.to_string();
        match error {
            DiskError::NoDisks | DiskError::Repeated { .. } => Self::Usage(text),
            DiskError::NotFound { .. } => Self::NotFound(text),
            DiskError::Io { .. } | DiskError::Unusable(_) => Self::Error(text),
            DiskError::InUse { .. }
            | DiskError::NotAStore { .. }
            | DiskError::Damaged { .. }
            | DiskError::LostWrite { .. }
            | DiskError::OtherCluster { .. }
            | DiskError::Copy { .. } => Self::Unsafe(text),
        }
    }
}

impl From<SelectError> for Failure {
    fn from(error: SelectError) -> Self {
        let text = error.to_string();
        match error {
            SelectError::NotFound(_) => Self::NotFound(text),
            SelectError::Incomplete { .. } | SelectError::Pending { .. } => Self::Unsafe(text),
        }
    }
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        let text = error.to_string();
        match error {
            ImageError::Io { .. } => Self::Error(text),
            ImageError::SourceDisk { .. }
            | ImageError::Exists { .. }
            | ImageError::Locked { .. }
            | ImageError::Foreign { .. } => Self::Unsafe(text),
        }
    }
}
