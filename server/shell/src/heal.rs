//! Performs the IO for the repair of corrupt blocks, as [`Healing`] directs. It runs on the reactor.
//!
//! It inspects blocks locally and on other storageds, fetches their copies over NVMe/TCP, and passes those to the local
//! store. It keeps at most one association open, and none while there is nothing to heal.

use crate::namespaces::{CorruptBlock, HealAnswer, Slices};
use crate::tokens::{OWNER_HEALER, OWNER_HEALER_INITIATOR};
use control_state::storaged_host_nqn;
use nvmf::initiator::{self, AssociationId, Failure, Initiator, InitiatorEvent, Request};
use nvmf::proto::status::Status;
use reactor::{Buf, Completion, Driver, Event, TimerId, Token};
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Moment, Nsid, VolumeId};
use slice::Command;
use slice::inspect_replica::{self, ReplicaReport};
use std::collections::VecDeque;
use std::net::SocketAddr;
use storaged_core::heal::{
    BlockLocation, FetchResult, FoundBy, Healing, Inspection, Outcome, PeerAnswer, Replica,
    Replicas, Step,
};
use store::hash::content_hash;
use uuid::Uuid;

const TIMER: Token = Token::of(OWNER_HEALER);
/// The association is closed if no work is due within this time.
const IDLE_MS: u64 = 2_000;

#[derive(Debug)]
struct Connection {
    id: AssociationId,
    address: SocketAddr,
    subsystem_nqn: String,
    ready: bool,
    /// The association was made under an earlier security policy, and must not be used for another block.
    is_outdated: bool,
}

/// A request to another replica.
#[derive(Clone, Copy, Debug)]
enum Query {
    Inspect(BlockRange, Generation),
    Read(BlockLocation),
}

#[derive(Debug)]
pub(crate) struct Healer {
    healing: Healing,
    initiator: Initiator,
    events: Vec<InitiatorEvent>,
    connection: Option<Connection>,
    /// The request that has not been answered yet, with its slice. It is sent as soon as the association is ready.
    query: Option<(Nsid, Query)>,
    /// The fetched block, until it is passed to the store.
    fetched: Option<Buf>,
    timer: Option<(TimerId, u64)>,
    /// The volumes whose replicas must be looked up in metad.
    lookups: VecDeque<VolumeId>,
}

impl Healer {
    /// Creates an idle healer. `server` is the identity with which this server connects to others.
    pub(crate) fn new(server: Uuid) -> Self {
        let host_nqn = storaged_host_nqn(server);
        let config = initiator::Config::new(OWNER_HEALER_INITIATOR, host_nqn, *server.as_bytes());
        Self {
            healing: Healing::default(),
            initiator: Initiator::new(config),
            events: Vec::new(),
            connection: None,
            query: None,
            fetched: None,
            timer: None,
            lookups: VecDeque::new(),
        }
    }

    /// Returns the state machine, with its findings and counters.
    pub(crate) const fn healing(&self) -> &Healing {
        &self.healing
    }

