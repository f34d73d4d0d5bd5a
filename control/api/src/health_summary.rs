//! Defines the answer to [`Question::Health`](crate::Question::Health).

use crate::VolumeView;
use ubs_capnp::Wire;

/// The health of all volumes that are not deleted. Its size does not grow with their number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct HealthSummary {
    pub healthy: u32,
    pub degraded: u32,
    pub unavailable: u32,
    /// A few volumes: the worst first, and then by name.
    pub worst: Vec<VolumeView>,
    /// The number of volumes with a scheduled backup or snapshot that is late. This does not affect their health.
    pub late: u32,
    /// The names of a few of them.
    pub late_names: Vec<String>,
}
