//! Tracks the IO in flight on each physical extent, so that checksum verification can detect concurrent writes.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Busy {
    pub(super) ios: u32,
    /// The number of writes in flight, per block.
    pub(super) writing: [u16; 16],
    /// Blocks that had concurrent writes, so that it is unknown which write came last.
    pub(super) met: u16,
    /// The time at which the last write finished, per block.
    pub(super) ended: [u64; 16],
}

/// The extents with IO in flight. The entries are large, and a B-tree would move several of them on each request, so
/// the tree holds only indexes into a table.
#[derive(Debug, Default)]
pub(super) struct BusyExtents {
    places: BTreeMap<u32, usize>,
    table: Vec<Busy>,
    free: Vec<usize>,
}

impl BusyExtents {
    /// Records the start of a device operation on an extent.
    pub(super) fn enter(&mut self, extent: u32) {
        let place = *self.places.entry(extent).or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.table.push(Busy::default());
                self.table.len() - 1
            })
        });
        self.table[place].ios += 1;
    }

    /// Records the end of a device operation on an extent.
    pub(super) fn leave(&mut self, extent: u32) {
        let place = self.places[&extent];
        self.table[place].ios -= 1;
        if self.table[place].ios == 0 {
            self.table[place] = Busy::default();
            self.places.remove(&extent);
            self.free.push(place);
        }
    }

    /// Returns the state of an extent that has IO in flight.
    pub(super) fn at(&self, extent: u32) -> &Busy {
        &self.table[self.places[&extent]]
    }

    /// Returns the mutable state of an extent that has IO in flight.
    pub(super) fn at_mut(&mut self, extent: u32) -> &mut Busy {
        &mut self.table[self.places[&extent]]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }
}
