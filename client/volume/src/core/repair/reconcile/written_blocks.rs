//! Reconciles a region with an S3 slice, without the bucket (rule X5).
//!
//! An S3 slice has no digests of a region with offloaded blocks. But the previous snapshot is identical on all members,
//! so they can differ only in blocks that one of them has written since. The members list those blocks from their local
//! extent maps, and all of them are copied.
//!
//! The numbered rules are in `docs/internals/replication-s3.md`.

use super::Reconcile;
use crate::core::{Command, Members, Position, Purpose, Replicator, Step};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, RegionIndex};

/// The blocks of a region that the members have written since the previous snapshot.
#[derive(Debug, Default)]
pub(super) struct WrittenBlocks {
    /// The number of the query. Answers to earlier queries are ignored.
    query: Option<u64>,
    asked: Members,
    answered: Members,
    blocks: BlockSet,
}

impl WrittenBlocks {
    /// Makes the store be asked again, because its session has ended.
    pub(super) fn forget(&mut self, at: Position) {
        self.asked.remove(at);
        self.answered.remove(at);
    }

    /// Iterates over the runs of written blocks in a chunk.
    pub(super) fn runs_in(&self, chunk: BlockRange) -> impl Iterator<Item = BlockRange> {
        let run_from = move |from| {
            let run = self.blocks.first_run(from, chunk.blocks().0)?;
            let blocks = run.end().0.min(chunk.end().0).checked_sub(run.start().0)?;
            BlockRange::new(run.start(), Blocks(u32::try_from(blocks).ok()?))
        };
        std::iter::successors(run_from(chunk.start()), move |run| run_from(run.end()))
    }
}

impl Reconcile {
    /// Handles an S3 slice that has no digests of the region.
    pub(in crate::core) fn on_no_digests(
        &mut self,
        region: RegionIndex,
        generation: Generation,
        at: Position,
        step: &mut Step,
    ) {
        if let Some(work) = self.awaiting_digests(region, generation, at) {
            work.found.no_digests.insert(at);
            step.wake_waiting = true;
        }
    }

    /// Handles a member's written blocks. `None` means that it cannot list them, for example because it has just
    /// dropped the previous snapshot. The whole region is then copied.
    pub(in crate::core) fn on_written_blocks(
        &mut self,
        query: u64,
        at: Position,
        blocks: Option<&BlockSet>,
        step: &mut Step,
    ) {
        let work = self.work.as_mut();
        let Some(work) = work.filter(|work| work.found.written.query == Some(query)) else {
            return;
        };
        let written = &mut work.found.written;
        written.answered.insert(at);
        match blocks {
            Some(blocks) => written.blocks.merge(blocks),
            None => written.blocks.insert(work.range),
        }
        step.wake_waiting = true;
    }
}

impl Replicator {
    /// Asks the members for their written blocks, if one of them has no digests. Returns true once all have
    /// answered.
    pub(super) fn ask_written_blocks(&mut self, members: Members, step: &mut Step) -> bool {
        let work = self.reconcile.work_mut();
        let written = &mut work.found.written;
        if work.found.no_digests.and(members).is_empty() || written.answered.covers(members) {
            return true;
        }
        let mut older = self.snapshots.known().snapshots.range(..work.generation);
        let previous = older.next_back().map(|(snapshot, _)| *snapshot);
        let query = *written.query.get_or_insert(self.replicas.next_command().0);
        for at in self.replicas.usable(members).minus(written.asked).iter() {
            written.asked.insert(at);
            // The offloaded snapshot is the newer one only if metad has deleted it. The slice still has it, and would
            // need the bucket to answer about an older one.
            let offloaded = self.replicas[at].status().offloaded;
            let what = Command::ReadPresence {
                from: work.region,
                regions: 1,
                after: previous.unwrap_or_default().max(offloaded),
                upto: work.generation,
                with_parents: false,
            };
            self.replicas
                .send(at, Purpose::WrittenBlocks(query), what, step);
        }
        false
    }
}
