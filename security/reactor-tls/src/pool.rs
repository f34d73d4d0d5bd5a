//! The buffers for ciphertext. They are separate from the app's arena, so encryption cannot exhaust that arena or wait
//! for it. The pool grows on demand. It is bounded because each connection holds a bounded number of buffers, and
//! so does the driver for its zero-copy sends.

use crate::limits::{LARGE_BUFFERS_KEPT_MAX, LARGE_BYTES};
use reactor::arena::SLOT_BYTES;
use reactor::{Arena, ArenaConfig, BufMut, Errno};

/// The number of slots in one mapping, for each slot size.
const CHUNK_SLOTS: [u32; SLOT_BYTES.len()] = [256, 256, 32];
const LARGE: usize = SLOT_BYTES.len() - 1;

/// For each slot size, the mappings that hold slots of only that size.
type Chunks = [Vec<Arena>; SLOT_BYTES.len()];

/// The directions are separate, so that unacknowledged sends do not count against [`LARGE_BUFFERS_KEPT_MAX`].
#[derive(Debug, Default)]
pub(crate) struct Pool {
    input: Chunks,
    output: Chunks,
}

impl Pool {
    pub(crate) fn take_for_input(&mut self, len_bytes: u32) -> Result<BufMut, Errno> {
        Self::take(&mut self.input, len_bytes)
    }

    pub(crate) fn take_for_output(&mut self, len_bytes: u32) -> Result<BufMut, Errno> {
        Self::take(&mut self.output, len_bytes)
    }

    /// Returns a buffer of `len_bytes`, at most [`LARGE_BYTES`]. Fails only if the kernel refuses more memory.
    fn take(chunks: &mut Chunks, len_bytes: u32) -> Result<BufMut, Errno> {
        let class = SLOT_BYTES.partition_point(|slot_bytes| *slot_bytes < len_bytes);
        let chunks = &mut chunks[class];
        if let Some(buffer) = chunks.iter().find_map(|chunk| chunk.take(len_bytes)) {
            return Ok(buffer);
        }
        let mut slot_counts = [0; SLOT_BYTES.len()];
        slot_counts[class] = CHUNK_SLOTS[class];
        let chunk = Arena::for_zero_copy(&ArenaConfig::of(slot_counts)).map_err(|error| {
            tracing::error!(%error, "no memory for the buffers of an encrypted connection");
            Errno::NO_MEMORY
        })?;
        let buffer = chunk.take(len_bytes).expect("the mapping is new");
        chunks.push(chunk);
        Ok(buffer)
    }

    /// Returns whether a connection may keep a large buffer that it does not need right now.
    pub(crate) fn can_spare_large(&self) -> bool {
        let in_use_bytes: u64 = self.input[LARGE].iter().map(Arena::in_use_bytes).sum();
        in_use_bytes < LARGE_BUFFERS_KEPT_MAX * u64::from(LARGE_BYTES)
    }

    /// Returns the unused mappings to the kernel, except the first of each size and direction.
    pub(crate) fn trim(&mut self) {
        for chunks in self.input.iter_mut().chain(&mut self.output) {
            let mut is_first = true;
            chunks.retain(|chunk| std::mem::take(&mut is_first) || chunk.in_use_bytes() > 0);
        }
    }

    #[cfg(test)]
    pub(crate) fn in_use_bytes(&self) -> u64 {
        let chunks = self.input.iter().chain(&self.output).flatten();
        chunks.map(Arena::in_use_bytes).sum()
    }
}
