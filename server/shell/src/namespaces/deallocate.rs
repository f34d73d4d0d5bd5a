//! Splits a host's NVMe Deallocate (discard) command into store requests of limited size.

use super::Slices;
use super::pending::{Group, Head, Pending};
use super::replies::refusal;
use nvmf::proto::controller::limits::DEALLOCATE_BLOCKS_MAX;
use nvmf::proto::status::Status;
use reactor::Driver;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use store::StoreOp;

/// The maximum number of store requests in flight for one Deallocate.
const PARTS_MAX: usize = 4;

impl Slices {
    pub(super) fn on_group_part(&mut self, group: u64, status: Status) {
        let parts = self
            .groups
            .get_mut(&group)
            .expect("a group lives until its last part");
        parts.under_way -= 1;
        if !status.is_success() {
            parts.worst = status;
            parts.ranges.clear();
        }
        if !parts.ranges.is_empty() {
            self.groups_due.insert(group);
        } else if parts.under_way == 0 {
            let (id, worst) = (parts.head.id, parts.worst);
            self.groups_due.remove(&group);
            self.groups.remove(&group);
            self.replies.push(refusal(id, worst));
        }
    }

    /// Submits further parts of deallocations, up to the limit. Returns true if any deallocation was due.
    pub(crate) fn deallocate(&mut self, io: &mut dyn Driver) -> bool {
        let due = std::mem::take(&mut self.groups_due);
        for group in &due {
            while let Some((head, range)) = self.next_part(*group) {
                let pending = Pending {
                    id: head.id,
                    vendor: None,
                    group: Some(*group),
                    completes: None,
                    reads: None,
                    estranged: false,
                };
                let op = StoreOp::Zero {
                    range,
                    deallocate: true,
                    fua: false,
                    generation: Generation(0),
                };
                self.begin(io, &head, op, pending);
            }
        }
        !due.is_empty()
    }

    fn next_part(&mut self, group: u64) -> Option<(Head, BlockRange)> {
        let parts = self.groups.get_mut(&group)?;
        if parts.under_way == PARTS_MAX {
            return None;
        }
        let whole = parts.ranges.pop()?;
        let part = whole.split_at_multiples(DEALLOCATE_BLOCKS_MAX).next()?;
        let left = whole.end().0 - part.end().0;
        let left = Blocks(u32::try_from(left).expect("less than the whole"));
        parts.ranges.extend(BlockRange::new(part.end(), left));
        parts.under_way += 1;
        Some((parts.head, part))
    }

    pub(super) fn begin_deallocate(&mut self, head: Head, ranges: &[(u64, u32)]) {
        let ranges = ranges.iter().rev();
        let ranges = ranges.filter_map(|(at, n)| BlockRange::new(Lba(*at), Blocks(*n)));
        let ranges: Vec<BlockRange> = ranges.collect();
        if ranges.is_empty() {
            self.replies.push(refusal(head.id, Status::SUCCESS));
            return;
        }
        let group = self.next_group;
        self.next_group += 1;
        let parts = Group {
            head,
            ranges,
            under_way: 0,
            worst: Status::SUCCESS,
        };
        self.groups.insert(group, parts);
        self.groups_due.insert(group);
    }
}
