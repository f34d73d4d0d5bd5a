//! The errors of ubs-rescue, and the exit code of each. The codes have the same meaning as those of ubsctl.

use rescue::DiskError;

/// The summary of the exit codes in `--help`.
pub(crate) const EXIT_CODES: &str =
    "Exit codes: 0 success; 1 error; 2 wrong usage; 3 refused for safety; 5 not found.";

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
    #[error("{0}")]
    NotFound(String),
}

impl Failure {
    pub(crate) const fn exit_code(&self) -> u8 {
        match self {
            Self::Error(_) => 1,
            Self::Usage(_) => 2,
            Self::Unsafe(_) => 3,
            Self::NotFound(_) => 5,
        }
    }
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        Self::Unsafe(error.to_string())
    }
}
