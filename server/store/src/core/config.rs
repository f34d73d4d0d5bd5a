//! The settings with which a store's state machine starts: properties of the device, such as its write cache and trim
//! support, and options for opening it.

use super::revert_detection::RevertCheck;

/// The properties of the device and the options for opening it, which the shell provides before the core starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoreConfig {
    pub path: String,
    /// The cluster to which the store must belong. `None` accepts any cluster, for offline checks.
    pub cluster: Option<[u8; 16]>,
    pub device_bytes: u64,
    /// Completed writes may be lost without a flush.
    pub volatile_cache: bool,
    /// Free extents should be trimmed.
    pub can_trim: bool,
    /// Whether trims cost the device no writes, so that all free space may be trimmed after an open.
    pub can_sweep: bool,
    /// A trim blocks other IO, as punching a hole in a file does. It waits until the store is idle or short of space.
    pub trim_blocks_io: bool,
    /// The memory budget of the checksum cache. `None` means a default that depends on the store's capacity.
    pub checksum_cache_bytes: Option<u64>,
    /// Read and check all metadata, but write nothing and serve nothing. The result is `Effect::Opened` with the
    /// status that a real open would report, or `Effect::OpenFailed`.
    pub check_only: bool,
    /// The open IDs that are known outside the store, used to detect a revert to an older image.
    pub revert_check: RevertCheck,
}
