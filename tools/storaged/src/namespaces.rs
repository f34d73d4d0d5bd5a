//! The stores of this server, seen as namespaces: requests go to them, and what they say goes to who cares.

mod answers;
mod arriving;
mod deallocate;
mod garbage;
mod growth;
mod heal;
mod provision;
mod service;
mod target;

pub(crate) use self::heal::{Found, HealAnswer};

use self::answers::Pending;
use self::arriving::Arriving;
use self::deallocate::Group;
use self::growth::growth_of;
use self::service::kind_of;
use crate::healing::{Finder, Healing};
use crate::orders::Fill;
use crate::performed::{Performed, Watch};
use crate::tidy::Tidy;
use nvmf::target::{AssociationId, Reply};
use reactor::{Completion, Driver};
use server::{SliceNews, StoreNews};
use shardmap::units::Nsid;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use store::{LocalOp, ScrubPace, SliceState, Store, StoreEvent, StoreFault, StoreOp, StoreRequest};

/// Requests that control makes carry this bit, so that their answers are told from the target's.
const CONTROL_BIT: u64 = 1 << 63;
/// Farewells carry this one; nobody waits for their answers.
const FAREWELL_BIT: u64 = 1 << 62;
/// What lets deleted generations go carries this one, the NSID shifted by one, and 1 for a drop.
const TIDY_BIT: u64 = 1 << 61;

/// What heals blocks carries this one, and 1 for an offer.
const HEAL_BIT: u64 = 1 << 60;
/// What brings slices a backup carries this one.
const BRING_BIT: u64 = 1 << 59;
const ANY_BIT: u64 = CONTROL_BIT | FAREWELL_BIT | TIDY_BIT | HEAL_BIT | BRING_BIT;

/// The stores of this server, seen as namespaces.
#[derive(Debug, Default)]
pub struct Slices {
    /// By their place in the configuration; `None`: out of service.
    stores: Vec<Option<Store>>,
    fills: Arc<[Fill]>,
    /// Which store holds a slice, also while that is out of service.
    homes: BTreeMap<u32, usize>,
    /// Slices that standard hosts use.
    standard: BTreeSet<u32>,
    /// And what they are, of stores that are out of service: a host that did not find them would let
    /// its device go.
    away: BTreeMap<u32, SliceState>,
    /// Stores whose devices have fallen silent.
    silent: BTreeSet<usize>,
    /// Not told yet.
    notables: VecDeque<Notable>,
    hosts: BTreeSet<String>,
    guests: BTreeMap<AssociationId, String>,
    pending: BTreeMap<u64, Pending>,
    /// Requests of hosts that their stores have no room for yet, by store: hosts that are many are slowed down.
    queued: BTreeMap<usize, VecDeque<StoreRequest>>,
    groups: BTreeMap<u64, Group>,
    /// Of those, such as have something to begin.
    groups_due: BTreeSet<u64>,
    next_group: u64,
    next_id: u64,
    tidy: Tidy,
    /// Whether stores on files punch holes where space is freed.
    pub(crate) trim_files: bool,
    /// Of those, under way.
    tidying: usize,
    /// Clients that have seen more of a slice than there is anywhere.
    estranged: BTreeSet<(AssociationId, u32)>,
    /// Slices that clones wait for, and those of them that have changed.
    awaited: BTreeSet<Nsid>,
    changed: BTreeSet<Nsid>,
    /// What slices lack of the backups that their volumes are restored from.
    arriving: Arriving,
    /// How stores are scrubbed.
    pace: Option<ScrubPace>,
    /// Events of stores by their place, not yet handled.
    events: VecDeque<(usize, StoreEvent)>,
    scratch: Vec<StoreEvent>,
    replies: Vec<Reply>,
    /// Blocks that are not what was written, to be told to who heals them.
    found: Vec<Found>,
    heal_answers: VecDeque<HealAnswer>,
    /// Only if what stores do is to be told.
    watch: Option<Watch>,
}

/// What the app must know of a store's events, beyond answers to the target.
#[derive(Debug)]
pub(crate) enum Notable {
    /// To a store, by its place.
    Store(usize, StoreNews),
    /// To a slice that control wants.
    Slice(Nsid, SliceNews),
    /// A store has done a command.
    Performed(Performed),
}

impl Slices {
    /// No store is open yet.
    pub(crate) fn new(fills: Arc<[Fill]>) -> Self {
        Self {
            stores: fills.iter().map(|_| None).collect(),
            fills,
            trim_files: true,
            ..Self::default()
        }
    }

    /// Stores that are open or opening, with their places.
    pub fn stores(&self) -> impl Iterator<Item = (usize, &Store)> {
        self.stores
            .iter()
            .enumerate()
            .filter_map(|(i, s)| Some((i, s.as_ref()?)))
    }

    /// What stores do is told as [`Notable::Performed`].
    pub(crate) fn record_commands(&mut self) {
        self.watch = Some(Watch::default());
    }

    /// Hosts that may connect. True if one that is connected may not any more.
    pub(crate) fn admit_hosts(&mut self, nqns: Vec<String>) -> bool {
        self.hosts = nqns.into_iter().collect();
        self.guests.values().any(|nqn| !self.hosts.contains(nqn))
    }

