//! Decides when a resilver stops retrying a block that no member can read (rule S7).
//!
//! The error may be transient, and a server may heal the block from a slice that is out of sync. So the resilver copies
//! everything else, and retries the block at growing intervals. Only then does the target record it as lost, unless its
//! slice is complete and has data there that may be current.
//!
//! The waits belong to the target and outlive an attempt, because new and deleted snapshots can interrupt every attempt
//! sooner than a wait ends. A wait of the head also counts for the snapshots that are taken of it, and a wait of a
//! deleted snapshot for the generation that inherits its blocks.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::limits::{COPY_BLOCKS_MAX, UNREADABLE_BLOCKS_MAX, UNREADABLE_WAIT_MS};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, Moment};
use std::collections::BTreeMap;

/// How much longer each interval is than the one before.
const BACKOFF_MS: u64 = 250;

#[derive(Debug, Default)]
struct Retries {
    interval_ms: u64,
    /// The sum of the intervals. Time in which the block was not retried is no evidence.
    waited_ms: u64,
    next_at: Moment,
    is_of_head: bool,
    /// The first generation in which the host has overwritten the block. Earlier errors say nothing about the new data.
    overwritten_in: Option<Generation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    RetryLater,
    /// Find out whether the target has data there.
    ReadTarget,
    RecordAsLost,
    /// So many blocks are unreadable that the disks have failed as a whole.
    Abort,
}

/// Whether recording a block as lost could overwrite the copy from which the members would be healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetCopy {
    Useless,
    Unknown,
    /// The target's disk fails to read it, perhaps only for a while.
    Unreadable,
}

#[derive(Debug, Default)]
pub(super) struct UnreadableBlocks {
    blocks: BTreeMap<Lba, Retries>,
    /// Whether other data was read since the last of these blocks was found, which shows that the disks work.
    disks_work: bool,
    is_copying_head: bool,
}

impl UnreadableBlocks {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Begins to copy a generation, and ends the waits for older data.
    pub(super) fn begin(&mut self, generation: Generation, is_head: bool) {
        self.is_copying_head = is_head;
        self.blocks
            .retain(|_, it| it.overwritten_in.is_none_or(|new| generation < new));
    }

    /// Ends the waits of a snapshot that has been copied. The next generation may have other data in those blocks.
    pub(super) fn on_snapshot_copied(&mut self) {
        self.blocks.retain(|_, retries| retries.is_of_head);
    }

    /// Records that a copy has read this range. Reading zeroes needs no disk.
    pub(super) fn on_read(&mut self, range: BlockRange, has_data: bool) {
        self.disks_work |= has_data;
        self.blocks.remove(&range.start());
    }

    pub(super) fn on_overwritten(&mut self, range: BlockRange, generation: Generation) {
        for (_, retries) in self.blocks.range_mut(range.start()..range.end()) {
            let first = retries.overwritten_in.get_or_insert(generation);
            *first = generation.min(*first);
        }
    }

    /// Forgets the blocks that have not been retried for minutes, because they may have been healed since.
    pub(super) fn forget_overdue(&mut self, now: Moment) {
        self.blocks
            .retain(|_, retries| now < retries.next_at.plus_ms(UNREADABLE_WAIT_MS.1));
    }

    /// Returns whether the servers have had time to heal a block.
    pub(super) fn has_waited(&self, lba: Lba) -> bool {
        self.blocks
            .get(&lba)
            .is_some_and(|retries| retries.waited_ms >= UNREADABLE_WAIT_MS.0)
    }

    /// Handles a block that every member has failed to read. `is_corrupt` says that their disks have read the block,
    /// so that there is no outage to wait for.
    pub(super) fn on_failed(
        &mut self,
        now: Moment,
        lba: Lba,
        target: TargetCopy,
        is_corrupt: bool,
    ) -> Decision {
        if !self.blocks.contains_key(&lba) {
            if self.blocks.len() >= UNREADABLE_BLOCKS_MAX {
                return Decision::Abort;
            }
            self.disks_work = false;
        }
        let (short_ms, long_ms) = UNREADABLE_WAIT_MS;
        let retries = self.blocks.entry(lba).or_default();
        retries.is_of_head |= self.is_copying_head;
        retries.next_at = now;
        if retries.waited_ms >= short_ms && target == TargetCopy::Unknown {
            return Decision::ReadTarget;
        }
        let disks_work = (self.disks_work || is_corrupt) && target != TargetCopy::Unreadable;
        if retries.waited_ms >= if disks_work { short_ms } else { long_ms } {
            return Decision::RecordAsLost;
        }
        retries.interval_ms += BACKOFF_MS;
        retries.waited_ms += retries.interval_ms;
        retries.next_at = now.plus_ms(retries.interval_ms);
        Decision::RetryLater
    }

    /// Returns the first run of `todo` from this block on. An unreadable block is a run of its own, and is left out
    /// until its retry is due.
    pub(super) fn first_run(
        &self,
        now: Moment,
        todo: &BlockSet,
        mut from: Lba,
    ) -> Option<BlockRange> {
        loop {
            let run = todo.first_run(from, COPY_BLOCKS_MAX)?;
            let Some((bad, retries)) = self.blocks.range(run.start()..run.end()).next() else {
                return Some(run);
            };
            let before = u32::try_from(bad.0 - run.start().0).expect("inside a run");
            if before > 0 || retries.next_at <= now {
                return BlockRange::new(run.start(), Blocks(before.max(1)));
            }
            from = Lba(bad.0 + 1);
        }
    }

    /// Returns the time of the next retry that is not due yet.
    pub(super) fn next_retry(&self, now: Moment) -> Option<Moment> {
        let times = self.blocks.values().map(|retries| retries.next_at);
        times.filter(|at| *at > now).min()
    }
}
