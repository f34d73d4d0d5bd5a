//! Performs the IO for the repair of corrupt blocks, as [`Healing`] directs. It runs on the reactor.
//!
//! It rereads the local block, fetches a copy from another storaged over NVMe/TCP, and passes the copy to the local
//! store. It keeps at most one association open, and none while there is nothing to heal.

use crate::namespaces::{Found, HealAnswer, Slices};
use crate::tokens::{ROOM_HEALER, ROOM_HEALER_INITIATOR};
use control_state::storaged_host_nqn;
use nvmf::initiator::{self, AssociationId, Failure, Initiator, InitiatorEvent, Request};
use reactor::{Buf, Completion, Driver, Event, TimerId, Token};
use shardmap::units::{BLOCK_BYTES, Moment, VolumeId};
use slice::Command;
use std::collections::VecDeque;
use std::net::SocketAddr;
use storaged_core::heal::{End, Fetched, Finder, Healing, Place, Replica, Replicas, Step};
use uuid::Uuid;

const TIMER: Token = Token::of(ROOM_HEALER);
/// The association is closed if no work is due within this time.
const IDLE_MS: u64 = 2_000;

#[derive(Debug)]
struct Link {
    id: AssociationId,
    address: SocketAddr,
    subsystem_nqn: String,
    ready: bool,
}

#[derive(Debug)]
pub(crate) struct Healer {
    machine: Healing,
    initiator: Initiator,
    events: Vec<InitiatorEvent>,
    link: Option<Link>,
    /// The block to fetch as soon as the association is ready.
    wanted: Option<(Place, Replica)>,
    /// The fetched block, until it is passed to the store.
    fetched: Option<Buf>,
    timer: Option<(TimerId, u64)>,
    /// The volumes whose replicas must be looked up in metad.
    asked: VecDeque<VolumeId>,
}

impl Healer {
    /// Creates an idle healer. `server` is the identity with which this server connects to others.
    pub(crate) fn new(server: Uuid) -> Self {
        let host_nqn = storaged_host_nqn(server);
        let config = initiator::Config::new(ROOM_HEALER_INITIATOR, host_nqn, *server.as_bytes());
        Self {
            machine: Healing::default(),
            initiator: Initiator::new(config),
            events: Vec::new(),
            link: None,
            wanted: None,
            fetched: None,
            timer: None,
            asked: VecDeque::new(),
        }
    }

    /// Returns the state machine, with its findings and counters.
    pub(crate) const fn healing(&self) -> &Healing {
        &self.machine
    }

    pub(crate) fn on_replicas(
        &mut self,
        io: &mut dyn Driver,
        slices: &mut Slices,
        volume: VolumeId,
        replicas: Option<Replicas>,
    ) {
        let step = self.machine.on_replicas(now(io), volume, replicas);
        self.carry_out(io, slices, step);
    }

