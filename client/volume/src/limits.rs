//! The limits of this crate, each with its reason.

use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, REGION_BLOCKS};

/// The largest host read or write, in blocks. It equals the largest arena slot (128 KiB).
pub const IO_BLOCKS_MAX: u32 = 32;
/// The largest host discard or write-zeroes, in blocks (64 MiB). That is one bitmap container, and one command per
/// replica and shard.
pub const ZERO_BLOCKS_MAX: u32 = 16_384;
/// The maximum number of outstanding host requests per volume, enough for two full ublk queues. Further requests are
/// refused until some complete.
pub const HOST_OPS_MAX: usize = 1024;
/// Volumes compete for a store while at least two have had IO for it within this time.
pub const COMPETITION_NS: u64 = 2_000_000_000;
/// A competing volume may have this many commands in flight for each slot that it leaves free. One busy volume then
/// takes four fifths of the slots, and four take 16 in 17.
pub const FREE_SLOTS_FACTOR: usize = 4;
/// The payload that a competing volume may have in flight to one store. It is a quarter of a full queue.
pub const VOLUME_IN_FLIGHT_BYTES_MAX: u32 = 4 << 20;
/// A store gets more commands than one IO queue would give it only for this long after it has answered one.
pub const ANSWERING_NS: u64 = 500_000_000;
/// How long writes wait for a full store before the volume continues without it, if it can. Space often returns within
/// this time, and the other stores have reported by then whether they are about to fill up too.
pub const FULL_GRACE_MS: u64 = 5_000;
/// How long a refused write keeps its lock while its full store is being removed. metad may be unreachable, and the
/// write must then still time out or be cancelled.
pub const FULL_REMOVAL_WAIT_MS: u64 = 3_000;
/// How many times in a row the host must follow one write with a flush before its next write is sent with FUA. A
/// workload that does so only by chance then rarely waits for a device flush that it did not need.
pub const COMMITS_BEFORE_FUA: u32 = 4;
pub const COPY_BLOCKS_MAX: u32 = IO_BLOCKS_MAX;
/// How long a request to a view may wait for a store that answers, in milliseconds. A backup gets the error before its
/// reader times out, and a restart of a server causes no error.
pub const VIEW_TIMEOUT_MS: u64 = 30_000;
/// How long a host read may wait for blocks that are still being restored from a backup, in milliseconds.
pub const RESTORE_TIMEOUT_MS: u64 = 30_000;
/// The maximum number of resilver copies in flight per reactor. It leaves the host a quarter of a connection's commands.
pub const COPIES_MAX: usize = 96;
/// The number of copies that a resilver may have in flight however many others run.
pub const COPIES_MIN: usize = 2;
/// The maximum size of the buffers of resilver copies per reactor. It allows 200 MiB/s at a round trip of 10 ms.
pub const COPY_WINDOW_BYTES_MAX: u64 = 4 << 20;
/// The size below which queueing does not shrink the window of a resilver.
pub const COPY_WINDOW_BYTES_MIN: u64 = 512 << 10;
/// The default for the share of the time in which a resilver runs beside a host that is always busy.
pub const RESILVER_SHARE_PERCENT_DEFAULT: u8 = 30;
/// What is added to that share while a shard has only one full replica in sync.
pub const LAST_COPY_SHARE_PERCENT: u8 = 20;
/// How long a resilver retries a block that no member can read, in milliseconds. The first time outlasts the delay
/// before a server tries to heal it, and the second a passing outage of its whole disk.
pub const UNREADABLE_WAIT_MS: (u64, u64) = (20_000, 360_000);
/// The number of such blocks at which a resilver is aborted. A server remembers no more for healing.
pub const UNREADABLE_BLOCKS_MAX: usize = 1024;
/// The maximum number of chunks that a reconciliation copies at a time.
pub const RECONCILE_COPIES_MAX: usize = 4;

/// The maximum number of running votes for requests, and also of those in the background.
pub const VOTES_MAX: usize = 16;

/// The number of blocks that the background votes of a volume read at a time (1 MiB).
pub const VOTE_WINDOW_BLOCKS: u32 = 256;

/// The maximum number of background votes that wait for a write, and also of those that wait for any other lock.
pub const VOTES_QUEUED_MAX: usize = 128;

/// The maximum number of Inspect commands in flight to a store, from all volumes of one reactor. It leaves room on the
/// admin queue for stamps.
pub const INSPECTS_MAX: usize = 8;

