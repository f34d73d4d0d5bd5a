//! The limits and buffer sizes of the initiator.

use crate::proto::host::{ADMIN_BYTES_MAX, IO_BYTES_MAX, MAXH2CDATA_MIN, QUEUE_DEPTH_MAX};
use crate::proto::pdu::HEADER_BYTES_MAX;
use reactor::arena::SLOT_BYTES;
use slice::wire::DATA_BYTES_MAX;

/// The maximum number of concurrent associations. A client has one per storaged that its volumes use.
pub const ASSOCIATIONS_MAX: usize = 1024;
/// The size of a connection's staging buffer. It receives the bytes whose destination is not known yet: headers, small
/// payloads, and whatever follows a payload in the same receive.
pub const STAGING_BYTES: u32 = 16 * 1024;
/// The size of the larger staging buffer that a connection borrows while its small reads in flight exceed the normal
/// one. It holds about thirty 4 KiB replies.
pub const STAGING_BYTES_LENT: u32 = 128 * 1024;
/// At most one in this many of the large slots available to guests is lent for staging. The rest are for payloads.
pub const STAGING_SHARE: u32 = 4;
/// The space for the headers and digests of one send.
pub const HEADER_PAGE_BYTES: u32 = 16 * 1024;
/// The number of 4 KiB and 16 KiB buffers that an association needs to work. It needs one of 4 KiB per queue for
/// command data, and two of 16 KiB per connection for headers and staging.
pub const BUFFERS_PER_ASSOCIATION: [u32; 2] = [2, 4];
/// How long sending a terminate request may take before the connection is reset.
pub const TERMINATE_NS: u64 = 1_000_000_000;
/// The maximum number of PDUs that wait to be sent on one connection. It is twice what a full queue of the largest
/// writes needs, so only a controller that answers commands without reading them can exceed it.
pub const UNSENT_PDUS_MAX: usize =
    2 * QUEUE_DEPTH_MAX as usize * (1 + (IO_BYTES_MAX / MAXH2CDATA_MIN) as usize);
/// The maximum number of ranges in one deallocation (NR has eight bits).
pub const RANGES_MAX: usize = 256;

const _: () = assert!(IO_BYTES_MAX == SLOT_BYTES[SLOT_BYTES.len() - 1]);
const _: () = assert!(ADMIN_BYTES_MAX >= DATA_BYTES_MAX);
// The largest PDU (Connect) fits into an empty page, so every send makes progress.
const _: () = assert!(HEADER_PAGE_BYTES as usize >= HEADER_BYTES_MAX + 1024 + 4);
const _: () = assert!(RANGES_MAX * 16 <= SLOT_BYTES[0] as usize);
