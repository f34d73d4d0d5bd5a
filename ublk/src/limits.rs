//! The size limits and timeouts of this crate, with compile-time checks of how they relate.

use crate::uapi;

/// The size of a kernel sector in bytes. ublk gives offsets and lengths in this unit.
pub const SECTOR_BYTES: u32 = 512;

/// The block size of a volume, and the physical sector size of every device, in bytes.
pub const BLOCK_BYTES: u32 = 4096;

pub const BLOCK_SECTORS: u32 = BLOCK_BYTES / SECTOR_BYTES;

/// The largest read or write that the kernel may send, in bytes.
pub const IO_BYTES_MAX: u32 = 1024 * 1024;

/// The largest read or write that the owner of a device gets, in bytes. It equals the arena's largest slot.
pub const PIECE_BYTES_MAX: u32 = 128 * 1024;

/// The maximum number of pieces of one request. A request that begins inside a block may need an extra one.
pub const PIECES_MAX: usize = (IO_BYTES_MAX / PIECE_BYTES_MAX) as usize + 1;

/// A device that already has a buffer leaves one in this many of the unreserved large buffers free.
pub const SPARE_BUFFERS_DIVISOR: u32 = 8;

/// The largest discard or write-zeroes request, in bytes. It is 64 MiB (16 384 blocks), the most
/// that a volume accepts in one operation; clientd asserts that the two agree. The kernel splits
/// larger requests.
pub const RANGE_BYTES_MAX: u32 = 16_384 * BLOCK_BYTES;

/// The base-2 logarithm of the optimal IO size reported to file systems, which is one extent (ADR
/// 0004).
pub const IO_OPTIMAL_SHIFT: u8 = 16;

/// The maximum number of queues per device. One reactor thread serves them all, so more than a few
/// do not help.
pub const QUEUES_MAX: u16 = 16;

/// The maximum number of requests in flight per queue. One queue can use up to this many times
/// [`PIECE_BYTES_MAX`] of the arena.
pub const QUEUE_DEPTH_MAX: u16 = 1024;

/// The timeout of control commands that only access memory. It is needed because a kernel that
/// oopsed in `ADD_DEV` never answers.
pub const CONTROL_ANSWER_SECONDS: u64 = 30;

/// How long recovery waits for the kernel to clean up after the previous daemon. If that daemon held every
/// request of a queue, as is usual under a rate limit, drivers before Linux 6.15 may notice its exit only when a request
/// times out. That takes 30 s and the slack of the block layer's timer.
pub const RECOVERY_WAIT_SECONDS: u64 = 45;

/// How long a stop waits for short-lived users, such as udev and blkid, to close the device.
pub const STOP_WAIT_MS: u64 = 3_000;

/// The pauses between a stop's searches of `/proc` for a process that has the disk open. A search is too expensive for
/// polling. Together they last as long as [`STOP_WAIT_MS`].
pub const OPENER_PAUSES_MS: [u64; 3] = [500, 1_000, 1_500];

/// How long to wait for `/dev/ublkcN` to appear and to be free.
pub const NODE_WAIT_MS: u64 = 5_000;

/// The pause between retries while a helper thread waits for the kernel or for udev.
pub const RETRY_PAUSE_MS: u64 = 20;

const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(PIECE_BYTES_MAX == reactor::arena::SLOT_BYTES[2]);
const _: () = assert!(PIECE_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(IO_BYTES_MAX.is_multiple_of(PIECE_BYTES_MAX));
const _: () = assert!((IO_BYTES_MAX as u64) < 1 << uapi::USER_COPY_TAG_SHIFT);
const _: () = assert!(QUEUE_DEPTH_MAX <= uapi::QUEUE_DEPTH_MAX);
const _: () = assert!(QUEUES_MAX <= uapi::QUEUES_MAX);
