//! Completes the reads and presence queries of S3 slices with the data from their backups. The store answers for the
//! local generations first, which fixes the command's place among the writes. The command then waits here until the
//! gateway's thread has supplied the rest from the bucket.
//!
//! A waiting command holds no arena buffer, so a slow bucket cannot take the buffers of other volumes.

use super::Slices;
use super::pending::Pending;
use super::replies::status_reply;
use nvmf::proto::status::Status;
use reactor::{BufMut, Driver, TimerId};
use shardmap::dirty::BlockSet;
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, Nsid, REGION_BLOCKS, RegionIndex,
};
use slice::Presence;
use std::collections::BTreeMap;
use storaged_core::offload::{
    BackupData, BackupQuery, BackupRead, BackupReadAnswer, BackupReadFault, BackupReadId,
    OffloadedSlice,
};
use store::{Offloaded, Response, SliceState, StoreFault, StoreOp, StoreReply, StoreRequest};

/// How long a command waits for the bucket. A client aborts the whole association when a command times out, after 5 s
/// by default, but it repeats a command that fails with [`Status::BLOCK_NOT_RESTORED`]. The download continues.
const WAIT_TIMEOUT_NS: u64 = 2_000_000_000;
/// The maximum number of waiting commands of a reactor, and of one slice. Hosts repeat those that exceed it.
const WAITING_MAX: usize = 4096;
const SLICE_WAITING_MAX: usize = 64;
/// The limit for the local blocks that waiting commands hold.
const LOCAL_BYTES_MAX: usize = 4 << 20;
const BLOCK: usize = BLOCK_BYTES as usize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadThroughCounters {
    /// Commands that needed a backup.
    pub reads: u64,
    /// Commands that their hosts had to repeat, because the bucket did not answer in time or too many were waiting.
    pub timeouts: u64,
    /// Commands that failed because an object is lost or corrupt.
    pub errors: u64,
}

/// A command to an S3 slice that may need its backups.
#[derive(Clone, Copy, Debug)]
enum Query {
    Read(BlockRange),
    Presence {
        regions: u32,
        after: Generation,
        upto: Generation,
    },
}

/// The store's part of an answer.
#[derive(Debug)]
enum LocalPart {
    /// The local blocks of a read, in ascending order. `missing` marks the others.
    Blocks {
        data: Vec<u8>,
        missing: u32,
    },
    Presence(Presence),
}

impl LocalPart {
    const fn bytes(&self) -> usize {
        match self {
            Self::Blocks { data, .. } => data.len(),
            Self::Presence(_) => 0,
        }
    }
}

#[derive(Debug)]
struct Waiting {
    pending: Pending,
    nsid: Nsid,
    offloaded: Offloaded,
    local: LocalPart,
    until_ns: u64,
}

#[derive(Debug, Default)]
pub(super) struct ReadThrough {
    /// The commands that a store has not answered yet, by request ID.
    in_store: BTreeMap<u64, (Nsid, Query)>,
    /// The commands that wait for the bucket, by serial number, which is also the order of their deadlines.
    waiting: BTreeMap<u64, Waiting>,
    waiting_by_slice: BTreeMap<Nsid, usize>,
    local_bytes: usize,
    next_serial: u64,
    /// The timer for the first deadline, with that deadline.
    timer: Option<(TimerId, u64)>,
    /// Reads that have not been sent to the gateway's thread yet.
    outbox: Vec<BackupRead>,
    counters: ReadThroughCounters,
}

impl ReadThrough {
    /// Records a host's request to an S3 slice, if its answer may need the backups.
    pub(super) fn begin(&mut self, request: &StoreRequest) {
        let query = if let StoreOp::Read { range, .. } = request.op {
            Some(Query::Read(range))
        } else if let StoreOp::ReadReplica(lba, _) = request.op {
            BlockRange::new(lba, Blocks(1)).map(Query::Read)
        } else if let StoreOp::ReadPresence {
            regions,
            after,
            upto,
            ..
        } = request.op
        {
            Some(Query::Presence {
                regions,
                after,
                upto,
            })
        } else {
            None
        };
        let entry = query.map(|query| (request.id, (request.slice, query)));
        self.in_store.extend(entry);
    }

    fn has_room_for(&self, nsid: Nsid, local: &LocalPart) -> bool {
        self.waiting.len() < WAITING_MAX
            && self.waiting_by_slice.get(&nsid) < Some(&SLICE_WAITING_MAX)
            && self.local_bytes + local.bytes() <= LOCAL_BYTES_MAX
    }

