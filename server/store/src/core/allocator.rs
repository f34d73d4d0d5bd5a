//! The extent allocator. A bitmap of free extents is rebuilt from the extent maps when the store opens. Extents freed
//! by merges and deletions also go into a pool, from which they are reused first, without a trim or a search.

use crate::limits::{POOL_DIVISOR, POOL_EXTENTS_MAX};
use shardmap::store_reserve::RESERVE_DIVISOR;
use std::collections::BTreeSet;
use std::ops::Range;

#[derive(Debug)]
pub(super) struct Allocator {
    /// A set bit means that the extent is free.
    words: Vec<u64>,
    /// The free extents that are reused first.
    pool: BTreeSet<u32>,
    extents: u32,
    free: u32,
    cursor: u32,
}

/// A newly allocated extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Allocated {
    pub(super) extent: u32,
    /// The extent came from the pool.
    pub(super) recycled: bool,
}

impl Allocator {
    /// Creates an allocator in which all extents are free.
    pub(super) fn new(extents: u32) -> Self {
        let mut words = vec![u64::MAX; (extents as usize).div_ceil(64)];
        if !extents.is_multiple_of(64)
            && let Some(last) = words.last_mut()
        {
            *last = (1 << (extents % 64)) - 1;
        }
        Self {
            words,
            pool: BTreeSet::new(),
            extents,
            free: extents,
            cursor: 0,
        }
    }

    /// Grows the allocator to `extents` extents. The new extents are free.
    pub(super) fn grow(&mut self, extents: u32) {
        assert!(extents >= self.extents, "{} to {extents}", self.extents);
        let grown = Self::new(extents);
        let old = std::mem::replace(&mut self.words, grown.words);
        self.words[..old.len()].copy_from_slice(&old);
        // Set the bits of the new extents in the word that they share with old ones.
        let (index, bit) = (self.extents as usize / 64, self.extents % 64);
        if bit > 0 && extents > self.extents {
            let upto = (extents - self.extents).min(64 - bit);
            self.words[index] |= (u64::MAX >> (64 - upto)) << bit;
        }
        self.free += extents - self.extents;
        // Allocate from the new space next, because it is contiguous.
        self.cursor = self.extents % extents;
        self.extents = extents;
    }

    pub(super) const fn free(&self) -> u32 {
        self.free
    }

    /// Returns how many extents are kept for host writes to complete slices.
    pub(super) const fn reserve(&self) -> u32 {
        self.extents / RESERVE_DIVISOR
    }

    /// Returns the free extents that a resilver or restore may use.
    pub(super) const fn free_above_reserve(&self) -> u32 {
        self.free.saturating_sub(self.reserve())
    }

    /// Panics unless all extents but `held` are free, including those in the pool.
    pub(super) fn verify(&self, held: u32) {
        let free: u32 = self.words.iter().map(|word| word.count_ones()).sum();
        assert_eq!(self.free, free, "the number of free extents");
        assert_eq!(free + held, self.extents, "extents have leaked");
        assert!(self.pool.iter().all(|extent| self.is_free(*extent)));
    }

    pub(super) fn is_free(&self, extent: u32) -> bool {
        extent < self.extents && self.words[extent as usize / 64] >> (extent % 64) & 1 == 1
    }

    /// Returns whether the pool can take another extent.
    pub(super) fn pool_has_space(&self) -> bool {
        self.pool.len() < (self.extents / POOL_DIVISOR).min(POOL_EXTENTS_MAX) as usize
    }

    /// Allocates a specific extent. Returns false if it is not free or does not exist.
    pub(super) fn take(&mut self, extent: u32) -> bool {
        let (index, bit) = (extent as usize / 64, 1 << (extent % 64));
        let Some(word) = self.words.get_mut(index).filter(|word| **word & bit != 0) else {
            return false;
        };
        *word &= !bit;
        self.free -= 1;
        if !self.pool.is_empty() {
            self.pool.remove(&extent);
        }
        true
    }

    /// Allocates `wanted` if it is free, because adjacent extents allow larger device operations. Otherwise takes an
    /// extent from the pool, or else the next free one after the cursor.
    pub(super) fn allocate(&mut self, wanted: Option<u32>) -> Option<Allocated> {
        let wanted = wanted.filter(|extent| self.is_free(*extent));
        let extent = wanted.or_else(|| self.pool.first().copied());
        let extent = extent.or_else(|| self.next_free())?;
        let recycled = self.pool.contains(&extent);
        assert!(self.take(extent));
        Some(Allocated { extent, recycled })
    }

    /// Finds the next free extent at or after the cursor, and advances the cursor past it.
    fn next_free(&mut self) -> Option<u32> {
        if self.free == 0 {
            return None;
        }
        let count = self.words.len();
        let first = self.cursor as usize / 64;
        for step in 0..=count {
            let index = (first + step) % count;
            let mut word = self.words[index];
            if step == 0 {
                word &= u64::MAX << (self.cursor % 64);
            }
            if word != 0 {
                let bit = word.trailing_zeros();
                let extent = u32::try_from(index).expect("words of a u32 range") * 64 + bit;
                self.cursor = if extent + 1 == self.extents {
                    0
                } else {
                    extent + 1
                };
                return Some(extent);
            }
        }
        unreachable!("{} extents are counted free but none is found", self.free)
    }

