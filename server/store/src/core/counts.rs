//! Counters of the core's work since the store was opened.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounts {
    pub journal_commits: u64,
    /// Journal records that hold the data of first writes.
    pub commits_with_data: u64,
    /// Blocks that the open has written from such a record.
    pub blocks_redone: u64,
    pub marks: u64,
    pub unmarked: u64,
    /// Device flushes on behalf of FLUSH and FUA.
    pub flushes: u64,
    pub checkpoints: u64,
    /// Writes that changed no metadata.
    pub overwrites: u64,
    /// Writes that made blocks present.
    pub first_writes: u64,
    pub extents_allocated: u64,
    /// Allocated extents that came from the pool of extents recently freed by merges and deletions.
    pub extents_recycled: u64,
    pub extents_freed: u64,
    pub trims: u64,
    /// Trims that the device failed. Their extents are reused all the same.
    pub trims_failed: u64,
    /// Extents that were turned into metadata pages, and those that have returned to the data space.
    pub overflow_extents_added: u64,
    pub overflow_extents_freed: u64,
    /// Leaves of the extent map that were dropped because they held no data.
    pub leaves_dropped: u64,
    /// Extents that were merged into the next generation by changing only the map.
    pub cells_moved: u64,
    /// Extents that were merged by copying blocks from one physical extent to the other.
    pub cells_copied: u64,
    /// How many of those were copied from the newer extent to the older.
    pub cells_copied_backward: u64,
    /// Cells that packing or unpacking has moved to another extent.
    pub cells_relocated: u64,
    /// Extents that were allocated to separate a packed cell from the others.
    pub extents_unpacked: u64,
    /// Blocks that were read and matched their checksum.
    pub blocks_verified: u64,
    /// Blocks that were read and had no known checksum, or were being written.
    pub blocks_unverified: u64,
    /// Corrupt blocks: blocks that were read and did not match their checksum.
    pub blocks_corrupt: u64,
    /// Corrupt blocks that were repaired with data from another replica.
    pub blocks_healed: u64,
    /// Blocks that did not match their checksum while they were unchecked after a crash.
    pub blocks_doubtful: u64,
    /// Blocks that got a checksum from a client or from the healer.
    pub blocks_confirmed: u64,
    /// Blocks that were accepted although no checksum and no other replica supported their content.
    pub blocks_guessed: u64,
    /// Device reads and writes of data whose checksum block was in memory, and those whose block was not.
    pub checksum_cache_hits: u64,
    pub checksum_cache_misses: u64,
    pub checksum_blocks_read: u64,
    pub checksum_blocks_written: u64,
    /// Checksum blocks that were corrupt or unreadable.
    pub checksum_blocks_damaged: u64,
}
