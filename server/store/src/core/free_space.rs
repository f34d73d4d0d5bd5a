//! Decides whether the store can allocate. Clients and metad both act on this one answer.

use super::Core;
use slice::StoreSpace;

/// The number of extents that a write can touch. Each may also need a metadata page.
const WRITE_EXTENTS_MAX: u64 = 3;

impl Core {
    /// Extents that are being freed count as free, because a write waits for them.
    pub(super) fn space_left(&self) -> StoreSpace {
        let extents = u64::from(self.space.free()) + self.not_yet_free();
        let pages = self.pages.free_for_leaves() as u64;
        if extents.min(pages) < WRITE_EXTENTS_MAX {
            StoreSpace::Full
        } else if extents <= u64::from(self.space.reserve()) {
            StoreSpace::Low
        } else {
            StoreSpace::Ample
        }
    }
}
