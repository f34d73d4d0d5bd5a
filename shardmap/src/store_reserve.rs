//! The space that a store keeps for the writes of hosts.

/// One in this many extents is reserved for complete slices, so that a resilver or restore cannot make writes to
/// in-sync replicas fail. The alert `UblkstorStoreFull` fires before only the reserve is left.
pub const RESERVE_DIVISOR: u32 = 40;

/// Returns the bytes that reservations and restores must leave free on a store of this size. They slightly exceed the
/// reserve, so that a store that is filled as planned still accepts copies.
pub const fn headroom_bytes(size_bytes: u64) -> u64 {
    size_bytes / (RESERVE_DIVISOR as u64 - 1)
}