    /// Makes the next fetch use a new association, because the security policy has changed.
    pub(crate) const fn renew_association(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.is_outdated = true;
        }
    }

    pub(crate) fn on_replicas(
        &mut self,
        io: &mut dyn Driver,
        slices: &mut Slices,
        volume: VolumeId,
        replicas: Option<Replicas>,
    ) {
        let step = self.healing.on_replicas(now(io), volume, replicas);
        self.carry_out(io, slices, step);
    }

    pub(crate) fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        slices: &mut Slices,
        completion: Completion,
    ) {
        if completion.token.owner == OWNER_HEALER_INITIATOR {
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
        self.initiator.on_iteration_end(io);
    }

    /// Returns whether [`Self::process_events`] has nothing to do until a store reports an event.
    pub(crate) fn is_idle(&self) -> bool {
        self.healing.is_idle()
            && self.timer.is_none()
            && self.connection.is_none()
            && self.fetched.is_none()
            && self.lookups.is_empty()
    }

    /// Processes the stores' findings and answers. Returns a volume whose replicas must be looked up in metad, if any.
    pub(crate) fn process_events(
        &mut self,
        io: &mut dyn Driver,
        slices: &mut Slices,
    ) -> Option<VolumeId> {
        for found in slices.take_corrupt_blocks() {
            self.on_found(io, &found);
        }
        for (store_index, block) in slices.take_lost_blocks() {
            self.healing.on_marked_lost(now(io), store_index, &block);
        }
        for (store_index, block) in slices.take_blocks_without_checksum() {
            let is_lost = slices
                .stores()
                .any(|(index, store)| index == store_index && store.all_checksummed());
            if is_lost {
                self.healing.on_lost_checksum(now(io), store_index, &block);
            } else {
                self.healing.on_no_checksum(now(io), store_index, &block);
            }
        }
        while let Some(answer) = slices.take_heal_answer() {
            let step = match answer {
                HealAnswer::Inspected(result) => self.healing.on_inspected(now(io), result),
                HealAnswer::ChecksumsSet(succeeded) => {
                    self.healing.on_checksums_set(now(io), succeeded)
                }
                HealAnswer::Rewritten(healed) => self.healing.on_rewritten(now(io), healed),
            };
            self.carry_out(io, slices, step);
        }
        let step = self.healing.on_time(now(io));
        self.carry_out(io, slices, step);
        self.log();
        self.schedule(io);
        self.lookups.pop_front()
    }

    fn on_found(&mut self, io: &dyn Driver, found: &CorruptBlock) {
        let (rot, by) = (&found.rot, found.by);
        let before = self.healing.counters().not_remembered;
        let is_new = self.healing.on_found(now(io), found.store_index, rot, by);
        if is_new {
            let found_by = match by {
                FoundBy::Scrub => "the scrub",
                FoundBy::Read => "a read",
            };
            tracing::error!(volume = %rot.volume, lba = rot.lba.0, generation = rot.generation.0,
                nsid = %rot.nsid, who = found_by, "found a corrupt block; it will be healed");
        } else if before == 0 && self.healing.counters().not_remembered > 0 {
            tracing::error!(nsid = %rot.nsid, "there are too many corrupt blocks to track them all; \
                replace the disk, or wait for further scrub passes to find them again");
        }
    }

    fn log(&mut self) {
        for (location, volume, outcome) in self.healing.take_outcomes() {
            let (lba, generation, nsid) = (location.lba.0, location.generation.0, location.nsid);
            match outcome {
                Outcome::Healed => tracing::warn!(%volume, lba, generation, %nsid,
                    "healed a block from another replica"),
                Outcome::HealedFromStale => tracing::error!(%volume, lba, generation, %nsid,
                    "healed a block from a replica that may be outdated; check the volume's data"),
                Outcome::Guessed(blocks) => {
                    tracing::error!(%volume, lba, blocks, generation, %nsid,
                    "kept blocks that no checksum and no other replica confirms; check the volume's data")
                }
                Outcome::Doubtful => tracing::info!(%volume, lba, generation, %nsid,
                    "a block may have been written just before a crash, and is left to the volume's recovery"),
                Outcome::Intact => tracing::info!(%volume, lba, generation, %nsid,
                    "a corrupt block has been overwritten and needs no repair"),
                Outcome::Freed => tracing::info!(%volume, lba, generation, %nsid,
                    "a corrupt block is no longer in use and needs no repair"),
                Outcome::Postponed(reason) => {
                    tracing::error!(%volume, lba, generation, %nsid, why = reason,
                    "a corrupt block cannot be healed yet; the repair will be retried")
                }
            }
        }
    }

    fn carry_out(&mut self, io: &mut dyn Driver, slices: &mut Slices, step: Option<Step>) {
        let mut step = step;
        while let Some(one) = step {
            step = match one {
                Step::Inspect(start, blocks) => {
                    slices.inspect(io, start, blocks);
                    None
                }
                Step::InspectInherited(location) => match slices.inspect_inherited(io, location) {
                    true => None,
                    false => self.healing.on_inspected(now(io), Inspection::Freed),
                },
                Step::SetChecksums(start, blocks) => {
                    slices.set_checksums(io, start, blocks);
                    None
                }
                Step::FindReplicas(volume) => {
                    self.lookups.push_back(volume);
                    None
                }
                Step::InspectPeer(start, blocks, replica) => {
                    let range = BlockRange::new(start.lba, blocks).expect("inspected locally");
                    self.ask(io, &replica, Query::Inspect(range, start.generation))
                }
                Step::Fetch(location, replica) => self.ask(io, &replica, Query::Read(location)),
                Step::Rewrite(location, source) => {
                    let data = self.fetched.take().expect("it was fetched");
                    match slices.rewrite(io, location, source, data) {
                        true => None,
                        false => self.healing.on_overwritten(now(io)),
                    }
                }
            };
        }
    }

    fn ask(&mut self, io: &mut dyn Driver, replica: &Replica, query: Query) -> Option<Step> {
        self.query = Some((replica.nsid, query));
        let same = |l: &Connection| {
            !l.is_outdated
                && l.address == replica.address
                && l.subsystem_nqn == replica.subsystem_nqn
        };
        if self.connection.as_ref().is_some_and(same) {
            return self.send(io);
        }
        self.disconnect(io);
        let (address, subsystem_nqn) = (replica.address, replica.subsystem_nqn.clone());
        let id = self.initiator.connect(io, address, &subsystem_nqn);
        self.connection = Some(Connection {
            id,
            address,
            subsystem_nqn,
            ready: false,
            is_outdated: false,
        });
        None
    }

    /// Sends the pending request, if the association is ready.
    fn send(&mut self, io: &mut dyn Driver) -> Option<Step> {
        let connection = self
            .connection
            .as_ref()
            .filter(|connection| connection.ready)?;
        let (Nsid(nsid), query) = self.query?;
        let frame = match query {
            Query::Inspect(range, generation) => inspect_replica::encode_request(range, generation),
            Query::Read(location) => {
                let read = Command::<(), ()>::ReadReplica(location.lba, location.generation);
                read.frame().expect("the command has a wire format")
            }
        };
        let request = Request::Vendor { nsid, frame };
        let taken = self.initiator.submit(io, connection.id, 0, request);
        if taken.is_err() {
            return self.on_answer(io, Err(Failure::ConnectionLost));
        }
        None
    }

    fn on_event(&mut self, io: &mut dyn Driver, slices: &mut Slices, event: InitiatorEvent) {
        let ours = self.connection.as_ref().map(|connection| connection.id);
        let step = match event {
            InitiatorEvent::Ready { association, .. } if Some(association) == ours => {
                let connection = self.connection.as_mut().expect("just compared");
                connection.ready = true;
                self.send(io)
            }
            InitiatorEvent::Done {
                association,
                result,
                ..
            } if Some(association) == ours => self.on_answer(io, result),
            InitiatorEvent::Lost { association, .. } if Some(association) == ours => {
                self.connection = None;
                self.on_answer(io, Err(Failure::ConnectionLost))
            }
            // The event belongs to an association that was closed, or is of no interest here.
            InitiatorEvent::Ready { .. }
            | InitiatorEvent::Done { .. }
            | InitiatorEvent::Lost { .. }
            | InitiatorEvent::NamespacesChanged { .. }
            | InitiatorEvent::Stopping { .. } => None,
        };
        self.carry_out(io, slices, step);
    }

    fn on_answer(
        &mut self,
        io: &mut dyn Driver,
        result: Result<initiator::Reply, Failure>,
    ) -> Option<Step> {
        let (_, Query::Inspect(range, _)) = self.query.take()? else {
            return self.on_fetched(io, result);
        };
        let answer = match result {
            Ok(reply) => ReplicaReport::decode(range, &reply.data)
                .map_or(PeerAnswer::Unsupported, PeerAnswer::Report),
            Err(Failure::Status(Status::INVALID_OPCODE)) => PeerAnswer::Unsupported,
            Err(Failure::Status(Status::BLOCK_NOT_RESTORED)) => PeerAnswer::NotRestored,
            Err(Failure::Status(_) | Failure::ConnectionLost) => PeerAnswer::Offline,
        };
        self.healing.on_peer_inspected(now(io), answer)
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
                        FetchResult::Received {
                            digest: content_hash(&reply.data),
                        }
                    }
                    None => FetchResult::Unreachable,
                }
            }
            Ok(_) => FetchResult::Refused,
            Err(Failure::Status(Status::BLOCK_LOST)) => FetchResult::Lost,
            Err(Failure::Status(status)) if status.dnr => FetchResult::Refused,
            Err(Failure::Status(_) | Failure::ConnectionLost) => FetchResult::Unreachable,
        };
        self.healing.on_fetched(now(io), fetched)
    }

    /// Arms the timer for the next deadline, and closes the association if it is not needed soon.
    fn schedule(&mut self, io: &mut dyn Driver) {
        if !self.healing.is_repairing() {
            self.fetched = None;
        }
        let due = self.healing.next_deadline();
        let soon = now(io).plus_ms(IDLE_MS);
        if !self.healing.is_repairing() && due.is_none_or(|at| at > soon) {
            self.disconnect(io);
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

    fn disconnect(&mut self, io: &mut dyn Driver) {
        if let Some(connection) = self.connection.take() {
            self.initiator.abort(io, connection.id);
        }
    }
}

fn now(io: &dyn Driver) -> Moment {
    Moment(io.now_ns())
}

#[cfg(test)]
mod test;
