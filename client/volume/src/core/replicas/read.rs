//! Measures the read latency of each replica, and chooses the replica that serves a host read or a repair.

use super::{Outstanding, Replica, Replicas};
use crate::core::{Command, Fault, Members, Payload, Position, Purpose, Step};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BlockRange, Generation, Moment};

/// One host read in this many is accompanied by probes of the replicas whose latency is outdated.
const PROBE_EVERY: u64 = 32;
/// The latency of a replica that has answered no read for this long is outdated.
const OUTDATED_MS: u64 = 100;
/// The maximum number of reads in a batch. A deeper queue still uses several stores.
const BATCH_READS_MAX: u32 = 8;
/// The largest read that is batched. The transfer of a larger one costs more than its message.
const BATCH_READ_BLOCKS_MAX: u32 = 4;
/// Reads are batched only on a store whose latency is below this. A hard disk would serve them one after the other.
const BATCH_LATENCY_NS: u64 = 1_000_000;

impl Replica {
    pub(in crate::core) fn note_read_time(&mut self, sent_at: Moment, now: Moment) {
        let sample_ns = now.since_ns(sent_at);
        (self.read_at, self.has_late_read) = (now, self.has_late_read && self.has_read_probe);
        self.read_ns = if self.read_ns == 0 {
            sample_ns
        } else {
            self.read_ns - self.read_ns / 8 + sample_ns / 8
        };
    }

    /// Estimates the latency of a read on this store, to a factor of two. Smaller differences are noise, and the least
    /// busy store is then the better choice. A store that has served no read yet ranks first. That rounding can hide
    /// the network's latency, so a store on this machine counts as twice as fast.
    fn read_cost(&self) -> u32 {
        let cost_ns = self.read_ns.saturating_mul(u64::from(self.outstanding) + 1);
        let cost = cost_ns.checked_ilog2().unwrap_or(0);
        cost.saturating_sub(self.is_local.into())
    }

    /// Returns the reasons to read from another store whatever its latency, the strongest first.
    fn read_penalties(&self) -> [bool; 3] {
        let may_leave = self.eviction.is_some() || self.is_stopping || self.slow_at.is_some();
        [self.is_s3, self.has_late_read, may_leave]
    }

    /// Returns how many more reads may join the store's batch.
    fn batch_vacancies(&self, now: Moment) -> u32 {
        let (sent_at, vacancies) = self.read_batch;
        if sent_at == now { vacancies } else { 0 }
    }
}

impl Replicas {
    /// Adds a small host read to a batch, and returns its store: one of the `candidates` that has an unfilled batch and is
    /// about as good as `best`, or else `best` (rule R1). The clock stands still during a reactor iteration, so the
    /// reads of a batch share one send and one wake-up of the server.
    pub(in crate::core) fn batch_read(
        &mut self,
        best: Position,
        candidates: Members,
        range: BlockRange,
        now: Moment,
    ) -> Position {
        if range.blocks().0 > BATCH_READ_BLOCKS_MAX {
            return best;
        }
        let may_join = |at: &Position| {
            let replica = &self[*at];
            replica.batch_vacancies(now) > 0
                && replica.is_usable()
                && replica.read_penalties() == [false; 3]
                && (1..BATCH_LATENCY_NS).contains(&replica.read_ns)
                && replica.read_ns / 2 < self[best].read_ns
        };
        let at = candidates.iter().find(may_join).unwrap_or(best);
        let vacancies = self[at].batch_vacancies(now).checked_sub(1);
        self[at].read_batch = (now, vacancies.unwrap_or(BATCH_READS_MAX - 1));
        at
    }

    /// Records a host read that the `others` could have served too, and occasionally probes them (rule R1).
    pub(in crate::core) fn note_host_read(
        &mut self,
        range: BlockRange,
        others: Members,
        step: &mut Step,
    ) {
        if others.is_empty() {
            return;
        }
        self.watch_read(step);
        self.host_reads += 1;
        if self.host_reads.is_multiple_of(PROBE_EVERY) {
            let is_outdated = |r: &Replica| {
                r.is_usable() && !r.is_s3 && step.now >= r.read_at.plus_ms(OUTDATED_MS)
            };
            let outdated = self.filter(others, is_outdated);
            outdated
                .iter()
                .for_each(|at| self.probe_read(at, range, step));
        }
    }

    /// Sends a read that no request waits for, unless the store has one in flight.
    pub(super) fn probe_read(&mut self, at: Position, range: BlockRange, step: &mut Step) {
        if !std::mem::replace(&mut self[at].has_read_probe, true) {
            let what = Command::Read {
                range,
                into: Payload::Discard,
                generation: Generation(0),
            };
            self.send(at, Purpose::ReadProbe, what, step);
        }
    }

    /// Handles the end of a probe. Probes are rare, so one outweighs the earlier measurements.
    pub(in crate::core) fn on_read_probe(
        &mut self,
        probe: &Outstanding,
        fault: Option<Fault>,
        now: Moment,
    ) {
        let replica = &mut self[probe.to];
        replica.has_read_probe = false;
        if fault != Some(Fault::NoSpace) {
            replica.read_ns = replica.read_ns / 4 + now.since_ns(probe.sent_at) / 4 * 3;
            (replica.read_at, replica.has_late_read) = (now, false);
        }
    }

    /// Chooses the store for a read: the fastest one that is not suspect, and among about equally fast ones the least
    /// busy. A local store wins a tie, and other ties are broken round-robin. Members that are slow, late or about to be
    /// removed come after the others, and S3 slices come last (rule X1).
    pub(in crate::core) fn choose_reader(
        &self,
        readable: Members,
        tried: Members,
        rotation: u64,
    ) -> Option<Position> {
        let among = if enabled(Mechanism::SuspectRead) {
            self.usable(readable)
        } else {
            self.open(readable)
        };
        let among = among.minus(tried);
        let count = u64::from(among.count().max(1));
        let start = rotation % count;
        let rank = |(order, at): &(u64, Position)| {
            let replica = &self[*at];
            (
                replica.read_penalties(),
                replica.read_cost(),
                replica.outstanding,
                !replica.is_local,
                (order + count - start) % count,
            )
        };
        let (_, at) = (0..).zip(among.iter()).min_by_key(rank)?;
        let waits = self[at].is_s3 && self.expects_full_replica(readable.minus(tried));
        (!waits).then_some(at)
    }
}
