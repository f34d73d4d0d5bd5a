//! clientd's host socket: a Unix socket on which other programs of the host learn which volumes are attached, as which
//! devices, and whether they may be formatted.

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

/// The state of a host, as its clientd knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
#[wire(schema = host)]
pub struct HostState {
    /// The version of this state. It increases with every change.
    #[wire(name = turn)]
    pub version: u64,
    /// The host's name in metad.
    pub name: String,
    pub cluster: Uuid,
    pub devices_max: u32,
    /// The volumes that are attached, or should be.
    pub volumes: Vec<HeldVolume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Wire)]
#[wire(schema = host)]
pub struct HeldVolume {
    /// The volume's ID, device and health.
    pub report: VolumeReport,
    /// The epoch of the attachment, or `Epoch(0)` if the volume is not attached.
    pub epoch: Epoch,
    /// Whether the volume should be attached. Otherwise it should be detached.
    pub wanted: bool,
    /// What the volume contains, as last reported by metad.
    pub content: Content,
}

#[cfg(test)]
mod test;
