//! Counts the space that each slice (a store's part of a volume) has allocated, for usage reports. The count runs in
//! bounded steps, so that it does not delay IO.

use super::Core;
use super::data_cursor::Cursor;
use shardmap::units::{EXTENT_BYTES, Nsid};

/// The result of one counting step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceUsage {
    /// The allocated bytes per slice. A slice that spans several steps appears in each with the bytes counted there.
    pub allocated_bytes: Vec<(Nsid, u64)>,
    /// The position at which to continue, or `None` at the end.
    pub next: Option<Cursor>,
}

impl Core {
    /// Counts allocated space starting at `from`. Stops after about `budget` units of work, where each slice and each
    /// generation of a leaf counts as one.
    pub fn slice_usage(&self, from: Cursor, budget: usize) -> SliceUsage {
        let mut usage = SliceUsage::default();
        let mut visited = 0;
        for (nsid, slice) in self.slices.range(from.nsid..) {
            let start = Cursor {
                nsid: *nsid,
                ..Cursor::default()
            };
            let start = start.max(from);
            if visited >= budget {
                usage.next = Some(start);
                break;
            }
            visited += 1;
            let first = start.extent / u64::from(slice.leaf_extents());
            let first = u32::try_from(first).expect("the number of a leaf");
            let mut extents = 0;
            for (number, leaf) in slice.leaves.range(first..) {
                if visited > budget {
                    let extent = slice.extent_number(*number, 0);
                    usage.next = Some(Cursor { extent, ..start });
                    break;
                }
                visited += leaf.generation_counts().len().max(1);
                extents += u64::from(leaf.allocated());
            }
            let bytes = extents * u64::from(EXTENT_BYTES);
            usage.allocated_bytes.push((Nsid(*nsid), bytes));
            if usage.next.is_some() {
                break;
            }
        }
        usage
    }
}
