//! Reconciliation after a crash or a failed write (rules C1 to C4). A region that may differ between members is made
//! equal and durable before the host reads or writes it.
//!
//! While a snapshot is pending, the region is reconciled in the snapshot's generation first and then in the head. The
//! head shows the snapshot's blocks, so this order makes both equal.
//!
//! Regions are processed one at a time, starting with the one that the host has waited for longest. Each region is
//! locked, the digests of all members are compared, and the chunks that differ are copied from the majority. The source
//! of a chunk does not change while a copy from it is in flight. A store whose session broke in between has drained
//! those copies by the time it is reopened.
//!
//! An S3 slice has no digests of offloaded blocks; `reconcile/written_blocks.rs` finds the blocks to copy instead.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

mod written_blocks;

use super::CopyStage;
use crate::core::range_lock::Holder;
use crate::core::{
    Command, CopyFor, Fault, FlushFor, Members, Position, Purpose, Replicator, Step, TraceEvent,
};
use crate::limits::RECONCILE_COPIES_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::RegionSet;
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Generation, RegionIndex};
use std::collections::{BTreeMap, VecDeque};
use written_blocks::WrittenBlocks;

#[derive(Clone, Copy, Debug)]
struct Chunk {
    range: BlockRange,
    source: Position,
    targets: Members,
}

/// The members' digests of a region, and the chunks to copy.
#[derive(Debug, Default)]
struct Comparison {
    asked: Members,
    hashes: Vec<(Position, Vec<u64>)>,
    /// Members that could not compute their digests. The whole region is copied to them.
    unreadable: Members,
    /// The members in `unreadable` that have permanently lost blocks.
    lost: Members,
    /// S3 slices that have no digests of the region. They may differ from the other members in the `written` blocks.
    no_digests: Members,
    written: WrittenBlocks,
    /// The members from which differing chunks are copied. They are chosen once all members have answered.
    sources: Option<Members>,
    chunks: VecDeque<Chunk>,
    /// A source was lost. The region is compared again once no copy is in flight.
    again: bool,
}

impl Comparison {
    fn digests_of(&self, at: Position) -> Option<&[u64]> {
        let found = self.hashes.iter().find(|(of, _)| *of == at);
        found.map(|(_, digests)| &digests[..])
    }

    /// Returns the members whose digest of a chunk differs from that of `source`.
    fn differing(&self, source: Position, index: usize) -> Members {
        let own = self.digests_of(source).map(|digests| digests[index]);
        let hashes = self.hashes.iter();
        let differ = hashes.filter(|(_, other)| own.is_some_and(|own| other[index] != own));
        differ.map(|(at, _)| *at).collect()
    }

    /// Queues the copies that make the members equal in this region. No two of them overlap. Each chunk comes from the
    /// candidate with which most members agree, and from the earlier one in a tie.
    fn plan_copies(&mut self, region: BlockRange, members: Members, candidates: &[Position]) {
        let hashed: Members = self.hashes.iter().map(|(at, _)| *at).collect();
        for (index, chunk) in region.split_at_multiples(EXTENT_BLOCKS).enumerate() {
            let dissent = |at: &&Position| (!hashed.has(**at), self.differing(**at, index).count());
            let source = *candidates.iter().min_by_key(dissent).expect("not empty");
            // Without digests of the source, no member can be compared with it.
            let not_compared = if hashed.has(source) {
                self.no_digests
            } else {
                self.no_digests.or(hashed)
            };
            let not_compared = not_compared.and(members).without(source);
            let differ = self.differing(source, index);
            let differ = differ.or(self.unreadable.and(members)).without(source);
            let mut written = self
                .written
                .runs_in(chunk)
                .filter(|_| !not_compared.is_empty());
            let copy = |range, targets| Chunk {
                range,
                source,
                targets,
            };
            if differ.is_empty() {
                self.chunks
                    .extend(written.map(|run| copy(run, not_compared)));
            } else {
                let targets = written.next().map_or(differ, |_| differ.or(not_compared));
                self.chunks.push_back(copy(chunk, targets));
            }
        }
        self.sources = Some(self.chunks.iter().map(|chunk| chunk.source).collect());
    }
}

