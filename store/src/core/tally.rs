//! Counts the allocated space of each slice, in bounded steps.

use super::Core;
use super::survey::Spot;
use shardmap::units::{EXTENT_BYTES, Nsid};

/// The result of one counting step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The allocated bytes per slice. A slice that spans several steps appears in each with the bytes counted there.
    pub held: Vec<(Nsid, u64)>,
    /// The position at which to continue, or `None` at the end.
    pub next: Option<Spot>,
}

impl Core {
    /// Counts allocated space starting at `from`. Stops after about `looks` units of work, where each slice and each
    /// generation of a leaf counts as one.
    pub fn tally(&self, from: Spot, looks: usize) -> Tally {
        let mut tally = Tally::default();
        let mut looked_at = 0;
        for (nsid, slice) in self.slices.range(from.nsid..) {
            let start = Spot {
                nsid: *nsid,
                ..Spot::default()
            };
            let start = start.max(from);
            if looked_at >= looks {
                tally.next = Some(start);
                break;
            }
            looked_at += 1;
            let first = start.extent / u64::from(slice.leaf_extents());
            let first = u32::try_from(first).expect("the number of a leaf");
            let mut extents = 0;
            for (number, leaf) in slice.leaves.range(first..) {
                if looked_at > looks {
                    let extent = slice.extent_number(*number, 0);
                    tally.next = Some(Spot { extent, ..start });
                    break;
                }
                looked_at += leaf.layers().len().max(1);
                extents += u64::from(leaf.bound());
            }
            let bytes = extents * u64::from(EXTENT_BYTES);
            tally.held.push((Nsid(*nsid), bytes));
            if tally.next.is_some() {
                break;
            }
        }
        tally
    }
}
