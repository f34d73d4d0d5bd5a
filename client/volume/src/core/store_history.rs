//! What a client knows about the history of one store: its last open ID, and the writes that this ID does not cover.
//!
//! The numbered rules are in `docs/internals/replication-history.md`.

use shardmap::dirty::BlockSet;
use shardmap::units::OpenId;
use slice::history::{History, IssuedOpenId, OpenIdRun};
use slice::wire::KnownOpenIds;
use std::collections::BTreeMap;
use std::mem::take;

/// The ID for which a pass waits before it clears write-intent bits (rule Z8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AwaitedId {
    #[default]
    None,
    /// The next poll will tell its number.
    Unasked,
    Asked,
    Number(u64),
}

#[derive(Debug, Default)]
pub(super) struct StoreHistory {
    /// The newest ID that the store has reported.
    pub(super) seen: Option<IssuedOpenId>,
    pub(super) advances: bool,
    /// The evidence of a revert that the next open presents to the store.
    pub(super) claim: Option<KnownOpenIds>,
    /// The store's runs at the start of the current session.
    runs: Option<Vec<OpenIdRun>>,
    /// The newest ID of an earlier client that was checked.
    checked: OpenId,
    /// The store's opening, and the writes that the slice has at least received in it.
    opening: OpenId,
    writes: u64,
    /// The slice has changed since the last poll was sent.
    has_changes: bool,
    /// The blocks that were settled since the last poll was sent.
    settled: BlockSet,
    /// The blocks for which the poll in flight asks, if the slice had changed.
    polled: Option<BlockSet>,
    /// Settled blocks, by the number of the first ID that covers them. A store is at most two advances behind.
    uncovered: BTreeMap<u64, BlockSet>,
    awaited: AwaitedId,
    /// The settled blocks that no ID covered when the store crashed, until its session is ready.
    pub(super) at_restart: BlockSet,
    /// The store has crashed or was reverted, and its last writes are being compared with intact members.
    pub(super) is_compared: bool,
    pub(super) is_polling: bool,
    /// The slice lacks the newest IDs of the other stores.
    pub(super) needs_peers: bool,
    pub(super) is_sharing: bool,
}

impl StoreHistory {
    /// Counts a write or zero that the store has completed.
    pub(super) const fn count_write(&mut self) {
        self.writes += 1;
    }

    /// Takes over the store's count, which includes failed writes, and may include the commands that are in flight.
    pub(super) fn raise_count(&mut self, reported: u64, in_flight: u32) {
        self.writes = self.writes.max(reported.saturating_sub(in_flight.into()));
    }

    /// Records that the slice has changed. Returns true if that requires a new poll.
    pub(super) const fn on_change(&mut self) -> bool {
        self.seen.is_some() && !std::mem::replace(&mut self.has_changes, true)
    }

    pub(super) fn on_settled(&mut self, blocks: &BlockSet) {
        self.is_compared = false;
        self.on_durable(blocks);
    }

    pub(super) fn on_durable(&mut self, blocks: &BlockSet) {
        if self.seen.is_some() && !blocks.is_empty() {
            self.settled.merge(blocks);
            self.has_changes = true;
        }
    }

    /// Starts to wait for an ID that covers the writes that are durable now, unless the newest one does.
    pub(super) fn await_covering_id(&mut self, unsettled: &BlockSet) {
        let sets = self.uncovered.values().chain(&self.polled);
        let is_covered = (sets.chain([&self.settled, unsettled])).all(BlockSet::is_empty);
        self.awaited = if is_covered {
            AwaitedId::None
        } else {
            AwaitedId::Unasked
        };
        self.has_changes |= !is_covered;
    }

    pub(super) fn awaits_covering_id(&self) -> bool {
        self.awaited != AwaitedId::None
    }

    pub(super) fn wants_poll(&self) -> bool {
        !self.is_polling && (self.has_changes || !self.uncovered.is_empty())
    }

    pub(super) fn begin_poll(&mut self) {
        self.is_polling = true;
        if self.awaited == AwaitedId::Unasked {
            self.awaited = AwaitedId::Asked;
        }
        self.polled = take(&mut self.has_changes).then(|| take(&mut self.settled));
    }

    /// Forgets the blocks that the reported ID covers (rule Z3). Returns whether the other stores should learn the ID.
    pub(super) fn on_polled(&mut self, history: &History) -> bool {
        let number = history.current.open_id.number();
        let covering = number + u64::from(history.pending);
        if let Some(blocks) = self.polled.take() {
            self.uncovered.entry(covering).or_default().merge(&blocks);
        }
        if self.awaited == AwaitedId::Asked {
            self.awaited = AwaitedId::Number(covering);
        }
        if matches!(self.awaited, AwaitedId::Number(awaited) if awaited <= number) {
            self.awaited = AwaitedId::None;
        }
        self.uncovered.retain(|covering, _| *covering > number);
        (self.is_polling, self.advances) = (false, history.advances);
        self.seen.replace(history.current) != self.seen && self.advances
    }

    /// Handles the history at the start of a session. Sets a claim if the slice has lost writes although its store has
    /// not restarted (rule Z4).
    pub(super) fn on_session_began(
        &mut self,
        opening: OpenId,
        is_complete: bool,
        history: &History,
    ) {
        let has_lost_writes =
            is_complete && opening == self.opening && history.writes < self.writes;
        self.claim = has_lost_writes.then(|| KnownOpenIds {
            from_store: OpenId::unissued(history.current.open_id.number()),
            ..KnownOpenIds::default()
        });
        (self.opening, self.writes) = (opening, history.writes);
        // An incomplete slice is resilvered whatever it has lost.
        self.runs = is_complete.then(|| history.runs.clone());
        if !is_complete {
            self.checked = OpenId(u64::MAX);
        }
        // The reported ID may not cover the last writes of the previous client.
        self.has_changes = true;
        self.begin_poll();
        self.on_polled(history);
    }

    /// Sets a claim if the store lacks the ID that an earlier client has left on another store (rule Z6). Returns whether
    /// the session must end, so that the next open presents a claim.
    pub(super) fn check(&mut self, inherited: &BTreeMap<[u8; 16], IssuedOpenId>) -> bool {
        let (Some(runs), Some(seen)) = (&self.runs, self.seen) else {
            return false;
        };
        if let Some(known) = inherited.get(&seen.store)
            && known.open_id > self.checked
        {
            self.checked = known.open_id;
            if !runs.iter().any(|run| run.contains(known.open_id)) {
                self.claim.get_or_insert(KnownOpenIds {
                    from_store: seen.open_id,
                    from_metad: known.open_id,
                    proof: known.proof,
                });
            }
        }
        self.claim.is_some()
    }

    /// Returns the ID that the next client should present. An open claim takes precedence over what the store reports.
    pub(super) fn evidence(&self) -> Option<IssuedOpenId> {
        let mut evidence = self.seen?;
        if let Some(claim) = self.claim {
            evidence.proof = claim.proof;
            evidence.open_id = match claim.from_metad {
                OpenId(0) => claim.from_store,
                inherited => inherited,
            };
        }
        Some(evidence)
    }

    pub(super) fn on_session_ended(&mut self) {
        self.settled.merge(&self.polled.take().unwrap_or_default());
        (self.runs, self.is_polling, self.is_sharing) = (None, false, false);
    }

    pub(super) fn on_restart(&mut self) {
        for blocks in take(&mut self.uncovered)
            .into_values()
            .chain([take(&mut self.settled)])
        {
            self.at_restart.merge(&blocks);
        }
    }
}
