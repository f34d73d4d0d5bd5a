#![allow(clippy::too_many_lines, reason = "one arm per effect")]
//! Device operations in the test harness: turns the core's effects into pending operations, and completes or fails
//! them in the order that a test chooses.

use super::{Pending, World};
use crate::core::io::{Command, CommandId, Effect, Event, IoId, IoKind, Local};
use crate::core::test::device::{BLOCK, Content};
use crate::core::test::instant_restore;
use crate::core::test::model::data;
use crate::hash::block_checksum;

/// The data blocks of the tests have this length. The core gets them padded to a whole block.
const DATA_BYTES: usize = 20;
const PADDING: u8 = 0xa5;

fn padded(blocks: &[(u64, Content)]) -> Vec<u8> {
    let mut bytes = vec![PADDING; blocks.len() * 4096];
    for (block, (_, content)) in bytes.chunks_mut(4096).zip(blocks) {
        block[..content.len()].copy_from_slice(content);
    }
    bytes
}

fn blocks_of(offset_bytes: u64, bytes: &[u8]) -> Vec<(u64, Content)> {
    assert!(bytes.len().is_multiple_of(4096) && !bytes.is_empty());
    (offset_bytes / BLOCK..)
        .zip(bytes.chunks(4096).map(<[u8]>::to_vec))
        .collect()
}

