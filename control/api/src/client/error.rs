//! The errors of requests to metad.

use control_state::{Refusal, RefusalCode};
use std::fmt;

/// A failed request to metad, with a description and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadError {
    #[error("{0}")]
    Refused(Refusal),
    /// No member that could answer was reached before the timeout.
    #[error("no answer from metad ({members}) in {waited_ms} ms: {last}; {}", self.remedy())]
    Unreachable {
        members: String,
        waited_ms: u64,
        last: String,
    },
    #[error("metad answered {got} to {asked}; {}", self.remedy())]
    Unexpected { asked: String, got: String },
}

impl MetadError {
    pub(crate) fn unexpected(asked: &impl fmt::Debug, got: &impl fmt::Debug) -> Self {
        let brief = |text: String| text.chars().take(120).collect();
        Self::Unexpected {
            asked: brief(format!("{asked:?}")),
            got: brief(format!("{got:?}")),
        }
    }

    /// Returns the error of the last attempt, without the list of members and the remedy.
    pub fn last(&self) -> String {
        match self {
            Self::Unreachable { last, .. } => last.clone(),
            Self::Refused(_) | Self::Unexpected { .. } => self.to_string(),
        }
    }

    /// Returns the stable name of the error's kind.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Refused(refusal) => refusal.code.name(),
            Self::Unreachable { .. } => "Unreachable",
            Self::Unexpected { .. } => "Unexpected",
        }
    }

    pub const fn refusal(&self) -> Option<RefusalCode> {
        match self {
            Self::Refused(refusal) => Some(refusal.code),
            Self::Unreachable { .. } | Self::Unexpected { .. } => None,
        }
    }

    /// Returns what the operator can do about the error. The text may be empty.
    pub fn remedy(&self) -> &str {
        match self {
            Self::Refused(refusal) => &refusal.remedy,
            Self::Unreachable { .. } => {
                "check that a majority of the members is running (`systemctl status metad`) and that the addresses \
                 are correct"
            }
            Self::Unexpected { .. } => "upgrade the older of the two programs",
        }
    }
}
