//! Carries out the vote on a run of blocks (rules C1 to C3).
//!
//! ```text
//! lock --> inspect on every member --> [inspect on crash peers] --> confirm --> copy --> unlock
//!   a store is lost, or a source fails its read: inspect again once nothing is in flight
//! ```
//!
//! While a snapshot is pending, a round in its generation precedes the round in the head, which shows the snapshot's
//! blocks. Stores of release 0.3 and earlier cannot inspect blocks, so a vote with one compares digests of 64 KiB.
//! Such a digest may include blocks outside the vote and its lock, which can only cause a needless copy.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

mod locking;
mod offloaded;

use super::Reconcile;
use super::source::{Ballot, Choice, CrashPeers, Fallback, Voters};
use crate::core::repair::Copy;
use crate::core::replicas::Replica;
use crate::core::{
    Command, CopyFor, Fault, Members, Position, Purpose, Replicator, Step, TraceEvent,
};
use crate::limits::{COPY_BLOCKS_MAX, IO_BLOCKS_MAX, RECONCILE_COPIES_MAX};
use offloaded::Written;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, Moment};
use slice::recovery::{BlockReport, BlockState, Confirmation, INSPECT_BLOCKS_MAX};
use std::collections::{BTreeMap, VecDeque};

/// How often a member may refuse the copy of a block for lack of space. A refusal names all blocks of its copy, so
/// another full member can be chosen as the source of a block that it has, and is then refused in turn.
const REFUSALS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Chunk {
    range: BlockRange,
    /// Without a source, the targets record the block as lost.
    source: Option<Position>,
    /// Without targets, the chunk is only read to find its zeroes.
    targets: Members,
}

/// The result of a round.
#[derive(Debug, Default)]
struct Plan {
    /// The blocks to confirm on each store that has not answered yet.
    confirms: BTreeMap<Position, Vec<Confirmation>>,
    /// The copies that have not started. No two of them overlap.
    chunks: VecDeque<Chunk>,
    /// The blocks whose source is a guess (rule Q4).
    guessed: BlockSet,
    /// The first block that keeps different versions, and the number of such blocks.
    left_undecided: Option<(Lba, u32)>,
    deferred: BlockSet,
    /// The deferred blocks that the resilvers skip (rule Q6).
    kept: BlockSet,
    /// The deferred blocks that restart the wait, and those whose reads fail (rule C2).
    unreadable: BlockSet,
    conflicts: BlockSet,
    /// The deferred blocks that only wait for an offline store now. Another read error restarts their wait again.
    readable: BlockSet,
    /// The offline stores that the deferred blocks wait for.
    awaited: Members,
    /// The S3 slices that may show the data of a deleted snapshot where the source has zeroes (rule X10).
    need_zeroes: Members,
    /// The round is repeated once no command of this plan is in flight.
    is_outdated: bool,
    /// Each block gets its own copy, because a failed read does not show which of its blocks is bad.
    by_block: bool,
}

impl Plan {
    /// Confirms the unproven copies of a block that equal the source.
    fn confirm(
        &mut self,
        block: BlockRange,
        ballot: &Ballot,
        (source, is_guess): (Position, bool),
        members: Members,
    ) {
        if is_guess {
            self.guessed.insert(block);
        }
        let equal = ballot.equal_to(source);
        let unproven = ballot.stores(|report| report.state.needs_confirm());
        for at in unproven.and(equal).and(members.with(source)).iter() {
            self.confirms.entry(at).or_default().push(Confirmation {
                lba: block.start(),
                checksum: ballot.report_of(at).checksum,
                is_guess,
            });
        }
    }

    fn defer(&mut self, block: BlockRange, ballot: &Ballot, voters: &Voters, restarts_wait: bool) {
        if restarts_wait {
            self.unreadable.insert(block);
        } else if !voters.may_wait && ballot.in_state(BlockState::Unreadable).is_empty() {
            self.readable.insert(block);
        }
        self.deferred.insert(block);
    }