/// A region that is locked and being reconciled.
#[derive(Debug)]
struct Work {
    region: RegionIndex,
    range: BlockRange,
    replicas: Members,
    /// The generation that is being reconciled. `next` follows it, if set.
    generation: Generation,
    next: Option<Generation>,
    /// Members with a medium error in this region, which cannot be the source.
    bad_sources: Members,
    /// Copying block by block could not make the members equal.
    blocks_failed: bool,
    found: Comparison,
}

#[derive(Debug, Default)]
pub(in crate::core) struct Reconcile {
    /// The regions that remain to be reconciled, including the current one.
    regions: RegionSet,
    /// The members that failed a write in each region. They are preferred as the source, because they might fail a
    /// write again.
    failed: BTreeMap<RegionIndex, Members>,
    /// A region that the host waits for.
    wanted: Option<RegionIndex>,
    flushing: bool,
    flushed: bool,
    /// The region that waits for its lock.
    locking: Option<RegionIndex>,
    work: Option<Work>,
}

impl Reconcile {
    pub(in crate::core) fn begin(&mut self, regions: RegionSet) {
        *self = Self {
            regions,
            ..Self::default()
        };
    }

    /// Returns the regions that are not known to be equal on all members.
    pub(in crate::core) fn regions(&self) -> &RegionSet {
        &self.regions
    }

    fn first_in(&self, range: BlockRange) -> Option<RegionIndex> {
        let mut regions = range.regions().filter(|_| !self.regions.is_empty());
        regions.find(|r| self.regions.contains(*r))
    }

    /// Returns whether part of the range is not known to be equal on all members.
    pub(in crate::core) fn touches(&self, range: BlockRange) -> bool {
        self.first_in(range).is_some()
    }

    /// Prioritizes a range that the host waits for, unless an earlier request is waiting too.
    pub(in crate::core) fn prioritize(&mut self, range: BlockRange) {
        self.wanted = self.wanted.or_else(|| self.first_in(range));
    }

    /// Returns whether a resilver may start: either no region needs reconciliation, or the next one waits for the lock
    /// of a request that may itself be waiting for a resilver.
    pub(in crate::core) fn allows_resilver(&self) -> bool {
        self.regions.is_empty() || self.locking.is_some()
    }

    pub(in crate::core) fn on_flushed(&mut self, step: &mut Step) {
        (self.flushing, self.flushed) = (false, true);
        step.wake_waiting = true;
    }

    /// Schedules a new comparison of the current region, because the copies cannot continue from the same source.
    pub(super) fn compare_later(&mut self) {
        if let Some(work) = &mut self.work {
            work.found.again = true;
        }
    }

    /// Returns whether no member could compute the digests of the current region, so that each block comes from any
    /// member that has it.
    pub(super) fn copies_by_block(&self) -> bool {
        let mut found = self.work.iter().map(|work| &work.found);
        found.any(|it| {
            it.sources
                .is_some_and(|sources| it.unreadable.covers(sources))
        })
    }

    /// Makes the next comparison treat the current region as unreadable, unless a member can read it by then.
    pub(super) fn abort_copy_by_block(&mut self) {
        self.work_mut().blocks_failed = true;
        self.compare_later();
    }

    /// Queues part of a chunk to be copied later.
    pub(super) fn requeue(&mut self, range: BlockRange, source: Position, targets: Members) {
        if let Some(work) = &mut self.work {
            work.found.chunks.push_front(Chunk {
                range,
                source,
                targets,
            });
        }
    }

    pub(super) fn exclude_source(&mut self, at: Position) {
        if let Some(work) = &mut self.work {
            work.bad_sources.insert(at);
        }
    }

