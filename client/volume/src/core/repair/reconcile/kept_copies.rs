//! Lets a crash peer rejoin with its own copy of a doubtful block, while another peer is still offline (rule Q6 in
//! `docs/internals/replication-integrity.md`). The resilver skips the block, so it needs no guess, and the last peer
//! can still agree with either copy.

use super::source::{Ballot, CrashPeers, Voters};
use crate::core::{Members, Position, Replicator};
use shardmap::dirty::BlockSet;
use shardmap::units::BlockRange;
use slice::recovery::BlockState;
use std::collections::BTreeMap;

/// After this many aborted resilvers the client guesses, because a resilver may need a block that its source heals only
/// after the reconciliation.
const ABORTS_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(in crate::core) struct KeptCopies {
    /// The undecided blocks that the resilver of each store skips. They apply to its current session.
    blocks: BTreeMap<Position, BlockSet>,
    aborts: u32,
}

impl KeptCopies {
    pub(super) fn forget_store(&mut self, at: Position) {
        self.blocks.remove(&at);
    }

    pub(super) fn on_overwritten(&mut self, range: BlockRange) {
        self.blocks.values_mut().for_each(|it| it.remove(range));
    }

    pub(in crate::core) fn on_resilver_aborted(&mut self, at: Position) {
        self.aborts += u32::from(self.blocks.remove(&at).is_some());
    }
}

impl Replicator {
    /// Returns whether the running resilver of this store skips a block. The store receives all writes, so it is still
    /// a crash peer for that block.
    pub(super) fn is_kept_by_target(&self, at: Position, block: BlockRange) -> bool {
        let kept = self.reconcile.kept.blocks.get(&at);
        self.target().has(at) && kept.is_some_and(|it| it.intersects(block))
    }

    /// Returns whether only resilvers need a block, and all of them can skip it.
    pub(super) fn may_keep_copies(
        &self,
        block: BlockRange,
        ballot: &Ballot,
        voters: &Voters,
        peers: CrashPeers,
    ) -> bool {
        let kept = &self.reconcile.kept;
        if !voters.must_finish || voters.is_draining || kept.aborts >= ABORTS_MAX {
            return false;
        }
        let doubtful = ballot.in_state(BlockState::Doubtful);
        let current = peers.all.minus(peers.maybe_stale).and(voters.available);
        let candidates = doubtful.and(current).minus(voters.s3).minus(self.target());
        let may_keep = |at: Position| {
            candidates.has(at) && self.has_caught_up(at) && self.skipped_at(at).is_empty()
        };
        let stores = self
            .stores_to_resilver()
            .and(self.layout.replica_set(block));
        !doubtful.and(voters.members).is_empty()
            && ballot.in_state(BlockState::Unreadable).is_empty()
            && !self.may_have_lost_writes(voters.missing, voters.members)
            && stores
                .iter()
                .all(|at| self.is_kept_by_target(at, block) || may_keep(at))
    }

    /// Returns whether these peers of the members may have lost any write. A store that joins while it is unchecked
    /// could not tell the next client so (rule I5).
    fn may_have_lost_writes(&self, peers: Members, members: Members) -> bool {
        peers
            .iter()
            .any(|at| self.replicas[at].flushes.needs_flush())
            || members
                .iter()
                .any(|at| !self.replicas[at].peer_blocks.unflushed.is_empty())
    }

    /// Records the result of a vote on a range. The resilvers skip the blocks in `kept`, and copy those that they have
    /// skipped so far and that are no longer `deferred`.
    pub(super) fn update_kept_copies(
        &mut self,
        range: BlockRange,
        kept: &BlockSet,
        deferred: &BlockSet,
    ) {
        let outside = self
            .layout
            .replica_set(range)
            .minus(self.membership.ack_set());
        for (at, blocks) in &mut self.reconcile.kept.blocks {
            let mut decided = BlockSet::new();
            blocks.runs_in(range).for_each(|run| decided.insert(run));
            decided.subtract(deferred);
            blocks.subtract(&decided);
            if outside.has(*at) {
                self.replicas[*at].missed.todo.blocks.merge(&decided);
            }
        }
        if !kept.is_empty() {
            for at in self.stores_to_resilver().iter() {
                self.reconcile
                    .kept
                    .blocks
                    .entry(at)
                    .or_default()
                    .merge(kept);
            }
        }
    }

    /// Returns whether a deferred block keeps a snapshot or a resilver from starting.
    pub(super) fn is_blocked_by_deferred(&self) -> bool {
        let deferred = &self.reconcile.deferred;
        let skips_all = |at| {
            self.reconcile.kept.blocks.get(&at).is_some_and(|kept| {
                let mut needed = deferred.clone();
                needed.subtract(kept);
                needed.is_empty()
            })
        };
        !deferred.is_empty()
            && (self.snapshots.draining().is_some()
                || !self.stores_to_resilver().iter().all(skips_all))
    }

    /// Takes the kept blocks out of those that a target needs. An aborted resilver puts them back (rule C4).
    pub(in crate::core) fn skip_kept_copies(&mut self, target: Position) {
        if let Some(kept) = self.reconcile.kept.blocks.get(&target) {
            self.replicas[target].missed.todo.subtract(kept);
        }
    }

    /// Returns whether a target has doubtful blocks that its resilver has skipped.
    pub(in crate::core) fn has_kept_copies(&self, target: Position) -> bool {
        let kept = self.reconcile.kept.blocks.get(&target).into_iter();
        kept.flat_map(BlockSet::regions)
            .any(|region| self.layout.replica_set_of_region(region).has(target))
    }
}