    /// Plans a block that no member can read.
    fn fall_back(
        &mut self,
        block: BlockRange,
        fallback: Fallback,
        writable: Members,
    ) -> Result<(), Undecided> {
        match fallback {
            Fallback::Leave => return Ok(()),
            Fallback::LeaveUndecided => {
                self.left_undecided.get_or_insert((block.start(), 0)).1 += 1;
                return Ok(());
            }
            Fallback::Ask(stores) => return Err(Undecided::Ask(stores)),
            Fallback::MarkLost(others) => {
                self.copy(block, None, others.and(writable));
                return Ok(());
            }
            Fallback::RestartWait => self.unreadable.insert(block),
            Fallback::Defer(stores) => self.awaited = self.awaited.or(stores),
            Fallback::FailReads => self.conflicts.insert(block),
        }
        self.deferred.insert(block);
        Ok(())
    }

    fn copy(&mut self, block: BlockRange, source: Option<Position>, targets: Members) {
        let continues = |last: &&mut Chunk| {
            (last.range.end(), last.source, last.targets) == (block.start(), source, targets)
                && source.is_some()
                && !self.by_block
                && !block.start().0.is_multiple_of(COPY_BLOCKS_MAX.into())
        };
        if let Some(last) = self.chunks.back_mut().filter(continues) {
            let longer = BlockRange::new(last.range.start(), Blocks(last.range.blocks().0 + 1));
            last.range = longer.expect("never empty");
        } else {
            self.chunks.push_back(Chunk {
                range: block,
                source,
                targets,
            });
        }
    }
}

/// Why a round has no plan yet.
enum Undecided {
    Ask(Members),
    /// A digest of many blocks does not show which of them are bad.
    Split,
}

/// One inspection of the blocks in one generation, and what follows from it.
#[derive(Debug, Default)]
struct Round {
    /// Answers to other rounds are ignored. Zero while the vote is not running.
    number: u64,
    /// The stores are asked for digests of 64 KiB.
    by_hash: bool,
    asked: Members,
    reports: BTreeMap<Position, Vec<BlockReport>>,
    /// The reports that await an inspection of a deleted snapshot, with that snapshot.
    partial: BTreeMap<Position, (Generation, Vec<BlockReport>)>,
    written: Written,
    plan: Option<Plan>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waits for another vote, or for a lock whose release needs no resilver.
    Queued,
    /// Runs a round in the pending snapshot, while a write to the head has the lock.
    SnapshotOnly,
    /// Waits for a write. No generation has a doubtful version that the write does not replace.
    BehindWrite,
    Locked,
}

#[derive(Debug)]
pub(super) struct Vote {
    pub(super) range: BlockRange,
    /// A request waits for these blocks.
    pub(super) is_wanted: bool,
    pub(super) stage: Stage,
    has_lock: bool,
    began: Moment,
    /// The generation that is being reconciled. `next` follows it, if set.
    generation: Generation,
    next: Option<Generation>,
    /// The reads that sources have failed in this generation. A copy counts as unreadable after its second failure.
    failed_reads: Vec<(Position, BlockRange, Fault)>,
    /// The members that had no space to record a block as lost.
    full: Members,
    /// The copies for which members had no space in this generation.
    refused: Vec<(Position, BlockRange)>,
    /// The blocks that were deferred in an earlier generation.
    deferred: BlockSet,
    round: Round,
}

impl Vote {
    pub(super) const fn is_running(&self) -> bool {
        matches!(self.stage, Stage::SnapshotOnly | Stage::Locked)
    }

    /// Returns the error of a copy that has failed twice. The second read covered no other block.
    fn read_fault(&self, at: Position, block: BlockRange) -> Option<Fault> {
        let failures = self.failed_reads.iter();
        failures
            .filter(|(of, read, _)| *of == at && read.overlaps(block))
            .nth(1)
            .map(|(.., fault)| *fault)
    }

