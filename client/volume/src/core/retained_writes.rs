//! Retains the host's completed writes until a flush has made them durable on every store (rules L4 and L5), so that a
//! member which has lost its cache can be sent them again. `replicas/resend.rs` does that.
//!
//! A write only appends to a log. Which write is the newest of a block is worked out after a crash.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::{Command, Effect, FlushFor, HostOpKind, OpId, Payload, Replicator, Step, Timer};
use crate::limits::{RETAIN_MS, RETAINED_WRITES_MAX};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Incarnation};
use std::collections::{BTreeMap, VecDeque};

/// How much of its share of the reactor's buffers a volume has used for retained writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BufferPressure {
    #[default]
    Low,
    /// The volume flushes in the background.
    High,
    /// A write is acknowledged only when a flush has covered it.
    Full,
}

impl BufferPressure {
    /// Evaluates a volume that retains `own_bytes`, while all volumes together may retain `free_bytes` more. A volume
    /// may take three quarters of what the others leave, so one whose stores are offline does not take everything.
    pub const fn of(own_bytes: u64, free_bytes: u64) -> Self {
        if own_bytes >= 3 * free_bytes {
            Self::Full
        } else if 5 * own_bytes >= 3 * free_bytes {
            Self::High
        } else {
            Self::Low
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Content {
    /// The blocks start at this offset of a buffer that the shell retains.
    Data {
        buffer: u64,
        first_block: u32,
    },
    Zeroes {
        deallocate: bool,
    },
    /// The write was durable at once. It only supersedes the older ones.
    Durable,
}

/// The part of a completed write that lies in one shard.
#[derive(Clone, Copy, Debug)]
struct Entry {
    range: BlockRange,
    generation: Generation,
    content: Content,
}

/// The totals of all writes that were retained up to some moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogPosition {
    entries: u64,
    buffers: u64,
    bytes: u64,
}

/// Blocks of a retained write that no later write has superseded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resend {
    number: u64,
    pub(super) range: BlockRange,
    /// A store must complete all resends of one round before it gets those of the next.
    pub(super) round: (Generation, bool),
}

/// What a member must be sent again. It outlives a session, and the next one starts from the beginning.
#[derive(Debug)]
pub(super) struct Resending {
    pub(super) lost: BlockSet,
    /// The incarnation that acknowledged the writes.
    pub(super) was: Incarnation,
    /// How many sessions have ended because the store failed a write.
    pub(super) failures: u32,
    /// The progress on the current session.
    pub(super) queue: VecDeque<Resend>,
    pub(super) round: (Generation, bool),
    pub(super) in_flight: u32,
    pub(super) blocks: u64,
}

#[derive(Debug, Default)]
pub(super) struct RetainedWrites {
    /// The entries from `start` to `end`, in the order in which their writes completed.
    log: VecDeque<Entry>,
    start: LogPosition,
    end: LogPosition,
    pressure: BufferPressure,
    /// A write waits until the entries before this number are released.
    awaited: u64,
    is_flushing: bool,
    /// Set while [`Timer::Retained`] is armed. The entries before this number are then due for a flush.
    due: Option<u64>,
}

impl RetainedWrites {
    pub(super) const fn end(&self) -> LogPosition {
        self.end
    }

    /// Returns whether the entries before this number are durable.
    pub(super) const fn is_released(&self, number: u64) -> bool {
        number <= self.start.entries
    }

    const fn bytes(&self) -> u64 {
        self.end.bytes - self.start.bytes
    }

    /// Returns the pressure of whichever limit is the closest.
    fn pressure(&self, bytes_max: u64) -> BufferPressure {
        let (bytes, entries) = (self.bytes(), self.log.len());
        if bytes >= bytes_max || entries >= RETAINED_WRITES_MAX {
            BufferPressure::Full
        } else if bytes >= bytes_max / 2 || entries >= RETAINED_WRITES_MAX / 2 {
            self.pressure.max(BufferPressure::High)
        } else {
            self.pressure
        }
    }

    fn push(&mut self, range: BlockRange, generation: Generation, content: Content) {
        self.end.entries += 1;
        self.log.push_back(Entry {
            range,
            generation,
            content,
        });
    }

    /// Releases the writes before this position.
    pub(super) fn release(&mut self, before: LogPosition, step: &mut Step) {
        if self.is_released(before.entries) {
            return;
        }
        step.wake_waiting |= !self.is_released(self.awaited);
        let count = usize::try_from(before.entries - self.start.entries).expect("in the log");
        self.log.drain(..count);
        if before.buffers > self.start.buffers {
            step.push(Effect::ReleaseRetained {
                before: before.buffers,
            });
        }
        self.start = before;
    }

