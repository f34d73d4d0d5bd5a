//! Manages the NVMe/TCP connections (*associations*) to the storage servers. All volumes share them, and they are
//! reconnected while any volume needs them.
//!
//! Each server has one association, which carries the commands of all volumes to all of its stores. An unresponsive
//! store must not block the others. So each store has its own queues, and may not have more commands in flight than the
//! free slots that it leaves. A store that misses a deadline while others answer is isolated on an association of its
//! own, so that it no longer breaks the shared one.
//!
//! A [`FairQueue`] divides a store's share among the volumes. If commands wait for slots while their store answers, the
//! association gets another IO queue.

use super::fair_queue::{Commands, FairQueue};
use crate::core::renewal::{Offer, Protection};
use crate::core::{Members, Position};
use crate::limits::{ANSWERING_NS, HASHES_MAX, INSPECTS_MAX};
use nvmf::initiator::{AssociationId, Initiator, Request};
use nvmf::proto::host::{LostReason, QueueId};
use reactor::{Driver, TimerId, Token};
use shardmap::map::FREE_SLOT;
use shardmap::units::{BLOCK_BYTES, Nsid, ReplicaId, StoreId};
use slice::wire::opcode;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The initial and the maximum backoff before a reconnect, in milliseconds.
const RECONNECT_MS: (u64, u64) = (20, 5_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Link {
    Down,
    Waiting(TimerId),
    Connecting(AssociationId),
    Ready(AssociationId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Path {
    pub(super) server: usize,
    pub(super) store: ReplicaId,
    pub(super) nsid: Nsid,
}

impl Path {
    /// The path of an empty replica slot.
    pub(super) const NONE: Self = Self {
        server: usize::MAX,
        store: FREE_SLOT,
        nsid: Nsid(0),
    };
}

/// The associations that a live migration keeps open for one volume.
#[derive(Debug)]
pub(super) struct KeptPaths {
    pub(super) paths: Vec<Path>,
    /// The stores that were last reported as unreachable, or `None` before the first report.
    pub(super) reported: Option<Vec<ReplicaId>>,
}

/// The classes of commands. Each has its own queue, so that they do not wait for one another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandClass {
    Io,
    Admin,
    /// Digest requests, which are slow and which a store processes one at a time.
    Hash,
    /// Inspections of blocks, of which every volume has many after a crash.
    Inspect,
}

impl CommandClass {
    const ALL: [Self; 4] = [Self::Io, Self::Admin, Self::Hash, Self::Inspect];

    fn of(request: &Request) -> Self {
        let is =
            |opcode| matches!(request, Request::Vendor { frame, .. } if frame.opcode == opcode);
        match request.queue() {
            QueueId::Io | QueueId::Io2 | QueueId::Io3 | QueueId::Io4 => Self::Io,
            QueueId::Admin if is(opcode::HASH_RANGE) => Self::Hash,
            QueueId::Admin if is(opcode::INSPECT) => Self::Inspect,
            QueueId::Admin => Self::Admin,
        }
    }

    /// Returns how many commands of this class one store may have in flight.
    const fn in_flight_max(self) -> usize {
        match self {
            Self::Io | Self::Admin => usize::MAX,
            Self::Hash => HASHES_MAX,
            Self::Inspect => INSPECTS_MAX,
        }
    }

    /// Returns the lane of the volume in this slot. Admin commands keep their order across volumes, so that no other
    /// ticket is shown between a ticket and its command.
    const fn lane(self, slot: u32) -> usize {
        match self {
            Self::Io => slot as usize,
            Self::Admin | Self::Hash | Self::Inspect => 0,
        }
    }

    const fn queue(self) -> QueueId {
        match self {
            Self::Io => QueueId::Io,
            Self::Admin | Self::Hash | Self::Inspect => QueueId::Admin,
        }
    }
}

const fn payload_bytes(request: &Request) -> u32 {
    if let Request::Read { blocks, .. } | Request::Write { blocks, .. } = request {
        *blocks * BLOCK_BYTES
    } else {
        0
    }
}

/// The commands of all volumes to one store.
#[derive(Debug)]
struct StoreQueues {
    store: StoreId,
    /// One queue per [`CommandClass`].
    classes: [FairQueue<(u64, Request)>; CommandClass::ALL.len()],
    answered_ns: Option<u64>,
    /// The end of [`ANSWERING_NS`] after the last answer to an IO command.
    answering_until_ns: u64,
    /// An upper bound on the cancelled reads that still occupy slots of the IO queues.
    cancelled: Commands,
}

impl StoreQueues {
    fn new(store: StoreId) -> Self {
        Self {
            store,
            classes: Default::default(),
            answered_ns: None,
            answering_until_ns: 0,
            cancelled: Commands::default(),
        }
    }

    fn is_idle(&self) -> bool {
        self.classes
            .iter()
            .all(|queue| queue.in_flight().all == 0 && !queue.has_waiting())
    }

    fn large_in_flight(&self) -> usize {
        self.classes[CommandClass::Io as usize].in_flight().large + self.cancelled.large
    }

    /// Returns the number of commands in flight on the admin queue, or on all IO queues.
    fn on_queue(&self, queue: QueueId) -> usize {
        let classes = CommandClass::ALL
            .into_iter()
            .filter(|class| class.queue() == queue);
        let cancelled = if queue == QueueId::Io {
            self.cancelled.all
        } else {
            0
        };
        cancelled
            + classes
                .map(|class| self.classes[class as usize].in_flight().all)
                .sum::<usize>()
    }
}

/// The association to a storaged, or to one isolated store of it.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) address: SocketAddr,
    pub(super) subsystem_nqn: String,
    /// The isolated store, if this association is only for that store.
    pub(super) isolated: Option<StoreId>,
    /// The last connection showed that the server runs on this machine.
    pub(super) is_local: bool,
    pub(super) link: Link,
    /// The protection of the association. Its peer is known once the link is ready.
    pub(super) protection: Protection,
    /// Why the last attempt to connect failed, if it did.
    pub(super) connect_failure: Option<LostReason>,
    /// The timeout that ended an association, until the server answers a write. A network that drops large packets to
    /// the server lets every reconnect succeed.
    pub(super) timeout: Option<LostReason>,
    /// The stores that are used here, by the volume's slot and the store's position in the volume.
    pub(super) users: BTreeMap<(u32, Position), StoreId>,
    /// A live migration keeps the association open, even without users.
    pub(super) is_kept: bool,
    /// Whether the link was ready when the reachability of the kept volumes was last examined.
    pub(super) is_reported_ready: bool,
    /// One entry per store that is in use or still has outstanding commands. There are few.
    stores: Vec<StoreQueues>,
    /// The number of queued commands of all stores.
    waiting: usize,
    /// The number of in-flight commands of detached volumes, by slice. If the slice were opened before they have ended,
    /// the store would admit them under the new session.
    orphaned: BTreeMap<Nsid, usize>,
    /// The attachments that wait for those commands to end.
    held_back: BTreeSet<(u32, Position)>,
    failures: u32,
}

impl Server {
    pub(super) fn new(
        address: SocketAddr,
        subsystem_nqn: String,
        isolated: Option<StoreId>,
    ) -> Self {
        Self {
            address,
            subsystem_nqn,
            isolated,
            is_local: false,
            link: Link::Down,
            protection: Protection::default(),
            connect_failure: None,
            timeout: None,
            users: BTreeMap::new(),
            is_kept: false,
            is_reported_ready: false,
            stores: Vec::new(),
            waiting: 0,
            orphaned: BTreeMap::new(),
            held_back: BTreeSet::new(),
            failures: 0,
        }
    }

    /// Returns whether the association should be open.
    pub(super) fn is_needed(&self) -> bool {
        self.is_kept || !self.users.is_empty()
    }

    /// Returns whether no volume uses the server and no command is left.
    pub(super) fn is_unused(&self) -> bool {
        let idle = self.stores.iter().all(StoreQueues::is_idle) && self.orphaned.is_empty();
        self.link == Link::Down && !self.is_needed() && idle
    }

    pub(super) fn last_error(&self) -> Option<LostReason> {
        self.connect_failure.or(self.timeout)
    }

    pub(super) fn association(&self) -> Option<AssociationId> {
        match self.link {
            Link::Connecting(id) | Link::Ready(id) => Some(id),
            Link::Down | Link::Waiting(_) => None,
        }
    }

    /// Returns whether the association is ready and both ends have proved their identities.
    pub(super) const fn is_authenticated(&self) -> bool {
        matches!(self.link, Link::Ready(_)) && self.protection.peer.is_some()
    }

    pub(super) fn connect(
        &mut self,
        io: &mut dyn Driver,
        initiator: &mut Initiator,
        offer: Option<Offer>,
    ) {
        self.protection = Protection { offer, peer: None };
        let id = initiator.connect(io, self.address, &self.subsystem_nqn);
        self.link = Link::Connecting(id);
    }

    pub(super) fn on_ready(&mut self, id: AssociationId) {
        assert!(
            self.orphaned.is_empty(),
            "all commands ended with the previous association"
        );
        self.held_back.clear(); // every waiting volume is notified now
        self.link = Link::Ready(id);
        (self.failures, self.connect_failure) = (0, None);
    }

    /// Schedules the next connection attempt. `jitter` is any number; it adds jitter, so that clients do not reconnect
    /// at the same time.
    pub(super) fn connect_later(&mut self, io: &mut dyn Driver, token: Token, jitter: u64) {
        let (first, longest) = RECONNECT_MS;
        let pause = first
            .saturating_mul(1 << self.failures.min(16))
            .min(longest);
        let pause = pause - jitter % (pause / 4).max(1);
        self.failures += 1;
        let timer = io.arm(token, io.now_ns() + pause * 1_000_000);
        self.link = Link::Waiting(timer);
    }

    /// Sends a command, or queues it behind the volume's earlier ones. The queue is bounded by the number of host
    /// requests that the volumes accept.
    pub(super) fn submit(
        &mut self,
        io: &mut dyn Driver,
        initiator: &mut Initiator,
        store: StoreId,
        slot: u32,
        user: u64,
        request: Request,
    ) {
        assert!(
            matches!(self.link, Link::Ready(_)),
            "{}: {request:?} without a path",
            self.address
        );
        let class = CommandClass::of(&request);
        let index = self.queues_of(store);
        let (lane, len_bytes) = (class.lane(slot), payload_bytes(&request));
        let queue = &mut self.stores[index].classes[class as usize];
        self.waiting += 1;
        if queue.push(io.now_ns(), lane, len_bytes, (user, request)) {
            self.feed(io, initiator, index, class);
        }
    }

    fn queues_of(&mut self, store: StoreId) -> usize {
        let known = self.stores.iter().position(|queues| queues.store == store);
        known.unwrap_or_else(|| {
            self.stores.push(StoreQueues::new(store));
            self.stores.len() - 1
        })
    }

    /// Sends queued commands, as far as the association has free slots.
    pub(super) fn drain(&mut self, io: &mut dyn Driver, initiator: &mut Initiator) {
        if self.waiting == 0 {
            return;
        }
        for index in 0..self.stores.len() {
            for class in CommandClass::ALL {
                self.feed(io, initiator, index, class);
            }
        }
    }

    fn feed(
        &mut self,
        io: &mut dyn Driver,
        initiator: &mut Initiator,
        index: usize,
        class: CommandClass,
    ) {
        let Link::Ready(id) = self.link else { return };
        if !self.stores[index].classes[class as usize].has_waiting() {
            return;
        }
        let cancelled_max = initiator.cancelled_reads(id);
        for StoreQueues { cancelled, .. } in &mut self.stores {
            cancelled.all = cancelled.all.min(cancelled_max);
            cancelled.large = cancelled.large.min(cancelled_max);
        }
        let now_ns = io.now_ns();
        while self.stores[index].classes[class as usize].has_waiting() {
            let free = self.free_share(now_ns, initiator, id, index, class);
            let is_answering = now_ns < self.stores[index].answering_until_ns;
            let queue = &mut self.stores[index].classes[class as usize];
            let is_sent = queue.send_next(now_ns, free, |(user, request)| {
                let refused = initiator.submit(io, id, user, request).err();
                refused.map(|request| (user, request))
            });
            if !is_sent {
                let with_more_slots = Commands {
                    all: usize::MAX,
                    ..free
                };
                if class == CommandClass::Io
                    && is_answering
                    && queue.can_send(now_ns, with_more_slots)
                {
                    initiator.add_io_queue(io, id);
                }
                return;
            }
            self.waiting -= 1;
        }
    }

    /// Returns how many more commands of a class may be sent to the store at `index`.
    fn free_share(
        &self,
        now_ns: u64,
        initiator: &Initiator,
        id: AssociationId,
        index: usize,
        class: CommandClass,
    ) -> Commands {
        let queues = &self.stores[index];
        let share = |own: usize, free: usize| match self.stores.len() {
            1 => free,
            _ => free.saturating_sub(own).div_ceil(2),
        };
        let depth = initiator
            .info(id)
            .map_or(0, |info| usize::from(info.queue_depth));
        let own = queues.on_queue(class.queue());
        let mut free = initiator.free_slots(id, class.queue());
        if class == CommandClass::Io && now_ns >= queues.answering_until_ns {
            free = free.min(depth.saturating_sub(own));
        }
        let of_class = class.in_flight_max() - queues.classes[class as usize].in_flight().all;
        // Extra queues add no large commands, or a hung disk could hold the buffers that the other stores need.
        let large: usize = self.stores.iter().map(StoreQueues::large_in_flight).sum();
        Commands {
            all: share(own, free).min(of_class),
            large: share(queues.large_in_flight(), depth.saturating_sub(large)),
        }
    }

    /// Records the end of a command that was submitted to the initiator.
    pub(super) fn on_done(
        &mut self,
        store: StoreId,
        slot: u32,
        request: &Request,
        answered_ns: Option<u64>,
    ) {
        let index = self.queues_of(store);
        let (queues, class) = (&mut self.stores[index], CommandClass::of(request));
        queues.classes[class as usize].on_done(class.lane(slot), payload_bytes(request));
        if class == CommandClass::Io
            && let Some(at_ns) = answered_ns
        {
            queues.answering_until_ns = at_ns + ANSWERING_NS;
        }
        queues.answered_ns = answered_ns.or(queues.answered_ns);
        if answered_ns.is_some() && matches!(request, Request::Write { .. }) {
            self.timeout = None;
        }
    }

    /// Counts a cancelled read against the store's share of the association, because the read keeps its slot.
    pub(super) fn on_cancelled(&mut self, store: StoreId, request: &Request) {
        let index = self.queues_of(store);
        self.stores[index].cancelled.insert(payload_bytes(request));
    }

    /// Returns the positions of the stores that are used here, by the volume's slot.
    pub(super) fn stores_by_volume(&self) -> BTreeMap<u32, Members> {
        let mut stores: BTreeMap<u32, Members> = BTreeMap::new();
        for (slot, at) in self.users.keys() {
            stores.entry(*slot).or_default().insert(*at);
        }
        stores
    }

    /// Removes and returns the queued commands for which `matches` returns true.
    pub(super) fn take_waiting(&mut self, matches: impl Fn(u64) -> bool) -> Vec<(u64, Request)> {
        let mut taken = Vec::new();
        if self.waiting == 0 {
            return taken;
        }
        for queue in self
            .stores
            .iter_mut()
            .flat_map(|queues| &mut queues.classes)
        {
            queue.take_waiting(|(user, _)| matches(*user), &mut taken);
        }
        self.waiting -= taken.len();
        taken
    }

    /// Records an in-flight command whose volume is gone.
    pub(super) fn add_orphan(&mut self, nsid: Nsid) {
        *self.orphaned.entry(nsid).or_default() += 1;
    }

    /// Records the end of a command whose volume is gone. Returns true if it was the last one for its slice.
    pub(super) fn on_orphan_done(&mut self, nsid: Nsid) -> bool {
        let left = self
            .orphaned
            .get_mut(&nsid)
            .expect("counted when the volume was removed");
        *left -= 1;
        let last = *left == 0;
        if last {
            self.orphaned.remove(&nsid);
        }
        last
    }

    /// Returns whether a slice has no in-flight commands of an earlier attachment. If it has, the caller is recorded
    /// and notified when they have ended.
    pub(super) fn admits(&mut self, nsid: Nsid, by: (u32, Position)) -> bool {
        let admits = !self.orphaned.contains_key(&nsid);
        if !admits {
            self.held_back.insert(by);
        }
        admits
    }

    /// Removes and returns the attachments that wait for any slice.
    pub(super) fn take_held_back(&mut self) -> BTreeSet<(u32, Position)> {
        std::mem::take(&mut self.held_back)
    }

    /// Returns whether any other store has answered since this time.
    pub(super) fn others_answered(&self, store: StoreId, since_ns: u64) -> bool {
        let mut others = self.stores.iter().filter(|queues| queues.store != store);
        others.any(|queues| queues.answered_ns.is_some_and(|at| at >= since_ns))
    }

    /// Removes and returns all users of a store, so that they can move to another association.
    pub(super) fn take_users(&mut self, store: StoreId) -> Vec<(u32, Position)> {
        let wanted = self.users.iter().filter(|(_, of)| **of == store);
        let moved: Vec<_> = wanted.map(|(by, _)| *by).collect();
        moved
            .iter()
            .for_each(|(slot, at)| self.release_path(*slot, *at));
        moved
    }

    /// Returns whether a volume uses, or waits for, a store on this association.
    pub(super) fn is_used_by(&self, slot: u32, at: Position) -> bool {
        self.users.contains_key(&(slot, at))
    }

    /// Records that a volume no longer uses a store on this association.
    pub(super) fn release_path(&mut self, slot: u32, at: Position) {
        self.users.remove(&(slot, at));
        self.held_back.remove(&(slot, at));
        let wanted = &self.users;
        let is_wanted = |queues: &StoreQueues| wanted.values().any(|store| *store == queues.store);
        self.stores
            .retain(|queues| !queues.is_idle() || is_wanted(queues));
    }
}
