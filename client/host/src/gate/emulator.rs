//! Emulates 512-byte sectors on a volume of 4 KiB blocks (rule W7).
//!
//! A request is split into at most three parts. Whole blocks go to the volume directly, without a copy. A partial block
//! is read into a scratch buffer; a read copies its sectors out, and a write changes them and writes the block back.
//! This happens once on the host, so every replica receives the same whole block.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::DeviceOp;
use crate::core::block_locks::BlockLocks;
use crate::core::rates::Traffic;
use crate::core::sectors::{Span, split};
use reactor::{Buf, BufMut, Driver};
use shardmap::device::SectorSize;
use shardmap::units::{BLOCK_BYTES, BlockRange, VolumeId};
use std::collections::{BTreeMap, VecDeque};
use volume::{HostBuffer, HostFault, HostOp, HostRequest, RejectReason, VolumeEvent, Volumes};

/// The maximum number of parts of one request. A part's ID is its request's number times this, plus its index.
const PARTS: u64 = 3;

/// What to do with a partial block once it has been read.
#[derive(Debug)]
enum Partial {
    CopyTo(BufMut),
    /// Replace the sectors by these bytes, or by zeroes, and write the block back.
    Modify {
        /// A copy. A slice would keep the request's whole buffer in the arena while an earlier write waits for space.
        data: Option<Box<[u8]>>,
        /// The block needs no space if only zeroes remain in it.
        may_unmap: bool,
        fua: bool,
    },
}

#[derive(Debug)]
enum Part {
    /// Whole blocks, a flush or a query. The operation is here until it may start.
    Whole(Option<HostOp>),
    /// The block has yet to be read.
    Reading(Span, Partial),
    WritingBack,
    /// Holds this part's share of the request's buffer.
    Done(HostBuffer),
}

#[derive(Debug)]
struct Request {
    /// The front end's ID for the request.
    id: u64,
    is_write: bool,
    parts: [Part; 3],
    result: Result<(), HostFault>,
}

#[derive(Debug)]
pub(super) struct Emulator {
    volume: VolumeId,
    requests: BTreeMap<u64, Request>,
    next_request: u64,
    locks: BlockLocks,
    /// Partial blocks that hold their lock and wait for a scratch buffer.
    unread: VecDeque<u64>,
    /// Operations that wait to be submitted. There can be more parts than the volume accepts at once.
    ready: VecDeque<(u64, HostOp)>,
    /// A scratch buffer that only this volume uses. Requests that wait here may hold every other buffer of the arena.
    spare: Option<Buf>,
    /// The front end's requests. The volume's own counters include the extra reads of partial writes.
    pub(super) reads: Traffic,
    pub(super) writes: Traffic,
}

impl Emulator {
    pub(super) fn new(io: &dyn Driver, volume: VolumeId) -> Result<Self, String> {
        let spare = io.arena().take_unreserved(BLOCK_BYTES);
        let spare = spare.ok_or(
            "no buffer is free for 512-byte sectors; \
             if this persists, raise arena.slots_4k in clientd.toml",
        )?;
        Ok(Self {
            volume,
            requests: BTreeMap::new(),
            next_request: 0,
            locks: BlockLocks::default(),
            unread: VecDeque::new(),
            ready: VecDeque::new(),
            spare: Some(spare.freeze()),
            reads: Traffic::default(),
            writes: Traffic::default(),
        })
    }

    pub(super) fn outstanding(&self) -> usize {
        self.requests.len()
    }

    /// Returns whether any part waits for [`Self::start_ready`].
    pub(super) fn has_queued_parts(&self) -> bool {
        !self.unread.is_empty() || !self.ready.is_empty()
    }