    /// Returns the newest write of each lost block in each generation, in the order in which to send them. A snapshot
    /// precedes the head, because zeroes leave no record where nothing is visible. Discards come first in each
    /// generation, because they may free the space for the others.
    pub(super) fn resends(&self, lost: &BlockSet) -> VecDeque<Resend> {
        let mut remaining: BTreeMap<Generation, BlockSet> = BTreeMap::new();
        let mut resends = Vec::new();
        for (index, entry) in self.log.iter().enumerate().rev() {
            let blocks = remaining.entry(entry.generation);
            let blocks = blocks.or_insert_with(|| lost.clone());
            if !matches!(entry.content, Content::Durable) {
                let is_discard = matches!(entry.content, Content::Zeroes { deallocate: true });
                resends.extend(blocks.runs_in(entry.range).map(|range| Resend {
                    number: self.start.entries + index as u64,
                    range,
                    round: (entry.generation, !is_discard),
                }));
            }
            blocks.remove(entry.range);
        }
        resends.sort_by_key(|resend| (resend.round, resend.range.start()));
        resends.into()
    }

    /// Returns the command of a resend, or `None` if its write has turned out to be durable on every store.
    pub(super) fn command(&self, resend: Resend) -> Option<Command> {
        let index = resend.number.checked_sub(self.start.entries)?;
        let entry = self.log[usize::try_from(index).expect("in the log")];
        let (range, generation, fua) = (resend.range, entry.generation, false);
        let skipped = u32::try_from(range.start().0 - entry.range.start().0).expect("inside it");
        Some(match entry.content {
            Content::Data {
                buffer,
                first_block,
            } => Command::Write {
                range,
                from: Payload::Retained {
                    buffer,
                    first_block: first_block + skipped,
                },
                fua,
                generation,
            },
            Content::Zeroes { deallocate } => Command::Zero {
                range,
                deallocate,
                fua,
                generation,
            },
            Content::Durable => unreachable!("a durable write is not resent"),
        })
    }
}

/// A part of a write that every store has completed.
#[derive(Clone, Copy, Debug)]
pub(super) struct WrittenPiece {
    pub(super) range: BlockRange,
    /// Its offset in the request's buffer.
    pub(super) first_block: u32,
    pub(super) is_durable: bool,
}

impl RetainedWrites {
    /// Retains the successful pieces of a write that has ended. Returns the number of entries that must be released
    /// before the write is acknowledged, which is zero below the limits.
    pub(super) fn retain(
        &mut self,
        (op, what, generation): (OpId, HostOpKind, Generation),
        pieces: impl Iterator<Item = WrittenPiece>,
        bytes_max: u64,
        step: &mut Step,
    ) -> u64 {
        let is_full = self.pressure(bytes_max) == BufferPressure::Full;
        let before = self.end;
        for piece in pieces {
            let content = if piece.is_durable {
                if self.log.is_empty() {
                    continue;
                }
                Content::Durable
            } else if let HostOpKind::Zero { deallocate, .. } = what {
                Content::Zeroes { deallocate }
            } else {
                self.end.bytes += piece.range.len_bytes();
                Content::Data {
                    buffer: before.buffers,
                    first_block: piece.first_block,
                }
            };
            self.push(piece.range, generation, content);
        }
        let has_data = self.end.bytes > before.bytes;
        if has_data {
            self.end.buffers += 1;
            step.push(Effect::Retain { op, waits: is_full });
        }
        if !is_full || !has_data && self.log.len() <= RETAINED_WRITES_MAX {
            return 0;
        }
        self.awaited = self.end.entries;
        self.awaited
    }
}

impl Replicator {
    /// Tells the core how scarce the buffers for retained writes are. The value holds until the next call.
    pub const fn set_buffer_pressure(&mut self, pressure: BufferPressure) {
        self.retained.pressure = pressure;
    }

    /// Returns the size of the data that is retained, including superseded blocks.
    pub const fn retained_bytes(&self) -> u64 {
        self.retained.bytes()
    }

    pub(super) const fn retains_writes(&self) -> bool {
        self.config.resend_bytes_max > 0
    }

    /// Starts a flush if the retained writes approach a limit. Otherwise the timer flushes them.
    pub(super) fn limit_retained(&mut self, step: &mut Step) {
        if self.retained.is_flushing || self.retained.log.is_empty() {
            return;
        }
        if self.retained.pressure(self.config.resend_bytes_max) > BufferPressure::Low {
            self.flush_retained(step);
        } else {
            self.arm_retained(step);
        }
    }

    /// Starts a flush that no request of the host has asked for.
    pub(super) fn flush_retained(&mut self, step: &mut Step) {
        if !std::mem::replace(&mut self.retained.is_flushing, true) {
            self.start_flush(FlushFor::Retained, self.write_set(), false, step);
        }
    }

    pub(super) fn on_retained_flushed(&mut self, step: &mut Step) {
        self.retained.is_flushing = false;
        if self.retained.is_released(self.retained.awaited) {
            self.arm_retained(step);
        } else {
            self.flush_retained(step);
        }
    }

    fn arm_retained(&mut self, step: &mut Step) {
        if self.retained.due.is_none() {
            self.retained.due = Some(self.retained.end.entries);
            step.arm(Timer::Retained, step.now.plus_ms(RETAIN_MS));
        }
    }

    /// Flushes the writes that the host has not flushed for a whole period. An idle volume frees its log.
    pub(super) fn on_retained_timer(&mut self, step: &mut Step) {
        let due = self.retained.due.take().unwrap_or_default();
        if self.retained.log.is_empty() {
            self.retained.log = VecDeque::new();
        } else if self.retained.is_released(due) {
            self.arm_retained(step);
        } else {
            self.flush_retained(step);
        }
    }
}
