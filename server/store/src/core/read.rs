//! The read path. It requests one device read per physically contiguous run, and the shell may combine them (see
//! `read_plan`). Absent and zero blocks need no device IO.

use super::active::{Purpose, Sender};
use super::cell::{known_lanes, lanes, present_lanes};
use super::errors::StoreFault;
use super::format::geometry::Geometry;
use super::io::{CommandId, Effect, LocalResponse, Outbox, Response};
use super::slice::Slice;
use super::write::mask_of;
use super::{Core, Kind};
use crate::limits::IO_BLOCKS_MAX;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, Nsid};
use smallvec::SmallVec;

/// A part of a read: either zeroes or a contiguous range of the device.
#[derive(Clone, Copy)]
struct Run {
    at_blocks: u32,
    blocks: u32,
    /// The byte offset on the device, or `None` for zeroes.
    source: Option<u64>,
}

impl Run {
    /// Extends this run by `next` if that continues it, and returns whether it did. A run never crosses the boundary
    /// between two checksum blocks.
    fn absorb(&mut self, next: &Self, geometry: &Geometry) -> bool {
        let follows = match (self.source, next.source) {
            (None, None) => true,
            (Some(a), Some(b)) => {
                let end = a + u64::from(self.blocks) * u64::from(BLOCK_BYTES);
                end == b && !geometry.is_checksum_boundary(b)
            }
            (None, Some(_)) | (Some(_), None) => false,
        };
        if follows {
            self.blocks += next.blocks;
        }
        follows
    }
}

/// Returns the physical extent that holds each block of `piece`, which lies within one extent. Each block comes from
/// the first slice of the chain, and the newest cell of that slice, in which it is not absent. Entries for blocks
/// outside `piece` are meaningless.
pub(super) fn sources(parent_chain: &[(&Slice, u32)], piece: BlockRange) -> [Option<u32>; 16] {
    let (lba, all) = (piece.start(), lanes(mask_of(piece)));
    let (mut sources, mut wanted) = ([None; 16], all);
    for (slice, generation) in parent_chain {
        let (leaf, index) = slice.locate(lba);
        let Some(leaf) = slice.leaves.get(&leaf) else {
            continue;
        };
        let mut cells = leaf.cells(index, *generation);
        while let Some((written_in, cell)) =
            cells.find(|(_, c)| known_lanes(c.states) & wanted != 0)
            && written_in >= slice.first_visible()
        {
            let mut present = present_lanes(cell.states) & wanted;
            wanted &= !known_lanes(cell.states);
            if present == all {
                return [cell.physical; 16];
            }
            while present != 0 {
                sources[present.trailing_zeros() as usize / 2] = cell.physical;
                present &= present - 1;
            }
            if wanted == 0 {
                return sources;
            }
        }
    }
    sources
}

impl Core {
    /// Maps a range of a generation to the device. Returns runs of blocks, each with its byte offset or `None` for
    /// zeroes. The range may have at most [`IO_BLOCKS_MAX`] blocks. Fails if a block is offloaded.
    pub(crate) fn locate_range(
        &self,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
    ) -> Result<Vec<(u32, Option<u64>)>, StoreFault> {
        let slice = self.slices.get(&nsid.0);
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        slice.check_range(range, IO_BLOCKS_MAX)?;
        let generation = slice.check_readable(generation)?;
        slice.check_not_offloaded(range, generation)?;
        let runs = self.plan_read(nsid.0, range, generation, u32::MAX);
        Ok(runs.iter().map(|r| (r.blocks, r.source)).collect())
    }

    /// Starts an admitted read. Offloaded blocks are filled with zeroes, and the response lists them.
    pub(super) fn start_read(
        &mut self,
        id: CommandId,
        nsid: u32,
        range: BlockRange,
        generation: u32,
        purpose: Purpose,
        out: &mut Outbox,
    ) {
        let offloaded = self.slices[&nsid].offloaded_blocks(range, generation);
        self.activate(id, nsid, Kind::Read { purpose, offloaded });
        self.read_blocks(id, nsid, range, generation, u32::MAX, out);
    }

