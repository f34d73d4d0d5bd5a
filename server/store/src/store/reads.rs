//! Reads data from the device into the buffers of commands.
//!
//! The parts of a fragmented range are read together, as `read_plan` decides. The core still gets one completion for
//! each part, with the checksums of the assembled buffer. If such a *combined read* fails, its parts are read
//! separately, so that a bad sector in a gap fails no command and counts against no block.

use super::Store;
use super::device::OpContext;
use super::slots::{Body, rejoin};
use crate::api::StoreEvent;
use crate::buffers::borrow;
use crate::core::io::{CommandId, Effect};
use crate::limits::{COMBINED_READS_MAX, COMBINING_PAUSE_MINUTES};
use crate::read_plan::{Part, Transfer, plan, scratch_blocks};
use reactor::{BufMut, Driver, Op};
use shardmap::units::BLOCK_BYTES;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::vec::Drain;

#[derive(Debug, Default)]
pub(super) struct CombinedReads {
    active: BTreeMap<CommandId, CombinedRead>,
    paused_until_ns: u64,
}

#[derive(Debug)]
struct CombinedRead {
    parts: Vec<Part>,
    /// The number of transfers in flight.
    pending: usize,
    /// The finished transfers into the scratch buffer, with their windows.
    scratch: Vec<(Transfer, BufMut)>,
    result: Result<(), i32>,
}

/// Returns the part of this command's buffer that an effect fills, if any.
fn part_of(effect: &Effect, wanted: CommandId) -> Option<Part> {
    let (command, at_blocks, blocks, source) = if let &Effect::ReadData {
        io,
        command,
        at_blocks,
        blocks,
        offset_bytes,
    } = effect
    {
        (command, at_blocks, blocks, Some((io, offset_bytes)))
    } else if let &Effect::FillZero {
        command,
        at_blocks,
        blocks,
    } = effect
    {
        (command, at_blocks, blocks, None)
    } else {
        return None;
    };
    (command == wanted).then_some(Part {
        at_blocks,
        blocks,
        source,
    })
}

impl Store {
    /// Starts a read. The core issues its parts consecutively, so this takes all but the first from `later`.
    pub(super) fn start_read(
        &mut self,
        io: &mut dyn Driver,
        command: CommandId,
        first: &Effect,
        later: &mut Drain<'_, Effect>,
    ) {
        let effects = std::iter::once(first).chain(later.as_slice());
        let parts: SmallVec<Part, 4> = effects.map_while(|it| part_of(it, command)).collect();
        assert_eq!(parts[0].at_blocks, 0, "the parts of a read are consecutive");
        later.take(parts.len() - 1).for_each(drop);
        match self.prepare_combined(io, &parts) {
            Some((transfers, scratch)) => {
                self.read_combined(io, command, &parts, transfers, scratch)
            }
            None => self.read_separately(io, command, &parts),
        }
    }

    fn read_separately(&mut self, io: &mut dyn Driver, command: CommandId, parts: &[Part]) {
        for &Part { blocks, source, .. } in parts {
            let (mut into, part) = self.cut(command, blocks);
            if let Some((id, offset_bytes)) = source {
                let op = Op::Read {
                    file: self.file,
                    offset_bytes,
                    into,
                };
                self.start(io, id, OpContext::ReadPart { command, part }, op);
            } else {
                into.bytes_mut().fill(0);
                self.parts(command)[part] = Some(into);
            }
        }
    }

    /// Returns the transfers of a combined read and their scratch buffer, if such a read is useful and possible now.
    fn prepare_combined(
        &self,
        io: &dyn Driver,
        parts: &[Part],
    ) -> Option<(Vec<Transfer>, Option<BufMut>)> {
        let transfers = plan(parts)?;
        let reads = &self.combined_reads;
        if reads.active.len() == COMBINED_READS_MAX || io.now_ns() < reads.paused_until_ns {
            return None;
        }
        let scratch = match scratch_blocks(&transfers) {
            0 => None,
            blocks => Some(borrow(io.arena(), blocks * BLOCK_BYTES)?),
        };
        Some((transfers, scratch))
    }