    /// Iterates over the members that had no space for a copy of any of these blocks, in the order of their answers.
    fn refusals(&self, range: BlockRange) -> impl Iterator<Item = Position> {
        let refused = self
            .refused
            .iter()
            .filter(move |(_, it)| it.overlaps(range));
        refused.map(|(at, _)| *at)
    }

    fn is_unreadable(&self, at: Position, block: BlockRange) -> bool {
        self.read_fault(at, block).is_some()
    }

    fn ballot(&self, index: usize, block: BlockRange) -> Ballot {
        let mut ballot = Ballot::default();
        for (at, reports) in &self.round.reports {
            // The error of a digest may concern another block of the extent.
            let state_after = |fault| match (self.round.by_hash, fault, reports[index].state) {
                (true, Fault::Lost, _) => BlockState::Lost,
                (false, _, state @ (BlockState::Corrupt | BlockState::Lost)) => state,
                _ => BlockState::Unreadable,
            };
            ballot.add(
                *at,
                reports[index],
                self.read_fault(*at, block).map(state_after),
            );
        }
        ballot
    }

    /// Returns a member that may be able to read the block, because its digest may have failed at another block.
    fn untried_source(&self, voters: &Voters, block: BlockRange) -> Option<Position> {
        let members = voters.members.iter();
        members
            .filter(|at| self.round.by_hash && !self.is_unreadable(*at, block))
            .min_by_key(|at| (voters.s3.has(*at), !voters.failed.has(*at)))
    }

    /// Returns whether a vote of the greatest length would read no more than one request does, at this density.
    fn is_sparse(&self) -> bool {
        let blocks_max = self.range.blocks().0 * IO_BLOCKS_MAX / INSPECT_BLOCKS_MAX;
        self.round.reports.values().all(|reports| {
            let written = reports.iter().filter(|r| r.state != BlockState::Unwritten);
            self.round.by_hash || written.count() <= blocks_max as usize
        })
    }
}

/// Repeats a report that stands for every block of a range.
fn reports_of(
    range: BlockRange,
    state: BlockState,
    digest: u64,
) -> impl Iterator<Item = BlockReport> {
    let report = BlockReport {
        state,
        checksum: 0,
        digest,
    };
    std::iter::repeat_n(report, range.blocks().0 as usize)
}

impl Reconcile {
    fn vote_mut(&mut self, id: u64) -> &mut Vote {
        self.votes.get_mut(&id).expect("the vote is running")
    }

    fn in_round(&mut self, number: u64) -> Option<(u64, &mut Vote)> {
        let mut votes = self.votes.iter_mut().map(|(id, vote)| (*id, vote));
        votes.find(|(_, vote)| vote.round.number == number)
    }

    fn new_round(&mut self, id: u64, step: &mut Step) {
        let number = self.next_number();
        self.vote_mut(id).round = Round {
            number,
            ..Round::default()
        };
        step.wake_waiting = true;
    }

    /// Handles a copy that has ended without data. `failed` is the source and its error, if it cannot read the range.
    pub(in crate::core) fn on_copy_abandoned(
        &mut self,
        range: BlockRange,
        failed: Option<(Position, Fault)>,
    ) {
        for vote in self.votes.values_mut().filter(|v| v.range.overlaps(range)) {
            if let Some(plan) = &mut vote.round.plan {
                plan.is_outdated = true;
                vote.failed_reads
                    .extend(failed.map(|(at, fault)| (at, range, fault)));
            }
        }
    }

    /// Repeats the round in which a member had no space to record this block as lost.
    pub(in crate::core) fn on_lost_refused(&mut self, block: BlockRange, at: Position) {
        for vote in self.votes.values_mut().filter(|v| v.range.overlaps(block)) {
            if let Some(plan) = &mut vote.round.plan {
                plan.is_outdated = true;
                vote.full.insert(at);
            }
        }
    }

