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

/// Most connections a member serves; more are closed at once. Every server and host has one, and members and tools some.
const CONNECTIONS_MAX: usize = 8192;
/// Most of them that are not of storageds and clientds, so that these always find a place.
const TOOLS_MAX: usize = 1024;
/// Most questions one connection may have open, long watches included.
const QUESTIONS_PER_CONNECTION_MAX: usize = 256;
/// Most commands on their way through the log.
const PROPOSALS_MAX: usize = 1024;
/// Largest encoded command, bytes. The largest sound one is a few kilobytes.
const COMMAND_BYTES_MAX: usize = 64 * 1024;
/// Commands are refused when the log's map is this full; votes, appends and purges go on.
const LOG_FILL_PERCENT_MAX: u8 = 75;
