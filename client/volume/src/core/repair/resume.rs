//! Resuming an interrupted resilver or catch-up (rule S8). Data that an earlier attempt left on the target is compared
//! with a source by digests, and copied only where it differs. A previous client may have been copying for days.
//!
//! The comparison needs no lock. A block that is written meanwhile either reaches both stores, or stays locked until a
//! copy has delivered it. Any other block reads the same at any time.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::throttle::COMPARED_SHARE;
use crate::core::{Command, Members, Position, Purpose, Replicator, Step};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};

/// The number of blocks per comparison. A store computes digests one request at a time, while other requests wait.
const COMPARED_BLOCKS: u32 = 256;

/// The blocks that a target still needs.
#[derive(Debug, Default)]
pub(in crate::core) struct Todo {
    /// Blocks to copy, because the target lacks them or may have an older version.
    pub(in crate::core) blocks: BlockSet,
    /// Blocks in regions where the target already has data. They are compared before they are copied.
    pub(in crate::core) to_compare: BlockSet,
}

impl Todo {
    pub(in crate::core) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.to_compare.is_empty()
    }

    pub(in crate::core) fn len_blocks(&self) -> u64 {
        self.blocks.len_blocks() + self.to_compare.len_blocks()
    }

    /// Records that the target has received this range.
    pub(in crate::core) fn remove(&mut self, range: BlockRange) {
        self.blocks.remove(range);
        self.to_compare.remove(range);
    }

    pub(in crate::core) fn clear(&mut self) {
        self.blocks.clear();
        self.to_compare.clear();
    }

    pub(super) fn skip_comparison(&mut self) {
        let to_compare = std::mem::take(&mut self.to_compare);
        self.blocks.merge(&to_compare);
    }

    /// Adds blocks that the target may lack. Those in `held`, where it already has data, are compared first, unless
    /// they are so scattered that copying is cheaper.
    pub(super) fn plan(&mut self, mut lacks: BlockSet, held: &[BlockRange]) {
        let parts = held.iter();
        for part in parts.flat_map(|range| range.split_at_multiples(COMPARED_BLOCKS)) {
            let Some(compared) = extents_with(&lacks, part) else {
                continue;
            };
            if lacks.len_within(part) * COMPARED_SHARE < u64::from(compared.blocks().0) {
                continue;
            }
            let to_compare = lacks.take(part);
            if enabled(Mechanism::CompareExisting) {
                self.to_compare.merge(&to_compare);
            }
        }
        self.blocks.merge(&lacks);
    }

    /// Applies the result of a comparison: the blocks that are not equal must be copied.
    fn apply_comparison(&mut self, range: BlockRange, equal: &BlockSet) {
        let mut rest = self.to_compare.take(range);
        rest.subtract(equal);
        self.blocks.merge(&rest);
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

/// The comparison in progress.
#[derive(Debug)]
struct Comparing {
    target: Position,
    source: Position,
    range: BlockRange,
    digests: Vec<Vec<u64>>,
}

#[derive(Debug, Default)]
pub(in crate::core) struct DigestCheck {
    comparing: Option<Comparing>,
    awaiting: Members,
    /// The number of the current comparison. Answers to earlier ones are ignored.
    number: u64,
}

impl DigestCheck {
    /// Restarts the comparison if the session of its source or target has ended.
    pub(in crate::core) fn session_lost(&mut self, at: Position, step: &mut Step) {
        let concerns = |c: &Comparing| c.target == at || c.source == at;
        if self.comparing.as_ref().is_some_and(concerns) {
            self.forget();
            step.wake_waiting = true;
        }
    }

    pub(super) fn forget(&mut self) {
        (self.comparing, self.awaiting) = (None, Members::EMPTY);
    }
}

impl Replicator {
    /// Returns the blocks that the target of the resilver or catch-up still needs.
    fn todo(&mut self) -> Option<&mut Todo> {
        if let Some(resilver) = &self.resilver {
            return Some(&mut self.replicas[resilver.target].missed.todo);
        }
        self.catch_up.as_mut().map(|catch_up| &mut catch_up.todo)
    }

    /// Requests digests of the next range in which the target already has data, once nothing else is left to copy.
    pub(super) fn compare_existing(
        &mut self,
        target: Position,
        generation: Generation,
        step: &mut Step,
    ) {
        let host_busy = self.is_host_busy();
        if self.digest_check.comparing.is_some() {
            return;
        }
        let todo = self.todo().expect("a resilver or catch-up is running");
        let next = todo.to_compare.first_run(Lba(0), 1);
        let Some(next) = next.filter(|_| todo.blocks.is_empty()) else {
            return;
        };
        let region = next.regions().next().expect("inside the volume");
        let region = self.layout.region_range(region).expect("inside the volume");
        let mut parts = region.split_at_multiples(COMPARED_BLOCKS);
        let part = parts.find(|part| part.overlaps(next)).expect("a part");
        let todo = self.todo().expect("just seen");
        let range = extents_with(&todo.to_compare, part).expect("contains the next run");
        let readable = self
            .layout
            .replica_set(range)
            .and(self.membership.read_set());
        let number = self.digest_check.number;
        let source = self
            .replicas
            .choose_reader(readable, Members::EMPTY, number);
        let Some(source) = source else {
            return; // wait until a readable member returns or is removed
        };
        if self.layout.s3().has(source) {
            // An S3 slice has no digests of offloaded blocks. Copy the whole window, so that the reads are sequential.
            let from = range.regions().next().expect("never empty");
            let window = self.layout.window(from).expect("inside the volume");
            let todo = self.todo().expect("just seen");
            todo.apply_comparison(window.range, &BlockSet::new());
            step.wake_waiting = true;
            return;
        }
        let throttle = match (&mut self.resilver, &mut self.catch_up) {
            (Some(resilver), _) => &mut resilver.throttle,
            (None, Some(catch_up)) => &mut catch_up.throttle,
            (None, None) => return,
        };
        if !throttle.may_compare(range.len_bytes(), host_busy, step) {
            return;
        }
        let asked = Members::one(target).with(source);
        self.digest_check = DigestCheck {
            comparing: Some(Comparing {
                target,
                source,
                range,
                digests: Vec::new(),
            }),
            awaiting: asked,
            number: number + 1,
        };
        let purpose = Purpose::DigestCheck(number + 1);
        let what = Command::Hash(range, generation);
        self.replicas.ask(asked, purpose, what, step);
    }

    /// Handles a store's digests. `None` means that the store cannot read the range, or not yet; the range is then
    /// copied.
    pub(in crate::core) fn on_digests(
        &mut self,
        at: Position,
        number: u64,
        digests: Option<Vec<u64>>,
        step: &mut Step,
    ) {
        if number != self.digest_check.number || !self.digest_check.awaiting.has(at) {
            return;
        }
        self.digest_check.awaiting.remove(at);
        let comparing = self
            .digest_check
            .comparing
            .as_mut()
            .expect("a comparison runs");
        comparing.digests.extend(digests);
        if !self.digest_check.awaiting.is_empty() {
            return;
        }
        let Comparing { range, digests, .. } =
            self.digest_check.comparing.take().expect("just seen");
        let mut equal = BlockSet::new();
        if let [one, other] = &digests[..] {
            let chunks = range.split_at_multiples(EXTENT_BLOCKS);
            let chunks = chunks.zip(one.iter().zip(other));
            let same = chunks.filter(|(_, (one, other))| one == other);
            same.for_each(|(chunk, _)| equal.insert(chunk));
        }
        if let Some(todo) = self.todo() {
            todo.apply_comparison(range, &equal);
        }
        self.copies.note_window();
        step.wake_waiting = true;
        self.report_progress(step);
    }
}
