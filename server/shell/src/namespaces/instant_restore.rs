//! The reactor's side of an instant restore, in which a volume is used while it is restored from a backup. Requests for
//! blocks that have not been fetched yet wait here, and the restore is asked to fetch those blocks first.

use super::{BRING_BIT, Notable, Slices};
use crate::restore_request::{Brought, Part, Told};
use reactor::{Driver, TimerId, Token};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Nsid};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use storaged_core::SliceNews;
use store::{
    Answer, LocalAnswer, LocalOp, SliceState, Store, StoreEvent, StoreFault, StoreReply,
    StoreRequest,
};

/// How long a request waits for its blocks. A client aborts the whole association when a command times out, after 5 s
/// by default. It retries a command that fails because its blocks have not been fetched yet.
const PATIENCE_NS: u64 = 2_000_000_000;
/// The timer only wakes the reactor, so it shares the control token.
const TIMER: Token = crate::tokens::CONTROL_TOKEN;

#[derive(Debug)]
struct Waiting {
    home: usize,
    request: StoreRequest,
    until_ns: u64,
}

/// A step of a restore that the store has not answered yet.
#[derive(Debug)]
struct Given {
    nsid: Nsid,
    /// This is the last step of the restore.
    ends: bool,
    /// The first step of an attempt. An earlier attempt may have dropped the reads that are waiting.
    begins: bool,
    told: Told,
}

/// The slices that are being restored, and the requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct Arriving {
    slices: BTreeSet<u32>,
    /// The waiting requests, in order of arrival.
    waiting: VecDeque<Waiting>,
    /// The timer for the deadline of the first waiting request, with that deadline.
    timer: Option<(TimerId, u64)>,
    /// Blocks to fetch first, because a request waits for them.
    awaited: Vec<(Nsid, BlockRange)>,
    given: BTreeMap<u64, Given>,
    next_id: u64,
    /// Some waiting requests may now be able to proceed.
    changed: bool,
}

impl Arriving {
    /// Has the waiting requests checked again, because data has arrived or a store has closed.
    pub(super) const fn look_again(&mut self) {
        self.changed = true;
    }
}

/// Returns the blocks that a request still needs from the backup.
fn needs(store: Option<&Store>, request: &StoreRequest) -> Option<BlockRange> {
    store?.awaited_by(request.slice, &request.op)
}

impl Slices {
    /// Records whether a slice is being restored, according to its store.
    pub(super) fn note_arriving(&mut self, nsid: Nsid, slice: Option<&SliceState>) {
        if slice.is_some_and(|slice| slice.spec.arriving) {
            self.arriving.slices.insert(nsid.0);
        } else {
            self.arriving.slices.remove(&nsid.0);
        }
    }

    /// Returns the request if it can run now. Otherwise queues it until its blocks have been fetched.
    pub(super) fn unless_awaited(
        &mut self,
        now_ns: u64,
        home: usize,
        request: StoreRequest,
    ) -> Option<StoreRequest> {
        let nsid = request.slice;
        if !self.arriving.slices.contains(&nsid.0) {
            return Some(request);
        }
        let Some(range) = needs(self.stores[home].as_ref(), &request) else {
            return Some(request);
        };
        self.arriving.awaited.push((nsid, range));
        self.arriving.waiting.push_back(Waiting {
            home,
            request,
            until_ns: now_ns + PATIENCE_NS,
        });
        None
    }

    pub(crate) fn take_awaited(&mut self) -> Vec<(Nsid, BlockRange)> {
        std::mem::take(&mut self.arriving.awaited)
    }

    /// Submits the waiting requests whose blocks have arrived. Returns true if there were any.
    pub(crate) fn submit_arrived(&mut self, io: &mut dyn Driver) -> bool {
        if !std::mem::take(&mut self.arriving.changed) {
            return false;
        }
        let mut any = false;
        for waiting in std::mem::take(&mut self.arriving.waiting) {
            if needs(self.stores[waiting.home].as_ref(), &waiting.request).is_some() {
                self.arriving.waiting.push_back(waiting);
            } else {
                any = true;
                self.submit(io, waiting.home, waiting.request);
            }
        }
        any
    }

