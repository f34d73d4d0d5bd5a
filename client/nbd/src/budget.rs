//! Limits the buffers that NBD requests take from the reactor's shared pool (the *arena*), so that a stalled client or
//! volume does not starve the others.
//!
//! All exports together may hold half of the buffers of each size. One export may hold no more than remains free of
//! that half. So the first export that stalls takes at most half of the share, the second a quarter, and so on. Every
//! export may hold one buffer of each size even when the share is used up.

use crate::backend::ExportId;
use crate::exports::Exports;
use reactor::arena::SLOT_BYTES;
use reactor::{Arena, BufMut};

/// Counts of buffers, by size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BufferCounts([u32; SLOT_BYTES.len()]);

impl BufferCounts {
    pub(crate) fn bytes(&self) -> u32 {
        self.0
            .iter()
            .zip(SLOT_BYTES)
            .map(|(count, bytes)| count * bytes)
            .sum()
    }

    /// Counts one more buffer for a payload of this length.
    pub(crate) fn add(&mut self, len_bytes: u32) {
        self.0[size_class(len_bytes)] += 1;
    }

    pub(crate) fn subtract(&mut self, other: Self) {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(count, less)| *count -= less);
    }
}

fn size_class(len_bytes: u32) -> usize {
    let class = SLOT_BYTES.iter().position(|bytes| *bytes >= len_bytes);
    class.expect("a piece fits the largest buffer")
}

/// Takes a buffer for an export if its share allows that, and counts it.
pub(crate) fn take(
    arena: &Arena,
    len_bytes: u32,
    exports: &mut Exports,
    export: ExportId,
) -> Option<BufMut> {
    let class = size_class(len_bytes);
    let share = arena.unreserved_slot_count(len_bytes) / 2;
    let free = share.saturating_sub(exports.held.0[class]);
    if exports.get_mut(export).held.0[class] >= free.max(1) {
        return None;
    }
    let buffer = arena.take_unreserved(len_bytes)?;
    exports.held.add(len_bytes);
    exports.get_mut(export).held.add(len_bytes);
    Some(buffer)
}
