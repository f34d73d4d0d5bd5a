//! Defines sets of 4 KiB blocks and of 4 MiB regions. They track which blocks are outdated on a replica (dirty), not
//! yet flushed, or present on a store, and which regions have a write-intent bit.
//!
//! Both are compressed bitmaps, so their size depends on how scattered the members are, not on the size of the volume.
//! Iteration is in ascending order, which keeps the cores deterministic.

use crate::units::{BlockRange, Blocks, Lba, REGION_BLOCKS, RegionIndex};
use roaring::{RoaringBitmap, RoaringTreemap};
use std::fmt;

#[derive(Clone, Default, PartialEq)]
pub struct BlockSet(RoaringTreemap);

impl fmt::Debug for BlockSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockSet({} blocks)", self.0.len())
    }
}

impl BlockSet {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn insert(&mut self, range: BlockRange) {
        match range.blocks().0 {
            // A range costs many times as much.
            1 => _ = self.0.insert(range.start().0),
            _ => _ = self.0.insert_range(range.start().0..range.end().0),
        }
    }

    pub fn remove(&mut self, range: BlockRange) {
        if !self.0.is_empty() {
            self.0.remove_range(range.start().0..range.end().0);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.0 |= &other.0;
    }

    pub fn remove_before(&mut self, end: Lba) {
        if end > Lba(0) {
            self.0.remove_range(0..end.0);
        }
    }

    pub fn first(&self) -> Option<Lba> {
        self.0.min().map(Lba)
    }

    pub fn subtract(&mut self, other: &Self) {
        self.0 -= &other.0;
    }

    pub fn intersect(&mut self, other: &Self) {
        self.0 &= &other.0;
    }

    /// Removes the blocks of the range from the set and returns those that were members.
    pub fn take(&mut self, range: BlockRange) -> Self {
        let (start, end) = (range.start().0, range.end().0);
        let mut iter = self.0.iter();
        iter.advance_to(start);
        let taken = iter.take_while(|block| *block < end).collect();
        self.0.remove_range(start..end);
        Self(taken)
    }

    /// Adds blocks that are numbered relative to `base`, which is how a store reports presence.
    pub fn insert_relative(&mut self, base: Lba, blocks: &RoaringBitmap) {
        let mut iter = blocks.iter();
        while let Some(run) = iter.next_range() {
            let (first, last) = (u64::from(*run.start()), u64::from(*run.end()));
            self.0.insert_range(base.0 + first..=base.0 + last);
        }
    }

    /// Adds every block of the region that lies below `size_blocks`.
    pub fn insert_region(&mut self, region: RegionIndex, size_blocks: u64) {
        let first = u64::from(region.0) * u64::from(REGION_BLOCKS);
        let end = (first + u64::from(REGION_BLOCKS)).min(size_blocks);
        if first < end {
            self.0.insert_range(first..end);
        }
    }

    pub fn intersects(&self, range: BlockRange) -> bool {
        !self.0.is_empty() && self.len_within(range) > 0
    }

    pub fn len_within(&self, range: BlockRange) -> u64 {
        self.0.range_cardinality(range.start().0..range.end().0)
    }

    pub fn contains_all(&self, range: BlockRange) -> bool {
        self.0.contains_range(range.start().0..range.end().0)
    }

    /// Returns the first run of consecutive members at or after `from`, limited to `blocks_max` blocks.
    pub fn first_run(&self, from: Lba, blocks_max: u32) -> Option<BlockRange> {
        assert!(blocks_max > 0);
        let mut iter = self.0.iter();
        iter.advance_to(from.0);
        let start = iter.next()?;
        let blocks = 1 + iter
            .take((blocks_max - 1) as usize)
            .zip(start + 1..)
            .take_while(|(b, n)| b == n)
            .count();
        BlockRange::new(
            Lba(start),
            Blocks(u32::try_from(blocks).expect("at most blocks_max")),
        )
    }

    /// Iterates over the runs of consecutive members in a range.
    pub fn runs_in(&self, range: BlockRange) -> impl Iterator<Item = BlockRange> + '_ {
        let run_from = move |from: Lba| {
            let left = u32::try_from(range.end().0 - from.0).expect("inside the range");
            let run = self.first_run(from, left.max(1))?;
            let blocks = run.end().0.min(range.end().0).checked_sub(run.start().0)?;
            BlockRange::new(run.start(), Blocks(u32::try_from(blocks).ok()?))
        };
        std::iter::successors(run_from(range.start()), move |run| run_from(run.end()))
    }

    /// Iterates over the regions that have members, in ascending order.
    pub fn regions(&self) -> impl Iterator<Item = RegionIndex> + '_ {
        let mut blocks = self.0.iter();
        std::iter::from_fn(move || {
            let region = blocks.next()? / u64::from(REGION_BLOCKS);
            blocks.advance_to((region + 1) * u64::from(REGION_BLOCKS));
            u32::try_from(region).ok().map(RegionIndex)
        })
    }

    pub fn len_blocks(&self) -> u64 {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Compresses runs of blocks. Worth calling once after building a large set.
    pub fn optimize(&mut self) {
        self.0.optimize();
    }
}