    /// Queues a request; [`Self::start_ready`] starts it.
    pub(super) fn accept(&mut self, id: u64, mut op: DeviceOp) -> Result<(), HostFault> {
        if !op.is_aligned(SectorSize::Bytes512.bytes()) {
            return Err(HostFault::Range);
        }
        let number = self.next_request;
        self.next_request += 1;
        let mut request = Request {
            id,
            is_write: matches!(op, DeviceOp::Write { .. } | DeviceOp::Zero { .. }),
            parts: std::array::from_fn(|_| Part::Done(HostBuffer::None)),
            result: Ok(()),
        };
        if let Some((offset_bytes, len_bytes)) = op.extent() {
            let spans = split(offset_bytes, len_bytes).ok_or(HostFault::Range)?;
            match op {
                DeviceOp::Read { .. } => self.reads.count(len_bytes),
                DeviceOp::Write { .. } => self.writes.count(len_bytes),
                DeviceOp::Zero { .. } => self.writes.count(0),
                DeviceOp::Flush | DeviceOp::Allocation { .. } => {}
            }
            for ((span, part), part_id) in spans.zip(&mut request.parts).zip(number * PARTS..) {
                *part = part_of(&mut op, span);
                if !request.is_write || self.locks.acquire(part_id, span.blocks, span.is_partial())
                {
                    part.queue(part_id, &mut self.unread, &mut self.ready);
                }
            }
        } else {
            self.ready.push_back((number * PARTS, op.into_blocks()?));
            request.parts[0] = Part::Whole(None);
        }
        self.requests.insert(number, request);
        Ok(())
    }

    /// Submits the parts that may start, as far as there are scratch buffers and the volume accepts them.
    pub(super) fn start_ready(&mut self, io: &mut dyn Driver, volumes: &mut Volumes) {
        while let Some(&part_id) = self.unread.front()
            && let Some(into) = self.take_scratch(io)
        {
            self.unread.pop_front();
            let Part::Reading(span, _) = part_mut(&mut self.requests, part_id) else {
                unreachable!("queued to be read")
            };
            let range = span.blocks;
            self.ready
                .push_back((part_id, HostOp::Read { range, into }));
        }
        while let Some((id, op)) = self.ready.pop_front() {
            let volume = self.volume;
            if let Err(refused) = volumes.submit(io, HostRequest { volume, id, op }) {
                // If the volume is gone, the event that says so is on its way and fails the request.
                let can_wait = matches!(
                    refused.reason,
                    RejectReason::Full | RejectReason::UnknownVolume
                );
                assert!(can_wait, "{refused}");
                return self.ready.push_front((id, refused.request.op));
            }
        }
    }

    /// Returns the front end's ID for the request of an outstanding part.
    pub(super) fn request_of(&self, part_id: u64) -> u64 {
        self.requests[&(part_id / PARTS)].id
    }

    /// Returns the IDs that the parts of a front end's request can have.
    pub(super) fn parts_of(&self, id: u64) -> impl Iterator<Item = u64> {
        let requests = self.requests.iter().filter(move |(_, it)| it.id == id);
        requests.flat_map(|(number, _)| number * PARTS..(number + 1) * PARTS)
    }

    fn take_scratch(&mut self, io: &dyn Driver) -> Option<BufMut> {
        io.arena().take_unreserved(BLOCK_BYTES).or_else(|| {
            // A write-back, or a send to a replica that was removed, may still hold the spare buffer.
            let unshared = self.spare.take()?.try_unfreeze();
            unshared.map_err(|shared| self.spare = Some(shared)).ok()
        })
    }

