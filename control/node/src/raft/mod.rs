//! Raft consensus: openraft 0.9 with a log in LMDB and the state machine in memory.
//!
//! This module holds the crate's storage and network implementations for openraft:
//!
//! * `log` and `disk`: the log, which is durable before it is acknowledged, and its LMDB writer thread.
//! * `machine`: the applied state, in memory. It is rebuilt at startup from the last durable snapshot and the later log
//!   entries, so that a commit costs one `fdatasync` and not two.
//! * `history`: the state outside Raft, for metadata backups and new lineages.
//! * `watchers`: the watch channels that wake daemons after an entry is applied.
//! * `network` and `links`: Raft messages to other members over Cap'n Proto, and their connections.
//! * `acknowledgements`: the votes and entries that members have acknowledged to each other.

pub(crate) mod acknowledgements;
pub(crate) mod clock;
pub(crate) mod dialer;
pub(crate) mod disk;
mod env;
pub(crate) mod history;
#[cfg(test)]
pub(crate) mod link_cuts;
pub(crate) mod links;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod record;
pub(crate) mod watchers;

#[cfg(test)]
mod test;

use control_state::{Envelope, Reply};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::io::Cursor;

/// The commands of one log entry, in order. The state is never read between them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch(pub(crate) Vec<Envelope>);

/// Returns the level of an entry's commands, at which every member encodes it. Returns `None` for an entry without
/// commands, whose encoding is the same at every level.
pub(crate) fn level_of(entry: &Entry) -> Option<Level> {
    match &entry.payload {
        EntryPayload::Normal(Batch(commands)) => commands.iter().map(|c| c.level).max(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replies(pub(crate) Vec<Reply>);

openraft::declare_raft_types!(
    /// The openraft types. A log entry holds a batch of commands, and its response holds their replies.
    pub(crate) TypeConfig:
        D = Batch,
        R = Replies,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = Cursor<Vec<u8>>,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type StorageError = openraft::StorageError<u64>;
