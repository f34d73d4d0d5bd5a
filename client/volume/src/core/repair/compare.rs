//! Compares the target of a resilver or catch-up with a source by digests, so that only the differences are copied
//! (rule S8). A write-intent bit stands for 4 MiB of which one block may differ, and an incomplete slice may hold what
//! a previous client has copied for days.
//!
//! The comparison needs no lock. A block that is written meanwhile either reaches both stores, or stays locked until a
//! copy has delivered it. Any other block reads the same at any time.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::throttle::COMPARED_SHARE;
use crate::core::missed_blocks::Todo;
use crate::core::{Answer, Command, Members, Position, Purpose, Replicator, Step};
use crate::limits::HASHES_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};
use slice::recovery::{BlockReport, BlockState, INSPECT_BLOCKS_MAX};
use std::collections::BTreeMap;

/// The number of blocks per comparison. A store computes digests one request at a time, while other requests wait.
const COMPARED_BLOCKS: u32 = INSPECT_BLOCKS_MAX;

impl Todo {
    /// Plans a window for a target of which nothing is known. The `present` blocks in `held`, where the target already
    /// has data, are compared, unless they are so scattered that copying is cheaper.
    pub(super) fn of_blank(mut present: BlockSet, held: &[BlockRange]) -> Self {
        let mut to_compare = BlockSet::new();
        let parts = held.iter();
        for part in parts.flat_map(|range| range.split_at_multiples(COMPARED_BLOCKS)) {
            let read = extents_with(&present, part).map_or(0, |read| read.blocks().0);
            if present.len_within(part) * COMPARED_SHARE >= u64::from(read) {
                to_compare.merge(&present.take(part));
            }
        }
        if !enabled(Mechanism::CompareExisting) {
            to_compare.clear();
        }
        Self {
            blocks: present,
            to_compare,
            discarded: BlockSet::new(),
        }
    }

    /// Plans a window for a target that can differ only in these blocks. Those that are not `present` on either side
    /// need nothing, and a comparison is useful only in `held`.
    pub(super) fn restricted_to(&self, mut present: BlockSet, held: &[BlockRange]) -> Self {
        let mut blocks = present.clone();
        blocks.intersect(&self.blocks);
        present.intersect(&self.to_compare);
        present.subtract(&blocks);
        let mut to_compare = BlockSet::new();
        for part in held.iter().filter(|_| enabled(Mechanism::CompareFirst)) {
            to_compare.merge(&present.take(*part));
        }
        blocks.merge(&present);
        Self {
            blocks,
            to_compare,
            discarded: BlockSet::new(),
        }
    }

    pub(super) fn skip_comparison(&mut self) {
        let to_compare = std::mem::take(&mut self.to_compare);
        self.blocks.merge(&to_compare);
    }

    /// Applies the result of a comparison: the blocks that are not equal must be copied. Returns the number of the
    /// others.
    fn apply_comparison(&mut self, range: BlockRange, equal: &BlockSet) -> u64 {
        let mut rest = self.to_compare.take(range);
        let compared = rest.len_blocks();
        rest.subtract(equal);
        self.blocks.merge(&rest);
        compared - rest.len_blocks()
    }
}

/// Returns the range from the first to the last extent of `part` that contains any of these blocks.
fn extents_with(blocks: &BlockSet, part: BlockRange) -> Option<BlockRange> {
    let extents = part.split_at_multiples(EXTENT_BLOCKS);
    let mut extents = extents.filter(|extent| blocks.intersects(*extent));
    let first = extents.next()?;
    let len = extents.last().unwrap_or(first).end().0 - first.start().0;
    BlockRange::new(
        first.start(),
        Blocks(u32::try_from(len).expect("inside a part")),
    )
}

/// Returns the digests in an answer. A block that the store would not serve has none.
fn digests_of(answer: Answer) -> Vec<Option<u64>> {
    let digest = |block: BlockReport| {
        matches!(block.state, BlockState::Proven | BlockState::Unverified).then_some(block.digest)
    };
    if let Answer::Hashes(digests) = answer {
        digests.into_iter().map(Some).collect()
    } else if let Answer::Inspected(blocks) = answer {
        blocks.into_iter().map(digest).collect()
    } else {
        panic!("a comparison was answered by {answer:?}")
    }
}

#[derive(Debug)]
struct Comparison {
    range: BlockRange,
    /// The source and the target.
    stores: Members,
    awaiting: Members,
    /// The number of blocks that one digest covers.
    unit_blocks: u32,
    /// The digests from each store. `None` equals nothing.
    digests: Vec<Vec<Option<u64>>>,
}

