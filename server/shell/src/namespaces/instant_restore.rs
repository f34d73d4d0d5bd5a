//! The reactor's side of an instant restore, in which a volume is used while it is restored from a backup. Requests for
//! blocks that have not been fetched yet wait here, and the restore is asked to fetch those blocks first.

use super::{AppEvent, RESTORE_BIT, Slices};
use crate::restore_request::{RestoreCallback, RestoreRequest, RestoreStep};
use reactor::{Driver, TimerId, Token};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Nsid};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use storaged_core::SliceUpdate;
use store::{
    LocalOp, LocalResponse, Response, SliceState, Store, StoreEvent, StoreFault, StoreReply,
    StoreRequest,
};

/// How long a request waits for its blocks. A client aborts the whole association when a command times out, after 5 s
/// by default. It retries a command that fails because its blocks have not been fetched yet.
const WAIT_TIMEOUT_NS: u64 = 2_000_000_000;
/// The timer only wakes the reactor, so it shares the control token.
const TIMER: Token = crate::tokens::CONTROL_TOKEN;

#[derive(Debug)]
struct Waiting {
    store_index: usize,
    request: StoreRequest,
    until_ns: u64,
}

/// A step of a restore that the store has not answered yet.
#[derive(Debug)]
struct PendingStep {
    nsid: Nsid,
    /// This is the last step of the restore.
    is_last: bool,
    /// The first step of an attempt. An earlier attempt may have dropped the reads that are waiting.
    is_first: bool,
    callback: RestoreCallback,
}

/// The slices that are being restored, and the requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct Restores {
    slices: BTreeSet<u32>,
    /// The waiting requests, in order of arrival.
    waiting: VecDeque<Waiting>,
    /// The timer for the deadline of the first waiting request, with that deadline.
    timer: Option<(TimerId, u64)>,
    /// Blocks to fetch first, because a request waits for them.
    needed_blocks: Vec<(Nsid, BlockRange)>,
    pending: BTreeMap<u64, PendingStep>,
    next_id: u64,
    /// Some waiting requests may now be able to proceed.
    changed: bool,
}

impl Restores {
    /// Has the waiting requests checked again, because data has arrived or a store has closed.
    pub(super) const fn recheck(&mut self) {
        self.changed = true;
    }
}

/// Returns the blocks that a request still needs from the backup.
fn needs(store: Option<&Store>, request: &StoreRequest) -> Option<BlockRange> {
    store?.missing_range_for(request.slice, &request.op)
}

impl Slices {
    /// Records whether a slice is being restored, according to its store.
    pub(super) fn note_restoring(&mut self, nsid: Nsid, slice: Option<&SliceState>) {
        if slice.is_some_and(|slice| slice.spec.restoring) {
            self.restores.slices.insert(nsid.0);
        } else {
            self.restores.slices.remove(&nsid.0);
        }
    }

    /// Returns the request if it can run now. Otherwise queues it until its blocks have been fetched.
    pub(super) fn unless_restoring(
        &mut self,
        now_ns: u64,
        store_index: usize,
        request: StoreRequest,
    ) -> Option<StoreRequest> {
        let nsid = request.slice;
        if !self.restores.slices.contains(&nsid.0) {
            return Some(request);
        }
        let Some(range) = needs(self.stores[store_index].as_ref(), &request) else {
            return Some(request);
        };
        self.restores.needed_blocks.push((nsid, range));
        self.restores.waiting.push_back(Waiting {
            store_index,
            request,
            until_ns: now_ns + WAIT_TIMEOUT_NS,
        });
        None
    }

    pub(crate) fn take_needed_blocks(&mut self) -> Vec<(Nsid, BlockRange)> {
        std::mem::take(&mut self.restores.needed_blocks)
    }

    /// Submits the waiting requests whose blocks have arrived. Returns true if there were any.
    pub(crate) fn submit_unblocked(&mut self, io: &mut dyn Driver) -> bool {
        if !std::mem::take(&mut self.restores.changed) {
            return false;
        }
        let mut any = false;
        for waiting in std::mem::take(&mut self.restores.waiting) {
            if needs(self.stores[waiting.store_index].as_ref(), &waiting.request).is_some() {
                self.restores.waiting.push_back(waiting);
            } else {
                any = true;
                self.submit(io, waiting.store_index, waiting.request);
            }
        }
        any
    }

