//! Counts the space that each slice (a store's part of a volume) has allocated, for usage reports. The count runs in
//! bounded steps, so that it does not delay IO.

use super::Core;
use super::data_cursor::Cursor;
use shardmap::units::{EXTENT_BYTES, Nsid};

/// The result of one counting step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceUsage {
    /// The allocated bytes per slice.
    pub allocated_bytes: Vec<(Nsid, u64)>,
    /// The position at which to continue, or `None` at the end.
    pub next: Option<Cursor>,
}

impl Core {
    /// Reports the allocated space of at most `budget` slices, starting at `from`.
    pub fn slice_usage(&self, from: Cursor, budget: usize) -> SliceUsage {
        let mut slices = self.slices.range(from.nsid..);
        let counted = slices.by_ref().take(budget);
        let bytes = |extents: u64| extents * u64::from(EXTENT_BYTES);
        let allocated_bytes = counted.map(|(nsid, slice)| (Nsid(*nsid), bytes(slice.allocated)));
        SliceUsage {
            allocated_bytes: allocated_bytes.collect(),
            next: slices.next().map(|(&nsid, _)| Cursor {
                nsid,
                ..Cursor::default()
            }),
        }
    }
}