    /// Repeats the round in which a member had no space for a copy. Returns false if it has refused all these blocks
    /// so often that its own copy must be unusable as a source.
    pub(in crate::core) fn on_copy_refused(&mut self, range: BlockRange, at: Position) -> bool {
        let mut may_repeat = false;
        for vote in self.votes.values_mut().filter(|v| v.range.overlaps(range)) {
            if let Some(plan) = &mut vote.round.plan {
                plan.is_outdated = true;
                vote.refused.push((at, range));
                let count = |block| vote.refusals(block).filter(|other| *other == at).count();
                may_repeat |= range
                    .split_at_multiples(1)
                    .any(|block| count(block) <= REFUSALS_MAX);
            }
        }
        may_repeat
    }

    pub(in crate::core) fn has_refused(&self, range: BlockRange, at: Position) -> bool {
        let mut votes = self.votes.values();
        votes.any(|vote| vote.refusals(range).any(|other| other == at))
    }

    /// Discards the answers of a store whose session has ended.
    pub(in crate::core) fn forget_answers(&mut self, at: Position) {
        self.survey.cancel();
        self.kept.forget_store(at);
        for round in self.votes.values_mut().map(|vote| &mut vote.round) {
            if let Some(plan) = round.plan.as_mut().filter(|_| round.asked.has(at)) {
                plan.is_outdated = true;
                plan.confirms.remove(&at);
            }
            round.asked.remove(at);
            round.written.asked.remove(at);
            round.written.answered.remove(at);
            round.reports.remove(&at);
            round.partial.remove(&at);
        }
    }

    pub(in crate::core) fn on_confirmed(&mut self, round: u64, at: Position, step: &mut Step) {
        if let Some(plan) = self
            .in_round(round)
            .and_then(|(_, v)| v.round.plan.as_mut())
        {
            plan.confirms.remove(&at);
            step.wake_waiting |= plan.confirms.is_empty();
        }
    }

    /// Repeats the request to a store that has not yet restored the blocks from the backup, or has dropped a snapshot.
    pub(in crate::core) fn ask_again(&mut self, round: u64, at: Position, step: &mut Step) {
        self.survey.on_fault(round, step);
        if let Some((_, vote)) = self.in_round(round) {
            vote.round.asked.remove(at);
            vote.round.written.asked.remove(at);
            vote.round.reports.remove(&at);
            vote.round.partial.remove(&at);
            step.wake_waiting = true;
        }
    }
}

impl Replicator {
    pub(super) fn advance_vote(&mut self, id: u64, step: &mut Step) {
        let vote = &self.reconcile.votes[&id];
        if vote.stage == Stage::Queued {
            self.advance_queued_vote(id, step);
        } else if vote.round.plan.is_some() {
            self.carry_out_plan(id, step);
        } else if vote.is_running() && self.reconcile.flushed && self.membership.is_stamped() {
            // Until the stamps are written, a store that was removed would still be a crash peer (rule I5).
            let members = self
                .layout
                .replica_set(vote.range)
                .and(self.membership.ack_set());
            if self.inspect(id, members, step) && self.list_written(id, members, step) {
                self.decide(id, members, step);
            }
        }
    }

    /// Asks these stores about the blocks. Returns true once all have answered.
    fn inspect(&mut self, id: u64, stores: Members, step: &mut Step) -> bool {
        let usable = self.replicas.usable(stores);
        let has_old_store = usable
            .iter()
            .any(|at| !self.replicas[at].status().tracks_blocks);
        if has_old_store && !self.reconcile.votes[&id].round.by_hash {
            self.reconcile.new_round(id, step);
            self.reconcile.vote_mut(id).round.by_hash = true;
        }
        let Vote {
            range,
            generation,
            round,
            ..
        } = self.reconcile.vote_mut(id);
        let what = match round.by_hash {
            true => Command::Hash(self.layout.whole_extents(*range), *generation),
            false => Command::Inspect(*range, *generation),
        };
        let purpose = Purpose::Inspect(round.number);
        self.replicas
            .ask(usable.minus(round.asked), purpose, what, step);
        round.asked = round.asked.or(usable);
        usable == stores && stores.iter().all(|at| round.reports.contains_key(&at))
    }

