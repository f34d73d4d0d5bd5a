//! Creates the reactor for a program that occasionally talks to the storage servers. It uses io_uring where that is
//! allowed, and the `poll` driver elsewhere.

use reactor::{AnyDriver, ArenaConfig, UringConfig};

/// Creates the driver. `slot_counts` is the number of buffers of each size.
pub fn driver(slot_counts: [u32; 3]) -> Result<AnyDriver, String> {
    let arena = ArenaConfig::of(slot_counts);
    let config = UringConfig {
        arena,
        ..UringConfig::default()
    };
    AnyDriver::uring_or_poll(config)
        .map_err(|e| format!("cannot start a reactor: {e}; see `ubsctl doctor --host-only`"))
}
