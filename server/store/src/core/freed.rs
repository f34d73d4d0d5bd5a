//! Iterates over the physical extents that are freed when a slice is deleted or a deleted snapshot is merged. A slice
//! can have many millions of extents, so they are enumerated lazily.

use super::leaf::Leaf;
use std::collections::BTreeMap;

/// Extents that are being freed. A deleted slice can have many millions, so they are enumerated lazily, one leaf at a
/// time.
#[derive(Debug, Default)]
pub(super) struct Freed {
    extents: std::vec::IntoIter<u32>,
    leaves: BTreeMap<u32, Leaf>,
}

impl Freed {
    pub(super) fn is_empty(&self) -> bool {
        self.extents.len() == 0 && self.leaves.is_empty()
    }

    /// Iterates over the extents without removing them.
    pub(super) fn remaining(&self) -> impl Iterator<Item = u32> + '_ {
        let later = self.leaves.values().flat_map(Leaf::physical);
        self.extents.as_slice().iter().copied().chain(later)
    }
}

impl From<Vec<u32>> for Freed {
    fn from(extents: Vec<u32>) -> Self {
        Self {
            extents: extents.into_iter(),
            leaves: BTreeMap::new(),
        }
    }
}

impl From<BTreeMap<u32, Leaf>> for Freed {
    fn from(leaves: BTreeMap<u32, Leaf>) -> Self {
        Self {
            extents: Vec::new().into_iter(),
            leaves,
        }
    }
}

impl Iterator for Freed {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        loop {
            if let Some(extent) = self.extents.next() {
                return Some(extent);
            }
            let extents: Vec<u32> = self.leaves.pop_first()?.1.physical().collect();
            self.extents = extents.into_iter();
        }
    }
}