    /// Handles a store's reports. A deleted snapshot that the store has not dropped yet counts as part of the next
    /// generation, because a member that was resilvered since the deletion never received it. A Confirm reaches its
    /// blocks too, because it applies to the copy that the generation shows.
    pub(in crate::core) fn on_inspected(
        &mut self,
        round: u64,
        at: Position,
        mut reports: Vec<BlockReport>,
        step: &mut Step,
    ) {
        let Some((id, vote)) = self.reconcile.in_round(round) else {
            return;
        };
        assert_eq!(reports.len(), vote.range.blocks().0 as usize);
        let (inspected, newer) = vote
            .round
            .partial
            .remove(&at)
            .unwrap_or((vote.generation, Vec::new()));
        for (report, newer) in reports.iter_mut().zip(newer) {
            if newer.state != BlockState::Unwritten {
                *report = newer;
            }
        }
        let replica = &self.replicas[at];
        if let Some((&before, _)) = replica.generations.snapshots.range(..inspected).next_back()
            && !self.snapshots.known().snapshots.contains_key(&before)
            && before > replica.status().offloaded
            && reports.iter().any(|r| r.state == BlockState::Unwritten)
        {
            vote.round.partial.insert(at, (before, reports));
            let what = Command::Inspect(vote.range, before);
            self.replicas.send(at, Purpose::Inspect(round), what, step);
        } else {
            vote.round.reports.insert(at, reports);
            self.advance_vote(id, step);
        }
    }

    pub(in crate::core) fn on_hashed(
        &mut self,
        round: u64,
        at: Position,
        digests: &[u64],
        step: &mut Step,
    ) {
        if let Some((_, vote)) = self.reconcile.in_round(round) {
            let chunks = vote.range.split_at_multiples(EXTENT_BLOCKS).zip(digests);
            let reports = chunks
                .flat_map(|(chunk, digest)| reports_of(chunk, BlockState::Unverified, *digest));
            self.on_inspected(round, at, reports.collect(), step);
        }
    }

    pub(in crate::core) fn on_inspect_fault(
        &mut self,
        round: u64,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        let Some((_, vote)) = self.reconcile.in_round(round) else {
            return self.reconcile.survey.on_fault(round, step);
        };
        if vote.round.written.asked.has(at) {
            return self.on_written_listed(round, at, None, step);
        }
        let range = vote.range;
        if let (Fault::Refused, Some((dropped, _))) = (fault, vote.round.partial.get(&at)) {
            self.replicas[at].generations.snapshots.remove(dropped);
            return self.reconcile.ask_again(round, at, step);
        }
        let state = if fault == Fault::Medium {
            BlockState::Unreadable
        } else if fault == Fault::Lost || !self.membership.ack_set().has(at) {
            BlockState::Lost
        } else {
            return self.fail_store(at, step);
        };
        self.on_inspected(round, at, reports_of(range, state, 0).collect(), step);
    }

    /// Returns the voters, without the facts that differ from block to block.
    fn voters(&self, vote: &Vote, members: Members) -> Voters {
        let stores = self.layout.replica_set(vote.range);
        let outside = stores.and(self.replica_slots()).minus(members);
        let can_answer = |r: &Replica| {
            r.is_usable()
                && r.status().tracks_blocks
                && !r.is_untracked(self.membership.seq())
                && r.generations.head >= vote.generation
        };
        let offline = outside.minus(self.replicas.open(outside)).iter();
        Voters {
            members,
            failed: Members::EMPTY,
            full: vote.full,
            refused: Members::EMPTY,
            unchecked: self.replicas.filter(stores, |r| r.status().unchecked),
            restarted: self.replicas.filter(members, |r| r.history.is_compared),
            s3: self.layout.s3(),
            available: self.replicas.filter(outside, can_answer),
            missing: offline
                .filter(|at| !self.membership.is_declared_lost(*at))
                .collect(),
            may_wait: self.reconcile.may_wait(self.now),
            device_wait_end: self.reconcile.device_wait_end(self.now),
            is_needed: false,
            must_finish: self.are_all_blocks_needed(),
            is_draining: self.snapshots.draining().is_some(),
        }
    }

