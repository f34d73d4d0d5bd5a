//! An in-memory test device. It keeps durable and cached writes apart, and tears writes at 4 KiB boundaries.

use std::collections::{BTreeMap, BTreeSet};

pub(super) const BLOCK: u64 = 4096;

/// The content of a trimmed block.
const TRIMMED: &[u8] = b"trimmed";

/// Content of one block: short for data (`[nsid, lba, version]`), 4 096 bytes for metadata.
pub(super) type Content = Vec<u8>;

#[derive(Clone, Debug, Default)]
pub(super) struct Device {
    durable: BTreeMap<u64, Content>,
    /// Writes that have completed but are not flushed, indexed by their completion number.
    volatile: BTreeMap<u64, (u64, Content)>,
    completed: u64,
    /// Every write is durable when it completes.
    write_through: bool,
    /// The number of trims received.
    pub(super) trims: u32,
    /// The number of blocks in the writes that the store has completed.
    pub(super) blocks_written: u64,
}

/// A seeded random generator that chooses which writes survive a power cut.
pub(super) struct Coin(pub(super) u64);

impl Coin {
    /// Returns the low bit of the high half of an xorshift64* value.
    pub(super) fn flip(&mut self) -> bool {
        self.next() >> 32 & 1 == 1
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

/// Returns a function that produces seeded coin flips.
pub(super) fn coin_of(seed: u64) -> impl FnMut() -> bool {
    let mut coin = Coin(seed | 1);
    move || coin.flip()
}

impl Device {
    /// Reads a block. A block that was never written returns empty content.
    pub(super) fn read(&self, block: u64) -> Content {
        let mut newest_first = self.volatile.values().rev();
        let newest = newest_first.find(|(b, _)| *b == block).map(|(_, c)| c);
        newest
            .or_else(|| self.durable.get(&block))
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn write(&mut self, block: u64, content: Content, durable: bool) {
        if durable || self.write_through {
            self.volatile.retain(|_, (b, _)| *b != block);
            self.durable.insert(block, content);
        } else {
            self.volatile.insert(self.completed, (block, content));
            self.completed += 1;
        }
    }

    /// Enables or disables the volatile cache. Disabling it makes its content durable.
    pub(super) fn set_cache(&mut self, volatile: bool) {
        self.write_through = !volatile;
        if self.write_through {
            self.flush(self.completed);
        }
    }

    /// Returns the number of cached writes that have ever completed, which a flush submitted now must cover.
    pub(super) fn completed(&self) -> u64 {
        self.completed
    }

    /// Counts the blocks that were written and have not been trimmed since.
    pub(super) fn held(&self, blocks: std::ops::Range<u64>) -> usize {
        blocks
            .filter(|b| !matches!(&*self.read(*b), [] | TRIMMED))
            .count()
    }

    /// Returns the number of writes that a power cut can lose.
    pub(super) fn unflushed(&self) -> usize {
        self.volatile.len()
    }

    /// Makes the first `count` completed writes durable.
    pub(super) fn flush(&mut self, count: u64) {
        let later = self.volatile.split_off(&count);
        let covered = std::mem::replace(&mut self.volatile, later);
        self.durable.extend(covered.into_values());
    }

    /// Simulates a power cut, in which any subset of the unflushed writes survives.
    pub(super) fn lose_power(
        &mut self,
        in_flight: Vec<(u64, Content)>,
        mut survives: impl FnMut() -> bool,
    ) {
        let volatile_blocks = std::mem::take(&mut self.volatile);
        for (block, content) in volatile_blocks.into_values().chain(in_flight) {
            if survives() {
                self.durable.insert(block, content);
            }
        }
    }

    /// Trims a range, which makes its content undefined. Blocks that were never written need no change.
    pub(super) fn discard(&mut self, first: u64, blocks: u64) {
        self.trims += 1;
        let range = first..first + blocks;
        let mut written: BTreeSet<u64> =
            self.durable.range(range.clone()).map(|(b, _)| *b).collect();
        let unflushed = self.volatile.values().map(|(b, _)| *b);
        written.extend(unflushed.filter(|b| range.contains(b)));
        for block in written {
            self.write(block, TRIMMED.to_vec(), false);
        }
    }

    pub(super) fn corrupt(&mut self, block: u64) {
        let content = self.durable.get_mut(&block).expect("something is there");
        content[100] ^= 0x40;
    }
}