impl World {
    pub(super) fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::ReadData {
                io,
                command,
                at_blocks,
                blocks,
                offset_bytes,
            } => {
                let first = offset_bytes / BLOCK;
                let read = Pending::Read {
                    command: command.0,
                    at: at_blocks,
                    blocks,
                    first,
                };
                self.pend(io, read);
            }
            Effect::FillZero {
                command,
                at_blocks,
                blocks,
            } => {
                let buffer = &mut self.outstanding.get_mut(&command.0).unwrap().buffer;
                buffer[at_blocks as usize..(at_blocks + blocks) as usize].fill(Vec::new());
            }
            Effect::WriteData {
                io,
                command,
                at_blocks,
                blocks,
                offset_bytes,
                durable,
            } => {
                let write = self.data_write(command, at_blocks, blocks, offset_bytes);
                if self.recorder.is_some() {
                    let out = self.outstanding[&command.0].clone();
                    self.record_write(io.0, &out, offset_bytes);
                }
                self.pend(
                    io,
                    Pending::Write {
                        blocks: write,
                        durable,
                        data: true,
                    },
                );
            }
            Effect::ReadMeta {
                io,
                offset_bytes,
                len_bytes,
            } => {
                let (first, blocks) = (offset_bytes / BLOCK, u64::from(len_bytes) / BLOCK);
                self.pend(io, Pending::MetaRead { first, blocks });
            }
            Effect::WriteMeta {
                io,
                offset_bytes,
                bytes,
                durable,
            } => {
                let mut blocks = blocks_of(offset_bytes, &bytes);
                if matches!(self.core.ios.kind(io), IoKind::Redo { .. }) {
                    blocks[0].1.truncate(DATA_BYTES);
                }
                self.record_meta(io.0, offset_bytes);
                let data = false;
                let write = Pending::Write {
                    blocks,
                    durable,
                    data,
                };
                self.pend(io, write);
            }
            Effect::ReadChecksums { io, offset_bytes }
            | Effect::ComputeChecksum { io, offset_bytes } => {
                let (first, blocks) = (offset_bytes / BLOCK, 1);
                self.pend(io, Pending::MetaRead { first, blocks });
            }
            Effect::WriteChecksums {
                io,
                offset_bytes,
                bytes,
            } => {
                let write = Pending::Write {
                    blocks: blocks_of(offset_bytes, &bytes),
                    durable: false,
                    data: false,
                };
                self.pend(io, write);
            }
            Effect::Copy {
                io,
                from_bytes,
                to_bytes,
                len_bytes,
            } => {
                let (from, to) = (from_bytes / BLOCK, to_bytes / BLOCK);
                let blocks = u64::from(len_bytes) / BLOCK;
                self.pend(io, Pending::Copy { from, to, blocks });
            }
            Effect::Flush { io } => {
                let covers = self.device.completed();
                self.record_flush(io.0);
                self.pend(io, Pending::Flush { covers });
            }
            Effect::Discard {
                io,
                offset_bytes,
                len_bytes,
            } => {
                let (first, blocks) = (offset_bytes / BLOCK, len_bytes / BLOCK);
                self.pend(io, Pending::Discard { first, blocks });
            }
            Effect::Respond { command, result } => self.on_response(command.0, result),
            Effect::Opened(status) => {
                self.opened = Some(*status);
                self.record_opened();
            }
            Effect::Corrupt(blocks) => self.to_heal.extend(blocks),
            Effect::OpenIdAdvanced(open_id) => assert_eq!(open_id, self.core.open_id()),
            Effect::LostInFlatten(block) => self.lost_in_flatten.push(block.lba.0),
            Effect::OpenFailed(fault) => self.failed = Some(fault),
            Effect::Poisoned(fault) => self.poisoned = Some(fault),
            Effect::Stopped => self.stopped = true,
        }
    }

    fn data_write(
        &mut self,
        command: CommandId,
        at: u32,
        blocks: u32,
        offset: u64,
    ) -> Vec<(u64, Content)> {
        let out = &self.outstanding[&command.0];
        if let Command::MarkLost(lba, _) = out.command {
            self.promises
                .unsettled
                .insert((out.nsid, lba.0), out.version);
        }
        if let Command::Local(Local::Heal { .. }) | Command::MarkLost(..) = out.command {
            return vec![(offset / BLOCK, out.buffer[0].clone())];
        }
        if let Command::Local(Local::RestoreBlocks(range)) = out.command {
            return instant_restore::content(out.nsid, range, at, blocks, offset / BLOCK);
        }
        let Command::Write { range, .. } = out.command else {
            panic!("the command is not a write")
        };
        let piece = (at..at + blocks).map(|b| range.start().0 + u64::from(b));
        for lba in piece.clone() {
            let key = (out.nsid, u32::try_from(lba / 1024).unwrap());
            self.must_mark.insert(key, out.version);
            if !self.promises.with_intent.contains(&out.version) {
                self.promises.unsettled.insert((out.nsid, lba), out.version);
            }
        }
        (offset / BLOCK..)
            .zip(piece.map(|lba| data(out.nsid, lba, out.version)))
            .collect()
    }

    fn pend(&mut self, io: IoId, pending: Pending) {
        assert!(self.pending.insert(io.0, pending).is_none(), "io id in use");
        self.order.push(io.0);
    }

    /// Completes the `nth` outstanding device operation. Returns false if there is none.
    pub(in crate::core::test) fn complete(&mut self, nth: usize) -> bool {
        if self.order.is_empty() {
            return false;
        }
        let io = self.order.remove(nth % self.order.len());
        self.record_ended(io);
        match self.pending.remove(&io).unwrap() {
            Pending::Read {
                command,
                at,
                blocks,
                first,
            } => {
                let mut sums = Vec::new();
                for i in 0..blocks {
                    let content = self.device.read(first + u64::from(i));
                    sums.push(block_checksum(&content));
                    let out = self.outstanding.get_mut(&command).unwrap();
                    out.buffer[(at + i) as usize] = content;
                }
                self.transfer_done(io, &sums);
            }
            Pending::Write {
                blocks,
                durable,
                data,
            } => {
                let sums: Vec<u32> = blocks.iter().map(|(_, c)| block_checksum(c)).collect();
                if matches!(self.core.ios.kind(IoId(io)), IoKind::Data { .. }) {
                    self.core.offer_written_data(IoId(io), &padded(&blocks));
                }
                self.write_to_device(blocks, durable);
                if data {
                    self.transfer_done(io, &sums);
                } else {
                    self.done(io);
                }
            }
            Pending::MetaRead { first, .. }
                if matches!(self.core.ios.kind(IoId(io)), IoKind::Overwritten { .. }) =>
            {
                self.transfer_done(io, &[block_checksum(&self.device.read(first))]);
            }
            Pending::MetaRead { first, blocks } => {
                let mut bytes = Vec::new();
                for block in first..first + blocks {
                    let mut content = self.device.read(block);
                    content.resize(4096, 0);
                    bytes.extend(content);
                }
                self.step(Event::MetaRead {
                    io: IoId(io),
                    bytes: &bytes,
                });
            }
            Pending::Copy { from, to, blocks } => {
                let read = |i| (to + i, self.device.read(from + i));
                let write = Pending::Write {
                    blocks: (0..blocks).map(read).collect(),
                    durable: false,
                    data: true,
                };
                self.pend(IoId(io), write);
            }
            Pending::Flush { covers } => {
                self.device.flush(covers);
                self.done(io);
            }
            Pending::Discard { first, blocks } => {
                self.device.discard(first, blocks);
                self.done(io);
            }
        }
        true
    }

    fn write_to_device(&mut self, blocks: Vec<(u64, Content)>, durable: bool) {
        self.device.blocks_written += blocks.len() as u64;
        for (block, content) in blocks {
            self.device.write(block, content, durable);
        }
    }

    fn done(&mut self, io: u32) {
        let (io, result) = (IoId(io), Ok(()));
        self.step(Event::IoDone { io, result });
    }

    /// Reports a successful data transfer to the core.
    fn transfer_done(&mut self, io: u32, sums: &[u32]) {
        if self.core.has_checksums() {
            let io = IoId(io);
            self.step(Event::DataDone { io, sums });
        } else {
            self.done(io);
        }
    }

    /// Fails the first outstanding operation that matches `wanted`. Returns false if there is none.
    pub(in crate::core::test) fn fail(&mut self, wanted: impl Fn(&Pending) -> bool) -> bool {
        let Some(at) = self.order.iter().position(|io| wanted(&self.pending[io])) else {
            return false;
        };
        let io = self.order.remove(at);
        self.pending.remove(&io);
        self.step(Event::IoDone {
            io: IoId(io),
            result: Err(5),
        });
        true
    }

    pub(in crate::core::test) fn settle(&mut self) {
        while self.complete(0) {}
        let waiting: Vec<_> = self.outstanding.values().map(|o| &o.command).collect();
        assert!(
            waiting.is_empty(),
            "these commands will never complete: {waiting:?}"
        );
    }
}
