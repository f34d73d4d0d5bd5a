//! The limits that a clientd reports, so that the leader can refuse an attach that the host cannot serve.

use ubs_capnp::Wire;

/// Servers, and hosts of release 0.4 or earlier, report zeroes, which mean no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct HostCapacity {
    /// The maximum number of attached volumes.
    pub volumes: u32,
    /// How many of them may be ublk devices.
    pub ublk_devices: u32,
}