    /// A completion of a store's own IO.
    pub(crate) fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let index = completion.token.index as usize;
        if !self.silent.is_empty() && self.silent.remove(&index) {
            let silent = Notable::Store(index, StoreNews::Silent(false));
            self.notables.push_back(silent);
        }
        let mut events = std::mem::take(&mut self.scratch);
        if let Some(store) = &mut self.stores[index] {
            store.on_completion(io, completion, &mut events);
        }
        self.keep(index, events);
    }

    fn keep(&mut self, index: usize, mut events: Vec<StoreEvent>) {
        self.events.extend(events.drain(..).map(|e| (index, e)));
        self.scratch = events;
    }

    fn submit(&mut self, io: &mut dyn Driver, index: usize, request: StoreRequest) {
        let mut events = std::mem::take(&mut self.scratch);
        match &mut self.stores[index] {
            Some(store) => store.submit(io, request, &mut events),
            None => {
                let result = Err(StoreFault::Stopping);
                events.push(StoreEvent::Reply {
                    id: request.id,
                    result,
                });
            }
        }
        self.keep(index, events);
    }

    /// A request of our own.
    fn submit_control(
        &mut self,
        io: &mut dyn Driver,
        index: usize,
        (id, slice): (u64, Nsid),
        op: StoreOp,
    ) {
        let association = 0;
        let request = StoreRequest {
            id,
            slice,
            association,
            op,
        };
        self.submit(io, index, request);
    }

    fn submit_local(&mut self, io: &mut dyn Driver, index: usize, of: (u64, Nsid), op: LocalOp) {
        self.submit_control(io, index, of, StoreOp::Local(op));
    }

    /// Hands out what is to be answered to the target.
    pub(crate) fn take_replies(&mut self) -> Vec<Reply> {
        std::mem::take(&mut self.replies)
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Works off the stores' events; `None` when there are no more.
    pub(crate) fn next_notable(&mut self) -> Option<Notable> {
        loop {
            if let Some(changed) = self.changed.pop_first() {
                return Some(Notable::Slice(changed, SliceNews::Changed));
            }
            if let Some(notable) = self.notables.pop_front() {
                return Some(notable);
            }
            let (index, event) = self.events.pop_front()?;
            if let Some(notable) = self.on_event(index, event) {
                return Some(notable);
            }
        }
    }

    fn on_event(&mut self, index: usize, event: StoreEvent) -> Option<Notable> {
        match event {
            StoreEvent::Opened(facts) => {
                self.come_back(index, &facts.slices);
                self.publish(index);
                Some(Notable::Store(index, StoreNews::Opened(facts)))
            }
            StoreEvent::OpenFailed(fault) => {
                self.stores[index] = None;
                let news = StoreNews::Failed(kind_of(&fault), fault.to_string());
                Some(Notable::Store(index, news))
            }
            StoreEvent::Rotten { blocks } => {
                let found = blocks.into_iter().map(|rot| Found {
                    store_index: index,
                    rot,
                    by: Finder::Scrub,
                });
                self.found.extend(found);
                None
            }
            StoreEvent::Poisoned(fault) => {
                let news = StoreNews::Poisoned(fault.to_string());
                Some(Notable::Store(index, news))
            }
            StoreEvent::Released => {
                self.leave(index);
                Some(Notable::Store(index, StoreNews::Released))
            }
            StoreEvent::Stopped => {
                let life = self.leave(index);
                Some(Notable::Store(index, StoreNews::Stopped(life)))
            }
            StoreEvent::Reply { id, .. } if id & FAREWELL_BIT != 0 => None,
            StoreEvent::Reply { id, result } if id & TIDY_BIT != 0 => {
                self.on_tidied(id, result);
                None
            }
            StoreEvent::Reply {
                id,
                result: Err(StoreFault::ParentNotComplete { nsid, parent }),
            } if id & CONTROL_BIT != 0 => {
                self.awaited.insert(parent.nsid);
                Some(Notable::Slice(nsid, SliceNews::CloneWaits))
            }
            StoreEvent::Reply { id, result } if id & HEAL_BIT != 0 => {
                self.on_heal_answer(id & 1 == 1, result);
                None
            }
            StoreEvent::Reply { id, result } if id & BRING_BIT != 0 => self.on_brought(id, result),
            StoreEvent::Reply { id, result } if id & CONTROL_BIT != 0 => {
                Some(self.on_slice_done(index, id, result.err().map(|f| f.to_string())))
            }
            StoreEvent::Reply { id, result } => {
                let pending = self
                    .pending
                    .remove(&id)
                    .expect("a store answers each request once");
                let growth = growth_of(&result);
                let watch = self.watch.as_mut();
                let performed = watch.and_then(|watch| watch.end(id, result.is_ok()));
                self.on_answer(pending, result);
                let grown = growth.map(|growth| self.on_grown(index, growth));
                grown.or(performed.map(Notable::Performed))
            }
        }
    }

    fn publish(&self, index: usize) {
        if let Some(store) = &self.stores[index] {
            self.fills[index].publish(store.usage());
            self.fills[index].publish_scrub(store.scrub_counters());
        }
    }

    pub(crate) fn publish_all(&self, healing: Option<&Healing>) {
        for (index, _) in self.stores() {
            self.publish(index);
            let spoiled = healing.map_or(0, |h| h.findings_of(index));
            self.fills[index].publish_spoiled(spoiled as u64);
        }
    }

    fn slice(&self, nsid: u32) -> Option<SliceState> {
        let home = *self.homes.get(&nsid)?;
        match &self.stores[home] {
            Some(store) => store.slice(Nsid(nsid)),
            None => self.away.get(&nsid).copied(),
        }
    }
}