/// How long doubtful blocks wait for a missing store before the client guesses. Servers that get their power back
/// together usually finish booting within this time of each other.
pub const GUESS_WAIT_MS: u64 = 60_000;

/// The interval between Settles. It is a little longer than a store takes to journal its checksums by itself.
pub const SETTLE_PERIOD_MS: u64 = 1_000;
/// The default for how much unflushed data a host retains for one volume. The share of the arena may be smaller.
pub const RESEND_BYTES_DEFAULT: u64 = 32 << 20;
/// The maximum number of retained writes of a volume, apart from those that wait. It bounds discards, which have no data.
pub const RETAINED_WRITES_MAX: usize = 16_384;
/// A write that stays retained for this long is flushed. Stores flush their disks about as often by themselves.
pub const RETAIN_MS: u64 = 1_000;
/// The maximum number of retained writes in flight to one store. It leaves most of a connection to other volumes.
pub const RESENDS_MAX: u32 = 32;
/// How often a member may fail a resend before its data counts as lost. With the backoff, that takes about half a minute.
pub const RESEND_FAILURES_MAX: u32 = 10;
/// The maximum number of concurrent read repairs. Each holds a lock and an arena slot, and a disk that fails every read
/// must not use up the slots.
pub const REPAIRS_MAX: usize = 4;
/// The default for how much of a volume may keep its write-intent bits (1 TiB). A working set that is spread over more
/// than this waits for journal writes. It bounds the data to compare after a crash.
pub const WRITE_INTENT_BYTES_DEFAULT: u64 = 1 << 40;
/// The minimum interval between two passes that run early because there are too many write-intent bits.
pub const CLEAR_INTERVAL_MIN_MS: u64 = 2_000;
/// The number of regions in one presence query (64 MiB, which is a bitmap of at most 2 KiB).
pub const PRESENCE_REGIONS: u32 = 16;
/// The maximum number of write-intent bits sent to a store in one command. A store accepts 16 384 bits and a bitmap of
/// 64 KiB. This many fit even if each is in a container of its own (10 bytes each).
pub const MARKS_PER_COMMAND_MAX: usize = 6_500;
/// The minimum interval between two progress reports of a resilver.
pub const PROGRESS_MS: u64 = 500;
/// The maximum number of digest requests in flight to a store, from all volumes of one reactor. One runs and one is
/// queued, so that the commands behind them do not wait for long.
pub const HASHES_MAX: usize = 2;
/// The maximum number of reads in flight to an S3 slice. They may wait for the bucket, and must leave room on the
/// connection for writes and flushes.
pub const S3_READS_MAX: u32 = 16;
/// The maximum number of copies in flight from an S3 slice while the host is idle.
pub const S3_COPIES_MAX: u32 = 8;
/// The maximum number of copies in flight from an S3 slice while the host has outstanding requests. Host reads leave
/// this many of [`S3_READS_MAX`] to the copies.
pub const S3_COPIES_BUSY_MAX: u32 = 4;
/// How long an S3 slice that ran out of space is not resilvered, unless it offloads earlier, in milliseconds.
pub const S3_NO_SPACE_WAIT_MS: u64 = 30_000;
/// The interval at which the client asks such a slice whether it has offloaded, in milliseconds.
pub const S3_NO_SPACE_POLL_MS: u64 = 1_000;
/// How long a view waits for a full replica to answer before it reads from an S3 slice, in milliseconds.
pub const VIEW_FULL_REPLICA_WAIT_MS: u64 = 1_000;
/// How long the clearing of write-intent bits waits for the open IDs that cover the last writes.
pub const OPEN_ID_WAIT_MS: u64 = 2_000;
/// The interval at which it asks for them.
pub const OPEN_ID_POLL_MS: u64 = 10;
/// How long a release waits for a pending snapshot, in milliseconds.
pub const RELEASE_SNAPSHOT_WAIT_MS: u64 = 3_000;

const _: () = assert!(COPY_BLOCKS_MAX <= u32::BITS);
const _: () = assert!(S3_COPIES_BUSY_MAX < S3_READS_MAX);
const _: () = assert!(IO_BLOCKS_MAX * BLOCK_BYTES == 128 * 1024);
const _: () = assert!(REGION_BLOCKS.is_multiple_of(EXTENT_BLOCKS));
const _: () = assert!(IO_BLOCKS_MAX.is_multiple_of(EXTENT_BLOCKS));
const _: () = assert!(MARKS_PER_COMMAND_MAX * 10 + 8 <= slice::wire::DATA_BYTES_MAX as usize);