/// A set of write-intent regions of one volume.
#[derive(Clone, Default, PartialEq)]
pub struct RegionSet(RoaringBitmap);

impl fmt::Debug for RegionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.iter().take(16)).finish()
    }
}

impl From<RoaringBitmap> for RegionSet {
    fn from(regions: RoaringBitmap) -> Self {
        Self(regions)
    }
}

impl FromIterator<RegionIndex> for RegionSet {
    fn from_iter<T: IntoIterator<Item = RegionIndex>>(regions: T) -> Self {
        Self(regions.into_iter().map(|r| r.0).collect())
    }
}

impl RegionSet {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a region. Returns true if it was not already a member.
    pub fn insert(&mut self, region: RegionIndex) -> bool {
        self.0.insert(region.0)
    }

    /// Removes a region. Returns true if it was a member.
    pub fn remove(&mut self, region: RegionIndex) -> bool {
        self.0.remove(region.0)
    }

    pub fn contains(&self, region: RegionIndex) -> bool {
        self.0.contains(region.0)
    }

    pub fn merge(&mut self, other: &Self) {
        self.0 |= &other.0;
    }

    pub fn retain(&mut self, mut keep: impl FnMut(RegionIndex) -> bool) {
        self.0.retain(|r| keep(RegionIndex(r)));
    }

    /// Iterates over the members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = RegionIndex> + '_ {
        self.0.iter().map(RegionIndex)
    }

    /// Returns the lowest member.
    pub fn first(&self) -> Option<RegionIndex> {
        self.0.min().map(RegionIndex)
    }

    pub fn len_regions(&self) -> u64 {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Serializes the set in the portable roaring format, which is its wire format (`docs/internals/protocol.md`).
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.serialized_size());
        self.0
            .serialize_into(&mut bytes)
            .expect("writing to a vector cannot fail");
        bytes
    }

    /// Parses the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, BadBitmap> {
        RoaringBitmap::deserialize_from(bytes)
            .map(Self)
            .map_err(BadBitmap)
    }
}

/// A peer sent bytes that are not a valid bitmap.
#[derive(Debug, thiserror::Error)]
#[error("not a roaring bitmap")]
pub struct BadBitmap(#[source] pub std::io::Error);

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn range(start: u64, blocks: u32) -> BlockRange {
        BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
    }

    proptest! {
        #[test]
        fn a_block_set_behaves_like_a_btree_set_of_blocks(
            steps in proptest::collection::vec((any::<bool>(), 0u64..200, 1u32..20), 1..60),
            from in 0u64..220,
            blocks_max in 1u32..12,
        ) {
            let (mut set, mut model) = (BlockSet::new(), BTreeSet::new());
            for (add, start, blocks) in steps {
                let range = range(start + (1 << 33), blocks);
                let members = range.start().0..range.end().0;
                if add {
                    set.insert(range);
                    model.extend(members);
                } else {
                    set.remove(range);
                    members.for_each(|b| { model.remove(&b); });
                }
            }
            let from = from + (1 << 33);
            let expected = model.range(from..).next().map(|first| {
                let run = (*first..).take(blocks_max as usize).take_while(|b| model.contains(b));
                BlockRange::new(Lba(*first), Blocks(u32::try_from(run.count()).unwrap())).unwrap()
            });
            prop_assert_eq!(set.first_run(Lba(from), blocks_max), expected);
            prop_assert_eq!(set.len_blocks(), model.len() as u64);
            let probe = range(from, blocks_max);
            let hit = model.range(probe.start().0..probe.end().0).next().is_some();
            prop_assert_eq!(set.intersects(probe), hit);
            let all = (probe.start().0..probe.end().0).all(|b| model.contains(&b));
            prop_assert_eq!(set.contains_all(probe), all);
        }
    }

    #[test]
    fn the_last_region_is_truncated_at_the_end_of_the_volume() {
        let mut set = BlockSet::new();
        set.insert_region(RegionIndex(1), 1030);
        assert_eq!(set.first_run(Lba(0), 100), Some(range(1024, 6)));
        set.insert_region(RegionIndex(2), 1030);
        assert_eq!(set.len_blocks(), 6);
    }

    #[test]
    fn regions_survive_serialization_and_garbage_is_rejected() {
        let set: RegionSet = [3, 9, 4096].map(RegionIndex).into_iter().collect();
        assert_eq!(RegionSet::from_bytes(&set.to_bytes()).unwrap(), set);
        assert!(RegionSet::from_bytes(b"nonsense").is_err());
    }

    #[test]
    fn relative_presence_is_offset_by_its_base() {
        let mut set = BlockSet::new();
        set.insert_relative(Lba(1 << 32), &RoaringBitmap::from_iter([0, 1, 2, 70_000]));
        assert_eq!(set.first_run(Lba(0), 32), Some(range(1 << 32, 3)));
        assert_eq!(
            set.first_run(Lba((1 << 32) + 3), 32),
            Some(range((1 << 32) + 70_000, 1))
        );
    }
}
