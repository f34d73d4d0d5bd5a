//! The checksum blocks that are in memory, and the choice of the block to evict (the second-chance algorithm). Lookups
//! and evictions take constant time, whatever the size of the cache.

use crate::core::format::checksums::Checksums as Values;
use crate::limits::{CHECKSUM_EVICTION_STEPS_MAX, CHECKSUM_WRITES_MAX};
use std::collections::VecDeque;

/// The number of consecutive checksum blocks that share one allocation of the lookup table.
const GROUP_BLOCKS: usize = 512;

type Group = [Option<Box<Resident>>; GROUP_BLOCKS];

#[derive(Debug)]
pub(super) struct Resident {
    pub(super) values: Box<Values>,
    /// The cache's clock at the last change of this block. Equal versions mean equal content.
    pub(super) version: u64,
    /// The version that was last written to the device, where it may still be in the volatile cache.
    pub(super) written: u64,
    pub(super) writing: Option<u64>,
    /// A valid block was read from the device or written to it.
    pub(super) is_stored: bool,
    /// Every attempt to read the block has failed, so its checksums were loaded as unknown.
    pub(super) was_unreadable: bool,
    /// The number of device operations that need this block to stay in memory.
    pub(super) pins: u32,
    /// The block was used since it was loaded or last considered for eviction.
    pub(super) used: bool,
}

impl Resident {
    pub(super) const fn is_clean(&self) -> bool {
        self.version == self.written
    }
}

/// Each block in `table` is either in `order` or in `evicting`.
#[derive(Debug, Default)]
pub(super) struct ResidentBlocks {
    /// The blocks by number. A group is allocated when its first block is loaded.
    table: Vec<Option<Box<Group>>>,
    /// The candidates for eviction, beginning with the next one.
    order: VecDeque<u32>,
    /// Dirty blocks that were chosen for eviction and must be written first.
    evicting: Vec<u32>,
}

const fn position(block: u32) -> (usize, usize) {
    (block as usize / GROUP_BLOCKS, block as usize % GROUP_BLOCKS)
}

impl ResidentBlocks {
    pub(super) fn len(&self) -> usize {
        self.order.len() + self.evicting.len()
    }

    #[cfg(test)]
    fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.order.iter().chain(&self.evicting).copied()
    }

    pub(super) fn get(&self, block: u32) -> Option<&Resident> {
        let (group, index) = position(block);
        self.table.get(group)?.as_ref()?[index].as_deref()
    }

    pub(super) fn get_mut(&mut self, block: u32) -> Option<&mut Resident> {
        let (group, index) = position(block);
        self.table.get_mut(group)?.as_mut()?[index].as_deref_mut()
    }

    fn entry(&mut self, block: u32) -> &mut Option<Box<Resident>> {
        let (group, index) = position(block);
        if self.table.len() <= group {
            self.table.resize_with(group + 1, || None);
        }
        let empty = || Box::new([const { None }; GROUP_BLOCKS]);
        &mut self.table[group].get_or_insert_with(empty)[index]
    }

    pub(super) fn insert(&mut self, block: u32, resident: Resident) {
        let before = self.entry(block).replace(Box::new(resident));
        assert!(before.is_none(), "checksum block {block} was loaded twice");
        self.order.push_back(block);
    }

    /// Removes a block that could not be read, unless it is in use or has changed since. The disk may have recovered.
    pub(super) fn remove_if_unreadable(&mut self, block: u32) {
        let is_obsolete = |r: &Resident| r.was_unreadable && r.version == 0 && r.pins == 0;
        if self.get(block).is_some_and(is_obsolete) {
            *self.entry(block) = None;
            let at = self.order.iter().rposition(|b| *b == block);
            self.order.remove(at.expect("clean blocks are candidates"));
        }
    }

    /// Tries to evict one block, and returns whether it did. If not, the blocks that it examined are in use or wait to
    /// be written ([`Self::next_to_write`]), so a later completion leads to another attempt.
    pub(super) fn evict_one(&mut self) -> bool {
        // Only the first half of the steps spares recently used blocks, which bounds the search if all of them are.
        let sparing = self.order.len().min(CHECKSUM_EVICTION_STEPS_MAX / 2);
        for step in 0..2 * sparing {
            let Some(block) = self.order.pop_front() else {
                break;
            };
            let resident = self.get_mut(block).expect("listed blocks are resident");
            let busy = resident.pins > 0 || resident.writing.is_some();
            if busy || std::mem::take(&mut resident.used) && step < sparing {
                self.order.push_back(block);
            } else if resident.is_clean() {
                *self.entry(block) = None;
                return true;
            } else if self.evicting.len() < 2 * CHECKSUM_WRITES_MAX {
                self.evicting.push(block);
            } else {
                self.order.push_front(block);
                break;
            }
        }
        false
    }

    /// Returns a block whose eviction waits for a write that has not begun.
    pub(super) fn next_to_write(&self) -> Option<u32> {
        let idle = |block: &u32| self.get(*block).is_some_and(|r| r.writing.is_none());
        self.evicting.iter().copied().find(idle)
    }

    /// Makes a block that has been written the next candidate, if its eviction was waiting for that.
    pub(super) fn on_written(&mut self, block: u32) {
        if let Some(at) = self.evicting.iter().position(|b| *b == block) {
            self.evicting.remove(at);
            self.order.push_front(block);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::core::format::checksums::CHECKSUMS;

    /// Returns clean blocks with these numbers.
    fn blocks(numbers: impl Iterator<Item = u32>, used: bool) -> ResidentBlocks {
        let mut blocks = ResidentBlocks::default();
        for number in numbers {
            let resident = Resident {
                values: Box::new([0; CHECKSUMS]),
                version: 0,
                written: 0,
                writing: None,
                is_stored: false,
                was_unreadable: false,
                pins: 0,
                used,
            };
            blocks.insert(number, resident);
        }
        blocks
    }

    #[test]
    fn an_eviction_examines_a_bounded_number_of_blocks() {
        let mut blocks = blocks(0..1000, true);
        assert!(blocks.evict_one());
        let untouched = blocks.numbers().filter(|b| blocks.get(*b).unwrap().used);
        assert!(untouched.count() >= 1000 - CHECKSUM_EVICTION_STEPS_MAX);
    }

    #[test]
    fn pinned_and_recently_used_blocks_stay() {
        let mut blocks = blocks([7, 600, 5_000_000].into_iter(), false);
        blocks.get_mut(7).unwrap().pins = 1;
        blocks.get_mut(600).unwrap().used = true;
        assert!(blocks.evict_one());
        assert!(blocks.get(5_000_000).is_none() && blocks.get(600).is_some());
        assert!(blocks.evict_one() && !blocks.evict_one());
        assert!(blocks.numbers().eq([7]));
    }
}
