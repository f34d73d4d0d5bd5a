//! The workload: generates the hosts' requests to the main volume, and checks those of superseded hosts.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::in_flight::{InFlight, Kind, Target};
use crate::sim::metad::VOLUME;
use crate::sim::task::{CriticalMoment, Party, Task};
use crate::stamp;
use shardmap::units::EXTENT_BLOCKS;
use volume::{HostBuffer, HostFault};

/// The number of requests that an ordinary file system has outstanding under load.
const DEEP: usize = 32;
/// A queue of up to this depth may be refilled a little beyond the end of its burst.
const SHALLOW: usize = 12;
const BURST: (u64, u64) = (10, 120);
/// How often a host that a script has paused checks whether it may continue.
const QUIET_NS: u64 = 50_000_000;

/// Groups ascending blocks into contiguous runs of at most 32.
pub(crate) fn runs_of(blocks: &[u64]) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some((start, end)) if *end == *block && *end - *start < 32 => *end += 1,
            Some(_) | None => runs.push((*block, *block + 1)),
        }
    }
    runs
}

impl Sim {
    pub(crate) fn work_soon(&mut self, host: usize) {
        let boot_id = self.hosts[host].boot_id;
        self.schedule(0, Task::Work(Party::Host(host), boot_id));
    }

    /// Refills the host's queue, and schedules the next refill.
    pub(crate) fn on_work(&mut self, host: usize) {
        let it = &self.hosts[host];
        let Some(era) = it.serving.filter(|_| !it.failed && !self.faults_ended) else {
            return;
        };
        if it.burst_left == 0 {
            let burst = self.load_prng.within(BURST.0, BURST.1);
            self.hosts[host].burst_left = u32::try_from(burst).expect("small");
        }
        if self.is_quiet() {
            let boot_id = self.hosts[host].boot_id;
            return self.schedule(QUIET_NS, Task::Work(Party::Host(host), boot_id));
        }
        let left = usize::try_from(self.hosts[host].burst_left).expect("small");
        let outstanding = self.hosts[host].ops.len() + self.throttled_on(host);
        let free_slots = self.plan.depth.saturating_sub(outstanding);
        let free_slots = free_slots.min(left.max(SHALLOW));
        let some = if free_slots == 0 {
            0
        } else {
            1 + index(&mut self.load_prng, free_slots)
        };
        for _ in 0..some {
            if let Some(range) = self.hosts[host].to_read.pop() {
                self.start_io(host, era, Kind::Read, range);
            } else {
                self.issue(host, era);
            }
        }
        let it = &mut self.hosts[host];
        it.burst_left = it
            .burst_left
            .saturating_sub(u32::try_from(some).expect("small"));
        let pause = if it.burst_left == 0 {
            self.plan.pause_ns
        } else {
            self.plan.think_ns
        };
        let boot_id = it.boot_id;
        let pause = self.load_prng.within(pause.0, pause.1);
        self.schedule(pause, Task::Work(Party::Host(host), boot_id));
    }

    /// Plans the reads of a host that has just attached. Each block is read twice: the first read settles its value,
    /// which must then stay.
    pub(crate) fn plan_reading(&mut self, host: usize) {
        let look = std::mem::take(&mut self.scripts.read_all) && self.plan.mix.read > 0;
        if self.plan.reads_first || look {
            let runs = runs_of(&self.oracle.touched());
            self.hosts[host].to_read = [runs.clone(), runs].concat();
        }
    }

    pub(crate) fn issue(&mut self, host: usize, era: u32) {
        let kind = self.draw_kind();
        let (start, end) = match kind {
            Kind::Flush => (0, 0),
            Kind::Read | Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard => {
                self.draw_range(kind)
            }
        };
        self.offer_io(host, era, kind, (start, end));
    }

    fn draw_kind(&mut self) -> Kind {
        let mix = self.plan.mix;
        let kinds = [
            (mix.read, Kind::Read),
            (mix.write, Kind::Write { fua: false }),
            (mix.write_fua, Kind::Write { fua: true }),
            (mix.zero, Kind::Zero { fua: false }),
            (mix.flush, Kind::Flush),
        ];
        let total = kinds.iter().map(|(share, _)| share).sum();
        let mut roll = self.load_prng.below(total);
        for (share, kind) in kinds {
            if roll < share {
                let fua = kind == Kind::Zero { fua: false } && self.load_prng.chance(1, 6);
                return if fua { Kind::Zero { fua } } else { kind };
            }
            roll -= share;
        }
        unreachable!("the random number is below the sum of the shares")
    }

    fn draw_range(&mut self, kind: Kind) -> (u64, u64) {
        let size = self.plan.size_blocks();
        let spot = self.plan.hot[index(&mut self.load_prng, self.plan.hot.len())];
        let start = (spot + self.load_prng.below(self.plan.spread_blocks)).min(size - 1);
        let most = [1, 2, 4, 8, 32][index(&mut self.load_prng, self.plan.sizes)];
        let mut blocks = self.load_prng.within(1, most);
        let mut start = start;
        if matches!(kind, Kind::Zero { .. }) && self.load_prng.chance(1, 3) {
            // Align to extents, so that whole extents are freed.
            let extent = u64::from(EXTENT_BLOCKS);
            (start, blocks) = (
                start / extent * extent,
                extent * self.load_prng.within(1, 3),
            );
        }
        (start, (start + blocks).min(size))
    }