    fn work_mut(&mut self) -> &mut Work {
        self.work.as_mut().expect("a region is locked")
    }

    /// Returns the current work, if it has asked this store for these digests.
    fn awaiting_digests(
        &mut self,
        region: RegionIndex,
        generation: Generation,
        at: Position,
    ) -> Option<&mut Work> {
        self.work.as_mut().filter(|work| {
            let current = (work.region, work.generation) == (region, generation);
            current && work.found.sources.is_none() && work.found.asked.has(at)
        })
    }

    /// Handles a store's digests of a region, or its error if it cannot read the region or has lost blocks of it.
    /// Unreadable data is rewritten, just like data that differs.
    pub(in crate::core) fn on_hashes(
        &mut self,
        region: RegionIndex,
        generation: Generation,
        at: Position,
        result: Result<Vec<u64>, Fault>,
        step: &mut Step,
    ) {
        let Some(work) = self.awaiting_digests(region, generation, at) else {
            return;
        };
        match result {
            Ok(hashes) => {
                let chunks = work.range.split_at_multiples(EXTENT_BLOCKS);
                assert_eq!(hashes.len(), chunks.count());
                work.found.hashes.push((at, hashes));
            }
            Err(fault) => {
                work.bad_sources.insert(at);
                work.found.unreadable.insert(at);
                if fault == Fault::Lost {
                    work.found.lost.insert(at);
                }
            }
        }
        step.wake_waiting = true;
    }

    /// Repeats the digest request to a store that has not yet restored the whole region from the backup.
    pub(in crate::core) fn ask_again(
        &mut self,
        region: RegionIndex,
        generation: Generation,
        at: Position,
        step: &mut Step,
    ) {
        let mut work = self.work.iter_mut();
        if let Some(work) = work.find(|w| (w.region, w.generation) == (region, generation)) {
            work.found.asked.remove(at);
            step.wake_waiting = true;
        }
    }

    /// Discards the digests of a store whose session has ended.
    pub(in crate::core) fn forget_answers(&mut self, at: Position) {
        if let Some(work) = self.work.as_mut().filter(|w| w.found.sources.is_none()) {
            work.found.asked.remove(at);
            work.found.unreadable.remove(at);
            work.found.lost.remove(at);
            work.found.no_digests.remove(at);
            work.found.written.forget(at);
            work.found.hashes.retain(|(of, _)| *of != at);
        }
    }
}

impl Replicator {
    /// Schedules a range for reconciliation, because a failed write has left its contents unknown.
    pub(in crate::core) fn reconcile_again(
        &mut self,
        range: BlockRange,
        failed: Members,
        step: &mut Step,
    ) {
        range.regions().for_each(|r| {
            self.reconcile.regions.insert(r);
            self.reconcile.failed.insert(r, failed);
        });
        // A member may hold the write only in its cache. It must be durable before that member is the source.
        self.reconcile.flushed = false;
        if std::mem::take(&mut self.reconcile.flushing) {
            self.flushes.cancel(FlushFor::Reconcile);
        }
        step.wake_waiting = true;
    }

    pub(in crate::core) fn advance_reconcile(&mut self, step: &mut Step) {
        if !self.phase.serves() || self.reconcile.regions.is_empty() {
            return;
        }
        if !self.reconcile.flushed {
            if !std::mem::replace(&mut self.reconcile.flushing, true) {
                let members = self.membership.ack_set();
                self.start_flush(FlushFor::Reconcile, members, true, step);
            }
            return;
        }
        match self.reconcile.work.as_ref().map(|w| w.found.sources) {
            None if self.reconcile.locking.is_some() => {}
            None => self.lock_next_region(step),
            Some(None) => self.hash_members(step),
            Some(Some(sources)) => self.copy_chunks(sources, step),
        }
    }

