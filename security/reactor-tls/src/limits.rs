//! The limits and buffer sizes of the TLS wrapper.

use reactor::arena::SLOT_BYTES;

/// How long an [`Op::Secure`](reactor::Op::Secure) may take.
pub const HANDSHAKE_TIMEOUT_NS: u64 = 10_000_000_000;
/// The receive buffer of a connection until its peer is authenticated. The largest flight has about 1 KiB.
pub const HANDSHAKE_BYTES: u32 = SLOT_BYTES[0];
/// A reactor performs one handshake step per this interval, on average. A step is the public-key work for one flight,
/// and each end of a handshake needs two.
pub const STEP_INTERVAL_NS: u64 = 400_000;
/// The maximum number of handshake steps in one iteration of the event loop.
pub const STEP_BURST: u64 = 4;

/// The receive buffer of an encrypted connection with little or no traffic. Records are sent in at most this size.
pub const SMALL_INPUT_BYTES: u32 = SLOT_BYTES[1];
/// The receive buffer of a busy connection, and the size of the largest send buffer.
pub const LARGE_BYTES: u32 = SLOT_BYTES[2];
/// A connection keeps its large receive buffer until this many consecutive receives would have fitted the small one.
pub const QUIET_RECEIVES: u8 = 8;
/// While a reactor uses this many large receive buffers, a connection keeps one only if more bytes are waiting.
/// This bounds the memory of connections that become idle right after a burst.
pub const LARGE_BUFFERS_KEPT_MAX: u64 = 64;
/// The maximum number of buffers in one send of ciphertext. A longer send is encrypted and sent in several rounds.
pub const SEND_BUFFERS_MAX: usize = 4;
/// The shortest send that a worker thread encrypts. That takes about 40 µs, which is a few times the cost of the two
/// wake-ups.
pub const OFFLOAD_BYTES_MIN: usize = 128 * 1024;
/// Plaintext is copied into a record in pieces of this size. The record's header misaligns the copy, and one long
/// `memcpy` is then slower on some processors (ADR 0075).
pub const COPY_BYTES_MAX: usize = 1024;

/// A failure with the same cause and peer address is logged once per this interval.
pub const LOG_INTERVAL_NS: u64 = 60_000_000_000;
/// The maximum number of failures that a reactor logs per interval.
pub const LOG_LINES_MAX: usize = 64;
