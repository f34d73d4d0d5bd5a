//! Follows the open IDs of the stores while the volume is written, and leaves each on the other stores for the next
//! client. No request waits for these commands, and an idle volume has no timer.
//!
//! The numbered rules are in `docs/internals/replication-history.md`.

use super::replicas::Replica;
use super::{Command, Members, Phase, Position, Purpose, Replicator, Step, Timer};
use crate::limits::SETTLE_PERIOD_MS;
use slice::history::{HISTORY_LIST_MAX, History, IssuedOpenId};
use slice::wire::KnownOpenIds;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Histories {
    /// The newest ID of each store that earlier clients have left on the others.
    inherited: BTreeMap<[u8; 16], IssuedOpenId>,
    /// Whether [`Timer::History`] is armed.
    is_armed: bool,
}

impl Replicator {
    /// Returns the evidence of a revert that an OpenSlice for this store must present.
    pub fn revert_claim(&self, at: Position) -> Option<KnownOpenIds> {
        self.replicas[at].history.claim
    }

    /// Continues to open a session, and ends the sessions of the stores that turn out to have lost writes.
    pub(super) fn on_session_history(&mut self, at: Position, history: &History, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let status = *replica.status();
        replica
            .history
            .on_session_began(status.open_id, !status.incomplete, history);
        if self.phase == Phase::Attaching {
            for peer in &history.peers {
                let known = self.histories.inherited.entry(peer.store).or_default();
                if peer.open_id > known.open_id {
                    *known = *peer;
                }
            }
        }
        for at in self.layout.occupied().iter() {
            if self.replicas[at].history.check(&self.histories.inherited) {
                self.end_session(at, step);
            }
        }
        if history.advances {
            self.outdate_peers(self.layout.occupied());
        }
        if self.replicas[at].has_session() {
            self.learn_generations(at, step);
        }
    }

    fn outdate_peers(&mut self, stores: Members) {
        for at in stores.iter() {
            self.replicas[at].history.needs_peers = true;
        }
    }

    /// Returns the stores that match and can be sent a command.
    fn followed(&self, matches: impl Fn(&Replica) -> bool) -> Members {
        if !self.phase.serves() || self.detach.is_closing() {
            return Members::EMPTY;
        }
        let is_match = |r: &Replica| r.is_open() && r.status().reports_history && matches(r);
        self.replicas.filter(self.layout.occupied(), is_match)
    }

    pub(super) fn arm_history(&mut self, step: &mut Step) {
        let has_work = |r: &Replica| r.history.wants_poll() || r.history.needs_peers;
        if !self.histories.is_armed && !self.followed(has_work).is_empty() {
            self.histories.is_armed = true;
            step.arm(Timer::History, step.now.plus_ms(SETTLE_PERIOD_MS));
        }
    }

    pub(super) fn on_history_timer(&mut self, step: &mut Step) {
        self.histories.is_armed = false;
        self.share_open_ids(step);
        self.poll_histories(step);
        self.arm_history(step);
    }

    pub(super) fn poll_histories(&mut self, step: &mut Step) {
        for at in self.followed(|r| r.history.wants_poll()).iter() {
            self.replicas[at].history.begin_poll();
            let what = Command::ReadHistory { with_lists: false };
            self.replicas.send(at, Purpose::History, what, step);
        }
    }

    pub(super) fn on_history_polled(&mut self, at: Position, history: &History, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let in_flight = replica.outstanding();
        replica.history.raise_count(history.writes, in_flight);
        if replica.history.on_polled(history) {
            self.outdate_peers(self.layout.occupied().without(at));
        }
        if self.followed(|r| r.history.is_polling).is_empty() {
            self.share_open_ids(step);
        }
        self.arm_history(step);
    }

    fn share_open_ids(&mut self, step: &mut Step) {
        for at in self
            .followed(|r| r.history.needs_peers && !r.history.is_sharing)
            .iter()
        {
            let peers = self.open_ids_for(at);
            let history = &mut self.replicas[at].history;
            (history.needs_peers, history.is_sharing) = (false, !peers.is_empty());
            if history.is_sharing {
                self.replicas
                    .send(at, Purpose::History, Command::SetPeerOpenIds(peers), step);
            }
        }
    }

    /// Returns the IDs to leave on a store. The inherited ones stay until this client has reached every store.
    fn open_ids_for(&self, at: Position) -> Vec<IssuedOpenId> {
        let others = self.layout.occupied().without(at);
        let evidence = |at: Position| self.replicas[at].history.evidence();
        let mut peers: Vec<_> = others.iter().filter_map(evidence).collect();
        if others.iter().any(|at| evidence(at).is_none()) {
            let mut unreached = self.histories.inherited.clone();
            for reached in peers.iter().chain(&evidence(at)) {
                unreached.remove(&reached.store);
            }
            peers.extend(unreached.into_values());
        }
        peers.truncate(HISTORY_LIST_MAX);
        peers
    }
}
