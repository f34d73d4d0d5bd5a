//! The limits and buffer sizes of the target's socket IO. The protocol's limits are in `proto::controller::limits`.

use crate::proto::controller::limits;
use crate::proto::pdu::{HEADER_BYTES_MAX, TERM_REQ_BYTES_MAX};
use reactor::SEND_PARTS_MAX;
use reactor::arena::SLOT_BYTES;

/// The number of commands that the target admits from one connection before it sends the replies
/// that are ready. A smaller batch lets the host work while the server does, and a larger one needs
/// fewer sends. A limit in bytes would slow down large reads.
pub const BATCH_COMMANDS_FIRST: u32 = 16;
/// Each further batch from the same receive is twice as large, up to this size, because a host with a
/// deep queue already has replies to work on.
pub const BATCH_COMMANDS_MAX: u32 = 64;
/// The size of a connection's staging buffer, which receives the bytes whose destination is not
/// known yet.
pub const STAGING_BYTES: u32 = 16 * 1024;
/// The size of the larger staging buffer that a busy connection borrows. It holds about thirty
/// 4 KiB writes.
pub const STAGING_BYTES_LENT: u32 = 128 * 1024;
/// At most one in this many large slots is lent for staging. The rest are for payloads.
pub const STAGING_SHARE: u32 = 4;
/// The interval at which borrowed staging buffers are reclaimed from connections that have not
/// needed them.
pub const STAGING_RECLAIM_NS: u64 = 1_000_000_000;
/// The most that one receive stages while a large payload is expected, so that little of it has to
/// be copied.
pub const STAGING_BYTES_BUSY: u32 = 4 * 1024;
/// The space for the headers, digests and small data of one send.
pub const HEADER_PAGE_BYTES: u32 = 4 * 1024;
/// Data up to this size is copied after its header instead of being sent from its own slot.
pub const COPIED_BYTES_MAX: u32 = 64;
/// If a socket has more queued reply bytes than this, the target stops receiving from it until the
/// host reads them.
pub const QUEUED_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// A send with this many parts is full, because the last PDU may still add three: headers, its data
/// and a digest.
pub const PARTS_FULL: usize = SEND_PARTS_MAX - 3;
/// The default limit on bytes requested by R2T and not yet received. It is a quarter of the default
/// arena, so that slow hosts cannot take the buffers needed for data that has already arrived.
pub const GRANTED_BYTES_MAX_DEFAULT: u64 = 16 * 1024 * 1024;
/// A payload longer than this needs one of the arena's large slots.
pub const SMALL_PAYLOAD_BYTES_MAX: u32 = SLOT_BYTES[SLOT_BYTES.len() - 2];
/// At most one in this many large slots waits for data that an R2T has requested, and at most one
/// in this many waits for the rest of a capsule.
pub const INCOMING_SHARE: u32 = 2;
/// The delay before retrying a failed accept, for example when no descriptors are left.
pub const ACCEPT_RETRY_NS: u64 = 100_000_000;
/// The maximum number of unadmitted connections: those before a successful Connect and authentication, and
/// those for discovery. It exceeds what a full set of clients needs to reconnect at once.
pub const UNADMITTED_MAX: usize = 384;
/// Unadmitted connections hold at most one in this many slots of the sizes that a connection needs.
/// A client has two connections and sets up one at a time, so this suffices for as many clients as
/// the arena can serve.
pub const UNADMITTED_SHARE: u32 = 2;
/// The limit on unadmitted connections is at least this, because Linux opens all IO queues of an
/// association before it sends Connect on any of them.
pub const UNADMITTED_MIN: usize = limits::IO_QUEUES_MAX as usize;
/// A host completes Connect well within this time, so an older unadmitted connection is evicted
/// first.
pub const UNADMITTED_GRACE_NS: u64 = 1_000_000_000;
/// If an unadmitted connection has more queued reply bytes than this, the target parses no further
/// command from it.
pub const UNADMITTED_QUEUED_BYTES_MAX: u64 = 4096;
/// The reads and R2Ts of one association hold at most one in this many slots of each size.
pub const ASSOCIATION_SHARE: u32 = 4;
/// An association's share is at least one full queue, so that it does not slow down a single client.
pub const ASSOCIATION_SLOTS_MIN: u32 = limits::QUEUE_DEPTH_MAX as u32;
/// How long a connection that holds buffers may leave a send or the data of a command unfinished.
pub const STALL_NS: u64 = 30_000_000_000;
/// If the target's timer is this late, the target itself was suspended, and its hosts get a new
/// [`STALL_NS`].
pub const SUSPENDED_NS: u64 = 1_000_000_000;

/// What the operator can do when the target has no connections left.
pub(super) const FULL_REMEDY: &str =
    "disconnect unused hosts, or connect standard hosts with `--nr-io-queues 1`";

/// The most header page space that one PDU needs: its header, both digests, and small data.
pub(super) const ITEM_BYTES_MAX: u32 = 256;

const _: () = assert!(HEADER_BYTES_MAX + 4 + COPIED_BYTES_MAX as usize <= ITEM_BYTES_MAX as usize);
const _: () = assert!(0 < BATCH_COMMANDS_FIRST && BATCH_COMMANDS_FIRST <= BATCH_COMMANDS_MAX);
// R2Ts and staging loans must leave large slots for capsules, which R2T data can be queued behind.
const _: () = assert!(INCOMING_SHARE + STAGING_SHARE < INCOMING_SHARE * STAGING_SHARE);
const _: () =
    assert!(UNADMITTED_MAX >= limits::ASSOCIATIONS_MAX + limits::DISCOVERY_ASSOCIATIONS_MAX);
const _: () = assert!(TERM_REQ_BYTES_MAX <= ITEM_BYTES_MAX);
const _: () = assert!(ITEM_BYTES_MAX <= HEADER_PAGE_BYTES && HEADER_PAGE_BYTES == SLOT_BYTES[0]);
const _: () = assert!(limits::TRANSFER_BYTES_MAX == SLOT_BYTES[SLOT_BYTES.len() - 1]);
const _: () = assert!(QUEUED_BYTES_MAX >= limits::TRANSFER_BYTES_MAX as u64);
const _: () = assert!(GRANTED_BYTES_MAX_DEFAULT >= limits::TRANSFER_BYTES_MAX as u64);