    /// Allocates the last contiguous run of free extents below `upto`, at most `most` of them. Skips extents in the
    /// pool.
    pub(super) fn take_last(&mut self, mut upto: u32, most: u32) -> Range<u32> {
        while let Some(last) = self.last_free(upto).filter(|_| most > 0) {
            upto = last;
            if self.pool.contains(&last) {
                continue;
            }
            let is_wanted = |extent: u32| self.is_free(extent) && !self.pool.contains(&extent);
            let mut first = last;
            while first > 0 && last - first + 1 < most && is_wanted(first - 1) {
                first -= 1;
            }
            let taken = first..last + 1;
            taken.clone().for_each(|extent| assert!(self.take(extent)));
            return taken;
        }
        0..0
    }

    fn last_free(&self, mut upto: u32) -> Option<u32> {
        while let Some(last) = upto.checked_sub(1) {
            let (index, bit) = (last as usize / 64, last % 64);
            let word = self.words[index] << (63 - bit);
            if word != 0 {
                return Some(last - word.leading_zeros());
            }
            upto = last - bit;
        }
        None
    }

    pub(super) fn release(&mut self, extent: u32) {
        assert!(
            extent < self.extents && !self.is_free(extent),
            "extent {extent} freed twice"
        );
        self.words[extent as usize / 64] |= 1 << (extent % 64);
        self.free += 1;
    }

    /// Frees an extent and adds it to the pool, which must have space.
    pub(super) fn recycle(&mut self, extent: u32) {
        assert!(self.pool_has_space());
        self.release(extent);
        self.pool.insert(extent);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_extent_is_allocated_only_once(extents in 1u32..300, ops in prop::collection::vec(any::<(bool, bool, u32)>(), 0..600)) {
            let mut space = Allocator::new(extents);
            let (mut taken, mut pool) = (BTreeSet::new(), BTreeSet::new());
            for (give, again, n) in ops {
                if give {
                    if let Some(e) = taken.iter().nth(n as usize % extents as usize).copied() {
                        taken.remove(&e);
                        if again && space.pool_has_space() {
                            pool.insert(e);
                            space.recycle(e);
                        } else {
                            space.release(e);
                        }
                    }
                } else if let Some(got) = space.allocate(Some(n % (extents + 2))) {
                    prop_assert!(got.extent < extents && taken.insert(got.extent));
                    prop_assert_eq!(pool.remove(&got.extent), got.recycled);
                } else {
                    prop_assert_eq!(taken.len(), extents as usize);
                }
                prop_assert_eq!(space.free() as usize + taken.len(), extents as usize);
                prop_assert!(pool.len() <= (extents / POOL_DIVISOR) as usize);
            }
        }
    }

    #[test]
    fn a_growth_frees_exactly_the_new_extents() {
        for (before, after) in [(1, 2), (63, 64), (64, 65), (70, 700), (128, 128)] {
            let mut space = Allocator::new(before);
            let taken: Vec<_> = (0..before).map(|_| extent(&mut space, None)).collect();
            assert_eq!((space.free(), space.allocate(None)), (0, None));
            space.grow(after);
            assert_eq!(space.free(), after - before);
            let mut new: Vec<_> = (before..after)
                .map(|_| extent(&mut space, None).unwrap())
                .collect();
            new.sort_unstable();
            assert!(new.into_iter().eq(before..after), "{before} to {after}");
            assert_eq!((space.allocate(None), taken.len()), (None, before as usize));
        }
    }

    #[test]
    fn take_last_allocates_from_the_end_and_skips_the_pool() {
        let mut space = Allocator::new(640);
        for used in (3..70).chain(128..256) {
            assert!(space.take(used));
        }
        space.recycle(69);
        space.recycle(200);
        let (mut upto, mut taken) = (640, Vec::new());
        loop {
            let next = space.take_last(upto, 300);
            if next.is_empty() {
                break;
            }
            upto = next.start;
            taken.push(next);
        }
        assert_eq!(taken, [340..640, 256..340, 70..128, 0..3]);
        assert_eq!((space.free(), space.take_last(640, 0)), (2, 0..0));
    }

    fn extent(space: &mut Allocator, wanted: Option<u32>) -> Option<u32> {
        space.allocate(wanted).map(|got| got.extent)
    }

    #[test]
    fn sequential_allocation_is_contiguous() {
        let mut space = Allocator::new(200);
        let got: Vec<_> = (0..200)
            .map(|_| extent(&mut space, None).unwrap())
            .collect();
        assert!(got.iter().copied().eq(0..200));
        assert_eq!(space.allocate(None), None);
    }

    #[test]
    fn allocation_prefers_the_neighbour_then_the_pool_then_unused_space() {
        let mut space = Allocator::new(640);
        (0..100).for_each(|_| assert!(space.allocate(None).is_some()));
        (20..22).for_each(|e| space.recycle(e));
        assert_eq!(extent(&mut space, Some(100)), Some(100));
        let recycled = |extent| {
            Some(Allocated {
                extent,
                recycled: true,
            })
        };
        assert_eq!(space.allocate(Some(50)), recycled(20), "50 is not free");
        assert_eq!(space.allocate(None), recycled(21));
        assert_eq!(extent(&mut space, None), Some(101));
    }
}