    /// Returns the crash peers for a block that these members doubt: those that they name, and the client's own.
    fn crash_peers(
        &self,
        doubters: Members,
        block: BlockRange,
        generation: Generation,
    ) -> CrashPeers {
        let mut peers = CrashPeers::default();
        if doubters.is_empty() || !enabled(Mechanism::CrashPeers) {
            return peers;
        }
        let mut earlier = Members::EMPTY;
        for at in self.layout.replica_set(block).iter() {
            let replica = &self.replicas[at];
            if doubters.has(at) {
                earlier = earlier.or(replica.status().earlier_peers);
                peers.all = peers.all.or(replica.status().crash_peers);
                if replica.peer_blocks.is_undecided(block.start()) {
                    peers.all = peers.all.or(replica.status().earlier_peers);
                }
                let maybe_stale = replica.maybe_stale_peers(block.start());
                peers.maybe_stale = peers.maybe_stale.or(maybe_stale);
            } else if self.is_kept_by_target(at, block) {
                peers.all.insert(at);
            } else if let Some(former) = &replica.former_member
                && former.has_received(block, generation)
            {
                peers.all.insert(at);
                if former.may_have_lost(block) {
                    peers.maybe_stale.insert(at);
                }
            }
        }
        // The peers of an earlier crash may have missed a write to any other block.
        peers.maybe_stale = peers.maybe_stale.or(earlier.minus(peers.all));
        // A store completes a snapshot only with all its data, and no resilver would give it a guess afterwards.
        let open = self.replicas.open(self.layout.replica_set(block));
        let complete = open.minus(self.incomplete_at(open, generation));
        peers.maybe_stale = peers.maybe_stale.minus(complete);
        peers.all = peers.all.or(earlier).or(complete);
        peers
    }

    fn plan_vote(&self, vote: &Vote, members: Members) -> Result<Plan, Undecided> {
        let mut voters = self.voters(vote, members);
        // A member that has completed the snapshot takes no write to it. Its server heals it instead.
        let writable = self.incomplete_at(members, vote.generation);
        let may_split = vote.round.by_hash && vote.range.blocks().0 > 1 && members.count() > 1;
        let s3 = members.and(voters.s3);
        let mut plan = Plan {
            need_zeroes: self.with_deleted_snapshot(s3.and(writable), vote.generation),
            by_block: !vote.failed_reads.is_empty(),
            ..Plan::default()
        };
        let blocks = vote.range.split_at_multiples(1).enumerate();
        for (index, block) in blocks.filter(|(_, block)| !vote.deferred.intersects(*block)) {
            let ballot = vote.ballot(index, block);
            voters.failed = self.reconcile.failed_on(block);
            let full = || {
                voters
                    .failed
                    .iter()
                    .filter(|at| self.is_full(*at))
                    .collect()
            };
            voters.refused = vote.refusals(block).last().map_or_else(full, Members::one);
            if vote.inherits_bad_block(&voters, index, block) {
                continue;
            }
            let doubters = ballot.in_state(BlockState::Doubtful).and(members);
            let peers = self.crash_peers(doubters, block, vote.generation);
            let may_keep = self.may_keep_copies(block, &ballot, &voters, peers);
            voters.is_needed = vote.is_wanted || voters.must_finish && !may_keep;
            let untried = vote.untried_source(&voters, block);
            let is_retry = self.reconcile.unreadable.intersects(block);
            let (source, is_guess) = match (ballot.choose(&voters, peers, is_retry), untried) {
                (Choice::Source { at, is_guess }, _) => (at, is_guess),
                (Choice::Ask(peers), _) => return Err(Undecided::Ask(peers)),
                (Choice::Defer { restarts_wait }, _) => {
                    plan.defer(block, &ballot, &voters, restarts_wait);
                    if may_keep {
                        plan.kept.insert(block);
                    }
                    plan.awaited = plan.awaited.or(peers.all.and(voters.missing));
                    continue;
                }
                (Choice::NoSource, _) if may_split => return Err(Undecided::Split),
                (Choice::NoSource, Some(at)) => (at, false),
                (Choice::NoSource, None) => {
                    plan.fall_back(block, ballot.without_source(&voters, is_retry), writable)?;
                    continue;
                }
            };
            plan.confirm(block, &ballot, (source, is_guess), members);
            let presumed = vote
                .presumed_equal(s3, block, &ballot, source)
                .without(source);
            let targets = writable
                .minus(ballot.equal_to(source).or(presumed))
                .without(source);
            let may_differ = presumed.and(plan.need_zeroes);
            if !targets.is_empty() {
                plan.copy(block, Some(source), targets.or(may_differ));
            } else if !may_differ.is_empty() && !s3.has(source) {
                plan.copy(block, Some(source), Members::EMPTY);
            }
        }
        Ok(plan)
    }