    pub(crate) fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        slices: &mut Slices,
        completion: Completion,
    ) {
        if completion.token.room == ROOM_HEALER_INITIATOR {
            let mut events = std::mem::take(&mut self.events);
            self.initiator.on_completion(io, completion, &mut events);
            for event in events.drain(..) {
                self.on_event(io, slices, event);
            }
            self.events = events;
        } else {
            assert!(matches!(completion.event, Event::Timer(_)));
            self.timer = None;
        }
    }

    pub(crate) fn on_turn_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_turn_end(io);
    }

    /// Processes the stores' findings and answers. Returns a volume whose replicas must be looked up in metad, if any.
    pub(crate) fn settle(&mut self, io: &mut dyn Driver, slices: &mut Slices) -> Option<VolumeId> {
        for found in slices.take_found() {
            self.on_found(io, &found);
        }
        while let Some(answer) = slices.take_heal_answer() {
            let step = match answer {
                HealAnswer::Looked(looked) => self.machine.on_looked(now(io), looked),
                HealAnswer::Offered(healed) => self.machine.on_offered(now(io), healed),
            };
            self.carry_out(io, slices, step);
        }
        let step = self.machine.on_time(now(io));
        self.carry_out(io, slices, step);
        self.log();
        self.rest(io);
        self.asked.pop_front()
    }

    fn on_found(&mut self, io: &dyn Driver, found: &Found) {
        let (rot, by) = (&found.rot, found.by);
        let before = self.machine.counters().not_remembered;
        let is_news = self.machine.on_found(now(io), found.store_index, rot, by);
        if is_news {
            let who = match by {
                Finder::Scrub => "the scrub",
                Finder::Read => "a read",
            };
            tracing::error!(volume = %rot.volume, lba = rot.lba.0, generation = rot.generation.0,
                nsid = %rot.nsid, who = who, "found a corrupt block; it will be healed");
        } else if before == 0 && self.machine.counters().not_remembered > 0 {
            tracing::error!(nsid = %rot.nsid, "there are too many corrupt blocks to track them all; \
                replace the disk, or wait for further scrub passes to find them again");
        }
    }

    fn log(&mut self) {
        for (place, volume, end) in self.machine.take_ends() {
            let (lba, generation, nsid) = (place.lba.0, place.generation.0, place.nsid);
            match end {
                End::Healed => tracing::warn!(%volume, lba, generation, %nsid,
                    "healed a block from another replica"),
                End::Sound => tracing::info!(%volume, lba, generation, %nsid,
                    "a corrupt block has been overwritten and needs no repair"),
                End::Gone => tracing::info!(%volume, lba, generation, %nsid,
                    "a corrupt block is no longer in use and needs no repair"),
                End::Stays(why) => tracing::error!(%volume, lba, generation, %nsid, why = why,
                    "a corrupt block cannot be healed yet; the repair will be retried"),
            }
        }
    }

    fn carry_out(&mut self, io: &mut dyn Driver, slices: &mut Slices, step: Option<Step>) {
        let mut step = step;
        while let Some(one) = step {
            step = match one {
                Step::Look(place) => {
                    slices.look(io, place);
                    None
                }
                Step::Ask(volume) => {
                    self.asked.push_back(volume);
                    None
                }
                Step::Fetch(place, replica) => self.fetch(io, place, replica),
                Step::Offer(place) => {
                    let data = self.fetched.take().expect("it was fetched");
                    slices.offer(io, place, data);
                    None
                }
            };
        }
    }

    fn fetch(&mut self, io: &mut dyn Driver, place: Place, replica: Replica) -> Option<Step> {
        let same =
            |l: &Link| l.address == replica.address && l.subsystem_nqn == replica.subsystem_nqn;
        if self.link.as_ref().is_some_and(same) {
            self.wanted = Some((place, replica));
            return self.send(io);
        }
        self.let_go(io);
        let (address, subsystem_nqn) = (replica.address, replica.subsystem_nqn.clone());
        let id = self.initiator.connect(io, address, &subsystem_nqn);
        self.link = Some(Link {
            id,
            address,
            subsystem_nqn,
            ready: false,
        });
        self.wanted = Some((place, replica));
        None
    }

    /// Sends the pending read, if the association is ready.
    fn send(&mut self, io: &mut dyn Driver) -> Option<Step> {
        let link = self.link.as_ref().filter(|link| link.ready)?;
        let (place, replica) = self.wanted.take()?;
        let read = Command::<(), ()>::ReadReplica(place.lba, place.generation);
        let request = Request::Vendor {
            nsid: replica.nsid.0,
            frame: read.frame().expect("the command has a wire format"),
        };
        let taken = self.initiator.submit(io, link.id, 0, request);
        if taken.is_err() {
            return self.machine.on_fetched(now(io), Fetched::Away);
        }
        None
    }

    fn on_event(&mut self, io: &mut dyn Driver, slices: &mut Slices, event: InitiatorEvent) {
        let ours = self.link.as_ref().map(|link| link.id);
        let step = match event {
            InitiatorEvent::Ready { association, .. } if Some(association) == ours => {
                let link = self.link.as_mut().expect("just compared");
                link.ready = true;
                self.send(io)
            }
            InitiatorEvent::Done {
                association,
                result,
                ..
            } if Some(association) == ours => self.on_fetched(io, result),
            InitiatorEvent::Lost { association, .. } if Some(association) == ours => {
                self.link = None;
                match self.wanted.take() {
                    Some(_) => self.machine.on_fetched(now(io), Fetched::Away),
                    None => None,
                }
            }
            // The event belongs to an association that was closed, or is of no interest here.
            InitiatorEvent::Ready { .. }
            | InitiatorEvent::Done { .. }
            | InitiatorEvent::Lost { .. }
            | InitiatorEvent::NamespacesChanged { .. } => None,
        };
        self.carry_out(io, slices, step);
    }

    fn on_fetched(
        &mut self,
        io: &mut dyn Driver,
        result: Result<initiator::Reply, Failure>,
    ) -> Option<Step> {
        let fetched = match result {
            Ok(reply) if reply.data.len() == BLOCK_BYTES as usize => {
                match io.arena().take(BLOCK_BYTES) {
                    Some(mut window) => {
                        window.bytes_mut().copy_from_slice(&reply.data);
                        self.fetched = Some(window.freeze());
                        Fetched::Here
                    }
                    None => Fetched::Away,
                }
            }
            Ok(_) | Err(Failure::Status(_)) => Fetched::Refused,
            Err(Failure::ConnectionLost) => Fetched::Away,
        };
        self.machine.on_fetched(now(io), fetched)
    }

    /// Arms the timer for the next deadline, and closes the association if it is not needed soon.
    fn rest(&mut self, io: &mut dyn Driver) {
        let due = self.machine.next_deadline();
        let soon = now(io).plus_ms(IDLE_MS);
        if !self.machine.is_working() && due.is_none_or(|at| at > soon) {
            self.let_go(io);
        }
        let due_ns = due.map(|at| at.0);
        if self.timer.map(|(_, at)| at) == due_ns {
            return;
        }
        if let Some((timer, _)) = self.timer.take() {
            io.disarm(timer);
        }
        self.timer = due_ns.map(|at| (io.arm(TIMER, at), at));
    }

    fn let_go(&mut self, io: &mut dyn Driver) {
        if let Some(link) = self.link.take() {
            self.initiator.abort(io, link.id);
        }
    }
}

fn now(io: &dyn Driver) -> Moment {
    Moment(io.now_ns())
}