    fn lock_next_region(&mut self, step: &mut Step) {
        let reconcile = &mut self.reconcile;
        let wanted = reconcile.wanted.take();
        let wanted = wanted.filter(|r| reconcile.regions.contains(*r));
        let Some(region) = wanted.or_else(|| reconcile.regions.first()) else {
            return;
        };
        reconcile.locking = Some(region);
        let range = self.layout.region_range(region);
        let range = range.expect("only regions inside the volume are queued");
        if self.lock.acquire(Holder::Region(region), range, true) {
            self.on_region_locked(region, step);
        }
    }

    pub(in crate::core) fn on_region_locked(&mut self, region: RegionIndex, step: &mut Step) {
        assert_eq!(self.reconcile.locking.take(), Some(region));
        let range = self.layout.region_range(region).expect("inside the volume");
        let (generation, next) = self.snapshots.to_reconcile();
        self.reconcile.work = Some(Work {
            region,
            range,
            replicas: self.layout.replica_set(range),
            generation,
            next,
            bad_sources: Members::EMPTY,
            blocks_failed: false,
            found: Comparison::default(),
        });
        self.advance_reconcile(step); // a write that failed meanwhile may require a flush
    }

    fn hash_members(&mut self, step: &mut Step) {
        let work = self.reconcile.work_mut();
        let members = self.membership.ack_set().and(work.replicas);
        let got: Members = work.found.hashes.iter().map(|(at, _)| *at).collect();
        if members.count() <= 1 {
            return self.compare(members, step);
        }
        if got
            .or(work.found.unreadable)
            .or(work.found.no_digests)
            .covers(members)
        {
            if self.ask_written_blocks(members, step) {
                self.compare(members, step);
            }
            return;
        }
        let missing = self.replicas.usable(members).minus(work.found.asked);
        work.found.asked = work.found.asked.or(missing);
        let purpose = Purpose::Hash(work.region, work.generation);
        let what = Command::Hash(work.range, work.generation);
        self.replicas.ask(missing, purpose, what, step);
    }

    /// Handles a region that no member can read in full. The errors may be transient. If they persist, members are
    /// removed as far as that is safe, and a single remaining member needs no comparison.
    fn on_all_unreadable(&mut self, members: Members, step: &mut Step) {
        let work = self.reconcile.work_mut();
        (work.bad_sources, work.blocks_failed) = (Members::EMPTY, false);
        work.found = Comparison::default();
        members.iter().for_each(|at| self.fail_store(at, step));
    }

    /// Returns the members that may be the source of a chunk, in the order of their answers.
    fn source_candidates(&self, members: Members) -> Vec<Position> {
        let work = self.reconcile.work.as_ref().expect("a region is locked");
        let readable = self
            .replicas
            .usable(members.and(self.membership.read_set()));
        let has_lost = !work.found.lost.and(members).is_empty();
        if has_lost && work.found.unreadable.covers(members) && !work.blocks_failed {
            // Each member may still have blocks that the others lack. Everything is copied, block by block where
            // necessary.
            return readable.iter().take(1).collect();
        }
        let answered = work.found.hashes.iter().map(|(at, _)| *at);
        let mut candidates: Vec<_> = answered.chain(work.found.no_digests.iter()).collect();
        candidates.retain(|at| readable.minus(work.bad_sources).has(*at));
        let failed = self.reconcile.failed.get(&work.region).copied();
        let rank = |at: &Position| {
            (
                self.layout.s3().has(*at),
                !failed.unwrap_or_default().has(*at),
            )
        };
        let best = candidates.iter().map(rank).min();
        candidates.retain(|at| Some(rank(at)) == best);
        candidates
    }