    /// Handles an operation that the volume has completed. Returns the completion of the request if that was its last
    /// one.
    pub(super) fn on_done(
        &mut self,
        part_id: u64,
        result: Result<(), HostFault>,
        buffer: HostBuffer,
    ) -> Option<VolumeEvent> {
        let part = part_mut(&mut self.requests, part_id);
        let share = match (std::mem::replace(part, Part::WritingBack), buffer) {
            // Another part may wait for space, and the request must then hold no buffer.
            (Part::Whole(None), HostBuffer::Write(_)) | (Part::WritingBack, HostBuffer::None) => {
                HostBuffer::None
            }
            (Part::Whole(None), buffer) => buffer,
            (
                Part::Reading(
                    span,
                    Partial::Modify {
                        data,
                        may_unmap,
                        fua,
                    },
                ),
                HostBuffer::Read(mut block),
            ) if result.is_ok() => {
                let sectors = &mut block.bytes_mut()[span.in_block()];
                match data {
                    Some(data) => sectors.copy_from_slice(&data),
                    None => sectors.fill(0),
                }
                let op = self.write_back(span.blocks, block.freeze(), may_unmap, fua);
                self.ready.push_back((part_id, op));
                return None;
            }
            (Part::Reading(span, Partial::CopyTo(mut into)), HostBuffer::Read(block)) => {
                into.bytes_mut()
                    .copy_from_slice(&block.bytes()[span.in_block()]);
                self.spare.get_or_insert(block.freeze());
                HostBuffer::Read(into)
            }
            (Part::Reading(..), HostBuffer::Read(block)) => {
                self.spare.get_or_insert(block.freeze());
                HostBuffer::None
            }
            (Part::WritingBack, HostBuffer::Write(block)) => {
                self.spare.get_or_insert(block);
                HostBuffer::None
            }
            (part, buffer) => unreachable!("{part:?} completed with {buffer:?}"),
        };
        *part = Part::Done(share);
        self.end_part(part_id, result)
    }

    /// Returns the operation that stores a modified block.
    fn write_back(&mut self, range: BlockRange, data: Buf, may_unmap: bool, fua: bool) -> HostOp {
        // The volume does not return the buffer of a write that waits for space.
        self.spare.get_or_insert_with(|| data.clone());
        if may_unmap && shardmap::zeroes::is_zero(data.bytes()) {
            HostOp::Zero {
                range,
                no_unmap: false,
                fua,
            }
        } else {
            HostOp::Write { range, data, fua }
        }
    }

    fn end_part(&mut self, part_id: u64, result: Result<(), HostFault>) -> Option<VolumeEvent> {
        let request = self
            .requests
            .get_mut(&(part_id / PARTS))
            .expect("it has a part in flight");
        request.result = request.result.and(result);
        let is_over = request
            .parts
            .iter()
            .all(|part| matches!(part, Part::Done(_)));
        if request.is_write {
            self.locks.release(part_id, |granted| {
                part_mut(&mut self.requests, granted).queue(
                    granted,
                    &mut self.unread,
                    &mut self.ready,
                );
            });
        }
        let request = is_over.then(|| self.requests.remove(&(part_id / PARTS)))??;
        Some(VolumeEvent::HostDone {
            volume: self.volume,
            id: request.id,
            result: request.result,
            buffer: request.parts.into_iter().fold(HostBuffer::None, join),
        })
    }

    /// Fails all outstanding requests, because the volume is gone.
    pub(super) fn fail_all(self, out: &mut Vec<VolumeEvent>) {
        out.extend(
            self.requests
                .into_values()
                .map(|request| VolumeEvent::HostDone {
                    volume: self.volume,
                    id: request.id,
                    result: Err(HostFault::NotAttached),
                    buffer: HostBuffer::None,
                }),
        );
    }
}

impl Part {
    /// Queues a part that holds its lock, or needs none.
    fn queue(
        &mut self,
        part_id: u64,
        unread: &mut VecDeque<u64>,
        ready: &mut VecDeque<(u64, HostOp)>,
    ) {
        match self {
            Self::Whole(op) => ready.push_back((part_id, op.take().expect("queued once"))),
            Self::Reading(..) => unread.push_back(part_id),
            Self::WritingBack | Self::Done(_) => unreachable!("queued once"),
        }
    }
}

fn part_mut(requests: &mut BTreeMap<u64, Request>, part_id: u64) -> &mut Part {
    let request = requests.get_mut(&(part_id / PARTS));
    let index = usize::try_from(part_id % PARTS).expect("below three");
    &mut request.expect("a request outlives its parts").parts[index]
}

