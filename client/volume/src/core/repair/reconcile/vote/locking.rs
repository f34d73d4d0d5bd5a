//! Starts and ends votes, and handles their wait for the range lock (rule C5).
//!
//! A write may keep its lock until a resilver has finished, and the resilver cannot read a doubtful block. The write
//! replaces the block in its own generation. An older, pending snapshot gets a round without the lock, because the
//! write cannot change it and keeps all other requests away.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{Round, Stage, Vote};
use crate::core::range_lock::Holder;
use crate::core::{Members, Replicator, Step};
use crate::limits::VOTES_QUEUED_MAX;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation};
use slice::recovery::INSPECT_BLOCKS_MAX;

impl Replicator {
    /// Starts a vote on the first blocks of a run. It either gets its lock at once or covers only locked blocks, so
    /// that a write which is held delays no neighbour.
    pub(in crate::core::repair::reconcile) fn start_vote(
        &mut self,
        run: BlockRange,
        is_wanted: bool,
        step: &mut Step,
    ) {
        let range = run.split_at_multiples(INSPECT_BLOCKS_MAX).next();
        let range = self.lock.up_to_boundary(range.expect("never empty"));
        self.reconcile.todo.remove(range);
        let id = self.reconcile.next_number();
        let vote = Vote {
            range,
            is_wanted,
            stage: Stage::Queued,
            has_lock: self.lock.acquire_ahead(Holder::Vote(id), range),
            began: step.now,
            generation: Generation::default(),
            next: None,
            failed_reads: Vec::new(),
            full: Members::EMPTY,
            refused: Vec::new(),
            deferred: BlockSet::new(),
            round: Round::default(),
        };
        self.reconcile.votes.insert(id, vote);
        self.advance_vote(id, step);
    }

    pub(in crate::core) fn on_vote_locked(&mut self, id: u64, step: &mut Step) {
        let vote = self.reconcile.vote_mut(id);
        vote.has_lock = true;
        if vote.stage == Stage::BehindWrite {
            vote.stage = Stage::Queued;
        }
        self.advance_vote(id, step);
    }

    /// Begins the first round of a queued vote, if possible.
    pub(super) fn advance_queued_vote(&mut self, id: u64, step: &mut Step) {
        let Vote {
            range, has_lock, ..
        } = self.reconcile.votes[&id];
        let mut votes = self.reconcile.votes.values();
        if votes.any(|other| other.is_running() && other.range.overlaps(range)) {
            return; // the lock does not exclude a round that runs without it
        }
        let (generation, next) = self.snapshots.to_reconcile();
        let stage = if has_lock {
            Stage::Locked
        } else {
            match self.host.running_write_at(range) {
                Some((_, written)) if written > generation => Stage::SnapshotOnly,
                Some((write, _)) => return self.wait_behind_write(id, Some(write), step),
                None => return,
            }
        };
        let number = self.reconcile.next_number();
        let vote = self.reconcile.vote_mut(id);
        (vote.stage, vote.generation, vote.next) = (stage, generation, next);
        vote.round.number = number;
        self.advance_vote(id, step);
    }

    /// Lets a vote wait for the end of a write. If too many do so, its blocks are postponed instead, together with
    /// those that the write has `replaced` in every generation that needs a vote.
    fn wait_behind_write(&mut self, id: u64, replaced: Option<BlockRange>, step: &mut Step) {
        let has_room = self.reconcile.count(Stage::BehindWrite) < VOTES_QUEUED_MAX;
        let vote = self.reconcile.vote_mut(id);
        if has_room || vote.is_wanted {
            vote.stage = Stage::BehindWrite;
            return;
        }
        let range = self.end_vote(id, step).range;
        let reconcile = &mut self.reconcile;
        reconcile.postponed.insert(range);
        if let Some(replaced) = replaced {
            reconcile.postponed.merge(&reconcile.todo.take(replaced));
        }
    }

    /// Continues after the round without the lock. It is repeated under the lock, because the members may change.
    pub(super) fn finish_snapshot_only(&mut self, id: u64, step: &mut Step) {
        step.wake_waiting = true;
        let vote = self.reconcile.vote_mut(id);
        (vote.stage, vote.round) = (Stage::Queued, Round::default());
        if !vote.deferred.is_empty() {
            // Their retry cannot wait for the lock. The other blocks get a vote of their own.
            let vote = self.end_vote(id, step);
            self.reconcile.todo.insert(vote.range);
            self.reconcile.todo.subtract(&vote.deferred);
        } else if !vote.has_lock {
            self.wait_behind_write(id, None, step);
        }
    }

    pub(super) fn end_vote(&mut self, id: u64, step: &mut Step) -> Vote {
        let vote = self.reconcile.votes.remove(&id).expect("a vote ends once");
        self.reconcile.defer(&vote.deferred, vote.began, step.now);
        self.lock.release(Holder::Vote(id));
        step.wake_waiting = true;
        vote
    }
}
