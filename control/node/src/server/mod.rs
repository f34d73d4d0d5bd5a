//! A member of metad: consensus, RPC, and the driver of the leader's policy.

mod answer;
mod bootstrap;
mod directory;
mod dry_run;
mod duties;
mod election;
mod forgotten;
mod handover;
mod image;
mod lists;
mod marker;
mod members;
mod monitoring;
mod node;
mod planted;
mod proof;
mod proposals;
mod recover;
mod renumber;
mod restore;
mod rpc;
mod upgrade;

pub use election::Quorum;
pub use image::Sealed;
pub use node::{Node, NodeConfig, StartError};
pub use planted::plant;
pub use recover::{RecoverError, recover};
pub use restore::{Image, ImageFacts, Restore, RestoreError};
pub use rpc::listen;

/// The maximum number of connections that a member serves. Further ones are closed at once. Every server and host has
/// one, and members and tools have a few.
const CONNECTIONS_MAX: usize = 8192;
/// The maximum number of connections from programs other than storaged and clientd, so that the daemons can always
/// connect.
const TOOLS_MAX: usize = 1024;
/// The maximum number of open requests on one connection, including watches.
const QUESTIONS_PER_CONNECTION_MAX: usize = 256;
/// The maximum number of commands that are waiting to be committed.
const PROPOSALS_MAX: usize = 1024;
/// The maximum size of an encoded command, in bytes.
const COMMAND_BYTES_MAX: usize = 64 * 1024;
/// Commands are refused when the log's LMDB map is this full, in percent. Votes, appends and purges continue.
const LOG_FILL_PERCENT_MAX: u8 = 75;
