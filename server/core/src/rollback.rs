//! Plans the writes of a rollback (ADR 0015). This module performs no IO; `server/shell/src/rollback.rs` does.
//!
//! A rollback compares two snapshots: the target (`to`) and the one taken just before the rollback (`before`). Every
//! block that may differ between them is written to the volume with its contents in `to`.
//!
//! ```text
//! for each window of 64 MiB:  list the changed blocks ──some──► list the blocks of `to` ──► copy those, zero the rest
//!                                  └──none──► next window              after the last window: flush ──► finish
//! ```
//!
//! Blocks of `to` that no replica can read are retried one by one after the last window, in *rounds*. Those that fail in
//! every round are recorded as lost in the volume (rule U11 in `docs/internals/replication-snapshots.md`).
//!
//! A restarted rollback repeats all the work. That is harmless, because neither snapshot ever changes.

use control_state::{Command, Rollback, VolumeChange};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::level::Level;
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Epoch, Lba, REGION_BLOCKS, RegionIndex, ReplicaId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use volume::VolumeStatus;
use volume::limits::{
    COPY_BLOCKS_MAX, PRESENCE_REGIONS, UNREADABLE_BLOCKS_MAX, UNREADABLE_WAIT_MS, ZERO_BLOCKS_MAX,
};

/// The maximum number of pieces in flight. Each may hold one large arena slot.
pub const PIECES_MAX: usize = 4;
const WINDOW_BLOCKS: u64 = (PRESENCE_REGIONS * REGION_BLOCKS) as u64;
/// The pause before each round of retries, in milliseconds.
pub const RETRY_PAUSE_MS: u64 = 10_000;
/// The rounds outlast a passing outage of a disk, and the longest backoff of a server that heals the block.
pub const RETRY_PERIOD_MS: u64 = UNREADABLE_WAIT_MS.1;
const ROUNDS: u64 = RETRY_PERIOD_MS / RETRY_PAUSE_MS;
/// The maximum number of failed reads in a round. Above it, the disks have probably failed as a whole, and the retries
/// would take hours.
const FAILED_READS_MAX: usize = 65_536;
/// The first level at which metad can report lost blocks. Below it, a rollback or a flatten would appear to have
/// succeeded.
pub(crate) const LOSS_REPORTS_SINCE: Level = Level(14);

/// An operation that the caller must perform and answer exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// List the blocks of the window that may differ between `before` and `to`, then call [`RollbackPlan::on_blocks`].
    ListChanged(RegionIndex),
    /// List the blocks of the window that have data in `to`, then call [`RollbackPlan::on_blocks`].
    ListPresent(RegionIndex),
    /// Read a piece of `to`, then call [`RollbackPlan::on_read`], [`RollbackPlan::on_unreadable`] or
    /// [`RollbackPlan::put_back`].
    Read(u64, BlockRange),
    /// Write the piece that was read to the volume, then call [`RollbackPlan::on_written`].
    Write(u64, BlockRange),
    /// Zero a piece of the volume, then call [`RollbackPlan::on_written`].
    Zero(u64, BlockRange),
    /// Record one block of the volume as lost, then call [`RollbackPlan::on_written`].
    MarkLost(u64, BlockRange),
    /// Wait for [`RETRY_PAUSE_MS`], then call [`RollbackPlan::on_paused`].
    Pause,
    /// Flush the volume, then call [`RollbackPlan::on_flushed`].
    Flush,
    /// Clear the record of the rollback on the stores, then call [`RollbackPlan::on_flushed`].
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    ToRead,
    Reading,
    ToWrite,
    ToZero,
    ToMarkLost,
    Writing,
}

#[derive(Clone, Copy, Debug)]
struct Piece {
    range: BlockRange,
    step: Step,
}