    /// Fails the requests that have timed out with a status that makes the client retry, and rearms the timer. Returns
    /// true if any request was failed or submitted.
    pub(crate) fn put_off_awaited(&mut self, io: &mut dyn Driver) -> bool {
        let mut any = false;
        let now_ns = io.now_ns();
        while let Some(late) = { &mut self.arriving.waiting }.pop_front_if(|w| w.until_ns <= now_ns)
        {
            any = true;
            let (home, request) = (late.home, late.request);
            let Some(range) = needs(self.stores[home].as_ref(), &request) else {
                self.submit(io, home, request);
                continue;
            };
            let (nsid, lba) = (request.slice, range.start());
            let (id, result) = (request.id, Err(StoreFault::Awaited { nsid, lba }));
            self.events
                .push_back((home, StoreEvent::Reply { id, result }));
        }
        let due_ns = self.arriving.waiting.front().map(|w| w.until_ns);
        if self.arriving.timer.map(|(_, at_ns)| at_ns) != due_ns {
            if let Some((timer, _)) = self.arriving.timer.take() {
                io.disarm(timer);
            }
            self.arriving.timer = due_ns.map(|at_ns| (io.arm(TIMER, at_ns), at_ns));
        }
        any
    }

    /// Submits one step of a restore to the slice's store.
    pub(crate) fn bring(&mut self, io: &mut dyn Driver, brought: Brought) {
        let Brought {
            store_index,
            nsid,
            part,
            told,
        } = brought;
        let (mut ends, mut begins) = (false, false);
        let op = match part {
            Part::Nothing => {
                let gone = self.is_gone(store_index, nsid);
                let gone = gone.then_some(StoreFault::UnknownSlice { nsid });
                return (told.0)(gone.map_or(Ok(BlockSet::new()), Err));
            }
            Part::Expect { range, blocks } => {
                begins = range == (Lba(0)..Lba(0));
                LocalOp::Expect { range, blocks }
            }
            Part::End => {
                ends = true;
                LocalOp::Arrived
            }
            Part::Blocks { range, data } => {
                let length = u32::try_from(data.len()).expect("at most 32 blocks");
                let Some(mut window) = io.arena().take(length) else {
                    return (told.0)(Err(StoreFault::NoBuffer));
                };
                window.bytes_mut().copy_from_slice(&data);
                let data = window.freeze();
                LocalOp::Arrive { range, data }
            }
        };
        self.arriving.next_id += 1;
        let id = BRING_BIT | self.arriving.next_id;
        let given = Given {
            nsid,
            ends,
            begins,
            told,
        };
        self.arriving.given.insert(id, given);
        self.submit_local(io, store_index, id, nsid, op);
    }

    pub(super) fn on_brought(
        &mut self,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> Option<Notable> {
        let given = self.arriving.given.remove(&id);
        let Given {
            nsid,
            ends,
            begins,
            told,
        } = given.expect("a store answers each request once");
        self.arriving.changed = true;
        let well = result.is_ok();
        if begins && well {
            let stores = &self.stores;
            let waiting = self.arriving.waiting.iter();
            let ours = waiting.filter(|w| w.request.slice == nsid);
            let needed =
                ours.filter_map(|w| Some((nsid, needs(stores[w.home].as_ref(), &w.request)?)));
            self.arriving.awaited.extend(needed);
        }
        (told.0)(result.map(|reply| match reply {
            StoreReply::Said(Answer::Local(LocalAnswer::Awaited(blocks))) => blocks,
            StoreReply::Said(_) | StoreReply::Read(_) => BlockSet::new(),
        }));
        if !(ends && well) {
            return None;
        }
        self.arriving.slices.remove(&nsid.0);
        Some(Notable::Slice(nsid, SliceNews::Arrived))
    }

    /// Returns whether the store is in service and no longer has the slice.
    fn is_gone(&self, store_index: usize, nsid: Nsid) -> bool {
        let store = self.stores[store_index].as_ref();
        store.is_some_and(|store| store.is_serving() && store.slice(nsid).is_none())
    }
}
