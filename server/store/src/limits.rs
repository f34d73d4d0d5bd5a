//! The limits of a store, each with its reason.

use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};

/// The maximum number of active commands in one store: 32 associations and a target's 12 extra IO queues, each with a
/// queue depth of 128. Further commands fail with [`StoreFault::Busy`](crate::StoreFault::Busy).
pub const COMMANDS_MAX: usize = (32 + 12) * 128;
/// The maximum number of device operations in flight. Further operations wait in order. This is deep enough for the
/// queue of an NVMe drive, and shallow enough that a flush does not wait behind thousands of writes.
pub const DEVICE_OPS_MAX: usize = 256;
/// The maximum number of blocks in one read or write, which is the arena's largest window.
pub const IO_BLOCKS_MAX: u32 = 32;
/// The longest gap that a combined read discards (16 KiB). Longer gaps save few operations for their bandwidth.
pub const GAP_BLOCKS_MAX: u32 = 4;
/// The maximum number of combined reads in flight. It bounds the scratch buffers that a hung disk can hold.
pub const COMBINED_READS_MAX: usize = 64;
/// How long a store combines no reads after one has failed. A drive can take seconds to fail a read, and nothing
/// repairs a bad sector that holds no data.
pub const COMBINING_PAUSE_MINUTES: u64 = 10;
/// The maximum number of copies in flight. This leaves half of a SATA drive's queue to the hosts.
pub const COPIES_MAX: usize = 16;
/// The maximum number of blocks in one zero or discard (1 GiB). It bounds the work of one step.
pub const ZERO_BLOCKS_MAX: u32 = 1 << 18;
/// The maximum number of blocks in one hash request (4 MiB, or one region).
pub const HASH_BLOCKS_MAX: u32 = 1024;
/// The maximum number of regions in one presence request (64 MiB of the volume).
pub const PRESENCE_REGIONS_MAX: u32 = 16;
/// The maximum number of write-intent bits that one command reports or sets. A serialized bitmap of this many regions
/// stays within 64 KiB even if they are scattered (2 bytes each, plus container headers).
pub const MARKS_PER_CALL_MAX: usize = 16_384;
/// The maximum number of write-intent bits that are cleared in one step. Each costs 64 lookups in the extent map,
/// during which the server handles no other command.
pub const UNMARK_STEP_REGIONS_MAX: u64 = 512;
/// How long one command continues to clear write-intent bits. It is well below an admin command's timeout of 10 s.
pub const UNMARK_MS_MAX: u64 = 1000;
/// The number of ticks for which a slice remembers the written regions separately. Clients ask about the last two.
pub const HISTORY_TICKS_MAX: usize = 4;
/// The maximum number of slices in one store. Each has a descriptor in memory and a metadata page.
pub const SLICES_MAX: usize = 16_384;
/// The maximum length of a clone's chain of parents. Each parent costs a read one more lookup for absent blocks.
pub const PARENTS_MAX: usize = 8;
/// The maximum size of a journal record. It is large enough for a group commit of hundreds of changes, and small enough
/// that both of its copies fit into one arena window.
pub const RECORD_BYTES_MAX: u32 = 64 * 1024;
/// The maximum number of blocks of data in a record, which is one page of most databases. Each is written three times,
/// so a larger commit takes two durable steps instead.
pub const JOURNALED_BLOCKS_MAX: usize = 4;
/// The number of extents with unflushed map changes at which the store starts a flush by itself. It bounds memory use
/// and the size of the next commit.
pub const CHANGES_UNFLUSHED_MAX: usize = 16_384;
/// The maximum number of concurrent page writes of a checkpoint.
pub const CHECKPOINT_WRITES_MAX: usize = 4;
/// After this many rewrites of all metadata pages have failed to give each page a good copy, the store starts no
/// further checkpoint for that purpose until the scrub has completed a pass.
pub const FULL_REWRITES_MAX: u32 = 2;
/// The maximum number of merge steps before merging waits for the journal.
pub const MERGE_STEPS_MAX: usize = 256;
/// How long a write to a full store waits for merges to free space. This is below the 3 s after which a client
/// continues without a slow store (`slow_ms`).
pub const SPACE_WAIT_MS: u64 = 2000;
/// S3 slices may allocate only while at most this share of the store's extents and metadata pages is used. During an
/// outage of the bucket, the rest remains for the full replicas of other volumes.
pub const HIGH_WATER_PERCENT: u32 = 90;
/// One in this many fixed metadata pages is kept for slices and write-intent bits.
pub const SLICE_PAGES_DIVISOR: usize = 32;
/// One in this many is kept for discards, which need cells to hide the data of snapshots and parents.
pub const DISCARD_PAGES_DIVISOR: usize = 8;
/// One in this many is kept for overflow directories. They can then list half of the device, and pages for the most
/// scattered writes take a third.
pub const OVERFLOW_DIRECTORIES_DIVISOR: usize = 32;
/// Unused overflow extents are kept while at most this many pages are free for writes, so that they do not come and go.
pub const OVERFLOW_SPARE_PAGES: usize = 16;
/// The number of further unused overflow extents for which the store starts a checkpoint, which frees them.
pub const OVERFLOW_SURPLUS_EXTENTS: usize = 8;
/// The maximum number of extents that one event adds to the reserve of pages.
pub const OVERFLOW_REFILL_EXTENTS_MAX: u32 = 64;
/// Freeing this many offloaded cells counts as one merge step, which bounds the time for which it delays other IO.
pub const OFFLOADED_CELLS_PER_STEP: usize = 64;
/// The maximum number of extents that a merge copies before it writes their checksums together. Writes to any of them
/// wait for the whole batch, so the number is small.
pub const MERGE_COPIES_MAX: usize = 8;
/// The number of runs of consecutive blocks at which a batch of backward merges is full. A batch costs two journal
/// records and a flush, which this many copies outweigh. Writes to its extents wait for the whole batch.
pub const MERGE_BACKWARD_RUNS_MAX: u32 = 32;
/// Cells share an extent only within an aligned window of this many extents of the volume (16 MiB). A larger window
/// packs more densely, and takes longer to examine.
pub const PACK_WINDOW_EXTENTS: u16 = 256;
/// How long the store waits before it starts packing, so that a series of snapshots or deletions is handled together.
pub const PACK_DELAY_MS: u64 = 800;
/// The pause between two steps of packing. It limits packing to 6 400 copies per second.
pub const PACK_PAUSE_MS: u64 = 10;
/// How long a write of a resilver waits for the packing of earlier snapshots. It is far below the timeouts of a client.
pub const PACK_WAIT_MS: u64 = 500;
/// The maximum number of windows that one step examines.
pub const PACK_STEP_WINDOWS_MAX: u32 = 4;
/// The number of runs of consecutive blocks at which a batch of packing is full.
pub const PACK_RUNS_MAX: u32 = 64;
/// A step tries to empty at most this many extents of a window, into at most [`PACK_EXTENTS_MAX`] others.
pub const PACK_SOURCES_MAX: usize = 256;
pub const PACK_EXTENTS_MAX: usize = 1024;
/// The maximum number of extents that one step of a flatten examines. This blocks the data path for under a millisecond.
pub const FLATTEN_STEP_EXTENTS_MAX: u32 = 4096;
/// The maximum number of batches that one step of a flatten copies (16 MiB). Merges get their turn between steps.
pub const FLATTEN_STEP_BATCHES_MAX: u32 = 32;
/// The number of extents with failed copies above which a flatten visits no new ones, until these are healed or lost.
/// The server's healer remembers as many blocks.
pub const FLATTEN_FAILED_EXTENTS_MAX: usize = 1024;
/// The maximum number of extents in which a store lists blocks as lost. This is half of its failed-block list.
pub const LOST_EXTENTS_MAX: usize = 179;
/// The maximum number of cells that one space or rollback-cost query examines. This blocks the data path for well under
/// a millisecond.
pub const SPACE_CELLS_MAX: u64 = 4096;
/// The maximum number of concurrent reads of checksum blocks. A data read whose checksums are not cached waits for one.
/// Together with their data reads, this many take half of [`DEVICE_OPS_MAX`].
pub const CHECKSUM_READS_MAX: usize = 64;
/// The number of attempts to read a checksum block before its checksums count as unknown. This is one more than a
/// recovering drive needs, and few enough that a dead sector delays reads only briefly.
pub const CHECKSUM_READ_TRIES_MAX: u32 = 3;
/// The maximum number of concurrent writes of checksum blocks. They are background work, except when a merge or the
/// clearing of write-intent bits waits for them.
pub const CHECKSUM_WRITES_MAX: usize = 8;
/// The maximum number of cached checksum blocks that one eviction examines, which takes a few microseconds.
pub const CHECKSUM_EVICTION_STEPS_MAX: usize = 64;
/// The memory for one cached checksum block, including its bookkeeping. The block covers almost 4 MiB of data.
pub const CHECKSUM_BLOCK_MEMORY_BYTES: u64 = 4160;
/// Unless storaged sets a budget, the checksum cache has this size plus a share of the store's capacity.
pub const CHECKSUM_CACHE_BASE_BYTES: u64 = 16 << 20;
/// That share is 16 MiB per TiB, which is less than a quarter of the memory for the extent map of a full store.
pub const CHECKSUM_CACHE_DIVISOR: u64 = 1 << 16;
/// The smallest budget of the checksum cache. It has more blocks than the store reads and writes at a time.
pub const CHECKSUM_CACHE_BYTES_MIN: u64 = 1 << 20;
/// How long a finished write may wait for the store to flush it and to journal its checksum. Clients settle once a
/// second, and then usually need not wait.
pub const SYNC_DELAY_MS: u64 = 800;
/// The minimum time between two advances of the open ID. At this rate its numbers last for 68 years.
pub const OPEN_ID_PERIOD_MS: u64 = 1000;
/// The number of unjournaled checksums at which the store starts a flush run early. At four times as many, writes wait.
pub const CHECKSUMS_PENDING_MAX: u64 = 1 << 16;
/// The number of checksums of durable data that get a journal record of their own, in the background. Fewer fit into
/// any record that a command waits for.
pub const CHECKSUMS_PER_RECORD: u64 = 4096;
/// A checkpoint starts after this many journaled checksums for each block of the checksum cache. Writing the whole
/// cache then adds about 3 % to the device writes.
pub const CHECKSUMS_JOURNALED_PER_CACHE_BLOCK: u64 = 32;
/// The lower limit of that threshold, which keeps checkpoints rare with a small cache.
pub const CHECKSUMS_JOURNALED_MIN: u64 = 1 << 20;
/// Its upper limit. This many fit into half of the largest default journal, and cost a replay 144 MiB of memory.
pub const CHECKSUMS_JOURNALED_MAX: u64 = 6 << 20;
/// The maximum number of checksum blocks that a checkpoint or a stop queues for writing at a time.
pub const CHECKSUM_BATCH_STEP_BLOCKS_MAX: usize = 8 * CHECKSUM_WRITES_MAX;
/// The maximum number of checksum blocks that are loaded in the background at a time. Commands keep the other reads.
pub const CHECKSUM_BACKGROUND_READS_MAX: usize = 8;
/// The number of unreadable blocks after which an open recovers no more checksums from intents. A drive can take
/// seconds to fail a read.
pub const INTENT_UNREADABLE_BLOCKS_MAX: usize = 64;
/// The maximum number of bad blocks that an unchecked slice remembers for the healer. The scrub finds the others.
pub const SUSPECTS_MAX: usize = 4096;
/// The maximum number of corrupt blocks that a store records for all slices together. Adding one examines all others.
pub const FINDINGS_MAX: usize = 4096;
/// The number of extents that a scrub reads between pauses. This needs few wake-ups, and takes a small fraction of a
/// second on any disk.
pub const SCRUB_EXTENTS_AT_ONCE: u32 = 16;
/// The maximum number of free pages and uncached checksum blocks that one step of the scrub skips.
pub const SCRUB_SKIPS_MAX: u32 = 4096;
/// The maximum number of cells without recorded damage that one step of the recheck skips.
pub const RECHECK_SKIPS_MAX: u32 = 256;
/// The longest pause of a scrub, which bounds how long it takes to notice new data in an empty store.
pub const SCRUB_PAUSE_MAX: std::time::Duration = std::time::Duration::from_secs(60);
/// The maximum number of blocks that one store heals at a time. Healing is background work.
pub const HEALS_MAX: usize = 1;
/// How long a block must be unreadable before an unpacking records it as lost, in milliseconds. That outlasts a passing
/// outage of the whole disk, like the wait of a resilver.
pub const SALVAGE_WAIT_MS: u64 = 360_000;
/// The maximum number of unreadable blocks for which that wait runs at a time.
pub const SALVAGE_BLOCKS_MAX: usize = 1024;
/// The memory for the recent and changed blocks of all slices. Above it, the largest sets are rounded to regions.
pub const WRITTEN_MEMORY_BYTES_MAX: usize = 64 << 20;
/// That memory is measured after this many writes.
pub const WRITTEN_MEASURE_RUNS: u32 = 16_384;
/// The maximum number of writes that one set keeps without indexing them (2 MiB).
pub const WRITTEN_LOG_RUNS_MAX: usize = 1 << 18;
/// A clean stop journals sets of up to one in this many bytes of the ring. With their copies, the records then stay
/// below the half at which a checkpoint would free them.
pub const WRITTEN_JOURNAL_DIVISOR: u64 = 6;
pub const TRIMS_MAX: usize = 2;
/// The maximum number of extents in one trim (64 MiB).
pub const TRIM_EXTENTS_MAX: u32 = 1024;
/// The maximum number of extents in the sorted trim queue (1 GiB). A deletion may free millions, and sorting them all
/// at once would stall every other volume.
pub const TRIM_SORTED_MAX: usize = 16 * TRIM_EXTENTS_MAX as usize;
/// The maximum number of untrimmed extents in the reuse pool (4 GiB).
pub const POOL_EXTENTS_MAX: u32 = 65_536;
/// The pool also holds at most one in this many extents of the store.
pub const POOL_DIVISOR: u32 = 32;
/// The maximum size of one metadata read while the store opens.
pub const META_READ_BYTES_MAX: u32 = 128 * 1024;
pub const META_READS_MAX: usize = 2;
/// The maximum number of unreadable journal blocks with which a store opens. A drive can take seconds to fail a read.
pub const JOURNAL_UNREADABLE_BLOCKS_MAX: usize = 64;

const _: () = assert!(2 * RECORD_BYTES_MAX <= META_READ_BYTES_MAX);
const _: () = assert!(IO_BLOCKS_MAX * BLOCK_BYTES <= META_READ_BYTES_MAX);
const _: () = assert!(EXTENT_BYTES <= META_READ_BYTES_MAX);
