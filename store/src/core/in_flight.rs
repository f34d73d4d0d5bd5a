//! Tracks the IO in flight on each physical extent, so that checksum verification can detect concurrent writes.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct InFlight {
    pub(super) ios: u32,
    /// The number of writes in flight, per block.
    pub(super) writing: [u16; 16],
    /// Blocks that had concurrent writes, so that it is unknown which write came last.
    pub(super) overlapped: u16,
    /// The time at which the last write finished, per block.
    pub(super) ended: [u64; 16],
}

/// The extents with IO in flight. The entries are large, and a B-tree would move several of them on each request, so
/// the tree holds only indexes into a table.
#[derive(Debug, Default)]
pub(super) struct InFlightExtents {
    indexes: BTreeMap<u32, usize>,
    table: Vec<InFlight>,
    free: Vec<usize>,
}

impl InFlightExtents {
    /// Records the start of a device operation on an extent.
    pub(super) fn enter(&mut self, extent: u32) {
        let index = *self.indexes.entry(extent).or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.table.push(InFlight::default());
                self.table.len() - 1
            })
        });
        self.table[index].ios += 1;
    }

    /// Records the end of a device operation on an extent.
    pub(super) fn leave(&mut self, extent: u32) {
        let index = self.indexes[&extent];
        self.table[index].ios -= 1;
        if self.table[index].ios == 0 {
            self.table[index] = InFlight::default();
            self.indexes.remove(&extent);
            self.free.push(index);
        }
    }

    /// Returns the state of an extent that has IO in flight.
    pub(super) fn at(&self, extent: u32) -> &InFlight {
        &self.table[self.indexes[&extent]]
    }

    /// Returns the mutable state of an extent that has IO in flight.
    pub(super) fn at_mut(&mut self, extent: u32) -> &mut InFlight {
        &mut self.table[self.indexes[&extent]]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }
}
