//! Repeats a host read on another replica if its store does not answer in time (rule R3).
//!
//! The first read is cancelled, which frees the host's buffer, so only one command at a time writes to that buffer. One
//! timer serves all reads of the volume, and is armed again only while reads are outstanding.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{Outstanding, Replicas};
use crate::core::{CommandId, Effect, Members, Purpose, Replicator, Step, Timer};
use shardmap::units::{BlockRange, Moment};

/// A read is late after this time, or after [`LATE_FACTOR`] times the usual latency if that is longer.
const LATE_NS_MIN: u64 = 50_000_000;
const LATE_FACTOR: u64 = 8;
/// A read also waits for as long as the other replica would take, up to this limit. That estimate may be outdated.
const OTHER_NS_MAX: u64 = 150_000_000;
/// The minimum interval between two checks, each of which visits all commands.
const CHECK_INTERVAL_MS_MIN: u64 = 10;

impl Replicas {
    pub(super) fn watch_read(&mut self, step: &mut Step) {
        if !self.watches_reads {
            self.arm_late_reads(Moment(step.now.0 + LATE_NS_MIN), step);
        }
    }

    fn arm_late_reads(&mut self, at: Moment, step: &mut Step) {
        self.watches_reads = true;
        step.arm(Timer::LateReads, at);
    }

    /// Returns when a read should move to one of the `others`, or `None` if none of them is available.
    fn repeat_time(&self, read: &Outstanding, others: Members) -> Option<Moment> {
        let others = self.filter(others, |r| r.is_usable() && !r.has_late_read);
        let other_ns = others.iter().map(|at| self[at].read_ns).min()?;
        let usual_ns = other_ns.min(self[read.to].read_ns);
        Some(Moment(
            read.sent_at.0
                + LATE_NS_MIN
                    .max(LATE_FACTOR * usual_ns)
                    .max(other_ns.min(OTHER_NS_MAX)),
        ))
    }
}

impl Replicator {
    pub(in crate::core) fn on_late_reads_timer(&mut self, step: &mut Step) {
        self.replicas.watches_reads = false;
        let commands = self.replicas.commands.iter();
        let reads = commands.filter(|(_, command)| command.purpose.is_read());
        let reads: Vec<_> = reads.map(|(id, _)| *id).collect();
        if let Some(at) = reads
            .into_iter()
            .filter_map(|id| self.check_read(id, step))
            .min()
        {
            let earliest = step.now.plus_ms(CHECK_INTERVAL_MS_MIN);
            self.replicas.arm_late_reads(at.max(earliest), step);
        }
    }

    /// Cancels a read if it is late. Otherwise returns when to check it again, if it can be repeated at all.
    fn check_read(&mut self, id: CommandId, step: &mut Step) -> Option<Moment> {
        let read = &self.replicas.commands[&id];
        let Purpose::HostRead(piece) = read.purpose else {
            return None;
        };
        let (range, untried) = self.host.repeatable_read(piece)?;
        let others = untried
            .and(self.membership.read_set())
            .minus(self.layout.s3());
        if others.is_empty() || read.is_cancelled || self.replicas[read.to].is_s3 {
            return None;
        }
        let again = Moment(step.now.0 + LATE_NS_MIN);
        let due = self.replicas.repeat_time(read, others).unwrap_or(again);
        if due > step.now {
            return Some(due.min(again));
        }
        self.host.count_repeat(piece);
        self.cancel_read(id, range, step);
        None
    }

    /// Cancels a read, and avoids its store until that has answered a probe of the same blocks.
    fn cancel_read(&mut self, id: CommandId, range: BlockRange, step: &mut Step) {
        let read = self.replicas.commands.get_mut(&id).expect("just seen");
        read.is_cancelled = true;
        step.push(Effect::CancelRead(id));
        let at = read.to;
        if self.replicas[at].is_open() {
            self.replicas[at].has_late_read = true;
            self.replicas.probe_read(at, range, step);
        }
    }
}