    /// Fails the requests that have timed out with a status that makes the client retry, and rearms the timer. Returns
    /// true if any request was failed or submitted.
    pub(crate) fn expire_waiting(&mut self, io: &mut dyn Driver) -> bool {
        let mut any = false;
        let now_ns = io.now_ns();
        while let Some(late) = { &mut self.restores.waiting }.pop_front_if(|w| w.until_ns <= now_ns)
        {
            any = true;
            let (store_index, request) = (late.store_index, late.request);
            let Some(range) = needs(self.stores[store_index].as_ref(), &request) else {
                self.submit(io, store_index, request);
                continue;
            };
            let (nsid, lba) = (request.slice, range.start());
            let (id, result) = (request.id, Err(StoreFault::NotRestoredYet { nsid, lba }));
            self.events
                .push_back((store_index, StoreEvent::Reply { id, result }));
        }
        let due_ns = self.restores.waiting.front().map(|w| w.until_ns);
        if self.restores.timer.map(|(_, at_ns)| at_ns) != due_ns {
            if let Some((timer, _)) = self.restores.timer.take() {
                io.disarm(timer);
            }
            self.restores.timer = due_ns.map(|at_ns| (io.arm(TIMER, at_ns), at_ns));
        }
        any
    }

    /// Submits one step of a restore to the slice's store.
    pub(crate) fn submit_restore(&mut self, io: &mut dyn Driver, restore_request: RestoreRequest) {
        let RestoreRequest {
            store_index,
            nsid,
            step,
            callback,
        } = restore_request;
        let (mut is_last, mut is_first) = (false, false);
        let op = match step {
            RestoreStep::CheckExists => {
                let gone = self.is_gone(store_index, nsid);
                let gone = gone.then_some(StoreFault::UnknownSlice { nsid });
                return (callback.0)(gone.map_or(Ok(BlockSet::new()), Err));
            }
            RestoreStep::Declare { range, blocks } => {
                is_first = range == (Lba(0)..Lba(0));
                LocalOp::DeclareBackupBlocks { range, blocks }
            }
            RestoreStep::Finish => {
                is_last = true;
                LocalOp::FinishRestore
            }
            RestoreStep::Write { range, data } => {
                let length = u32::try_from(data.len()).expect("at most 32 blocks");
                let Some(mut window) = io.arena().take(length) else {
                    return (callback.0)(Err(StoreFault::NoBuffer));
                };
                window.bytes_mut().copy_from_slice(&data);
                let data = window.freeze();
                LocalOp::RestoreBlocks { range, data }
            }
        };
        self.restores.next_id += 1;
        let id = RESTORE_BIT | self.restores.next_id;
        let pending_step = PendingStep {
            nsid,
            is_last,
            is_first,
            callback,
        };
        self.restores.pending.insert(id, pending_step);
        self.submit_local(io, store_index, id, nsid, op);
    }

    pub(super) fn on_restore_reply(
        &mut self,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> Option<AppEvent> {
        let pending_step = self.restores.pending.remove(&id);
        let PendingStep {
            nsid,
            is_last,
            is_first,
            callback,
        } = pending_step.expect("a store answers each request once");
        self.restores.changed = true;
        let succeeded = result.is_ok();
        if is_first && succeeded {
            let stores = &self.stores;
            let waiting = self.restores.waiting.iter();
            let ours = waiting.filter(|w| w.request.slice == nsid);
            let needed = ours
                .filter_map(|w| Some((nsid, needs(stores[w.store_index].as_ref(), &w.request)?)));
            self.restores.needed_blocks.extend(needed);
        }
        (callback.0)(result.map(|reply| match reply {
            StoreReply::Response(Response::Local(LocalResponse::Missing(blocks))) => blocks,
            StoreReply::Response(_) | StoreReply::Read(_) | StoreReply::PartialRead { .. } => {
                BlockSet::new()
            }
        }));
        if !(is_last && succeeded) {
            return None;
        }
        self.restores.slices.remove(&nsid.0);
        Some(AppEvent::Slice(nsid, SliceUpdate::Restored))
    }

    /// Returns whether the store is in service and no longer has the slice.
    fn is_gone(&self, store_index: usize, nsid: Nsid) -> bool {
        let store = self.stores[store_index].as_ref();
        store.is_some_and(|store| store.is_serving() && store.slice(nsid).is_none())
    }
}