    fn decide(&mut self, id: u64, members: Members, step: &mut Step) {
        match self.plan_vote(&self.reconcile.votes[&id], members) {
            Ok(plan) => self.begin_plan(id, plan, members, step),
            Err(Undecided::Ask(peers)) => _ = self.inspect(id, peers, step),
            Err(Undecided::Split) => {
                let range = self.reconcile.votes[&id].range;
                let half = BlockRange::new(range.start(), Blocks(range.blocks().0 / 2));
                let half = half.expect("more than one block");
                let rest = BlockRange::new(half.end(), Blocks(range.blocks().0 - half.blocks().0));
                self.reconcile.todo.insert(rest.expect("the larger half"));
                self.reconcile.vote_mut(id).range = half;
                self.reconcile.new_round(id, step);
            }
        }
    }

    fn begin_plan(&mut self, id: u64, plan: Plan, members: Members, step: &mut Step) {
        let vote = &self.reconcile.votes[&id];
        let (generation, purpose) = (vote.generation, Purpose::Confirm(vote.round.number));
        for (at, blocks) in &plan.confirms {
            let what = Command::Confirm(generation, blocks.clone());
            self.replicas.send(*at, purpose, what, step);
        }
        for at in members.iter() {
            let chunks = plan.chunks.iter().filter(|chunk| chunk.targets.has(at));
            if let Some(first) = chunks.clone().next() {
                step.trace(TraceEvent::Differed {
                    store: self.replicas[at].store,
                    lba: first.range.start(),
                    blocks: chunks.map(|chunk| chunk.range.blocks().0).sum(),
                });
            }
        }
        if let Some((lba, blocks)) = plan.left_undecided {
            step.trace(TraceEvent::LeftUndecided {
                lba,
                blocks,
                generation,
            });
        }
        // An out-of-sync store may have been resilvered here from a member with other data.
        for at in self.layout.replica_set(vote.range).minus(members).iter() {
            let missed = &mut self.replicas[at].missed;
            for chunk in &plan.chunks {
                let has_missed = missed.todo.blocks.intersects(chunk.range)
                    || missed.undecided.blocks.intersects(chunk.range);
                if chunk.source.is_none() && !has_missed {
                    missed.maybe_kept.insert(chunk.range); // it may have the last good copy
                }
                missed.todo.blocks.insert(chunk.range);
            }
            missed.todo.blocks.merge(&plan.guessed); // it may have the content from before the damage
        }
        if !vote.is_wanted {
            self.reconcile.is_sparse = vote.is_sparse();
        }
        self.update_kept_copies(self.reconcile.votes[&id].range, &plan.kept, &plan.deferred);
        if !plan.chunks.is_empty() || !plan.guessed.is_empty() {
            self.invalidate_resilver(generation, step);
            self.invalidate_catch_up(generation);
        }
        self.reconcile.unreadable.subtract(&plan.readable);
        if !plan.unreadable.is_empty() {
            self.reconcile.unreadable.merge(&plan.unreadable);
            self.reconcile.deferred_since = Some(step.now);
            self.reconcile.unreadable_since = step.now;
        }
        self.fail_parked_on(&plan.conflicts, step);
        self.reconcile.awaited = self.reconcile.awaited.or(plan.awaited);
        self.reconcile.vote_mut(id).round.plan = Some(plan);
        self.carry_out_plan(id, step);
    }