#[derive(Clone, Debug, PartialEq)]
enum Stage {
    /// The differing blocks of the window must be listed.
    ToListChanged,
    ListingChanged,
    /// These blocks of the window differ. The blocks of `to` must be listed next.
    ToListPresent(BlockSet),
    ListingPresent(BlockSet),
    /// The blocks of the window or round that remain to be copied, and those that remain to be zeroed.
    Copying(BlockSet, BlockSet),
    ToPause,
    Pausing,
    ToFlush,
    Flushing,
    ToFinish,
    Finishing,
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackProgress {
    Percent(u64),
    /// Only this many unreadable blocks remain.
    Retrying(u64),
}

impl std::fmt::Display for RollbackProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Percent(percent) => write!(f, "rolling back, {percent} %"),
            Self::Retrying(blocks) => {
                let kib = blocks * u64::from(BLOCK_BYTES) / 1024;
                write!(
                    f,
                    "rolling back, retrying {kib} KiB that no replica can read"
                )
            }
        }
    }
}

/// Why a rollback stops instead of recording its unreadable blocks as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// More than this many reads have failed, so the disks have probably failed as a whole.
    TooManyUnreadable(usize),
    /// The cluster is at a level at which metad cannot report the loss.
    UpgradeUnfinished,
}

impl std::fmt::Display for StopReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::TooManyUnreadable(reads) => write!(
                f,
                "more than {reads} reads of the snapshot have failed; repair the disks or roll back to the saved \
                 snapshot"
            ),
            Self::UpgradeUnfinished => f.write_str(
                "the snapshot has unreadable blocks; repair the disks, roll back to the saved snapshot, or finish \
                 the cluster's upgrade so that the rollback can record them as lost",
            ),
        }
    }
}

#[derive(Debug)]
pub struct RollbackPlan {
    size_blocks: u64,
    /// The cluster's level when the volume was attached.
    level: Level,
    /// The first region of the current window.
    window: RegionIndex,
    stage: Stage,
    pieces: BTreeMap<u64, Piece>,
    next_piece: u64,
    /// The current round of retries, or zero while the windows are copied.
    round: u64,
    /// The number of failed reads in that round.
    failed_reads: usize,
    /// Some read has succeeded.
    has_read: bool,
    /// The blocks whose last read has failed.
    unreadable: BlockSet,
}

