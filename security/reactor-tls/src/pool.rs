//! The buffers for ciphertext. They are separate from the app's arena, so encryption cannot exhaust that arena or wait
//! for it. The pool grows on demand. It is bounded because each connection holds a bounded number of buffers.

use crate::limits::{LARGE_BUFFERS_KEPT_MAX, LARGE_BYTES};
use reactor::arena::SLOT_BYTES;
use reactor::{Arena, ArenaConfig, BufMut, Errno};

/// The number of slots in one mapping, for each slot size.
const CHUNK_SLOTS: [u32; SLOT_BYTES.len()] = [256, 256, 32];
const LARGE: usize = SLOT_BYTES.len() - 1;

/// For each slot size, the mappings that hold slots of only that size.
#[derive(Debug, Default)]
pub(crate) struct Pool([Vec<Arena>; SLOT_BYTES.len()]);

impl Pool {
    /// Returns a buffer of `len_bytes`, at most [`LARGE_BYTES`]. Fails only if the kernel refuses more memory.
    pub(crate) fn take(&mut self, len_bytes: u32) -> Result<BufMut, Errno> {
        let class = SLOT_BYTES.partition_point(|slot_bytes| *slot_bytes < len_bytes);
        let chunks = &mut self.0[class];
        if let Some(buffer) = chunks.iter().find_map(|chunk| chunk.take(len_bytes)) {
            return Ok(buffer);
        }
        let mut slot_counts = [0; SLOT_BYTES.len()];
        slot_counts[class] = CHUNK_SLOTS[class];
        let chunk = Arena::on_demand(&ArenaConfig::of(slot_counts)).map_err(|error| {
            tracing::error!(%error, "no memory for the buffers of an encrypted connection");
            Errno::NO_MEMORY
        })?;
        let buffer = chunk.take(len_bytes).expect("the mapping is new");
        chunks.push(chunk);
        Ok(buffer)
    }

    /// Returns whether a connection may keep a large buffer that it does not need right now.
    pub(crate) fn can_spare_large(&self) -> bool {
        let in_use_bytes: u64 = self.0[LARGE].iter().map(Arena::in_use_bytes).sum();
        in_use_bytes < LARGE_BUFFERS_KEPT_MAX * u64::from(LARGE_BYTES)
    }

    /// Returns the unused mappings to the kernel, except the first of each size.
    pub(crate) fn trim(&mut self) {
        for chunks in &mut self.0 {
            let mut is_first = true;
            chunks.retain(|chunk| std::mem::take(&mut is_first) || chunk.in_use_bytes() > 0);
        }
    }

    #[cfg(test)]
    pub(crate) fn in_use_bytes(&self) -> u64 {
        self.0.iter().flatten().map(Arena::in_use_bytes).sum()
    }
}