    fn end_wait(&mut self, serial: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&serial)?;
        self.local_bytes -= waiting.local.bytes();
        match self.waiting_by_slice.remove(&waiting.nsid) {
            Some(1) | None => {}
            Some(count) => drop(self.waiting_by_slice.insert(waiting.nsid, count - 1)),
        }
        Some(waiting)
    }
}

const fn first_block(region: RegionIndex) -> Lba {
    Lba(region.0 as u64 * REGION_BLOCKS as u64)
}

fn offloaded_slice(state: &SliceState) -> Option<OffloadedSlice> {
    Some(OffloadedSlice {
        nsid: state.spec.nsid,
        volume: state.spec.volume,
        shape: state.spec.shape,
        position: state.spec.position,
        offloaded: state.offloaded?,
    })
}

fn local_blocks(buffer: &BufMut, missing: u32) -> Vec<u8> {
    let blocks = buffer.bytes().chunks(BLOCK).enumerate();
    let local = blocks.filter(|(index, _)| missing >> index & 1 == 0);
    local.map(|(_, block)| block).collect::<Vec<_>>().concat()
}

/// Adds the changes between two backups to the presence of the local generations.
fn merge_presence(presence: &mut Presence, blocks: &BlockSet, next: Option<Lba>) {
    let start = first_block(presence.from);
    let mut from = start;
    while let Some(run) = blocks.first_run(from, u32::MAX) {
        let relative = u32::try_from(run.start().0 - start.0).expect("within the window");
        presence
            .blocks
            .insert_range(relative..relative + run.blocks().0);
        from = run.end();
    }
    let region = |lba: Lba| u32::try_from(lba.0 / u64::from(REGION_BLOCKS));
    let next = next.map(|lba| RegionIndex(region(lba).expect("within the volume")));
    presence.next = presence.next.into_iter().chain(next).min();
}

impl Slices {
    /// Handles a store's answer to a host's command, which waits for the bucket if the answer is incomplete.
    pub(super) fn answer_or_read_through(
        &mut self,
        io: &dyn Driver,
        store_index: usize,
        request_id: u64,
        pending: Pending,
        result: Result<StoreReply, StoreFault>,
    ) {
        let Some((nsid, query)) = self.read_through.in_store.remove(&request_id) else {
            return self.on_answer(pending, result);
        };
        let state = self.slice(nsid.0);
        let has_no_backup = state.is_some_and(|state| state.offloaded.is_none());
        if has_no_backup || matches!(result, Ok(StoreReply::Read(_)) | Err(_)) {
            return self.on_answer(pending, result);
        }
        // The slice may have moved to a newer backup since the store answered. Its record lists the older ones.
        let Some(slice) = state.as_ref().and_then(offloaded_slice) else {
            return self.ask_to_repeat(&pending);
        };
        let newest = slice.offloaded.generation;
        let (query, local) = match (query, result) {
            (
                Query::Read(range),
                Ok(StoreReply::PartialRead {
                    buffer,
                    missing,
                    snapshot,
                }),
            ) => {
                let (data, wanted) = (local_blocks(&buffer, missing), missing);
                let query = BackupQuery::Blocks {
                    snapshot,
                    range,
                    wanted,
                };
                (query, LocalPart::Blocks { data, missing })
            }
            (
                Query::Presence {
                    regions,
                    after,
                    upto,
                },
                Ok(StoreReply::Response(Response::Presence(presence))),
            ) if after < newest => {
                let upto = if upto.0 == 0 {
                    newest
                } else {
                    upto.min(newest)
                };
                let window =
                    BlockRange::new(first_block(presence.from), Blocks(regions * REGION_BLOCKS));
                let window = window.expect("the store has checked the window");
                (
                    BackupQuery::Changes {
                        after,
                        upto,
                        window,
                    },
                    LocalPart::Presence(presence),
                )
            }
            (_, result) => return self.on_answer(pending, result),
        };
        let id = BackupReadId {
            store_index,
            serial: self.read_through.next_serial,
        };
        self.wait_for_backup(io, pending, local, BackupRead { id, slice, query });
    }