    /// Reads the blocks of the range that have a bit in `wanted`, and fills the others with zeroes.
    pub(super) fn read_blocks(
        &mut self,
        id: CommandId,
        nsid: u32,
        range: BlockRange,
        generation: u32,
        wanted: u32,
        out: &mut Outbox,
    ) {
        let mut touches_device = false;
        for run in self.plan_read(nsid, range, generation, wanted) {
            let Run {
                at_blocks,
                blocks,
                source,
            } = run;
            if let Some(offset_bytes) = source {
                touches_device = true;
                let lba = Lba(range.start().0 + u64::from(at_blocks));
                self.read_data(id, at_blocks, lba, offset_bytes, blocks, out);
            } else {
                out.push(Effect::FillZero {
                    command: id,
                    at_blocks,
                    blocks,
                });
            }
        }
        if !touches_device {
            self.finish_read(id, None, out);
        }
    }

    pub(super) fn finish_read(
        &mut self,
        id: CommandId,
        fault: Option<StoreFault>,
        out: &mut Outbox,
    ) {
        let Kind::Read { purpose, offloaded } = &mut self.active_mut(id).kind else {
            unreachable!("the command is a read")
        };
        let response = match (purpose, *offloaded) {
            (Purpose::Inspect(inspection), _) => {
                let (start, sender) = (inspection.start, inspection.sender);
                let reports = std::mem::take(&mut inspection.reports);
                if fault.is_none() && sender == Sender::Client {
                    return self.finish_client_inspection(id, start, reports, out);
                }
                Response::Inspected(reports)
            }
            (_, Some((missing, snapshot))) => {
                Response::Local(LocalResponse::PartialRead { missing, snapshot })
            }
            (_, None) => Response::Done,
        };
        self.finish(id, fault.map_or(Ok(response), Err), out);
    }

    /// Reads a run from the device into a part of a command's buffer. `lba` is the run's first block in the volume.
    pub(super) fn read_data(
        &mut self,
        command: CommandId,
        at_blocks: u32,
        lba: Lba,
        offset_bytes: u64,
        blocks: u32,
        out: &mut Outbox,
    ) {
        let io = self.start_data(command, lba, offset_bytes, blocks);
        out.push(Effect::ReadData {
            io,
            command,
            at_blocks,
            blocks,
            offset_bytes,
        });
    }

    /// Returns the checksum with which a read would verify a block, even in a parent, if it is known and cached.
    pub(super) fn cached_checksum(&self, nsid: u32, lba: Lba, generation: u32) -> Option<u32> {
        let block = BlockRange::new(lba, Blocks(1))?;
        let offset_bytes = self.plan_read(nsid, block, generation, 1).first()?.source?;
        self.checksums.as_ref()?.known(self.span(offset_bytes, 1))
    }

    fn plan_read(
        &self,
        nsid: u32,
        range: BlockRange,
        generation: u32,
        wanted: u32,
    ) -> SmallVec<Run, 4> {
        let parent_chain = self.parent_chain(nsid, generation);
        let mut runs: SmallVec<Run, 4> = SmallVec::new();
        let mut at_blocks = 0;
        for piece in range.split_at_multiples(EXTENT_BLOCKS) {
            let sources = sources(&parent_chain, piece);
            let first = u32::try_from(piece.start().0 % u64::from(EXTENT_BLOCKS)).expect("small");
            for block in first..first + piece.blocks().0 {
                let extent = sources[block as usize].filter(|_| wanted >> at_blocks & 1 == 1);
                let source = extent.map(|extent| {
                    self.sb.geometry.extent_offset(extent)
                        + u64::from(block) * u64::from(BLOCK_BYTES)
                });
                let run = Run {
                    at_blocks,
                    blocks: 1,
                    source,
                };
                at_blocks += 1;
                if !runs
                    .last_mut()
                    .is_some_and(|last| last.absorb(&run, &self.sb.geometry))
                {
                    runs.push(run);
                }
            }
        }
        runs
    }
}