impl Comparison {
    fn equal_blocks(&self) -> BlockSet {
        let mut equal = BlockSet::new();
        if let [one, other] = &self.digests[..] {
            let chunks = self.range.split_at_multiples(self.unit_blocks);
            let chunks = chunks.zip(one.iter().zip(other));
            let same = chunks.filter(|(_, (one, other))| one.is_some() && one == other);
            same.for_each(|(chunk, _)| equal.insert(chunk));
        }
        equal
    }
}

/// The comparisons in flight, by number. Answers to others are ignored.
#[derive(Debug, Default)]
pub(in crate::core) struct DigestCheck {
    running: BTreeMap<u64, Comparison>,
    next_number: u64,
}

impl DigestCheck {
    /// Restarts the comparisons whose source or target has lost its session.
    pub(in crate::core) fn session_lost(&mut self, at: Position, step: &mut Step) {
        step.wake_waiting |= self.is_running();
        self.running.retain(|_, it| !it.stores.has(at));
    }

    pub(super) fn forget(&mut self) {
        self.running.clear();
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }
}

impl Replicator {
    /// Returns the next range to compare, if another comparison may be in flight.
    pub(super) fn next_comparison(&self) -> Option<BlockRange> {
        let running = &self.digest_check.running;
        if running.len() >= HASHES_MAX {
            return None;
        }
        let from = running.values().map(|it| it.range.end()).max();
        let to_compare = &self.todo().to_compare;
        let next = to_compare.first_run(from.unwrap_or(Lba(0)), 1)?;
        let region = next.regions().next().expect("inside the volume");
        let region = self.layout.region_range(region).expect("inside the volume");
        let mut parts = region.split_at_multiples(COMPARED_BLOCKS);
        extents_with(to_compare, parts.find(|part| part.overlaps(next))?)
    }

    /// Requests the digests of a range. Returns false if that has to wait.
    pub(super) fn compare_range(
        &mut self,
        range: BlockRange,
        target: Position,
        generation: Generation,
        step: &mut Step,
    ) -> bool {
        let readable = self
            .layout
            .replica_set(range)
            .and(self.membership.read_set());
        let number = self.digest_check.next_number;
        let source = self
            .replicas
            .choose_reader(readable, Members::EMPTY, number);
        let Some(source) = source else {
            return false;
        };
        let stores = Members::one(target).with(source);
        if !self.layout.s3().and(stores).is_empty() {
            // An S3 slice has no digests of offloaded blocks, and a backup may replace the older data that it shows.
            // Copy the whole window, so that the reads are sequential.
            let first = self.todo().blocks.first();
            if first.is_some_and(|block| !self.awaits_comparison(block)) {
                return false;
            }
            let from = range.regions().next().expect("never empty");
            let window = self.layout.window(from).expect("inside the volume");
            self.todo_mut()
                .apply_comparison(window.range, &BlockSet::new());
            return true;
        }
        // A complete slice differs in scattered blocks, and an incomplete one in long runs.
        let mut statuses = stores.iter().map(|at| self.replicas[at].status());
        let (what, unit_blocks) = match statuses.all(|it| it.tracks_blocks && !it.incomplete) {
            true => (Command::Inspect(range, generation), 1),
            false => (Command::Hash(range, generation), EXTENT_BLOCKS),
        };
        let comparison = Comparison {
            unit_blocks,
            range,
            stores,
            awaiting: stores,
            digests: Vec::new(),
        };
        self.digest_check.next_number += 1;
        self.digest_check.running.insert(number, comparison);
        let charged = range.len_bytes() / COMPARED_SHARE;
        self.charge_transfer(charged);
        self.replicas
            .ask(stores, Purpose::DigestCheck(number), what, step);
        true
    }

    /// Handles a store's digests. `None` means that the store cannot read the range, or not yet; the range is then
    /// copied. Model: `Digest`, `SkipEqual`.
    pub(in crate::core) fn on_digests(
        &mut self,
        at: Position,
        number: u64,
        answer: Option<Answer>,
        step: &mut Step,
    ) {
        let Some(comparison) = self.digest_check.running.get_mut(&number) else {
            return;
        };
        comparison.awaiting.remove(at);
        comparison.digests.extend(answer.map(digests_of));
        if !comparison.awaiting.is_empty() {
            return;
        }
        let (range, equal) = (comparison.range, comparison.equal_blocks());
        self.digest_check.running.remove(&number);
        self.transfer.meter.blocks_equal += self.todo_mut().apply_comparison(range, &equal);
        self.copies.note_window();
        step.wake_waiting = true;
        self.report_progress(step);
    }
}
