//! Decides when a member stands for election, and when a leader serves (ADR 0036).
//!
//! Every member probes every other member, and each answer carries the [`PeerState`] of the member that was probed. Two
//! members are *connected* if each can open a connection to the other. The rules are:
//!
//! * A member stands for election only if a connected majority has no leader and would vote for it (pre-vote).
//! * A leader serves only while a connected majority (a quorum) acknowledges its messages.
//! * A leader without a connected majority sends no more messages, so that its followers can elect another one.
//!
//! The rules only delay or suppress what Raft allows, so safety does not depend on them or on clocks. This module does
//! no IO; `server/election.rs` runs it. All ids are Raft ids ([`control_leader::members`]).

use crate::raft::acknowledgements::Progress;
use control_api::MemberAddress;
use shardmap::units::Moment;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;

/// Two followers of a live leader probe each other only once in this many election timeouts: nothing but the status
/// depends on the result until the leader fails.
const FOLLOWER_PROBE_TIMEOUTS: u64 = 5;

/// The configured timers of Raft.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) heartbeat_ms: u64,
    pub(crate) election_min_ms: u64,
    /// Also the time for which openraft refuses votes after a message from the leader.
    pub(crate) election_max_ms: u64,
}

impl Timing {
    /// Returns how long an acknowledgement or a successful probe counts. It covers one lost probe and a slow
    /// `fdatasync`.
    pub(crate) const fn quorum_timeout_ms(self) -> u64 {
        3 * self.election_max_ms
    }
}

/// The membership, and this member's role in it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Membership {
    pub(crate) us: u64,
    /// Raft regards this member as the leader. It may have been replaced without knowing it.
    pub(crate) is_leader: bool,
    /// One set of voters, or two during a change. A majority is needed in each.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// The replicated addresses of voters and learners.
    pub(crate) addresses: BTreeMap<u64, String>,
}

/// The state of the local Raft task. The task does not provide one while it waits for the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) taken_at: Moment,
    pub(crate) vote: Progress,
    /// When the vote was cast, or its leader was last heard.
    pub(crate) vote_renewed_at: Moment,
    pub(crate) last_entry: Progress,
}

/// The answer to a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub(crate) struct PeerState {
    pub(crate) last_entry: Progress,
    /// The member is the leader, and a majority confirms it.
    pub(crate) serves: bool,
    /// The member serves, hears a leader, or reaches one that serves. It does not want an election.
    pub(crate) has_leader: bool,
    /// The members that did not answer its latest probe.
    pub(crate) unreachable: Vec<u64>,
    /// The members that it reaches at their configured address instead of the replicated one.
    pub(crate) renumbered: Vec<MemberAddress>,
}

/// A successful probe.
#[derive(Clone, Debug)]
pub(crate) struct Reached {
    /// `None`: the member runs release 0.2 or earlier, which has no probes.
    pub(crate) state: Option<PeerState>,
    pub(crate) route: Route,
}

/// Where a member answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The replicated or the configured address.
    pub(crate) address: String,
    /// What that address resolved to. Later probes use it, so that an idle member makes no DNS lookups.
    pub(crate) socket: SocketAddr,
}

/// A probe to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) id: u64,
    pub(crate) replicated: String,
    /// The route of the previous probe, if that succeeded.
    pub(crate) route: Option<Route>,
}

/// What this member knows about another one.
#[derive(Debug)]
struct Peer {
    replicated: String,
    /// The replicated address, or the configured one if the member last answered there.
    address: String,
    /// The result of the latest probe, if that succeeded.
    reached: Option<Reached>,
    /// The latest probe failed. False before the first one has ended.
    is_unreachable: bool,
    /// When it was last known to be connected. A new peer counts as connected until the quorum timeout.
    connected_at: Moment,
    probe_sent_at: Option<Moment>,
    is_being_probed: bool,
}

impl Peer {
    fn new(now: Moment, replicated: &str) -> Self {
        Self {
            replicated: replicated.to_owned(),
            address: replicated.to_owned(),
            reached: None,
            is_unreachable: false,
            connected_at: now,
            probe_sent_at: None,
            is_being_probed: false,
        }
    }

    fn state(&self) -> Option<&PeerState> {
        self.reached.as_ref()?.state.as_ref()
    }

    fn is_connected_to(&self, us: u64) -> bool {
        let cannot_reach_us = |state: &PeerState| state.unreachable.contains(&us);
        self.reached.is_some() && !self.state().is_some_and(cannot_reach_us)
    }

