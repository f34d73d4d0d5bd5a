//! Sends and receives Raft messages between members, over Cap'n Proto.

use super::acknowledgements::{Acknowledgements, Progress};
use super::clock::Clock;
use super::links::Links;
use super::machine::Machine;
use super::record::{decode, encode};
use super::{LogId, Raft, TypeConfig, level_of};
use crate::election::Election;
use control_api::link::Link;
use control_leader::members::MemberIdentity;
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shardmap::level::Level;
use shardmap::units::Moment;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;
use ubs_capnp::control_capnp::member;
use ubs_capnp::wire::{Wire as _, Written as _};

#[derive(Clone, Debug)]
pub(crate) struct Network {
    /// This member's cluster and lineage. Members of another cluster or lineage refuse its messages. It does not change
    /// once the member has joined.
    pub(crate) identity: Rc<Cell<MemberIdentity>>,
    /// Provides the level at which messages are encoded.
    pub(crate) machine: Machine,
    /// The levels that this member supports.
    pub(crate) levels: RangeInclusive<Level>,
    pub(crate) links: Links,
    /// What the other members have acknowledged to this one.
    pub(crate) acknowledgements: Acknowledgements,
    /// Records acknowledgements, chooses addresses, and silences a leader that has lost its majority.
    pub(crate) election: Rc<RefCell<Election>>,
    pub(crate) clock: Clock,
    #[cfg(test)]
    pub(crate) cuts: super::link_cuts::Cuts,
}

/// The Raft client for one other member.
#[derive(Debug)]
pub(crate) struct Peer {
    network: Network,
    id: u64,
    /// The replicated address.
    address: String,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer {
            network: self.clone(),
            id: target,
            address: node.addr.clone(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Append,
    Vote,
    InstallSnapshot,
}

type Failed<E> = RPCError<u64, BasicNode, RaftError<u64, E>>;
type Answered<A> = Result<A, RPCError<u64, BasicNode, RaftError<u64>>>;

#[expect(clippy::result_large_err, reason = "openraft defines the errors")]
impl Peer {
    /// Returns the cluster's level as this member knows it, but at least the oldest level that it supports.
    fn level(&self) -> Level {
        let level = *self.network.machine.level().borrow();
        level.max(*self.network.levels.start())
    }

    async fn call<Q, A, E>(
        &self,
        kind: Kind,
        level: Level,
        ask: &Q,
        timeout: Duration,
    ) -> Result<A, Failed<E>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        let now = self.network.clock.now();
        if !matches!(kind, Kind::Vote) && self.network.election.borrow().must_be_silent(now) {
            let reason = io::Error::other("this leader is not connected to a majority");
            return Err(RPCError::Unreachable(Unreachable::new(&reason)));
        }
        let message = encode(level, ask).map_err(|e| network(&e))?;
        let exchange = self.exchange(kind, level, &message);
        let answer = match tokio::time::timeout(timeout, exchange).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(failure)) => {
                self.network.links.on_failure(self.id);
                return Err(failure);
            }
            Err(_) => {
                let late = io::Error::new(io::ErrorKind::TimedOut, format!("after {timeout:?}"));
                return Err(network(&late));
            }
        };
        self.network.links.on_answer(self.id);
        let answer: Result<A, RaftError<u64, E>> =
            decode(level, &answer).map_err(|e| network(&e))?;
        answer.map_err(|e| RPCError::RemoteError(RemoteError::new(self.id, e)))
    }

    fn record_acknowledgement(&self, sent_at: Moment) {
        let mut election = self.network.election.borrow_mut();
        election.on_acknowledged(self.id, sent_at);
    }

    /// Returns the current connection, or opens a new one.
    async fn link(&self) -> io::Result<Rc<Link>> {
        #[cfg(test)]
        self.network.cuts.pass(self.id).await?;
        let address = self
            .network
            .election
            .borrow()
            .address_of(self.id, &self.address);
        let now = self.network.clock.now();
        let attempt = self.network.links.for_request(now, self.id, &address);
        attempt.await.map_err(io::Error::other)
    }

    async fn exchange<E: std::error::Error>(
        &self,
        kind: Kind,
        level: Level,
        message: &[u8],
    ) -> Result<Vec<u8>, Failed<E>> {
        let link = self.link().await;
        let link = link.map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))?;
        let member = member_interface(&link, level, *self.network.levels.end());
        let MemberIdentity {
            cluster, lineage, ..
        } = self.network.identity.get();
        let known = self.network.acknowledgements.of(self.id);
        let answer = match kind {
            Kind::Append => {
                let mut request = member.append_request();
                request.get().set_known(known.put()).done();
                request.get().set_cluster(cluster.put()).done();
                request.get().set_receiver(self.id);
                request.get().set_lineage(lineage);
                request.get().set_message(message);
                let response = request.send().promise.await.map_err(|e| refused(&e))?;
                let results = response.get().map_err(|e| network(&e))?;
                results.get_message().map_err(|e| network(&e))?.to_vec()
            }
            Kind::Vote => {
                let mut request = member.vote_request();
                request.get().set_known(known.put()).done();
                request.get().set_cluster(cluster.put()).done();
                request.get().set_receiver(self.id);
                request.get().set_lineage(lineage);
                request.get().set_message(message);
                let response = request.send().promise.await.map_err(|e| refused(&e))?;
                let results = response.get().map_err(|e| network(&e))?;
                results.get_message().map_err(|e| network(&e))?.to_vec()
            }
            Kind::InstallSnapshot => {
                let mut request = member.install_snapshot_request();
                request.get().set_cluster(cluster.put()).done();
                request.get().set_receiver(self.id);
                request.get().set_lineage(lineage);
                request.get().set_message(message);
                let response = request.send().promise.await.map_err(|e| refused(&e))?;
                let results = response.get().map_err(|e| network(&e))?;
                results.get_message().map_err(|e| network(&e))?.to_vec()
            }
        };
        Ok(answer)
    }
}

