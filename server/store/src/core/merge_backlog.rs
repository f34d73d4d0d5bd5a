//! Tracks the work that remains to reclaim the space of a slice's deleted snapshots (see `merge.rs`): the leaves of the
//! extent map that may still need merging, and the extents whose blocks could not be copied and await a retry.

use std::collections::{BTreeMap, BTreeSet};

/// Why a cell could not be moved, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CopyFailure {
    /// It has bad blocks, and their stored checksums would mark their copies as bad too.
    Damaged,
    /// The device has failed, or nothing would mark the copy of a bad block.
    Uncopyable,
    /// A salvage has failed too.
    Unsalvageable,
}

#[derive(Debug, Default)]
pub(super) struct Merging {
    /// Leaves in which a generation may own more than one cell of an extent.
    pub(super) leaves: BTreeSet<u32>,
    /// Leaves of an S3 slice whose offloaded cells have not been freed yet.
    pub(super) offloaded: BTreeSet<u32>,
    /// Extents, as (leaf, index), whose copy has failed since the store was opened, with the source and target
    /// generations. A different pair of generations may be mergeable without those blocks.
    pub(super) failed: BTreeMap<(u32, u16), (u32, u32)>,
    /// Extents, as (leaf, index), whose backward copy has failed, and which are therefore merged forward.
    pub(super) failed_backward: BTreeSet<(u32, u16)>,
    /// Extents, as (leaf, index), with a cell whose relocation has failed.
    pub(super) unmovable: BTreeMap<(u32, u16), CopyFailure>,
    /// Leaves whose merge needs a free extent to unpack a cell.
    pub(super) starved: BTreeSet<u32>,
}

impl Merging {
    pub(super) fn is_done(&self) -> bool {
        self.leaves.is_empty() && self.offloaded.is_empty()
    }

    /// Forgets a leaf that no longer exists.
    pub(super) fn forget_leaf(&mut self, leaf: u32) {
        self.leaves.remove(&leaf);
        self.starved.remove(&leaf);
        self.unmovable.retain(|(number, _), _| *number != leaf);
        self.failed.retain(|(number, _), _| *number != leaf);
        self.failed_backward.retain(|(number, _)| *number != leaf);
    }

    /// Records that an extent has changed. It may now hide inherited blocks, including those that could not be copied.
    pub(super) fn changed(&mut self, leaf: u32, index: u16) {
        self.leaves.insert(leaf);
        self.failed.remove(&(leaf, index));
        self.unmovable.remove(&(leaf, index));
    }

    /// Schedules another attempt for an extent whose copy failed, because its blocks may have been repaired. Returns
    /// false if no copy had failed there.
    pub(super) fn retry_extent(&mut self, leaf: u32, index: u16) -> bool {
        let failed = self.failed.remove(&(leaf, index)).is_some()
            | self.unmovable.remove(&(leaf, index)).is_some();
        self.failed_backward.remove(&(leaf, index));
        if failed {
            self.leaves.insert(leaf);
        }
        failed
    }

    /// Schedules another attempt for all failed copies, since the errors may have been transient. Called when a
    /// snapshot is deleted.
    pub(super) fn retry_all(&mut self) {
        self.failed_backward.clear();
        let failed = std::mem::take(&mut self.failed).into_keys();
        let failed = failed.chain(std::mem::take(&mut self.unmovable).into_keys());
        self.leaves.extend(failed.map(|(leaf, _)| leaf));
    }
}