    /// Returns whether the peer would vote for this member. A member of an earlier release is assumed to agree, because
    /// otherwise no upgraded member could be elected in a mixed cluster.
    fn would_vote_for(&self, us: u64, last_entry: Progress) -> bool {
        let agrees = |state: &PeerState| !state.has_leader && state.last_entry <= last_entry;
        self.is_connected_to(us) && self.state().is_none_or(agrees)
    }

    fn probe(&self, id: u64) -> Probe {
        Probe {
            id,
            replicated: self.replicated.clone(),
            route: self.reached.as_ref().map(|reached| reached.route.clone()),
        }
    }
}

/// One member's view of the others, and its election timer.
#[derive(Debug)]
pub(crate) struct Election {
    timing: Timing,
    membership: Membership,
    sample: Option<Sample>,
    peers: BTreeMap<u64, Peer>,
    /// When the latest message that each member accepted from this one was sent.
    acknowledged_at: BTreeMap<u64, Moment>,
    /// When to stand for election, provided that the pre-vote holds until then.
    stand_at: Option<Moment>,
    has_stood: bool,
}

impl Election {
    pub(crate) fn new(timing: Timing) -> Self {
        Self {
            timing,
            membership: Membership::default(),
            sample: None,
            peers: BTreeMap::new(),
            acknowledged_at: BTreeMap::new(),
            stand_at: None,
            has_stood: false,
        }
    }

    pub(crate) fn on_membership(&mut self, now: Moment, membership: Membership) {
        let addresses = &membership.addresses;
        self.peers
            .retain(|id, peer| addresses.get(id) == Some(&peer.replicated));
        self.acknowledged_at
            .retain(|id, _| addresses.contains_key(id));
        for (id, address) in addresses.iter().filter(|(id, _)| **id != membership.us) {
            let peer = self.peers.entry(*id);
            peer.or_insert_with(|| Peer::new(now, address));
        }
        self.membership = membership;
    }

    pub(crate) fn on_sample(&mut self, sample: Sample) {
        if self.sample.is_some_and(|before| before.vote != sample.vote) {
            // An election is in progress, and gets a full timeout to finish.
            self.stand_at = None;
        }
        self.sample = Some(sample);
    }

    /// Records that a member granted a vote, or accepted this member as its leader, in answer to a message sent at
    /// `sent_at`.
    pub(crate) fn on_acknowledged(&mut self, id: u64, sent_at: Moment) {
        let latest = self.acknowledged_at.entry(id).or_insert(sent_at);
        *latest = sent_at.max(*latest);
    }

    /// Returns the probes that are due. Each must be ended with [`Self::on_probed`].
    pub(crate) fn start_probes(&mut self, now: Moment) -> Vec<Probe> {
        let due = self.peers_where(|id, peer| {
            !peer.is_being_probed && self.probe_due_at(now, id, peer) <= now
        });
        let peers = self.peers.iter_mut().filter(|(id, _)| due.contains(id));
        let start = |(id, peer): (&u64, &mut Peer)| {
            peer.is_being_probed = true;
            peer.probe_sent_at = Some(now);
            peer.probe(*id)
        };
        peers.map(start).collect()
    }

    fn probe_due_at(&self, now: Moment, id: u64, peer: &Peer) -> Moment {
        let is_connected = peer.is_connected_to(self.membership.us);
        let is_long_gone = !self.is_recent(now, peer.connected_at);
        let follows_another =
            |sample: Sample| sample.vote.leader != id && self.hears(now, sample.vote);
        let interval_ms = if !self.has_leader(now) || !(is_connected || is_long_gone) {
            // A member that has just been lost is probed often, so that one lost probe does not cost the quorum.
            self.timing.heartbeat_ms
        } else if is_connected && self.sample.is_some_and(follows_another) {
            FOLLOWER_PROBE_TIMEOUTS * self.timing.election_max_ms
        } else {
            self.timing.election_max_ms
        };
        peer.probe_sent_at.map_or(now, |at| at.plus_ms(interval_ms))
    }