    fn plan_mut(&mut self, id: u64) -> &mut Plan {
        let plan = self.reconcile.vote_mut(id).round.plan.as_mut();
        plan.expect("the round is decided")
    }

    fn carry_out_plan(&mut self, id: u64, step: &mut Step) {
        let Vote {
            range, generation, ..
        } = self.reconcile.votes[&id];
        let is_own = |copy: &Copy| copy.purpose == CopyFor::Reconcile && copy.range.overlaps(range);
        let is_outdated = self.plan_mut(id).is_outdated;
        if is_outdated {
            self.end_copies(|copy| is_own(copy) && copy.is_idle(), step);
        }
        for copy in self.copies.ids(is_own) {
            self.advance_copy(copy, step);
        }
        if !self.plan_mut(id).confirms.is_empty() {
            return; // a doubtful source cannot be read yet
        }
        let is_copying = self.copies.all.values().any(is_own);
        if is_outdated {
            if !is_copying || !enabled(Mechanism::ReconcileDrain) {
                self.reconcile.new_round(id, step);
            }
            return;
        }
        if self.plan_mut(id).chunks.is_empty() && !is_copying {
            return self.finish_round(id, step);
        }
        while self.copies.count(CopyFor::Reconcile) < RECONCILE_COPIES_MAX
            && let Some(Chunk {
                range,
                source,
                targets,
            }) = self.plan_mut(id).chunks.pop_front()
        {
            self.copy(CopyFor::Reconcile, range, generation, source, targets, step);
        }
    }

    /// Continues with the next generation, which builds on the one just reconciled, or ends the vote.
    fn finish_round(&mut self, id: u64, step: &mut Step) {
        let deferred = std::mem::take(&mut self.plan_mut(id).deferred);
        let vote = self.reconcile.vote_mut(id);
        vote.deferred.merge(&deferred);
        vote.failed_reads.clear();
        vote.refused.clear();
        if vote.stage == Stage::SnapshotOnly {
            self.finish_snapshot_only(id, step);
        } else if let Some(next) = vote.next.take() {
            vote.generation = next;
            self.reconcile.new_round(id, step);
        } else {
            let vote = self.end_vote(id, step);
            let mut unreadable = self.reconcile.unreadable.take(vote.range);
            unreadable.intersect(&vote.deferred);
            self.reconcile.unreadable.merge(&unreadable);
            if vote.deferred.is_empty() {
                self.reconcile.forget_failed(vote.range);
            }
            self.note_vote_missed(&vote);
            self.copies.note_window();
        }
    }

    /// Records that the removed members are no longer crash peers for the blocks that a vote has decided.
    fn note_vote_missed(&mut self, vote: &Vote) {
        let mut decided = BlockSet::new();
        decided.insert(vote.range);
        decided.subtract(&vote.deferred);
        for at in self.layout.replica_set(vote.range).iter() {
            if let Some(former) = &mut self.replicas[at].former_member {
                former.on_vote_missed(&decided);
            }
        }
    }
}