/// Builds the next part of a request. A read gives the part the front of its buffer.
fn part_of(op: &mut DeviceOp, span: Span) -> Part {
    let (range, is_partial) = (span.blocks, span.is_partial());
    let modify = |data, may_unmap, fua| {
        Part::Reading(
            span,
            Partial::Modify {
                data,
                may_unmap,
                fua,
            },
        )
    };
    let whole = |op| Part::Whole(Some(op));
    match *op {
        DeviceOp::Read { ref mut into, .. } => match into.split_to(span.len_bytes) {
            into if is_partial => Part::Reading(span, Partial::CopyTo(into)),
            into => whole(HostOp::Read { range, into }),
        },
        DeviceOp::Write { ref data, fua, .. } => {
            match data.slice(span.request_offset, span.len_bytes) {
                data if is_partial => modify(Some(data.bytes().into()), false, fua),
                data => whole(HostOp::Write { range, data, fua }),
            }
        }
        DeviceOp::Zero { no_unmap, fua, .. } if is_partial => modify(None, !no_unmap, fua),
        DeviceOp::Zero { no_unmap, fua, .. } => whole(HostOp::Zero {
            range,
            no_unmap,
            fua,
        }),
        DeviceOp::Flush | DeviceOp::Allocation { .. } => unreachable!("it has no extent"),
    }
}

/// Reassembles the buffer of a request, part by part.
fn join(so_far: HostBuffer, part: Part) -> HostBuffer {
    match (so_far, part) {
        (HostBuffer::Read(mut front), Part::Done(HostBuffer::Read(next))) => {
            front.join(next);
            HostBuffer::Read(front)
        }
        (HostBuffer::None, Part::Done(share)) => share,
        (so_far, _) => so_far,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::{Arena, ArenaConfig};

    /// Returns an emulator whose spare buffer is in use, and an arena with one buffer of each size.
    fn without_spare() -> (Emulator, Arena) {
        let emulator = Emulator {
            reads: Traffic::default(),
            writes: Traffic::default(),
            volume: VolumeId([7; 16]),
            requests: BTreeMap::new(),
            next_request: 0,
            locks: BlockLocks::default(),
            unread: VecDeque::new(),
            ready: VecDeque::new(),
            spare: None,
        };
        (emulator, Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap())
    }

    /// Zeroes the first sector of a block whose other bytes are `rest`. Returns the write-back.
    fn zero_sector(emulator: &mut Emulator, arena: &Arena, no_unmap: bool, rest: u8) -> HostOp {
        let op = DeviceOp::Zero {
            offset_bytes: 0,
            len_bytes: 512,
            no_unmap,
            fua: true,
        };
        emulator.accept(1, op).unwrap();
        let part = emulator.unread.pop_front().unwrap();
        let mut block = arena.take(BLOCK_BYTES).unwrap();
        block.bytes_mut().fill(rest);
        block.bytes_mut()[0] = 1;
        emulator.on_done(part, Ok(()), HostBuffer::Read(block));
        emulator.ready.pop_front().unwrap().1
    }

    #[test]
    fn a_partial_block_does_not_hold_the_buffer_of_a_write_that_waits_for_space() {
        let (mut emulator, arena) = without_spare();
        let op = DeviceOp::Write {
            offset_bytes: 512,
            data: arena.take(128 << 10).unwrap().freeze(),
            fua: false,
        };
        emulator.accept(1, op).unwrap();
        emulator.ready.clear(); // the volume moves the whole blocks to the heap
        assert_eq!(arena.in_use_bytes(), 0);
    }

    #[test]
    fn the_spare_buffer_is_kept_when_its_write_waits_for_space() {
        let (mut emulator, arena) = without_spare();
        drop(zero_sector(&mut emulator, &arena, false, 7));
        assert!(emulator.spare.is_some_and(|it| it.try_unfreeze().is_ok()));
    }

    #[test]
    fn a_partial_discard_that_leaves_only_zeroes_needs_no_space() {
        for (no_unmap, rest, expected) in [(false, 0, true), (false, 7, false), (true, 0, false)] {
            let (mut emulator, arena) = without_spare();
            let op = zero_sector(&mut emulator, &arena, no_unmap, rest);
            let is_discard = matches!(op, HostOp::Zero { no_unmap, fua, .. } if fua && !no_unmap);
            assert_eq!(is_discard, expected, "{op:?}");
            assert!(emulator.on_done(0, Ok(()), HostBuffer::None).is_some());
        }
    }
}
