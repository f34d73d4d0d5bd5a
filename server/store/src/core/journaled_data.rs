//! Commits small first writes with one device flush, by putting their data into the record that maps them (ADR 0078).
//!
//! A power cut during that flush can keep the record and lose the data in its extent. An open therefore writes the data
//! of the newest record again, which is called the *redo*. A later record or superblock proves that the flush has
//! completed, and cancels the redo. An overwrite of such a block is answered only after a later record, because the
//! redo would undo it.

use super::Core;
use super::active::Kind;
use super::checksum_cache::Span;
use super::errors::OpenFault;
use super::format::Corrupt;
use super::format::block_data::BlockData;
use super::format::checksum_changes::{BlockChecksum, ChecksumChanges};
use super::format::checksums::UNKNOWN;
use super::format::entry::Entry;
use super::format::superblock::FAILED_EXTENTS_MAX;
use super::io::{CommandId, Effect, IoId, IoKind, Outbox};
use super::journal::Ticket;
use super::phase::Phase;
use crate::limits::JOURNALED_BLOCKS_MAX;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;

const BLOCK: usize = BLOCK_BYTES as usize;

/// Blocks are identified by their number in the data area.
#[derive(Debug, Default)]
pub(super) struct JournaledData {
    /// The data of first writes since the last flush run began, with the number of each write's checksum change.
    copies: BTreeMap<u64, (u64, Vec<u8>)>,
    /// The blocks in the last two records with data, and the ticket with which each one's record ends.
    held: BTreeMap<u64, Ticket>,
    /// The writes that have overwritten one of those blocks, and the ticket that cancels its redo.
    overwrites: BTreeMap<CommandId, Ticket>,
    /// The data that the open has yet to write, by device offset. A check keeps it, because it writes nothing.
    redo: BTreeMap<u64, BlockData>,
}

impl JournaledData {
    pub(super) fn discard_copies(&mut self) {
        self.copies.clear();
    }

    pub(super) fn cancel_redo(&mut self) {
        self.redo.clear();
    }

    /// Returns the ticket that must be durable before this write is answered, if there is one.
    pub(super) fn take_overwrite(&mut self, id: CommandId) -> Option<Ticket> {
        self.overwrites.remove(&id)
    }
}

impl Core {
    /// Shows the core the data of a successful [`Effect::WriteData`], directly before its completion event. The core
    /// copies a few blocks of first writes. Without the data, their commit takes a second durable step.
    pub(crate) fn offer_written_data(&mut self, io: IoId, bytes: &[u8]) {
        let IoKind::Data { command, span, .. } = self.ios.kind(io) else {
            unreachable!("only commands write data")
        };
        let kind = &self.active_mut(command).kind;
        let is_first =
            matches!(kind, Kind::Write { first, restores: false, .. } if !first.is_empty());
        let is_supported =
            self.config.volatile_cache && self.has_checksums() && self.checksum_log.is_active();
        let copies = &mut self.journaled_data.copies;
        if is_first && is_supported && copies.len() + span.blocks as usize <= JOURNALED_BLOCKS_MAX {
            let numbered =
                (self.checksum_log.end()..).zip(bytes.as_chunks::<BLOCK>().0.iter().map(Vec::from));
            copies.extend(span.numbers().zip(numbered));
        }
    }

    /// Takes the copy of a block, if it is still the block's content and has a checksum.
    pub(super) fn take_block_data(&mut self, block: u64) -> Option<BlockData> {
        let (change_number, bytes) = self.journaled_data.copies.remove(&block)?;
        // Every later write or copy to the block has logged a newer change, even if the checksum is the same.
        let (newest, checksum) = self.checksum_log.newest_change(block)?;
        let data = BlockData {
            block,
            change_number,
            checksum,
            bytes,
        };
        (newest == change_number && checksum != UNKNOWN).then_some(data)
    }

    /// Queues one record with the data and the entries that map it, and returns its ticket.
    pub(super) fn append_with_data(&mut self, data: Vec<BlockData>, map: Vec<Entry>) -> Ticket {
        let blocks: Vec<u64> = data.iter().map(|data| data.block).collect();
        let entries: Vec<Entry> = data.into_iter().map(Entry::Data).chain(map).collect();
        let ticket = self.journal.append_with_flush(&entries);
        self.counts.commits_with_data += 1;
        let held = &mut self.journaled_data.held;
        held.retain(|_, last| !self.journal.is_durable(last.successor()));
        held.extend(blocks.into_iter().map(|block| (block, ticket)));
        ticket
    }

    /// Makes a write wait for a later record if a redo could undo its device write, which has just ended.
    pub(super) fn protect_from_redo(&mut self, id: CommandId, span: Span) {
        if self.journaled_data.held.is_empty() {
            return;
        }
        let held = self.journaled_data.held.range(span.numbers());
        if let Some(last) = held.map(|(_, last)| *last).max() {
            let ticket = self.journal.require_successor(last);
            let awaited = self.journaled_data.overwrites.entry(id).or_default();
            *awaited = ticket.max(*awaited);
        }
    }

    pub(super) fn replay_data(&mut self, data: BlockData) -> Result<(), Corrupt> {
        let (block, checksum) = (data.block, data.checksum);
        // This also verifies that the block exists.
        self.replay_checksums(&ChecksumChanges {
            first_number: data.change_number,
            changes: vec![BlockChecksum { block, checksum }],
        })?;
        let offset_bytes = self.block_offset(block);
        self.journaled_data.redo.insert(offset_bytes, data);
        Ok(())
    }

    /// Writes the next block of the redo, or continues the open if none is left.
    pub(super) fn continue_redo(&mut self, out: &mut Outbox) {
        let Some((offset_bytes, BlockData { bytes, .. })) = self.journaled_data.redo.pop_first()
        else {
            return self.write_open_history(out);
        };
        let io = self.ios.start(IoKind::Redo { offset_bytes });
        out.push(Effect::WriteMeta {
            io,
            offset_bytes,
            bytes,
            durable: true,
        });
    }

    /// A block that cannot be written is listed as failed, so that one bad sector does not keep the store from opening.
    pub(super) fn on_redone(
        &mut self,
        offset_bytes: u64,
        result: Result<(), i32>,
        out: &mut Outbox,
    ) {
        if !matches!(self.phase, Phase::Opening(_)) {
            return;
        }
        self.counts.blocks_redone += u64::from(result.is_ok());
        if let Err(errno) = result {
            self.failed.fail(self.sb.geometry.data_block(offset_bytes));
            self.unlist_unmapped();
            if self.failed.list().len() > FAILED_EXTENTS_MAX {
                let fault = OpenFault::Device {
                    path: self.config.path.clone(),
                    what: "writing data from the journal",
                    offset_bytes,
                    errno,
                };
                return self.fail_open(fault, out);
            }
        }
        self.continue_redo(out);
    }

    /// Returns the checksum of the content that the redo will write to a block.
    pub(super) fn redo_checksum(&self, block: u64) -> Option<u32> {
        let data = self.journaled_data.redo.get(&self.block_offset(block));
        data.map(|data| data.checksum)
    }

    /// Returns the content that the next open will write to the block at this offset of a stopped store.
    pub(crate) fn redo_at(&self, offset_bytes: u64) -> Option<&[u8]> {
        self.journaled_data
            .redo
            .get(&offset_bytes)
            .map(|data| data.bytes.as_slice())
    }
}