    /// Issues one request. Returns false if it was not accepted.
    pub(crate) fn start_io(
        &mut self,
        host: usize,
        era: u32,
        kind: Kind,
        (start, end): (u64, u64),
    ) -> bool {
        let no_unmap = self.load_prng.chance(1, 3);
        let discard = self.load_prng.chance(1, 2);
        let kind = if discard && kind == (Kind::Zero { fua: false }) {
            Kind::Discard
        } else {
            kind
        };
        let (id, mut op) = self.new_request(VOLUME, era, kind, (start, end));
        (op.earliest, op.no_unmap) = (self.earliest_generation(), no_unmap);
        // The arena or the volume's queue is full, or the volume has just been detached.
        if self.submit(Target::on_host(VOLUME, host), id, &op) != Some(Ok(())) {
            return false;
        }
        self.hosts[host].ops.insert(id, op);
        if self.hosts[host].ops.len() >= DEEP {
            self.rare.note(Rare::DeepQueue);
        }
        if self.hosts[host].ops.len() > usize::from(self.plan.queue_depth) {
            self.rare.note(Rare::ShortQueue);
        }
        if era == self.oracle.era()
            && let Some((_, value)) = self.begin_request(VOLUME, id, &op)
        {
            let is_scripted = self.plan.cost.is_some_and(|it| it.takes_snapshots());
            if !self.faults_ended || self.backups_are_running() || is_scripted {
                let data = (value != 0).then_some(value);
                self.write_log.issued(id, data, (start, end), op.issued);
            }
            self.wrote_at_ns = self.world.now_ns();
            self.on_moment(CriticalMoment::Write);
        }
        true
    }

    /// Issues one request of a long series. If the host's queue is full, first waits until it is empty.
    pub(crate) fn queue_io(
        &mut self,
        host: usize,
        era: u32,
        kind: Kind,
        range: (u64, u64),
        timeout_s: u64,
    ) {
        if !self.start_io(host, era, kind, range) {
            self.wait_for(timeout_s, "the earlier requests complete", |s| {
                s.hosts[host].ops.is_empty()
            });
            self.start_io(host, era, kind, range);
        }
    }

    pub(crate) fn on_done(
        &mut self,
        host: usize,
        id: u64,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let Some(op) = self.hosts[host].ops.remove(&id) else {
            return self.fail(format!("host {host}: #{id} completed twice"));
        };
        self.failed_requests += u64::from(result.is_err());
        if result == Err(HostFault::Medium) {
            self.rare.note(Rare::MediumFault);
        }
        if result == Err(HostFault::NoSpace) {
            self.without_space.insert(id, op.start);
        }
        if op.era == self.oracle.era() {
            self.on_done_current(host, id, &op, result, buffer);
        } else {
            self.on_done_superseded(host, id, &op, result, buffer);
        }
    }

    fn on_done_current(
        &mut self,
        host: usize,
        id: u64,
        op: &InFlight,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let now = self.complete_request(Target::on_host(VOLUME, host), (id, op), result, buffer);
        let changes = op.written_value(id).is_some();
        if changes && self.began_superseded(op) {
            if result.is_ok() {
                let kind = op.kind;
                self.fail(format!(
                    "host {host} is superseded by a storaged, and its #{id} {kind:?} is acknowledged"
                ));
            }
            self.rare.note(Rare::OfflineFencedWrite);
        }
        if changes && result.is_ok() {
            self.write_log.completed(id, now);
        }
    }

    /// Checks a request of a superseded client, which must neither change data nor complete a flush.
    fn on_done_superseded(
        &mut self,
        host: usize,
        id: u64,
        op: &InFlight,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        self.check_result(Target::on_host(VOLUME, host), (id, op), result, false);
        let late = self.began_superseded(op);
        match (op.kind, result) {
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard, Ok(())) if late => {
                self.fail(format!(
                    "host {host} is superseded, and its #{id} {:?} is acknowledged",
                    op.kind
                ));
            }
            // This is allowed if everything that the flush covers was durable, which the new era must then show.
            (Kind::Flush, Ok(())) if op.era + 1 == self.oracle.era() => {
                if let Err(illegal) = self.oracle.late_flush_completed(op.issued) {
                    self.fail(format!(
                        "flush #{id} of a superseded client was durable, yet {illegal}"
                    ));
                }
            }
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard | Kind::Flush, Err(_)) => {
                if late {
                    self.rare.note(Rare::SupersededWriteRefused);
                }
            }
            // The data may be stale, but it must come from a real write.
            (Kind::Read, Ok(())) => self.check_stamps(host, id, op, buffer),
            (Kind::Read, Err(_)) => {}
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard | Kind::Flush, Ok(())) => {}
        }
    }

    /// Returns whether the request began after its client was superseded.
    fn began_superseded(&self, op: &InFlight) -> bool {
        let next = self.eras.get(&(op.era + 1));
        let moments = next
            .into_iter()
            .chain(self.offline_resilvers.superseded.get(&op.era));
        moments.into_iter().any(|began| op.issued > *began)
    }

    fn check_stamps(&mut self, host: usize, id: u64, op: &InFlight, buffer: &HostBuffer) {
        let HostBuffer::Read(data) = buffer else {
            return self.fail(format!("host {host}: #{id} completed without its buffer"));
        };
        for (block, bytes) in (op.start..op.end).zip(data.bytes().as_chunks::<4096>().0) {
            if let Err(content) = stamp::write_id_of(bytes, block, stamp::HEAD)
                && !self.guesses.has_block(block, bytes)
            {
                return self.fail(format!("host {host}: #{id} block {block} is {content}"));
            }
        }
    }
}