impl RollbackPlan {
    /// Creates a rollback that starts at the first window.
    pub fn new(size_blocks: u64, level: Level) -> Self {
        Self {
            size_blocks,
            level,
            window: RegionIndex(0),
            stage: Stage::ToListChanged,
            pieces: BTreeMap::new(),
            next_piece: 0,
            round: 0,
            failed_reads: 0,
            has_read: false,
            unreadable: BlockSet::new(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Returns the blocks that a finished rollback has recorded as lost.
    pub fn lost(&self) -> &BlockSet {
        assert!(self.is_done());
        &self.unreadable
    }

    pub fn progress(&self) -> RollbackProgress {
        if self.round > 0 && !self.unreadable.is_empty() {
            return RollbackProgress::Retrying(self.unreadable.len_blocks());
        }
        let percent =
            (self.window_start().min(self.size_blocks) * 100).checked_div(self.size_blocks);
        RollbackProgress::Percent(percent.unwrap_or(100))
    }

    fn window_start(&self) -> u64 {
        u64::from(self.window.0) * u64::from(REGION_BLOCKS)
    }

    /// Returns the next operation, if one can start now.
    pub fn next_operation(&mut self) -> Option<Operation> {
        match &mut self.stage {
            Stage::ToListChanged => {
                self.stage = Stage::ListingChanged;
                Some(Operation::ListChanged(self.window))
            }
            Stage::ToListPresent(differing) => {
                self.stage = Stage::ListingPresent(std::mem::take(differing));
                Some(Operation::ListPresent(self.window))
            }
            Stage::Copying(..) => self.next_piece_operation(),
            Stage::ToPause => {
                self.stage = Stage::Pausing;
                Some(Operation::Pause)
            }
            Stage::ToFlush => {
                self.stage = Stage::Flushing;
                Some(Operation::Flush)
            }
            Stage::ToFinish => {
                self.stage = Stage::Finishing;
                Some(Operation::Finish)
            }
            Stage::ListingChanged
            | Stage::ListingPresent(_)
            | Stage::Pausing
            | Stage::Flushing
            | Stage::Finishing
            | Stage::Done => None,
        }
    }

    fn next_piece_operation(&mut self) -> Option<Operation> {
        let waits = |p: &Piece| !matches!(p.step, Step::Reading | Step::Writing);
        if let Some((id, piece)) = self.pieces.iter_mut().find(|(_, p)| waits(p)) {
            let (operation, step): (fn(u64, BlockRange) -> Operation, _) = match piece.step {
                Step::ToRead => (Operation::Read, Step::Reading),
                Step::ToWrite => (Operation::Write, Step::Writing),
                Step::ToZero => (Operation::Zero, Step::Writing),
                Step::ToMarkLost => (Operation::MarkLost, Step::Writing),
                Step::Reading | Step::Writing => unreachable!("the piece is not in flight"),
            };
            piece.step = step;
            return Some(operation(*id, piece.range));
        }
        let Stage::Copying(to_copy, to_zero) = &mut self.stage else {
            return None;
        };
        if self.pieces.len() >= PIECES_MAX {
            return None;
        }
        let blocks_max = if self.round == 0 { COPY_BLOCKS_MAX } else { 1 };
        let (operation, step, range): (fn(u64, BlockRange) -> Operation, _, _) =
            if let Some(run) = to_copy.first_run(Lba(0), blocks_max) {
                to_copy.remove(run);
                (Operation::Read, Step::Reading, run)
            } else {
                let run = to_zero.first_run(Lba(0), ZERO_BLOCKS_MAX)?;
                to_zero.remove(run);
                (Operation::Zero, Step::Writing, run)
            };
        self.next_piece += 1;
        self.pieces.insert(self.next_piece, Piece { range, step });
        Some(operation(self.next_piece, range))
    }

    /// Handles the answer to [`Operation::ListChanged`] or [`Operation::ListPresent`].
    pub fn on_blocks(&mut self, mut blocks: BlockSet) {
        match std::mem::replace(&mut self.stage, Stage::ToListChanged) {
            Stage::ListingChanged if blocks.is_empty() => self.advance(),
            Stage::ListingChanged => self.stage = Stage::ToListPresent(blocks),
            Stage::ListingPresent(differing) => {
                let mut to_zero = differing.clone();
                to_zero.subtract(&blocks);
                if !enabled(Mechanism::RollbackZero) {
                    to_zero.clear();
                }
                blocks.intersect(&differing);
                self.stage = Stage::Copying(blocks, to_zero);
            }
            stage @ (Stage::ToListChanged
            | Stage::ToListPresent(_)
            | Stage::Copying(..)
            | Stage::ToPause
            | Stage::Pausing
            | Stage::ToFlush
            | Stage::Flushing
            | Stage::ToFinish
            | Stage::Finishing
            | Stage::Done) => unreachable!("no blocks were asked for in {stage:?}"),
        }
    }

    /// Handles a completed read. A piece that is all zeroes is zeroed instead of written, so that it takes no space.
    pub fn on_read(&mut self, id: u64, is_zero: bool) {
        let next = if is_zero { Step::ToZero } else { Step::ToWrite };
        self.set_piece_step(id, Step::Reading, next);
        self.unreadable.remove(self.pieces[&id].range);
        self.has_read = true;
    }

    /// Handles a read that every replica of the snapshot has answered with a medium error. After an error the plan
    /// cannot continue.
    pub fn on_unreadable(&mut self, id: u64) -> Result<(), StopReason> {
        self.failed_reads += 1;
        // Before the first round, a read of many blocks may fail because of one.
        let failed_max = match self.round > 0 && !self.has_read {
            true => UNREADABLE_BLOCKS_MAX,
            false => FAILED_READS_MAX,
        };
        if self.failed_reads > failed_max {
            return Err(StopReason::TooManyUnreadable(failed_max));
        }
        self.unreadable.insert(self.pieces[&id].range);
        if self.round == ROUNDS {
            if self.level < LOSS_REPORTS_SINCE {
                return Err(StopReason::UpgradeUnfinished);
            }
            self.set_piece_step(id, Step::Reading, Step::ToMarkLost);
        } else {
            self.end_piece(id, Step::Reading);
        }
        Ok(())
    }

    /// Starts the next round of retries.
    pub fn on_paused(&mut self) {
        assert_eq!(self.stage, Stage::Pausing);
        (self.round, self.failed_reads) = (self.round + 1, 0);
        self.stage = Stage::Copying(self.unreadable.clone(), BlockSet::new());
    }

    /// Requests a piece again, because no buffer is free or a replica has not answered.
    pub fn put_back(&mut self, id: u64) {
        self.set_piece_step(id, Step::Reading, Step::ToRead);
    }

    fn set_piece_step(&mut self, id: u64, from: Step, to: Step) {
        let piece = self.pieces.get_mut(&id).expect("the piece is in flight");
        assert_eq!(piece.step, from, "piece {id}");
        piece.step = to;
    }

    pub fn on_written(&mut self, id: u64) {
        self.end_piece(id, Step::Writing);
    }

    fn end_piece(&mut self, id: u64, from: Step) {
        let piece = self.pieces.remove(&id).expect("the piece is in flight");
        assert_eq!(piece.step, from, "piece {id}");
        let Stage::Copying(to_copy, to_zero) = &self.stage else {
            unreachable!("pieces exist only while a window is copied")
        };
        if self.pieces.is_empty() && to_copy.is_empty() && to_zero.is_empty() {
            self.advance();
        }
    }

    pub fn on_flushed(&mut self) {
        if self.stage == Stage::Flushing {
            self.stage = Stage::ToFinish;
        } else {
            assert_eq!(self.stage, Stage::Finishing);
            self.stage = Stage::Done;
        }
    }

    /// Moves to the next window, then to the next round of retries, and then to the flush.
    fn advance(&mut self) {
        if self.round == 0 {
            self.window = RegionIndex(self.window.0 + PRESENCE_REGIONS);
        }
        self.stage = if self.window_start() < self.size_blocks {
            Stage::ToListChanged
        } else if !self.unreadable.is_empty() && self.round < ROUNDS {
            Stage::ToPause
        } else if enabled(Mechanism::RollbackFlush) {
            Stage::ToFlush
        } else {
            Stage::Done
        };
    }
}

/// Returns the command that reports a finished rollback, and the blocks that it has lost, to metad.
pub fn completion_command(
    volume: VolumeId,
    epoch: Epoch,
    rollback: Rollback,
    lost: &BlockSet,
) -> Command {
    if lost.is_empty() {
        return Command::CompleteRollback {
            volume,
            epoch,
            rollback,
        };
    }
    let change = VolumeChange::RolledBackWithLoss {
        epoch,
        rollback,
        lost_bytes: lost.len_blocks() * u64::from(BLOCK_BYTES),
    };
    Command::ChangeVolume { volume, change }
}

/// Decides how long a volume stays attached if its rollback cannot continue with the in-sync stores, for example
/// because they are full. Releasing it at once would abort the resilver of another store, in every attempt.
#[derive(Debug)]
pub struct ResilverWait {
    isr: BTreeSet<ReplicaId>,
}

impl ResilverWait {
    pub fn new(status: &VolumeStatus) -> Self {
        let isr = status.isr.clone();
        Self { isr }
    }

    /// Returns whether a store has joined the in-sync set, or none is left that could. If a resilver makes no progress,
    /// the scheduler's timeout releases the volume instead.
    pub fn is_over(&self, status: &VolumeStatus) -> bool {
        let mut stores = status.stores.keys();
        !status.isr.is_subset(&self.isr) || stores.all(|store| status.isr.contains(store))
    }
}

const _: () = assert!(WINDOW_BLOCKS <= ZERO_BLOCKS_MAX as u64);

#[cfg(test)]
mod test;