    fn wait_for_backup(
        &mut self,
        io: &dyn Driver,
        pending: Pending,
        local: LocalPart,
        read: BackupRead,
    ) {
        let (through, nsid) = (&mut self.read_through, read.slice.nsid);
        through.counters.reads += 1;
        if !through.has_room_for(nsid, &local) {
            return self.ask_to_repeat(&pending);
        }
        through.next_serial += 1;
        through.local_bytes += local.bytes();
        *through.waiting_by_slice.entry(nsid).or_default() += 1;
        let waiting = Waiting {
            pending,
            nsid,
            offloaded: read.slice.offloaded,
            local,
            until_ns: io.now_ns() + WAIT_TIMEOUT_NS,
        };
        through.waiting.insert(read.id.serial, waiting);
        through.outbox.push(read);
    }

    fn ask_to_repeat(&mut self, pending: &Pending) {
        self.read_through.counters.timeouts += 1;
        let reply = status_reply(pending.id, Status::BLOCK_NOT_RESTORED);
        self.replies.push(reply);
    }

    pub(crate) fn take_backup_reads(&mut self) -> Vec<BackupRead> {
        std::mem::take(&mut self.read_through.outbox)
    }

    /// Completes a waiting command. The answer to a command that has timed out is ignored.
    pub(crate) fn on_backup_read(&mut self, io: &mut dyn Driver, answer: BackupReadAnswer) {
        let Some(waiting) = self.read_through.waiting.get(&answer.id.serial) else {
            return;
        };
        // The backup that the slice has left behind may have been deleted. The repeated command uses the new one.
        let current = self.slice(waiting.nsid.0).and_then(|slice| slice.offloaded);
        let has_moved = current != Some(waiting.offloaded);
        if answer.result == Err(BackupReadFault::Unavailable) && !has_moved {
            // The command waits until its deadline, so that its host does not repeat it in a tight loop.
            return;
        }
        let waiting = self.read_through.end_wait(answer.id.serial);
        let Waiting { pending, local, .. } = waiting.expect("it was found above");
        match (answer.result, local) {
            (Ok(BackupData::Blocks(fetched)), LocalPart::Blocks { data, missing }) => {
                let length = u32::try_from(fetched.len()).expect("at most 32 blocks");
                let Some(mut buffer) = io.arena().take(length) else {
                    return self.ask_to_repeat(&pending);
                };
                let mut local = data.chunks(BLOCK);
                let blocks = buffer
                    .bytes_mut()
                    .chunks_mut(BLOCK)
                    .zip(fetched.chunks(BLOCK));
                for (index, (block, fetched)) in blocks.enumerate() {
                    block.copy_from_slice(match missing >> index & 1 {
                        0 => local.next().expect("one for each clear bit"),
                        _ => fetched,
                    });
                }
                self.on_answer(pending, Ok(StoreReply::Read(buffer)));
            }
            (Ok(BackupData::Changes { blocks, next }), LocalPart::Presence(mut presence)) => {
                merge_presence(&mut presence, &blocks, next);
                let reply = StoreReply::Response(Response::Presence(presence));
                self.on_answer(pending, Ok(reply));
            }
            (Ok(_), _) => unreachable!("the answer has the kind of its query"),
            (Err(_), _) if has_moved => self.ask_to_repeat(&pending),
            (Err(_), _) => {
                // No local block is corrupt, so there is nothing for the healer to do.
                self.read_through.counters.errors += 1;
                let reply = status_reply(pending.id, Status::UNRECOVERED_READ);
                self.replies.push(reply);
            }
        }
    }

    /// Fails the commands that have timed out with a status that makes their hosts repeat them, and rearms the timer.
    pub(crate) fn expire_backup_reads(&mut self, io: &mut dyn Driver) {
        while let Some((serial, first)) = self.read_through.waiting.first_key_value()
            && first.until_ns <= io.now_ns()
        {
            let late = self
                .read_through
                .end_wait(*serial)
                .expect("it is the first");
            self.ask_to_repeat(&late.pending);
        }
        let through = &mut self.read_through;
        let due_ns = through.waiting.values().next().map(|first| first.until_ns);
        if through.timer.map(|(_, at_ns)| at_ns) != due_ns {
            if let Some((timer, _)) = through.timer.take() {
                io.disarm(timer);
            }
            // The timer only wakes the reactor, so it shares the control token.
            let arm = |at_ns| (io.arm(crate::tokens::CONTROL_TOKEN, at_ns), at_ns);
            through.timer = due_ns.map(arm);
        }
    }

    pub const fn read_through_counters(&self) -> ReadThroughCounters {
        self.read_through.counters
    }
}
