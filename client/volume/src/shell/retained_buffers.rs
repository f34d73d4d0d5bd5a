//! Holds the buffers of the writes that the cores retain (rule L4), and counts them against the reactor's limit.
//!
//! A retained buffer is the one that the front end filled, so nothing is copied. Only a flush of its own volume
//! releases it, and a flush needs no buffer of the front ends.

use crate::core::BufferPressure;
use reactor::arena::SLOT_BYTES;
use reactor::{Arena, Buf};
use std::collections::VecDeque;

const LARGE_SLOT_BYTES: u32 = SLOT_BYTES[SLOT_BYTES.len() - 1];

/// The buffers that all volumes of a reactor retain for acknowledged writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetentionPool {
    bytes_max: u64,
    bytes: u64,
}

impl RetentionPool {
    /// Limits the pool to half of the large buffers that front ends may use. A buffer counts with the size of its slot,
    /// and the last one may exceed the limit. Requests of every size therefore still find buffers.
    pub(super) fn resize(&mut self, arena: &Arena) {
        let slots = arena.unreserved_slot_count(LARGE_SLOT_BYTES) / 2;
        self.bytes_max = u64::from(slots) * u64::from(LARGE_SLOT_BYTES);
    }

    pub(super) const fn pressure_on(&self, volume: &RetainedBuffers) -> BufferPressure {
        BufferPressure::of(volume.bytes, self.bytes_max.saturating_sub(self.bytes))
    }

    #[cfg(test)]
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes back the share of a volume that has ended.
    pub(super) const fn forget(&mut self, volume: &RetainedBuffers) {
        self.bytes -= volume.bytes;
    }
}

/// The retained buffers of one volume, numbered in the order of their retention.
#[derive(Debug, Default)]
pub(super) struct RetainedBuffers {
    /// Each buffer, and the bytes with which it counts.
    buffers: VecDeque<(Buf, u32)>,
    first: u64,
    bytes: u64,
}

impl RetainedBuffers {
    /// Retains a buffer. That of a write which `waits` for its release still counts against its front end's limits.
    pub(super) fn retain(&mut self, data: Buf, waits: bool, pool: &mut RetentionPool) {
        let bytes = if waits { 0 } else { data.slot_bytes() };
        self.bytes += u64::from(bytes);
        pool.bytes += u64::from(bytes);
        self.buffers.push_back((data, bytes));
    }

    pub(super) fn release(&mut self, before: u64, pool: &mut RetentionPool) {
        let released = self.buffers.drain(..self.index_of(before));
        let bytes: u64 = released.map(|(_, bytes)| u64::from(bytes)).sum();
        self.bytes -= bytes;
        pool.bytes -= bytes;
        self.first = before;
    }

    /// Frees the memory of an empty queue.
    pub(super) fn shrink_if_empty(&mut self) {
        if self.buffers.is_empty() {
            self.buffers = VecDeque::new();
        }
    }

    pub(super) fn get(&self, number: u64) -> &Buf {
        &self.buffers[self.index_of(number)].0
    }

    fn index_of(&self, number: u64) -> usize {
        usize::try_from(number - self.first).expect("the buffer is retained")
    }
}