    /// Lists the chunks that differ, each with its source.
    fn compare(&mut self, members: Members, step: &mut Step) {
        let candidates = self.source_candidates(members);
        let work = self.reconcile.work_mut();
        let found = &mut work.found;
        found.hashes.retain(|(at, _)| members.has(*at));
        if candidates.is_empty() {
            if members.count() <= 1 {
                self.region_done(step);
            } else if work.bad_sources.covers(members) {
                self.on_all_unreadable(members, step);
            }
            return; // wait until a readable member returns or is removed
        }
        found.plan_copies(work.range, members, &candidates);
        for (at, _) in &found.hashes {
            let mut chunks = found.chunks.iter().filter(|chunk| chunk.targets.has(*at));
            if let Some(first) = chunks.next() {
                step.trace(TraceEvent::Differed {
                    store: self.replicas[*at].store,
                    lba: first.range.start(),
                    chunks: 1 + chunks.count(),
                });
            }
        }
        // An out-of-sync store may have been resilvered here from a member with other data.
        for at in work.replicas.minus(members).iter() {
            let missed = &mut self.replicas[at].missed.todo.blocks;
            found
                .chunks
                .iter()
                .for_each(|chunk| missed.insert(chunk.range));
        }
        let (generation, differs) = (work.generation, !work.found.chunks.is_empty());
        if differs {
            self.invalidate_resilver(generation, step);
            self.invalidate_catch_up(generation);
        }
        step.wake_waiting = true;
    }

    fn copy_chunks(&mut self, sources: Members, step: &mut Step) {
        let readable = self.replicas.usable(self.membership.read_set());
        let source_is_lost = !readable.covers(sources);
        for id in self.copies.ids(|c| c.purpose == CopyFor::Reconcile) {
            let copy = self.copies.all.get(&id);
            let sourcing = copy.is_some_and(|c| c.stage == CopyStage::Sourcing);
            if sourcing && source_is_lost {
                self.reconcile.compare_later();
                self.end_copy(id, step);
            } else {
                self.advance_copy(id, step);
            }
        }
        let active = self.copies.count(CopyFor::Reconcile);
        let work = self.reconcile.work_mut();
        work.found.again |= source_is_lost && !work.found.chunks.is_empty();
        if work.found.again {
            if active == 0 || !enabled(Mechanism::ReconcileDrain) {
                work.found = Comparison::default();
                step.wake_waiting = true;
            }
            return;
        }
        if work.found.chunks.is_empty() && active == 0 {
            return self.generation_done(step);
        }
        for _ in active..RECONCILE_COPIES_MAX {
            let Some(work) = self.reconcile.work.as_mut() else {
                return;
            };
            let Some(Chunk {
                range,
                source,
                targets,
            }) = work.found.chunks.pop_front()
            else {
                return;
            };
            let generation = work.generation;
            self.copy(
                CopyFor::Reconcile,
                range,
                generation,
                Some(source),
                targets,
                step,
            );
        }
    }

    /// Continues with the next generation, which builds on the one just reconciled, or finishes the region.
    fn generation_done(&mut self, step: &mut Step) {
        let work = self.reconcile.work_mut();
        let Some(next) = work.next.take() else {
            return self.region_done(step);
        };
        work.generation = next;
        work.found = Comparison::default();
        step.wake_waiting = true;
    }

    fn region_done(&mut self, step: &mut Step) {
        let work = self.reconcile.work.take().expect("a region is locked");
        assert!(self.reconcile.regions.remove(work.region));
        self.reconcile.failed.remove(&work.region);
        self.lock.release(Holder::Region(work.region));
        step.wake_waiting = true;
        if self.reconcile.regions.is_empty() {
            self.reconcile.flushed = false;
            step.trace(TraceEvent::Reconciled);
            self.marks.note_marks(step);
        }
        self.reconcile.wanted = None; // the oldest parked request chooses the next region
        self.admit_parked(step);
    }

    /// Records the regions that are not yet reconciled as missed by a removed member.
    pub(in crate::core) fn note_unreconciled(&mut self, at: Position) {
        if !self.reconcile.regions.is_empty() {
            let missed = &mut self.replicas[at].missed;
            missed.insert_regions(at, &self.reconcile.regions, &self.layout);
        }
    }
}
