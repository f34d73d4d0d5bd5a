//! The settings of the front ends. The caller validates them.

use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Clone, Debug)]
pub struct Settings {
    /// The directory for the takeover state, which must be on tmpfs.
    pub runtime_dir: PathBuf,
    /// The maximum number of volumes of the host, all of which one reactor may have.
    pub volumes_max: u32,
    /// The read-ahead of new block devices, or zero for the kernel's default.
    pub read_ahead_bytes: u64,
    pub ublk: UblkSettings,
    pub nbd: NbdSettings,
}

#[derive(Clone, Copy, Debug)]
pub struct UblkSettings {
    pub enabled: bool,
    /// The number of queues of a new device.
    pub queue_count: u16,
    pub queue_depth: u16,
    /// The number of in-flight requests of all devices together that the host's memory allows.
    pub requests_max: u32,
}

#[derive(Clone, Debug)]
pub struct NbdSettings {
    /// Whether volumes may be served as `/dev/nbdN`.
    pub devices: bool,
    pub socket: PathBuf,
    /// The group that owns the socket, by name or number.
    pub group: Option<String>,
    pub listen: Option<SocketAddr>,
}

/// Returns the machine's hostname. If it has none, returns an empty name, which validation refuses.
pub fn machine_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| String::new(), |name| name.trim().to_owned())
}
