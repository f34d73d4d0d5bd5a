//! Executes one piece of an Inspect command, which reports the state of each block that a generation has written. The
//! shell splits the command into pieces and adds the digests.

use super::active::{Inspection, Purpose, Sender};
use super::block_states::VerifiedBlock;
use super::checksum_cache::Span;
use super::errors::StoreFault;
use super::format::checksums::UNKNOWN;
use super::format::page::{ABSENT, PRESENT};
use super::io::{CommandId, Outbox, Response};
use super::unchecked::Suspicion;
use super::{Core, Kind, Waiter};
use crate::limits::IO_BLOCKS_MAX;
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Generation, Lba, Nsid};
use slice::recovery::{BlockReport, BlockState};

impl Core {
    pub(super) fn inspect(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: BlockRange,
        requested: Generation,
        sender: Sender,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slice_of(nsid)?;
        slice.check_range(range, IO_BLOCKS_MAX)?;
        let generation = match sender {
            Sender::Client => slice.check_readable(requested)?,
            Sender::Healer => {
                slice.check_block(range.start())?;
                slice.check_has_content()?;
                slice.owner_of(requested)
            }
        };
        let oldest = *slice.generations.owned_by(generation).start();
        let own = oldest.max(slice.first_visible())..=generation;
        let (mut present, mut reports) = (0, Vec::new());
        for lba in range.start().0..range.end().0 {
            let (leaf, index) = slice.locate(Lba(lba));
            let states = slice
                .leaves
                .get(&leaf)
                .map_or(0, |leaf| leaf.states(index, &own));
            let mapped = states >> (2 * (lba % u64::from(EXTENT_BLOCKS))) & 3;
            present |= u32::from(mapped == PRESENT) << reports.len();
            let state = if mapped == ABSENT {
                BlockState::Unwritten
            } else {
                BlockState::Proven
            };
            let inherited = if mapped == ABSENT && sender == Sender::Healer {
                self.cached_checksum(nsid.0, Lba(lba), generation)
            } else {
                None
            };
            reports.push(BlockReport {
                state,
                checksum: inherited.unwrap_or(UNKNOWN),
                digest: 0,
            });
        }
        let purpose = Purpose::Inspect(Inspection {
            start: range.start(),
            learn: sender == Sender::Client && !slice.has_complete(requested),
            sender,
            reports,
        });
        self.activate(
            id,
            nsid.0,
            Kind::Read {
                purpose,
                offloaded: None,
            },
        );
        self.read_blocks(id, nsid.0, range, generation, present, out);
        Ok(())
    }

    /// Fills in the reports of the blocks of one device read.
    pub(super) fn on_inspected(
        &mut self,
        id: CommandId,
        lba: Lba,
        blocks: &[VerifiedBlock],
        out: &mut Outbox,
    ) {
        let nsid = self.active_mut(id).nsid;
        let expected = match blocks {
            [block] => self.checksum_of_unreadable(nsid, block),
            _ => None,
        };
        let Kind::Read {
            purpose: Purpose::Inspect(inspection),
            ..
        } = &mut self.active_mut(id).kind
        else {
            unreachable!("the command is an Inspect")
        };
        let first = usize::try_from(lba.0 - inspection.start.0).expect("within the piece");
        for (report, block) in inspection.reports[first..].iter_mut().zip(blocks) {
            report.state = block.state;
            report.checksum = match block.state.has_digest() {
                true => block.read,
                false => block.stored.or(expected).unwrap_or(UNKNOWN),
            };
        }
        // The shell repeats a longer read that has failed, block by block.
        if let [block] = blocks
            && matches!(block.state, BlockState::Unreadable | BlockState::Lost)
        {
            self.suspect(nsid, lba, block.number, Suspicion::Unreadable, out);
        }
    }

    /// Responds as soon as the list of undecided blocks is durable (rule I8).
    pub(super) fn finish_client_inspection(
        &mut self,
        id: CommandId,
        start: Lba,
        reports: Vec<BlockReport>,
        out: &mut Outbox,
    ) {
        let nsid = self.active_mut(id).nsid;
        let Some(ticket) = self.record_undecided(nsid, start, &reports) else {
            return self.finish(id, Ok(Response::Inspected(reports)), out);
        };
        self.active_mut(id).kind = Kind::Entry(Response::Inspected(reports));
        self.wait_for(ticket, Waiter::Finish(id));
    }

    /// Returns the checksum of a block that the device has failed to read, if it is cached and cannot be outdated. The
    /// healer of another replica must not guess other content, because the device may recover (rule I7). A resilver
    /// recognizes an outdated copy on its target by this checksum (rule S7).
    fn checksum_of_unreadable(&self, nsid: u32, block: &VerifiedBlock) -> Option<u32> {
        if block.state != BlockState::Unreadable || self.is_block_unchecked(nsid, block.number) {
            return None;
        }
        self.checksums.as_ref()?.known(Span::of_block(block.number))
    }
}