    fn read_combined(
        &mut self,
        io: &mut dyn Driver,
        command: CommandId,
        parts: &[Part],
        transfers: Vec<Transfer>,
        mut scratch: Option<BufMut>,
    ) {
        let read = CombinedRead {
            parts: parts.to_vec(),
            pending: transfers.len(),
            scratch: Vec::new(),
            result: Ok(()),
        };
        self.combined_reads.active.insert(command, read);
        self.counters.combined_reads += 1;
        let mut cut_blocks = 0;
        for transfer in transfers {
            let (into, context) = if transfer.in_place {
                let (skipped, part) = self.cut(command, transfer.at_blocks - cut_blocks);
                self.parts(command)[part] = Some(skipped);
                cut_blocks = transfer.end_blocks();
                let (into, part) = self.cut(command, transfer.blocks);
                (into, OpContext::ReadInPlace { command, part })
            } else {
                let rest = scratch.as_mut().expect("borrowed for these transfers");
                let into = rest.split_to(transfer.blocks * BLOCK_BYTES);
                (into, OpContext::ReadScratch { command, transfer })
            };
            let op = Op::Read {
                file: self.file,
                offset_bytes: transfer.offset_bytes,
                into,
            };
            self.start(io, transfer.id, context, op);
        }
    }

    /// Handles a finished transfer of a combined read. `scratch` is `None` if it has read in place.
    pub(super) fn on_combined_transfer(
        &mut self,
        io: &mut dyn Driver,
        command: CommandId,
        scratch: Option<(Transfer, BufMut)>,
        result: Result<(), i32>,
        out: &mut Vec<StoreEvent>,
    ) {
        let active = &mut self.combined_reads.active;
        let read = active.get_mut(&command).expect("a transfer was in flight");
        read.scratch.extend(scratch);
        read.result = read.result.and(result);
        read.pending -= 1;
        if read.pending > 0 {
            return;
        }
        let read = active.remove(&command).expect("just seen");
        let Body::Read { parts, rest } = std::mem::replace(self.body(command), Body::None) else {
            unreachable!("reads have parts")
        };
        let buffer = rejoin(parts, rest);
        match read.result {
            Ok(()) => self.finish_combined(io, command, read, buffer, out),
            Err(errno) => {
                self.counters.combined_reads_failed += 1;
                self.pause_combining(io.now_ns(), errno);
                *self.body(command) = Body::read(buffer);
                self.read_separately(io, command, &read.parts);
            }
        }
    }

    /// Overwrites all gaps, which may hold the data of other volumes, and then reports each part to the core.
    fn finish_combined(
        &mut self,
        io: &mut dyn Driver,
        command: CommandId,
        read: CombinedRead,
        mut buffer: BufMut,
        out: &mut Vec<StoreEvent>,
    ) {
        for (transfer, window) in read.scratch {
            transfer.copy_blocks(window.bytes(), buffer.bytes_mut());
        }
        for gap in read.parts.iter().filter(|part| part.source.is_none()) {
            buffer.bytes_mut()[gap.byte_range()].fill(0);
        }
        let mut finished = Vec::with_capacity(read.parts.len());
        for part in read.parts {
            if let Some((id, _)) = part.source {
                let crcs =
                    buffer.block_crcs(part.at_blocks * BLOCK_BYTES, part.blocks * BLOCK_BYTES);
                finished.push((id, self.sums_of(Ok(()), crcs)));
            }
        }
        *self.body(command) = Body::read(buffer);
        for (id, sums) in finished {
            self.on_transfer_done(io, id, Ok(()), sums, out);
        }
    }

    fn pause_combining(&mut self, now_ns: u64, errno: i32) {
        if now_ns < self.combined_reads.paused_until_ns {
            return;
        }
        self.combined_reads.paused_until_ns = now_ns + COMBINING_PAUSE_MINUTES * 60 * 1_000_000_000;
        let error = std::io::Error::from_raw_os_error(errno);
        tracing::warn!(
            store = self.core.path(),
            %error,
            "a read of fragmented data failed, so the store retries it and reads fragments separately for \
             {COMBINING_PAUSE_MINUTES} minutes; check the disk for bad sectors"
        );
    }

    fn body(&mut self, command: CommandId) -> &mut Body {
        let slot = self.slots[command.0 as usize].as_mut();
        &mut slot.expect("a command in flight").body
    }

    pub(super) fn parts(&mut self, command: CommandId) -> &mut SmallVec<Option<BufMut>, 2> {
        let Body::Read { parts, .. } = self.body(command) else {
            unreachable!("reads have parts")
        };
        parts
    }

    /// Splits off the next part of a read's buffer, and returns it with its index.
    fn cut(&mut self, command: CommandId, blocks: u32) -> (BufMut, usize) {
        let Body::Read { parts, rest } = self.body(command) else {
            unreachable!("reads have parts")
        };
        parts.push(None);
        (rest.split_to(blocks * BLOCK_BYTES), parts.len() - 1)
    }
}
