//! The errors of operations, and the exit code with which ubsctl reports each.

use backup::format::BackupError;
use backup::jobs::JobError;
use control_api::client::MetadError;
use control_api::identity_file::IdentityFileError;
use control_api::key_files::KeyFileError;
use control_state::RefusalCode;

/// The reason why a command failed: one sentence that includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Error(String),
    #[error("{0}")]
    Unreachable(String),
    /// metad does not accept the caller's identity, or its role may not send a request.
    #[error("{0}")]
    Forbidden(String),
    /// The command line, or a value in it, is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command was refused, because it could lose data or take a volume from the host that uses it.
    #[error("{0}")]
    Unsafe(String),
    /// The volume has changed since the revision that the request names.
    #[error("{0}")]
    Outdated(String),
    /// The wait timed out or was interrupted. The requested operation continues.
    #[error("{0}")]
    StillRunning(String),
    #[error("{0}")]
    NotFound(String),
}

impl Failure {
    pub fn error(sentence: impl Into<String>) -> Self {
        Self::Error(sentence.into())
    }

    pub fn usage(sentence: impl Into<String>) -> Self {
        Self::Usage(sentence.into())
    }

    pub fn not_found(kind: &str, name: &str) -> Self {
        transfer::not_found(kind, name).into()
    }

    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Error(_) | Self::Unreachable(_) | Self::Forbidden(_) => 1,
            Self::Usage(_) => 2,
            Self::Unsafe(_) | Self::Outdated(_) => 3,
            Self::StillRunning(_) => 4,
            Self::NotFound(_) => 5,
        }
    }

    pub fn document(&self, message: &str) -> documents::error::Error {
        documents::error::Error {
            code: self.code(),
            exit_code: self.exit_code(),
            message: message.to_owned(),
            forbidden: matches!(self, Self::Forbidden(_)),
        }
    }

    /// Returns a stable name for the kind of failure, for scripts.
    const fn code(&self) -> &'static str {
        match self {
            Self::Error(_) | Self::Forbidden(_) => "error",
            Self::Unreachable(_) => "unreachable",
            Self::Usage(_) => "usage",
            Self::Unsafe(_) => "unsafe",
            Self::Outdated(_) => "outdated",
            Self::StillRunning(_) => "still-going",
            Self::NotFound(_) => "not-found",
        }
    }
}

impl From<MetadError> for Failure {
    fn from(error: MetadError) -> Self {
        let text = error.to_string();
        if matches!(error, MetadError::Unreachable { .. }) {
            return Self::Unreachable(text);
        }
        let Some(code) = error.refusal() else {
            return Self::Error(text);
        };
        match code {
            RefusalCode::NotFound => Self::NotFound(text),
            RefusalCode::Forbidden => Self::Forbidden(text),
            RefusalCode::Invalid => Self::Usage(text),
            RefusalCode::AttachedElsewhere
            | RefusalCode::StillAttached
            | RefusalCode::LastReplica
            | RefusalCode::StillUsed
            | RefusalCode::Schema
            | RefusalCode::WrongCluster => Self::Unsafe(text),
            RefusalCode::NotInitialised
            | RefusalCode::NameTaken
            | RefusalCode::TooFewServers
            | RefusalCode::NoRoom
            | RefusalCode::NotReady
            | RefusalCode::NotDesired
            | RefusalCode::Limit
            | RefusalCode::TooOld => Self::Error(text),
        }
    }
}

impl From<JobError> for Failure {
    fn from(error: JobError) -> Self {
        match error {
            JobError::Backup(error) => error.into(),
            JobError::Metad(error) => error.into(),
            JobError::Failed(text) => Self::Error(text),
            JobError::Usage(text) => Self::Usage(text),
            JobError::Unsafe(text) => Self::Unsafe(text),
            JobError::NotFound(text) | JobError::NoSuchBackup(text) => Self::NotFound(text),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        Self::Error(error.to_string())
    }
}

impl From<bucket::Fault> for Failure {
    fn from(fault: bucket::Fault) -> Self {
        Self::Error(fault.to_string())
    }
}

impl From<KeyFileError> for Failure {
    fn from(error: KeyFileError) -> Self {
        if error.is_exposed() {
            return Self::Usage(error.to_string());
        }
        Self::Error(error.to_string())
    }
}

impl From<IdentityFileError> for Failure {
    fn from(error: IdentityFileError) -> Self {
        match error {
            IdentityFileError::File(error) => error.into(),
            IdentityFileError::Metad(error) => error.into(),
            IdentityFileError::Missing(_) => Self::Usage(error.to_string()),
            IdentityFileError::WrongName { .. } | IdentityFileError::Issued(_) => {
                Self::Error(error.to_string())
            }
        }
    }
}

impl From<daemon::identity::IdentityError> for Failure {
    fn from(error: daemon::identity::IdentityError) -> Self {
        Self::Error(error.to_string())
    }
}

impl From<bucket::config::ConfigError> for Failure {
    fn from(error: bucket::config::ConfigError) -> Self {
        Self::Usage(error.to_string())
    }
}

impl From<backup::snapshot_reader::Fault> for Failure {
    fn from(fault: backup::snapshot_reader::Fault) -> Self {
        match fault {
            backup::snapshot_reader::Fault::Metad(error) => error.into(),
            backup::snapshot_reader::Fault::StorageServers(reason) => Self::Error(reason),
            backup::snapshot_reader::Fault::Unreadable(_) => Self::Error(fault.to_string()),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::Refusal;
    use serde_json::json;

    #[test]
    fn the_interface_keeps_exit_codes() {
        let ends = [
            ("an error", Failure::Error("".into())),
            ("wrong usage", Failure::Usage("".into())),
            ("refused for safety", Failure::Unsafe("".into())),
            (
                "timed out, the work goes on",
                Failure::StillRunning("".into()),
            ),
            ("not found", Failure::NotFound("".into())),
        ];
        let line = |(what, end): (&str, Failure)| format!("{} {what}", end.exit_code());
        interface::assert_compatible("exit-codes.txt", &ends.map(line).into());
    }

    #[test]
    fn a_script_can_tell_a_missing_permission_from_other_errors() {
        for (code, forbidden) in [(RefusalCode::Forbidden, true), (RefusalCode::NoRoom, false)] {
            let failure = Failure::from(MetadError::Refused(Refusal::new(code, "a", "b")));
            let expected =
                json!({ "code": "error", "exitCode": 1, "message": "m", "forbidden": forbidden });
            assert_eq!(json!(failure.document("m")), expected);
        }
    }

    #[test]
    fn refusals_have_their_exit_codes() {
        let code =
            |code| Failure::from(MetadError::Refused(Refusal::new(code, "a", "b"))).exit_code();
        assert_eq!(code(RefusalCode::NameTaken), 1);
        assert_eq!(code(RefusalCode::Invalid), 2);
        assert_eq!(code(RefusalCode::StillAttached), 3);
        assert_eq!(code(RefusalCode::Schema), 3);
        assert_eq!(code(RefusalCode::NotFound), 5);
    }
}
