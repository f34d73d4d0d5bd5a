//! Splits a host's NVMe Deallocate (discard) command into store requests of limited size.

use super::Slices;
use super::pending::{CommandHeader, Deallocation, Pending};
use super::replies::status_reply;
use nvmf::proto::controller::limits::DEALLOCATE_BLOCKS_MAX;
use nvmf::proto::status::Status;
use reactor::Driver;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use store::StoreOp;

/// The maximum number of store requests in flight for one Deallocate.
const PARTS_MAX: usize = 4;

impl Slices {
    pub(super) fn on_deallocation_part(&mut self, deallocation: u64, status: Status) {
        let parts = self
            .deallocations
            .get_mut(&deallocation)
            .expect("a group lives until its last part");
        parts.in_flight -= 1;
        if !status.is_success() {
            parts.worst = status;
            parts.ranges.clear();
        }
        if !parts.ranges.is_empty() {
            self.deallocations_due.insert(deallocation);
        } else if parts.in_flight == 0 {
            let (id, worst) = (parts.header.id, parts.worst);
            self.deallocations_due.remove(&deallocation);
            self.deallocations.remove(&deallocation);
            self.replies.push(status_reply(id, worst));
        }
    }

    /// Submits further parts of deallocations, up to the limit. Returns true if any deallocation was due.
    pub(crate) fn deallocate(&mut self, io: &mut dyn Driver) -> bool {
        if self.deallocations_due.is_empty() {
            return false;
        }
        for deallocation in std::mem::take(&mut self.deallocations_due) {
            while let Some((header, range)) = self.next_part(deallocation) {
                let pending = Pending {
                    id: header.id,
                    vendor: None,
                    deallocation: Some(deallocation),
                    completes: None,
                    stamp: None,
                    opens_or_stamps: None,
                    reads: None,
                    loses: None,
                    inspects: None,
                    ahead_of_store: false,
                };
                let op = StoreOp::Zero {
                    range,
                    deallocate: true,
                    fua: false,
                    generation: Generation(0),
                };
                self.begin(io, &header, op, pending);
            }
        }
        true
    }

    fn next_part(&mut self, deallocation: u64) -> Option<(CommandHeader, BlockRange)> {
        let parts = self.deallocations.get_mut(&deallocation)?;
        if parts.in_flight == PARTS_MAX {
            return None;
        }
        let whole = parts.ranges.pop()?;
        let part = whole.split_at_multiples(DEALLOCATE_BLOCKS_MAX).next()?;
        let left = whole.end().0 - part.end().0;
        let left = Blocks(u32::try_from(left).expect("less than the whole"));
        parts.ranges.extend(BlockRange::new(part.end(), left));
        parts.in_flight += 1;
        Some((parts.header, part))
    }

    pub(super) fn begin_deallocate(&mut self, header: CommandHeader, ranges: &[(u64, u32)]) {
        let ranges = ranges.iter().rev();
        let ranges = ranges.filter_map(|(at, n)| BlockRange::new(Lba(*at), Blocks(*n)));
        let ranges: Vec<BlockRange> = ranges.collect();
        if ranges.is_empty() {
            self.replies.push(status_reply(header.id, Status::SUCCESS));
            return;
        }
        let deallocation = self.next_deallocation;
        self.next_deallocation += 1;
        let parts = Deallocation {
            header,
            ranges,
            in_flight: 0,
            worst: Status::SUCCESS,
        };
        self.deallocations.insert(deallocation, parts);
        self.deallocations_due.insert(deallocation);
    }
}
