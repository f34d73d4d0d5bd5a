//! Creates the io_uring reactor for a program that occasionally talks to the storage servers.

use reactor::{ArenaConfig, UringConfig, UringDriver};

/// Creates the driver. `slot_counts` is the number of buffers of each size.
pub fn driver(slot_counts: [u32; 3]) -> Result<UringDriver, String> {
    let arena = ArenaConfig::of(slot_counts);
    let config = UringConfig {
        arena,
        ..UringConfig::default()
    };
    UringDriver::new(config)
        .map_err(|e| format!("cannot start a reactor: {e}; see `ubsctl doctor --host-only`"))
}