    /// Returns when to sample the Raft task and to start probes next. This is rare while the member has a leader.
    pub(crate) fn next_poll_at(&self, now: Moment) -> Moment {
        let soon = now.plus_ms(self.timing.heartbeat_ms.div_ceil(2));
        let Some(sample) = self.sample.filter(|_| self.is_led(now)) else {
            return soon;
        };
        let timeout_ms = self.timing.election_max_ms;
        let sample_at = if self.membership.is_leader {
            now.plus_ms(timeout_ms)
        } else {
            // Early enough to learn of the latest heartbeat before the one that is known times out.
            let lead_ms = self.timing.heartbeat_ms;
            sample
                .vote_renewed_at
                .plus_ms(timeout_ms.saturating_sub(lead_ms))
        };
        let probes = self
            .peers
            .iter()
            .map(|(id, peer)| self.probe_due_at(now, *id, peer));
        probes.fold(sample_at, Moment::min).max(soon)
    }

    /// Records the result of a probe; `None` if it failed.
    pub(crate) fn on_probed(&mut self, now: Moment, probe: &Probe, reached: Option<Reached>) {
        let peer = self.peers.get_mut(&probe.id);
        let Some(peer) = peer.filter(|peer| peer.replicated == probe.replicated) else {
            return;
        };
        if let Some(reached) = &reached {
            peer.address.clone_from(&reached.route.address);
        }
        peer.is_being_probed = false;
        peer.is_unreachable = reached.is_none();
        peer.reached = reached;
        if peer.is_connected_to(self.membership.us) {
            peer.connected_at = now;
        }
    }

    /// Returns the probe that a candidate must pass to get this member's vote, if it failed the latest one.
    pub(crate) fn probe_before_vote(&self, candidate: u64) -> Option<Probe> {
        let peer = self.peers.get(&candidate)?;
        peer.is_unreachable.then(|| peer.probe(candidate))
    }

    /// Returns whether to stand for election now. Call it right after [`Self::on_sample`]; `random` spreads the
    /// timeouts.
    pub(crate) fn should_stand(&mut self, now: Moment, random: u8) -> bool {
        let Membership { us, is_leader, .. } = self.membership;
        let is_voter = self.membership.voters.iter().any(|set| set.contains(&us));
        let Some(sample) = self.sample.filter(|_| is_voter && !is_leader) else {
            self.stand_at = None;
            return false;
        };
        let is_only_voter = self.is_majority(|_| false);
        let grants = |peer: &Peer| peer.would_vote_for(us, sample.last_entry);
        let wins = self.is_majority(|id| self.peers.get(&id).is_some_and(grants));
        if !is_only_voter && (self.has_leader(now) || !wins) {
            self.stand_at = None;
            return false;
        }
        let Timing {
            election_min_ms: min,
            election_max_ms: max,
            ..
        } = self.timing;
        let timeout_ms = min + max.saturating_sub(min) * u64::from(random) / 256;
        let stand_at = *self.stand_at.get_or_insert(now.plus_ms(timeout_ms));
        // The member with the longest log goes first: it is the only one that all others can vote for.
        let mut states = self.peers.values().filter_map(Peer::state);
        let is_behind = states.any(|state| state.last_entry > sample.last_entry);
        let is_due = now >= stand_at.plus_ms(if is_behind { 2 * max } else { 0 });
        let stands = is_due || (is_only_voter && !self.has_stood);
        if stands {
            self.stand_at = None;
            self.has_stood = true;
        }
        stands
    }

