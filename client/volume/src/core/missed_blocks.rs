//! Tracks the blocks that a store missed while it was out of sync, which a resilver must compare or copy.

use super::layout::Layout;
use super::members::Position;
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::units::{BlockRange, Generation, Incarnation, Lba};

/// The blocks that a target may still need.
#[derive(Debug, Default)]
pub(super) struct Todo {
    /// Blocks to copy, because the target lacks them or has missed a write.
    pub(super) blocks: BlockSet,
    /// Blocks that the target may have already. They are copied only if their digests differ.
    pub(super) to_compare: BlockSet,
    /// The part of `blocks` in which the sources probably have no data.
    pub(super) discarded: BlockSet,
}

impl Todo {
    /// Plans the blocks that may differ, as far as they belong in slot `at`. Where they fill half a region, they
    /// probably stand for a write-intent bit and are compared. Scattered blocks are cheaper to copy.
    fn of_uncertain(at: Position, mut blocks: BlockSet, layout: &Layout) -> Self {
        layout.clip(&mut blocks);
        let (mut foreign, mut to_compare) = (BlockSet::new(), BlockSet::new());
        for range in blocks.regions().filter_map(|r| layout.region_range(r)) {
            if !layout.replica_set(range).has(at) {
                foreign.insert(range);
            } else if 2 * blocks.len_within(range) >= range.blocks().0.into() {
                to_compare.insert(range);
            }
        }
        to_compare.intersect(&blocks);
        blocks.subtract(&foreign);
        blocks.subtract(&to_compare);
        Self {
            blocks,
            to_compare,
            discarded: BlockSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.to_compare.is_empty()
    }

    pub(super) fn first(&self) -> Option<Lba> {
        let firsts = [self.blocks.first(), self.to_compare.first()];
        firsts.into_iter().flatten().min()
    }

    pub(super) fn len_blocks(&self) -> u64 {
        self.blocks.len_blocks() + self.to_compare.len_blocks()
    }

    pub(super) fn intersects(&self, range: BlockRange) -> bool {
        self.blocks.intersects(range) || self.to_compare.intersects(range)
    }

    pub(super) fn remove(&mut self, range: BlockRange) {
        self.blocks.remove(range);
        self.to_compare.remove(range);
        self.discarded.remove(range);
    }

    /// Removes and returns the blocks of a range.
    pub(super) fn take(&mut self, range: BlockRange) -> Self {
        Self {
            blocks: self.blocks.take(range),
            to_compare: self.to_compare.take(range),
            discarded: self.discarded.take(range),
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.blocks.merge(&other.blocks);
        self.to_compare.merge(&other.to_compare);
        self.discarded.merge(&other.discarded);
    }

    pub(super) fn subtract(&mut self, blocks: &BlockSet) {
        self.blocks.subtract(blocks);
        self.to_compare.subtract(blocks);
        self.discarded.subtract(blocks);
    }

    pub(super) fn optimize(&mut self) {
        self.blocks.optimize();
        self.to_compare.optimize();
        self.discarded.optimize();
    }
}

#[derive(Debug, Default)]
pub(super) struct Missed {
    /// The blocks of the head that the store needs (the fine-grained dirty bitmap).
    pub(super) todo: Todo,
    /// The missed blocks about which the resilver has yet to hear from the stores. Blocks that neither holds are dropped.
    pub(super) undecided: Todo,
    /// The host's writes for which the store had no space during the running resilver. They return to `todo` when that
    /// attempt ends, which it does without a join (rule Y6).
    pub(super) refused: BlockSet,
    /// Whether `todo` is complete, because this client saw the store leave or has planned its resilver.
    pub(super) is_known: bool,
    /// `todo` was filled from the stores' records, so blocks leave it when the store turns out to have them.
    pub(super) is_from_bits: bool,
    /// The blocks of `todo` that were unflushed when the store restarted. It may have kept them.
    pub(super) maybe_kept: BlockSet,
    /// The store's incarnation when its resilver was planned, if that plan came from a scan of the present blocks.
    pub(super) planned_for: Option<Incarnation>,
    /// Regions whose write-intent bits the store must set before it joins (rule T11). Its slice is not incomplete, so
    /// it sets no bit itself when zeroes are copied to blocks that it never had.
    pub(super) unmarked: RegionSet,
    /// The snapshots up to this one are correct on the store although its slice is incomplete. Valid only for this
    /// incarnation.
    pub(super) caught_up: Option<(Incarnation, Generation)>,
    /// The number of snapshot blocks copied to the store since it was last in sync.
    pub(super) snapshot_blocks: u64,
}

impl Missed {
    /// Records that the store is in sync. From now on this client sees every write that the store misses.
    pub(super) fn start_tracking(&mut self) {
        (self.is_known, self.is_from_bits, self.planned_for) = (true, false, None);
        self.unmarked.clear();
        self.maybe_kept.clear();
    }

    /// Records that the store has received this range.
    pub(super) fn received(&mut self, range: BlockRange) {
        self.todo.remove(range);
        self.undecided.remove(range);
    }

    /// Handles a store that has lost its cache. Blocks that were found equal may have been only there, so the next
    /// resilver starts from the write-intent bits again. Model: `FRecompare`.
    pub(super) fn on_cache_lost(&mut self, unflushed: &BlockSet) {
        self.todo.blocks.merge(unflushed);
        self.maybe_kept.merge(unflushed);
        self.is_known &= !self.is_from_bits;
    }

    /// Records that the store in slot `at` may differ in these blocks.
    pub(super) fn insert_changed(&mut self, at: Position, blocks: BlockSet, layout: &Layout) {
        self.is_from_bits = true;
        self.todo.merge(&Todo::of_uncertain(at, blocks, layout));
    }

    /// Records settled blocks, which the store has unless its crash was a revert (rule Z3).
    pub(super) fn insert_uncovered(&mut self, mut blocks: BlockSet) {
        blocks.subtract(&self.todo.blocks);
        self.maybe_kept.merge(&blocks);
        self.todo.to_compare.merge(&blocks);
    }

    /// Records that the store in slot `at` has crashed, and may have these blocks without their checksums.
    pub(super) fn insert_doubtful(&mut self, at: Position, mut blocks: BlockSet, layout: &Layout) {
        blocks.subtract(&self.todo.blocks);
        self.maybe_kept.merge(&blocks);
        self.todo.merge(&Todo::of_uncertain(at, blocks, layout));
    }
}
