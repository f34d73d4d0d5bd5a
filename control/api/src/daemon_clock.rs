//! Describes a server or host whose wall clock differs from the leader's.

use ubs_capnp::Wire;

/// Two clocks agree if they differ by at most this much. It covers the time between their readings.
pub const CLOCK_DIFFERENCE_MS_MAX: u64 = 120_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct DaemonClock {
    /// For example `server a`.
    pub name: String,
    /// What its clock showed when the leader answered.
    pub unix_ms: u64,
}