/// Requests the other member's `Member` interface for messages of a level. The request is pipelined.
pub(crate) fn member_interface(link: &Link, level: Level, max_level: Level) -> member::Client {
    let mut member_interface = link.entrance().member_request();
    member_interface.get().set_protocol(protocol_of(level));
    member_interface.get().set_knows(max_level.0);
    member_interface.send().pipeline.get_member()
}

/// Returns the protocol number for messages of a level. Releases that do not support the level refuse it.
const fn protocol_of(level: Level) -> u16 {
    if level.0 == Level::FIRST.0 {
        ubs_capnp::PROTOCOL
    } else {
        level.0
    }
}

/// Returns the level of the messages that a member sends with this protocol number.
pub(crate) const fn level_of_protocol(protocol: u16) -> Level {
    if protocol == ubs_capnp::PROTOCOL {
        Level::FIRST
    } else {
        Level(protocol)
    }
}

/// Returns the error for a member that closes the connection or refuses a message. openraft backs off after this error,
/// but would retry at once after [`network`].
fn refused<E: std::error::Error>(e: &capnp::Error) -> Failed<E> {
    RPCError::Unreachable(Unreachable::new(e))
}

fn network<E: std::error::Error>(e: &(impl Display + ?Sized)) -> Failed<E> {
    RPCError::Network(NetworkError::new(&AnyError::error(e)))
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Answered<AppendEntriesResponse<u64>> {
        // An entry may have the next level before the raise is committed.
        let entries = rpc.entries.iter().filter_map(level_of);
        let level = entries.fold(self.level(), Level::max);
        let sent_at = self.network.clock.now();
        let answer = self.call(Kind::Append, level, &rpc, option.hard_ttl());
        let answer: Answered<AppendEntriesResponse<u64>> = answer.await;
        let answer = answer?;
        let up_to = |last: Option<LogId>| Progress::new(&rpc.vote, last.map_or(0, |id| id.index));
        let acknowledgements = &self.network.acknowledgements;
        match &answer {
            AppendEntriesResponse::Success => {
                acknowledgements.record(self.id, up_to(last_of(&rpc)))
            }
            AppendEntriesResponse::PartialSuccess(last) => {
                acknowledgements.record(self.id, up_to(*last))
            }
            // openraft panics if a follower loses entries that it has acknowledged. A member that detects its own
            // revert does not answer with a conflict.
            AppendEntriesResponse::Conflict => {
                let known = acknowledgements.of(self.id);
                if known.index > 0 && up_to(rpc.prev_log_id) <= known {
                    let reason =
                        io::Error::other("the member has lost entries that it had acknowledged");
                    return Err(RPCError::Unreachable(Unreachable::new(&reason)));
                }
            }
            AppendEntriesResponse::HigherVote(_) => return Ok(answer),
        }
        self.record_acknowledgement(sent_at);
        Ok(answer)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<u64>,
        RPCError<u64, BasicNode, RaftError<u64, InstallSnapshotError>>,
    > {
        let sent_at = self.network.clock.now();
        let answer = self.call(Kind::InstallSnapshot, self.level(), &rpc, option.hard_ttl());
        let answer: Result<InstallSnapshotResponse<u64>, Failed<InstallSnapshotError>> =
            answer.await;
        let answer = answer?;
        if answer.vote <= rpc.vote {
            self.record_acknowledgement(sent_at);
        }
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Answered<VoteResponse<u64>> {
        let sent_at = self.network.clock.now();
        let answer = self.call(Kind::Vote, self.level(), &rpc, option.hard_ttl());
        let answer: Answered<VoteResponse<u64>> = answer.await;
        let answer = answer?;
        if answer.vote_granted {
            let acknowledgements = &self.network.acknowledgements;
            acknowledgements.record(self.id, Progress::new(&rpc.vote, 0));
            self.record_acknowledgement(sent_at);
        }
        Ok(answer)
    }
}

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
pub(crate) type Ballot = VoteRequest<u64>;

/// Returns the last entry that the receiver has after this request.
fn last_of(rpc: &Append) -> Option<LogId> {
    rpc.entries.last().map(|e| e.log_id).or(rpc.prev_log_id)
}

/// Decodes the request for [`handle_append`].
pub(crate) fn read_append(level: Level, message: &[u8]) -> io::Result<Append> {
    decode(level, message)
}

/// Handles a received append request, and encodes the response at the request's level.
pub(crate) async fn handle_append(
    raft: &Raft,
    acknowledgements: &Acknowledgements,
    level: Level,
    rpc: Append,
) -> io::Result<Vec<u8>> {
    let (vote, last) = (rpc.vote, last_of(&rpc).map_or(0, |id| id.index));
    let answer = raft.append_entries(rpc).await;
    if matches!(answer, Ok(AppendEntriesResponse::Success)) {
        // A leader sends only entries that are on its disk.
        acknowledgements.record(vote.leader_id.node_id, Progress::new(&vote, last));
    }
    encode(level, &answer)
}

/// Decodes the request for [`handle_vote`].
pub(crate) fn read_vote(level: Level, message: &[u8]) -> io::Result<Ballot> {
    decode(level, message)
}

/// Refuses a vote as Raft does. `missing` is a committed entry that the candidate lacks, if that is the reason.
pub(crate) fn deny_vote(
    level: Level,
    vote: Vote<u64>,
    missing: Option<Progress>,
) -> io::Result<Vec<u8>> {
    let denied = VoteResponse::new(vote, missing.map(LogId::from), false);
    encode(level, &Ok::<_, RaftError<u64>>(denied))
}

pub(crate) async fn handle_vote(raft: &Raft, level: Level, rpc: Ballot) -> io::Result<Vec<u8>> {
    encode(level, &raft.vote(rpc).await)
}

pub(crate) async fn handle_snapshot(
    raft: &Raft,
    level: Level,
    message: &[u8],
) -> io::Result<Vec<u8>> {
    let rpc: InstallSnapshotRequest<TypeConfig> = decode(level, message)?;
    encode(level, &raft.install_snapshot(rpc).await)
}
