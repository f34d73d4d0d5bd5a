//! Configures the `sim` driver: the random seed, the resource limits of each simulated node, and the latencies of the
//! network and the disks.

use crate::arena::ArenaConfig;

/// The limits and latencies of a simulated world. A latency is a range `(min, max)` in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SimConfig {
    /// The seed of all randomness in the run.
    pub seed: u64,
    /// The arena that each simulated process gets.
    pub arena: ArenaConfig,
    /// The maximum number of ops in flight per node.
    pub ops_max: u32,
    /// The maximum number of handles per node.
    pub handles_max: u32,
    /// The maximum number of timers per node.
    pub timers_max: u32,
    /// The one-way network latency.
    pub net_ns: (u64, u64),
    /// The latency of a file op.
    pub disk_ns: (u64, u64),
    /// The delay until a node handles a ready completion. It handles everything that is ready by then in one event loop
    /// iteration.
    pub iteration_ns: (u64, u64),
}

impl SimConfig {
    /// Returns the default limits and latencies with the given seed.
    pub const fn seeded(seed: u64) -> Self {
        Self {
            seed,
            arena: ArenaConfig::of([256, 128, 48]),
            ops_max: 16 * 1024,
            handles_max: 1024,
            timers_max: 16 * 1024,
            net_ns: (20_000, 200_000),
            disk_ns: (10_000, 150_000),
            iteration_ns: (0, 5_000),
        }
    }
}
