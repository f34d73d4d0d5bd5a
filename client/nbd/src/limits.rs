//! Defines the limits of the NBD server, such as the maximum request size, and gives the reason for each.

/// The block size that clients are asked to prefer. Smaller writes need a read-modify-write.
pub const BLOCK_BYTES: u32 = 4096;
/// The alignment that every request needs. It may be less than the export's sector size, because a client that asks for
/// no block sizes, such as `nbd-client`, assumes this one.
pub const ALIGNMENT_BYTES: u32 = 512;
/// The largest read or write of a client: the largest that the protocol expects every server to accept.
pub const REQUEST_BYTES_MAX: u32 = 32 << 20;
/// The largest piece of a read or write: the largest buffer of the arena.
pub const PIECE_BYTES_MAX: u32 = 128 << 10;
/// The largest piece of a write that always passes through the receive buffer. That buffer never holds two larger ones.
pub const COPIED_BYTES_MAX: u32 = PIECE_BYTES_MAX / 2;
/// The largest piece of a trim, a write of zeroes or a block status query. Pieces do not cross a multiple of this.
pub const RANGE_BYTES_MAX: u32 = 64 << 20;
/// The maximum data length of one option in the handshake.
pub const OPTION_BYTES_MAX: u32 = 4096;
/// The maximum number of extents in one block status reply. The client asks again for the rest.
pub const EXTENTS_MAX: usize = 1024;

/// The maximum number of connections of a server: one for each volume that a host can have, and some more.
pub const CONNECTIONS_MAX: usize = 4096 + ARENA_CONNECTIONS_MAX;
/// The maximum number of connections that take their buffers from the reactor's arena.
pub const ARENA_CONNECTIONS_MAX: usize = 256;
/// The maximum number of connections to an export on a Unix socket. An export on TCP has one connection.
pub const EXPORT_CONNECTIONS_MAX: usize = 16;
/// The maximum number of pieces that one export has at the backend.
pub const EXPORT_PIECES_MAX: u32 = 1000;
/// Writes and preallocations leave this many of them to other requests, because they may wait for space for long.
pub const EXPORT_SPARE_PIECES: u32 = 40;
/// The maximum number of pieces that one connection has at the backend, apart from those that wait for space.
pub const CONNECTION_PIECES_MAX: u32 = 128;
/// A connection submits a write or a preallocation only while it has fewer pieces at the backend, including those that
/// wait for space (104 MiB). The rest of the export's pieces is enough for one other connection.
pub const CONNECTION_WAITING_PIECES_MAX: u32 =
    EXPORT_PIECES_MAX - EXPORT_SPARE_PIECES - CONNECTION_PIECES_MAX;
/// While this many pieces of a server wait for space (256 MiB), [`CONNECTION_PIECES_MAX`] limits them too.
pub const SERVER_WAITING_PIECES_MAX: usize = 2048;
/// The maximum total size of the payload buffers that one connection holds.
pub const CONNECTION_BUFFER_BYTES_MAX: u32 = 4 << 20;
/// The maximum size of the reply headers that wait to be sent. Beyond it, the server stops reading from the connection.
pub const BACKLOG_BYTES_MAX: usize = 64 << 10;
/// The maximum size of one send, so that a slow client still shows progress within [`STALL_NS`].
pub const SEND_BYTES_MAX: u32 = 1 << 20;
/// The size of the buffer for reply headers, and of the receive buffer of a connection that does not get a large one.
pub const SMALL_BUFFER_BYTES: u32 = 16 << 10;

pub const HANDSHAKE_NS: u64 = 10_000_000_000;
/// How long a client may leave a reply unread or the payload of a write unfinished.
pub const STALL_NS: u64 = 30_000_000_000;
/// The pause after a failed accept, which usually means that the process is out of descriptors.
pub const ACCEPT_PAUSE_NS: u64 = 100_000_000;

/// The maximum number of reactor operations in flight: a receive, a send and a close for each connection, and a few for
/// the listeners.
pub const OPS_MAX: u32 = 3 * (4096 + 256) + 64;
