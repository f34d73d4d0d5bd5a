//! Tracks the blocks that a store missed while it was out of sync, which a resilver must copy.

use super::layout::Layout;
use super::members::Position;
use super::repair::resume::Todo;
use shardmap::dirty::RegionSet;
use shardmap::units::{Generation, Incarnation, RegionIndex};

#[derive(Debug, Default)]
pub(super) struct Missed {
    /// The blocks of the head that the store needs (the fine-grained dirty bitmap).
    pub(super) todo: Todo,
    /// Whether `todo` is complete, because this client saw the store leave or has planned its resilver.
    pub(super) is_known: bool,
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
        (self.is_known, self.planned_for) = (true, None);
        self.unmarked.clear();
    }

    /// Records as missed all blocks of these regions that belong on the store in slot `at`.
    pub(super) fn insert_regions(&mut self, at: Position, regions: &RegionSet, layout: &Layout) {
        let should_hold = |r: &RegionIndex| layout.replica_set_of_region(*r).has(at);
        for region in regions.iter().filter(should_hold) {
            self.todo
                .blocks
                .insert_region(region, layout.map().size_blocks);
        }
    }
}
