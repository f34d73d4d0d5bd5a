//! Applies the discards that the target of a resilver or catch-up has missed (rule Y6). They go before all data, because
//! a full target may need the space that they free. They are not read, so their cost does not follow their size.
//!
//! [`Todo::discarded`] is only a hint. Each copy asks the extent map of its source, under the same lock as a read.
//!
//! The numbered rules are in `docs/internals/replication-space.md`.

use super::{Content, CopyStage};
use crate::core::event::presence_of;
use crate::core::missed_blocks::Todo;
use crate::core::{CopyId, Position, Purpose, Replicator, Step};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};

/// The blocks of a window that hold data, as the two sides of a transfer have reported them.
#[derive(Debug, Default)]
pub(super) struct WindowData {
    pub(super) on_source: BlockSet,
    pub(super) on_target: BlockSet,
}

/// Extends a range to whole extents.
fn extents_of(range: BlockRange) -> BlockRange {
    let unit = u64::from(EXTENT_BLOCKS);
    let start = range.start().0 / unit * unit;
    let blocks = range.end().0.next_multiple_of(unit) - start;
    let blocks = Blocks(u32::try_from(blocks).expect("at most a window"));
    BlockRange::new(Lba(start), blocks).expect("never empty")
}

impl Todo {
    /// Adds the range of a write that the target has missed.
    pub(in crate::core) fn insert_write(&mut self, range: BlockRange, zeroes: bool) {
        self.blocks.insert(range);
        if zeroes {
            self.discarded.insert(range);
        } else if !self.discarded.is_empty() {
            self.discarded.remove(extents_of(range));
        }
    }

    /// Finds the discards in the plan for a window. Zeroes that share an extent with data free no space, and are copied
    /// with that data. A comparison is kept where neither side has data.
    pub(super) fn find_discards(&mut self, window: BlockRange, data: &WindowData) {
        let mut discarded = self.to_compare.clone();
        discarded.intersect(&data.on_target);
        discarded.merge(&self.blocks);
        for run in data.on_source.runs_in(window) {
            discarded.remove(extents_of(run));
        }
        self.to_compare.subtract(&discarded);
        self.blocks.merge(&discarded);
        self.discarded = discarded;
    }
}

impl Replicator {
    /// Asks a source whether the blocks of a copy are still without data.
    pub(super) fn check_zeroes(&mut self, id: CopyId, at: Position, step: &mut Step) {
        if self.layout.s3().has(at) {
            return self.copy_as_data(id, step); // the query would need the bucket too
        }
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        copy.stage = CopyStage::Reading(at);
        let what = presence_of(copy.range, Generation(0), copy.generation);
        let purpose = Purpose::CopyRead(id, copy.purpose);
        self.replicas
            .send_about(Some(copy.range), at, purpose, what, step);
    }

    /// Zeroes the blocks of a copy, up to the first one in which the source has data.
    pub(in crate::core) fn on_zeroes_checked(
        &mut self,
        id: CopyId,
        data: &BlockSet,
        step: &mut Step,
    ) {
        let Some(range) = self.copies.all.get(&id).map(|copy| copy.range) else {
            return;
        };
        let mut end = range.end();
        for run in data.runs_in(range) {
            end = end.min(run.start());
            self.todo_mut().discarded.remove(run);
        }
        let blocks = Blocks(u32::try_from(end.0 - range.start().0).expect("inside a copy"));
        let Some(zeroes) = BlockRange::new(range.start(), blocks) else {
            return self.end_copy(id, step);
        };
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        (copy.range, copy.stage) = (zeroes, CopyStage::Writing);
        self.write_targets(id, step);
    }

    /// Ends a copy of zeroes that cannot be checked. Its blocks are read later, like any others.
    pub(super) fn copy_as_data(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        assert_eq!(copy.content, Content::Zeroes);
        let range = copy.range;
        self.todo_mut().discarded.remove(range);
        self.end_copy(id, step);
    }
}
