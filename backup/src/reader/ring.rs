//! A reactor for programs that speak with storageds now and then.

use reactor::{ArenaConfig, UringConfig, UringDriver};

/// A ring with an arena of so many slots of each size.
pub fn driver(slot_counts: [u32; 3]) -> Result<UringDriver, String> {
    let arena = ArenaConfig::of(slot_counts);
    let config = UringConfig {
        arena,
        ..UringConfig::default()
    };
    UringDriver::new(config)
        .map_err(|e| format!("cannot start a reactor: {e}; see `ubsctl doctor --host-only`"))
}
