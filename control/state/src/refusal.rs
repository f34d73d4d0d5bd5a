//! Defines `Refusal`, the error that metad returns when it rejects a command. Each has a code, a sentence that states
//! the problem, and a remedy.

use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::fmt;
use ubs_capnp::Wire;

/// The kind of a refusal. The names are stable, because they are part of the RPC and of `ubsctl`'s JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RefusalCode {
    NotInitialised,
    /// The object belongs to, or names, another cluster.
    WrongCluster,
    /// Another volume, server or host has the name.
    NameTaken,
    NotFound,
    Invalid,
    /// Too few servers (failure domains) for the replicas.
    TooFewServers,
    /// The stores have too little free or provisionable space.
    NoRoom,
    /// Another host has attached the volume, or has been asked to.
    AttachedElsewhere,
    /// The operation requires a detached volume.
    StillAttached,
    /// The volume or snapshot is in the wrong state, for example still being created or already being deleted.
    NotReady,
    /// The sender was not asked to attach the volume.
    NotDesired,
    /// Some shard would be left without an in-sync replica.
    LastReplica,
    Limit,
    /// The client's sequence number is older than the oldest remembered reply.
    TooOld,
    /// The cluster's level is too low for the request, or too high for the program that sent it.
    Schema,
    StillUsed,
    /// The sender is not authenticated, or its role does not permit the request.
    Forbidden,
}

impl RefusalCode {
    /// All codes, for tables and tests.
    pub const ALL: [Self; 17] = [
        Self::NotInitialised,
        Self::WrongCluster,
        Self::NameTaken,
        Self::NotFound,
        Self::Invalid,
        Self::TooFewServers,
        Self::NoRoom,
        Self::AttachedElsewhere,
        Self::StillAttached,
        Self::NotReady,
        Self::NotDesired,
        Self::LastReplica,
        Self::Limit,
        Self::TooOld,
        Self::Schema,
        Self::StillUsed,
        Self::Forbidden,
    ];

    /// Returns the stable name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotInitialised => "NotInitialised",
            Self::WrongCluster => "WrongCluster",
            Self::NameTaken => "NameTaken",
            Self::NotFound => "NotFound",
            Self::Invalid => "Invalid",
            Self::TooFewServers => "TooFewServers",
            Self::NoRoom => "NoRoom",
            Self::AttachedElsewhere => "AttachedElsewhere",
            Self::StillAttached => "StillAttached",
            Self::NotReady => "NotReady",
            Self::NotDesired => "NotDesired",
            Self::LastReplica => "LastReplica",
            Self::Limit => "Limit",
            Self::TooOld => "TooOld",
            Self::Schema => "Schema",
            Self::StillUsed => "StillUsed",
            Self::Forbidden => "Forbidden",
        }
    }
}

/// The reason why a well-formed command was rejected. A refused command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, Wire)]
pub struct Refusal {
    pub code: RefusalCode,
    /// One sentence that names the thing and the value.
    pub sentence: String,
    /// What the operator can do; may be empty.
    pub remedy: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence)?;
        if self.remedy.is_empty() {
            Ok(())
        } else {
            write!(f, "; {}", self.remedy)
        }
    }
}

impl Refusal {
    pub fn new(code: RefusalCode, sentence: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            code,
            sentence: sentence.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns the refusal for a missing object, with the command that lists the existing ones.
    pub fn not_found(kind: &str, name: impl fmt::Display) -> Self {
        Self::new(
            RefusalCode::NotFound,
            format!("there is no {kind} {name}"),
            format!("see `ubsctl {kind} ls`"),
        )
    }

    /// Returns the refusal for a request that needs a higher level than the cluster's. It is never part of the
    /// replicated state.
    pub fn needs_level(required: Level, level: Level) -> Self {
        Self::new(
            RefusalCode::Schema,
            format!("this request needs {required}, and the cluster is at {level}"),
            "finish the upgrade first with `ubsctl upgrade finish` (`ubsctl upgrade check` says what is missing)",
        )
    }

    /// Like [`Self::needs_level`], in the wording that the state machine has at levels 11 and 12.
    pub fn finish_upgrade(level: Level) -> Self {
        Self::new(
            RefusalCode::Schema,
            format!("the cluster is at {level}, which does not have this yet"),
            "finish the upgrade first (`ubsctl upgrade check` says what is missing)",
        )
    }

    /// Returns the refusal for a request that needs a cluster key.
    pub fn security_is_off() -> Self {
        Self::new(
            RefusalCode::NotReady,
            "security is not enabled in this cluster",
            "run `ubsctl security begin` as root on a member of metad",
        )
    }

    pub fn invalid(sentence: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(RefusalCode::Invalid, sentence, remedy)
    }
}
