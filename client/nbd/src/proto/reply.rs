//! Replies to requests, simple and structured. Each function appends a header; the payload of a read follows it.

use super::handshake::ALLOCATION_CONTEXT_ID;
use crate::limits::EXTENTS_MAX;
use std::ops::Range;

pub(crate) const SIMPLE_MAGIC: u32 = 0x6744_6698;
pub(crate) const CHUNK_MAGIC: u32 = 0x668e_33ef;

pub(crate) const CHUNK_DONE: u16 = 1;
pub(crate) const CHUNK_OFFSET_DATA: u16 = 1;
pub(crate) const CHUNK_BLOCK_STATUS: u16 = 5;
pub(crate) const CHUNK_ERROR: u16 = 1 << 15 | 1;

const STATE_DATA: u32 = 0;
/// `NBD_STATE_HOLE | NBD_STATE_ZERO`.
const STATE_HOLE: u32 = 3;

/// An error that is reported to a client, with its number in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `EPERM`
    ReadOnly = 1,
    /// `EIO`
    Io = 5,
    /// `EINVAL`
    Invalid = 22,
    /// `ENOSPC`
    NoSpace = 28,
}

pub(crate) fn simple(out: &mut Vec<u8>, cookie: u64, fault: Option<Fault>) {
    out.extend(SIMPLE_MAGIC.to_be_bytes());
    out.extend(fault.map_or(0, |fault| fault as u32).to_be_bytes());
    out.extend(cookie.to_be_bytes());
}

fn chunk(out: &mut Vec<u8>, cookie: u64, kind: u16, is_last: bool, len_bytes: u32) {
    out.extend(CHUNK_MAGIC.to_be_bytes());
    out.extend((if is_last { CHUNK_DONE } else { 0 }).to_be_bytes());
    out.extend(kind.to_be_bytes());
    out.extend(cookie.to_be_bytes());
    out.extend(len_bytes.to_be_bytes());
}

pub(crate) fn data_chunk(
    out: &mut Vec<u8>,
    cookie: u64,
    offset_bytes: u64,
    len_bytes: u32,
    is_last: bool,
) {
    chunk(out, cookie, CHUNK_OFFSET_DATA, is_last, 8 + len_bytes);
    out.extend(offset_bytes.to_be_bytes());
}

/// Ends a structured reply with an error that has no message.
pub(crate) fn error_chunk(out: &mut Vec<u8>, cookie: u64, fault: Fault) {
    chunk(out, cookie, CHUNK_ERROR, true, 6);
    out.extend((fault as u32).to_be_bytes());
    out.extend([0; 2]);
}

/// Encodes a block status reply for `range`, or for a prefix of it. `next_data` returns the first run of allocated
/// bytes that ends after an offset.
pub(crate) fn block_status(
    out: &mut Vec<u8>,
    cookie: u64,
    range: Range<u64>,
    one_extent: bool,
    next_data: &dyn Fn(u64) -> Option<Range<u64>>,
) {
    let mut at = range.start;
    let extents = std::iter::from_fn(|| {
        (at < range.end).then(|| {
            let (end, state) = match next_data(at) {
                Some(data) if data.start <= at => (data.end, STATE_DATA),
                Some(data) => (data.start, STATE_HOLE),
                None => (range.end, STATE_HOLE),
            };
            let len_bytes = end.min(range.end) - at;
            at += len_bytes;
            [u32::try_from(len_bytes).expect("within one piece"), state]
        })
    });
    let extents: Vec<[u32; 2]> = extents
        .take(if one_extent { 1 } else { EXTENTS_MAX })
        .collect();
    let len_bytes = u32::try_from(4 + 8 * extents.len()).expect("bounded");
    chunk(out, cookie, CHUNK_BLOCK_STATUS, true, len_bytes);
    out.extend(ALLOCATION_CONTEXT_ID.to_be_bytes());
    out.extend(extents.as_flattened().iter().flat_map(|n| n.to_be_bytes()));
}