    /// Returns whether this member and the others for which `counts` holds are a majority.
    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        let counts = |id: &&u64| **id == self.membership.us || counts(**id);
        let voters = &self.membership.voters;
        let has_majority = |set: &BTreeSet<u64>| set.iter().filter(counts).count() > set.len() / 2;
        !voters.is_empty() && voters.iter().all(has_majority)
    }

    fn is_recent(&self, now: Moment, at: Moment) -> bool {
        now < at.plus_ms(self.timing.quorum_timeout_ms())
    }

    fn was_connected_recently(&self, now: Moment, id: u64) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| self.is_recent(now, peer.connected_at))
    }

    /// Returns whether this member leads, and a connected majority has confirmed that recently.
    pub(crate) fn serves(&self, now: Moment) -> bool {
        let confirms = |id| {
            let acknowledged = self.acknowledged_at.get(&id);
            acknowledged.is_some_and(|at| self.is_recent(now, *at))
                && self.was_connected_recently(now, id)
        };
        self.membership.is_leader && self.is_majority(confirms)
    }

    /// Returns whether this leader must stop sending heartbeats and entries. Followers that hear it vote for no other
    /// member.
    pub(crate) fn must_be_silent(&self, now: Moment) -> bool {
        self.membership.is_leader && !self.is_majority(|id| self.was_connected_recently(now, id))
    }

    /// Returns whether the leader that was elected with `vote` is another member, and has not timed out.
    pub(crate) fn hears(&self, now: Moment, vote: Progress) -> bool {
        let has_timed_out = |sample: Sample| {
            sample.vote == vote && now > sample.vote_renewed_at.plus_ms(self.timing.election_max_ms)
        };
        vote.is_elected
            && vote.leader != self.membership.us
            && !self.sample.is_some_and(has_timed_out)
    }

    /// Returns whether this member serves, or hears its leader.
    pub(crate) fn is_led(&self, now: Moment) -> bool {
        self.serves(now)
            || self
                .sample
                .is_some_and(|sample| self.hears(now, sample.vote))
    }

    /// Returns another member that said in the latest probe that it serves.
    pub(crate) fn serving_peer(&self) -> Option<u64> {
        let serves = |peer: &Peer| peer.state().is_some_and(|state| state.serves);
        let mut peers = self.peers.iter();
        peers.find_map(|(id, peer)| serves(peer).then_some(*id))
    }

    fn has_leader(&self, now: Moment) -> bool {
        self.is_led(now) || self.serving_peer().is_some()
    }

    /// Returns whether this member follows a leader, or is connected to a majority according to the latest probes.
    pub(crate) fn has_quorum(&self, now: Moment) -> bool {
        let us = self.membership.us;
        let is_connected = |peer: &Peer| peer.is_connected_to(us);
        self.is_led(now) || self.is_majority(|id| self.peers.get(&id).is_some_and(is_connected))
    }

    /// Returns the members that failed the latest probe, or reported that they cannot connect to this one.
    pub(crate) fn disconnected(&self) -> Vec<u64> {
        let is_disconnected = |peer: &Peer| {
            peer.is_unreachable
                || (peer.reached.is_some() && !peer.is_connected_to(self.membership.us))
        };
        self.peers_where(|_, peer| is_disconnected(peer))
    }

    fn peers_where(&self, holds: impl Fn(u64, &Peer) -> bool) -> Vec<u64> {
        let peers = self.peers.iter().filter(|(id, peer)| holds(**id, peer));
        peers.map(|(id, _)| *id).collect()
    }

    /// Returns whether the Raft task has stopped providing samples, which means that it waits for the disk.
    pub(crate) fn hangs(&self, now: Moment) -> bool {
        self.sample
            .is_some_and(|sample| !self.is_recent(now, sample.taken_at))
    }

    /// Returns the answer to another member's probe. It is `None` while the Raft task hangs: this member can then
    /// neither vote nor store entries, so the others must not count on it.
    pub(crate) fn state(&self, now: Moment) -> Option<PeerState> {
        let sample = self.sample.filter(|_| !self.hangs(now))?;
        Some(PeerState {
            last_entry: sample.last_entry,
            serves: self.serves(now),
            has_leader: self.has_leader(now),
            unreachable: self.peers_where(|_, peer| peer.is_unreachable),
            renumbered: self.renumbered_peers().collect(),
        })
    }

    /// Returns the address to use for a member whose replicated address is `replicated`.
    pub(crate) fn address_of(&self, id: u64, replicated: &str) -> String {
        let peer = self.peers.get(&id).filter(|p| p.replicated == replicated);
        peer.map_or(replicated, |peer| &peer.address).to_owned()
    }

    fn renumbered_peers(&self) -> impl Iterator<Item = MemberAddress> {
        let peers = self.peers.iter();
        let peers = peers.filter(|(_, p)| p.reached.is_some() && p.address != p.replicated);
        peers.map(|(id, peer)| MemberAddress {
            id: *id,
            address: peer.address.clone(),
        })
    }

    /// Returns the members whose replicated address should be replaced, with the new address. This member is among them
    /// only if another one reaches it at `own_address`, the address in its own configuration.
    pub(crate) fn renumbered(&self, own_address: &str) -> Vec<MemberAddress> {
        let states = self.peers.values().filter_map(Peer::state);
        let mut reported = states.flat_map(|state| &state.renumbered);
        let own = reported.find(|m| m.id == self.membership.us && m.address == own_address);
        self.renumbered_peers().chain(own.cloned()).collect()
    }
}

#[cfg(test)]
mod test;
