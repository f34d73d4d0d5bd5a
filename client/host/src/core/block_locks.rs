//! Orders the writes of a volume with 512-byte sectors (rule W7).
//!
//! A partial write reads its block, changes some sectors and writes the block back. That would undo any other write
//! to the block in between. So a partial write waits for earlier overlapping writes, and later ones wait for it.
//! Writes of whole blocks do not wait for each other here; the volume's range lock orders those.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use shardmap::canary::{Mechanism, enabled};
use shardmap::units::BlockRange;
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug)]
struct Entry {
    write: u64,
    blocks: BlockRange,
    is_partial: bool,
    /// The number of earlier entries that conflict with this one. Zero means that it may proceed.
    blockers: usize,
}

impl Entry {
    fn conflicts(&self, other: &Self) -> bool {
        (self.is_partial || other.is_partial)
            && self.blocks.overlaps(other.blocks)
            && enabled(Mechanism::RmwLock)
    }
}

/// All writes in flight or waiting, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct BlockLocks {
    entries: VecDeque<Entry>,
    /// While there is no partial write nothing can conflict, and no entry is examined.
    partial_count: usize,
}

impl BlockLocks {
    /// Queues a write. Returns true if it may proceed at once; otherwise a later [`Self::release`] names it.
    pub(crate) fn acquire(&mut self, write: u64, blocks: BlockRange, is_partial: bool) -> bool {
        let mut entry = Entry {
            write,
            blocks,
            is_partial,
            blockers: 0,
        };
        self.partial_count += usize::from(is_partial);
        if self.partial_count > 0 {
            entry.blockers = self.entries.iter().filter(|e| e.conflicts(&entry)).count();
        }
        self.entries.push_back(entry);
        entry.blockers == 0
    }

    /// Ends a write, and calls `granted` for each write that may proceed now.
    pub(crate) fn release(&mut self, write: u64, mut granted: impl FnMut(u64)) {
        let at = self.entries.iter().position(|e| e.write == write);
        let at = at.expect("a write releases what it acquired");
        let ended = self.entries.remove(at).expect("found above");
        if self.partial_count > 0 {
            for later in self.entries.range_mut(at..).filter(|e| e.conflicts(&ended)) {
                later.blockers -= 1;
                if later.blockers == 0 {
                    granted(later.write);
                }
            }
        }
        self.partial_count -= usize::from(ended.is_partial);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Blocks, Lba};

    fn blocks(first: u64, count: u32) -> BlockRange {
        BlockRange::new(Lba(first), Blocks(count)).unwrap()
    }

    fn release(locks: &mut BlockLocks, write: u64) -> Vec<u64> {
        let mut granted = Vec::new();
        locks.release(write, |write| granted.push(write));
        granted
    }

    #[test]
    fn a_partial_write_waits_for_overlapping_writes_and_excludes_later_ones() {
        let mut locks = BlockLocks::default();
        assert!(locks.acquire(1, blocks(0, 4), false));
        assert!(locks.acquire(2, blocks(2, 1), false));
        assert!(!locks.acquire(3, blocks(2, 1), true));
        assert!(!locks.acquire(4, blocks(2, 1), true));
        assert!(!locks.acquire(5, blocks(1, 2), false));
        assert!(locks.acquire(6, blocks(4, 1), true), "another block");
        assert!(release(&mut locks, 2).is_empty());
        assert_eq!(release(&mut locks, 1), [3]);
        assert_eq!(release(&mut locks, 3), [4]);
        assert_eq!(release(&mut locks, 4), [5]);
    }
}
