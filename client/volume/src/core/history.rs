//! Follows the open IDs of the stores while the volume is written, and leaves each on the other stores for the next
//! client. No request waits for these commands, and an idle volume has no timer.
//!
//! The numbered rules are in `docs/internals/replication-history.md`.

use super::replicas::Replica;
use super::store_history::StoreHistory;
use super::{Command, Members, Phase, Position, Purpose, Replicator, Step, Timer};
use crate::limits::{OPEN_ID_POLL_MS, SETTLE_PERIOD_MS};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::units::OpenId;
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
        self.share_open_ids(step);
        self.poll_histories(step);
        self.histories.is_armed = self.marks.awaits_open_ids();
        if self.histories.is_armed {
            step.arm(Timer::History, step.now.plus_ms(OPEN_ID_POLL_MS));
            step.wake_waiting = true;
        }
        self.arm_history(step);
    }

    /// Returns the members whose open IDs the other members can keep.
    fn witnessed(&self, matches: impl Fn(&Replica) -> bool) -> Members {
        let isr = self.membership.isr();
        let has_peers = |at: &Position| {
            self.layout
                .uncovered_replica_set(isr.without(*at))
                .is_none()
        };
        let advancing = self.followed(|r| r.history.advances && matches(r));
        advancing.and(isr).iter().filter(has_peers).collect()
    }

    /// Asks for the IDs that cover the writes which a flush has just made durable (rule Z8).
    pub(super) fn request_last_open_ids(&mut self, step: &mut Step) {
        for at in self.witnessed(|_| true).iter() {
            let replica = &mut self.replicas[at];
            replica
                .history
                .await_covering_id(&replica.unsettled.blocks());
        }
        if self.lacks_last_open_ids() {
            self.on_history_timer(step);
        }
    }

    /// Treats the marked regions as uncovered, because they contain the last writes of the previous client (rule Z9).
    pub(super) fn inherit_uncovered(&mut self, marked: &RegionSet) {
        for at in self.witnessed(|_| true).iter() {
            let blocks = self.layout.blocks_on(at, marked);
            self.replicas[at].history.on_durable(&blocks);
        }
    }

    /// Returns whether a member could lose a write of the running pass without the other members noticing it.
    pub(super) fn lacks_last_open_ids(&self) -> bool {
        let is_behind = |h: &StoreHistory| h.awaits_covering_id() || h.needs_peers || h.is_sharing;
        !self.witnessed(|r| is_behind(&r.history)).is_empty()
    }

    /// Returns the marked blocks of the members that may have been reverted to an image of the previous client's last
    /// seconds, and lets their votes prefer the other members (rule Z9).
    pub(super) fn recover_last_writes(&mut self, marked: &RegionSet) -> BlockSet {
        let isr = self.membership.isr();
        let crashed: Members = (isr.iter())
            .filter(|at| self.has_crashed_unwitnessed(*at) && self.has_intact_peers(*at))
            .collect();
        // A store that restarts forgets the IDs of the others, so a missing ID may be the result of another's crash.
        let is_proven = |at: &Position| self.kept_open_id(*at).is_some();
        let proven: Members = crashed.iter().filter(is_proven).collect();
        let mut blocks = BlockSet::new();
        for at in crashed.iter() {
            let own = self.layout.blocks_on(at, marked);
            if !own.is_empty() && (proven.has(at) || proven.is_empty()) {
                self.replicas[at].distrust_last_writes();
            }
            blocks.merge(&own);
        }
        blocks
    }

    /// Shares the IDs without delay after a store's crash, or the successor of a short attachment would compare all
    /// regions that it has marked.
    pub(super) fn witness_crashes(&mut self, step: &mut Step) {
        let isr = self.membership.isr();
        if isr.iter().any(|at| self.has_crashed_unwitnessed(at)) {
            self.share_open_ids(step);
        }
    }

    /// Returns whether a store may have crashed since the previous client last compared it with the others.
    fn has_crashed_unwitnessed(&self, at: Position) -> bool {
        let replica = &self.replicas[at];
        let kept = self.kept_open_id(at);
        replica.may_be_live_image()
            && !self.attach.equal.contains(replica)
            && !kept.is_some_and(|kept| kept.continues(replica.status().open_id))
    }

    /// Returns the newest ID of a store that earlier clients have left on the others.
    fn kept_open_id(&self, at: Position) -> Option<OpenId> {
        let store = self.replicas[at].history.seen?.store;
        Some(self.histories.inherited.get(&store)?.open_id)
    }

    /// Shares the IDs that [`Self::open_ids_for`] has withheld during the votes.
    pub(super) fn on_last_writes_compared(&mut self) {
        let stores = self.layout.occupied();
        let compared = self.replicas.filter(stores, |r| r.history.is_compared);
        for at in compared.iter() {
            self.outdate_peers(stores.without(at));
        }
    }

    pub(super) fn poll_histories(&mut self, step: &mut Step) {
        for at in self.followed(|r| r.history.wants_poll()).iter() {
            let history = &mut self.replicas[at].history;
            history.begin_poll();
            let what = Command::ReadHistory {
                with_lists: false,
                is_urgent: self.marks.awaits_open_ids() && history.awaits_covering_id(),
            };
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
        // A new ID would tell the next client that the store's last writes have been compared (rule Z9).
        let evidence = |at: Position| {
            let replica = &self.replicas[at];
            let is_opening = replica.has_session() && !replica.is_open();
            let is_compared = replica.history.is_compared && !self.reconcile.is_empty();
            let awaits_votes = is_opening || replica.is_suspect() || is_compared;
            let is_shared = !awaits_votes || replica.history.claim.is_some();
            replica.history.evidence().filter(|_| is_shared)
        };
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
