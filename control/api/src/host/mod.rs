//! What clientd tells other programs of its host, over a unix socket: which volumes are here, as which devices, and
//! whether they may be formatted.

mod client;
mod server;

pub use client::HostClient;
pub use server::HostServer;

use crate::VolumeReport;
use control_state::Content;
use shardmap::units::Epoch;
use ubs_capnp::Wire;
use uuid::Uuid;

/// The socket's name in clientd's runtime directory.
pub const SOCKET: &str = "host.sock";

/// A host as its clientd knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
#[wire(schema = host)]
pub struct HostState {
    /// Grows with every change.
    pub turn: u64,
    /// Its name at metad.
    pub name: String,
    pub cluster: Uuid,
    pub devices_max: u32,
    /// Volumes that are here, or are to be.
    pub volumes: Vec<HeldVolume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Wire)]
#[wire(schema = host)]
pub struct HeldVolume {
    /// Which, its device, and how it is.
    pub report: VolumeReport,
    /// Under which it is here; `Epoch(0)`: it is not.
    pub epoch: Epoch,
    /// It is to be here; otherwise it is to go.
    pub wanted: bool,
    /// What it holds, as metad has said last.
    pub content: Content,
}

#[cfg(test)]
mod test;
