//! The scrub, which periodically reads all data and verifies its checksums to find corrupt blocks.
//!
//! The core scrubs one cell each time the shell asks. The position is stored in the superblock, so after a restart the
//! scrub resumes from the last checkpoint or clean stop.

use super::active::Scrubbing;
use super::checksum_cache::VerifyResult;
use super::data_cursor::Cursor;
use super::io::{CommandId, Effect, LocalResponse, Outbox, Response};
use super::status::Scrubbed;
use super::{Core, Kind};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Lba, REGION_BLOCKS};

impl Core {
    /// Scrubs the next cell, or reports that the pass is complete.
    pub(super) fn scrub(&mut self, id: CommandId, out: &mut Outbox) {
        let Some(cell) = self.next_data(self.sb.scrub) else {
            self.sb.scrub = Cursor::default();
            let result = Ok(Response::Local(LocalResponse::Scrubbed(None)));
            return out.push(Effect::respond(id, result));
        };
        self.sb.scrub = cell.cursor.after();
        let nsid = cell.cursor.nsid;
        let first = cell.cursor.extent * u64::from(EXTENT_BLOCKS);
        let slice = &self.slices[&nsid];
        let region = u32::try_from(first / u64::from(REGION_BLOCKS)).expect("in the volume");
        let marked = slice.marks.contains(region) || slice.marking.contains_key(&region);
        let scrubbing = Scrubbing {
            learn: !marked,
            totals: Scrubbed {
                extent: Some(self.bad_block_at(cell, 0)),
                ..Scrubbed::default()
            },
        };
        self.activate(id, nsid, Kind::Scrub(scrubbing));
        let mut at_blocks = 0;
        for (start, blocks) in cell.runs() {
            let within = u64::from(start) * u64::from(BLOCK_BYTES);
            let offset_bytes = self.sb.geometry.extent_offset(cell.physical) + within;
            let lba = Lba(first + u64::from(start));
            self.read_data(id, at_blocks, lba, offset_bytes, blocks, out);
            at_blocks += blocks;
        }
    }

    /// Records the result for one run of blocks. `None` means that the run could not be read.
    pub(super) fn on_scrubbed(
        &mut self,
        id: CommandId,
        lba: Lba,
        blocks: u32,
        verified: Option<&VerifyResult>,
    ) {
        let Kind::Scrub(scrubbing) = &mut self.active_mut(id).kind else {
            unreachable!("the command is a scrub")
        };
        let totals = &mut scrubbing.totals;
        totals.blocks += u64::from(blocks);
        let bad = match verified {
            None => {
                totals.unreadable += u64::from(blocks);
                (1 << blocks) - 1
            }
            Some(verified) => {
                totals.unknown += u64::from(verified.unknown);
                totals.unreadable += u64::from(verified.failed);
                totals.corrupt += u64::from(verified.bad - verified.failed);
                verified.bad_blocks
            }
        };
        let at = lba.0 % u64::from(EXTENT_BLOCKS);
        totals.bad |= u16::try_from(bad << at).expect("a run stays in its extent");
    }

    pub(super) fn finish_scrub(&mut self, id: CommandId, out: &mut Outbox) {
        let Kind::Scrub(scrubbing) = &self.active_mut(id).kind else {
            unreachable!("a scrub")
        };
        let response = Response::Local(LocalResponse::Scrubbed(Some(scrubbing.totals)));
        self.finish(id, Ok(response), out);
    }
}
