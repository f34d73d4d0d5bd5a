//! The application of the cost seeds: issues a steady load, and measures the latency of each request.

use crate::plan::index;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::workload::runs_of;
use shardmap::units::EXTENT_BLOCKS;
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const MS: u64 = 1_000_000;
pub(super) const WRITE: Kind = Kind::Write { fua: false };
/// The queue depth for requests that prepare a scenario.
const SETUP_DEPTH: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// Each request draws one of these kinds.
    pub(super) kinds: &'static [Kind],
    pub(super) blocks: u64,
    /// The maximum number of outstanding requests.
    pub(super) depth: usize,
    /// The interval at which requests are due. With zero, the queue is always full.
    pub(super) interval_ms: u64,
}

/// A completed request. Its latency counts from when it was due, so a stall also counts for the requests that a full
/// queue has held back.
#[derive(Clone, Copy)]
struct Sample {
    due_ns: u64,
    done_ns: u64,
}

pub(super) struct Samples(Vec<Sample>);

impl Samples {
    /// Returns a percentile of the latencies, in microseconds.
    pub(super) fn percentile_us(&self, percent: usize) -> u64 {
        let mut all: Vec<u64> = self.0.iter().map(|it| it.done_ns - it.due_ns).collect();
        all.sort_unstable();
        all[(all.len() * percent).div_ceil(100) - 1].div_ceil(1_000)
    }

    pub(super) fn iops_during(&self, period_ns: &Range<u64>) -> u64 {
        let done = self.0.iter().filter(|it| period_ns.contains(&it.done_ns));
        done.count() as u64 * 1_000 * MS / (period_ns.end - period_ns.start)
    }
}

impl Sim {
    pub(super) fn run_load(&mut self, load: Load, seconds: u64) -> Option<Samples> {
        self.run_load_until(load, seconds, |_| false)
    }

    /// Runs a load until `stop` holds or the time is over, and then waits for its outstanding requests.
    pub(super) fn run_load_until(
        &mut self,
        load: Load,
        seconds: u64,
        mut stop: impl FnMut(&Self) -> bool,
    ) -> Option<Samples> {
        let host = self.wait_for_holder()?;
        let mut next_ns = self.world.now_ns();
        let end_ns = next_ns + seconds * 1_000 * MS;
        let (mut outstanding, mut samples) = (BTreeMap::new(), Vec::new());
        let mut has_ended = false;
        loop {
            let now_ns = self.world.now_ns();
            let is_done = |id: &u64, _: &mut u64| !self.hosts[host].ops.contains_key(id);
            for (_, due_ns) in outstanding.extract_if(.., is_done) {
                let done_ns = now_ns;
                samples.push(Sample { due_ns, done_ns });
            }
            has_ended = has_ended || now_ns >= end_ns || stop(self);
            let count = outstanding.len();
            let one_completes = |sim: &Self| sim.hosts[host].ops.len() < count;
            if self.finding.is_some() || has_ended && count == 0 {
                break;
            } else if has_ended || count == load.depth {
                self.wait_until("a request completes", one_completes)?;
            } else if now_ns < next_ns {
                self.run_until_ns(next_ns, one_completes);
            } else {
                let is_paced = load.interval_ms > 0;
                outstanding.insert(self.next_op, if is_paced { next_ns } else { now_ns });
                next_ns += load.interval_ms * MS;
                let kind = self.choose(load.kinds);
                let start = self.any_block_of_working_set(load.blocks);
                self.must_start(host, kind, (start, start + load.blocks))?;
            }
        }
        self.require_no_errors()?;
        Some(Samples(samples))
    }

    pub(super) fn any_block_of_working_set(&mut self, alignment: u64) -> u64 {
        let extent = self.plan.hot[index(&mut self.load_prng, self.plan.hot.len())];
        extent + self.load_prng.below(u64::from(EXTENT_BLOCKS) / alignment) * alignment
    }

    pub(super) fn fill_working_set(&mut self) -> Option<()> {
        let blocks = self
            .plan
            .hot
            .iter()
            .flat_map(|start| *start..start + u64::from(EXTENT_BLOCKS));
        self.change_blocks(WRITE, &blocks.collect::<Vec<_>>())?;
        self.flush()
    }

    /// Writes or discards ascending blocks, and waits until that is complete.
    pub(super) fn change_blocks(&mut self, kind: Kind, blocks: &[u64]) -> Option<()> {
        self.run_requests(kind, &runs_of(blocks))
    }

    pub(super) fn flush(&mut self) -> Option<()> {
        self.run_requests(Kind::Flush, &[(0, 0)])
    }

    /// Writes and flushes a range of blocks.
    pub(super) fn fill(&mut self, blocks: Range<u64>) -> Option<()> {
        self.change_blocks(WRITE, &blocks.collect::<Vec<_>>())?;
        self.flush()
    }

    pub(super) fn run_requests(&mut self, kind: Kind, ranges: &[(u64, u64)]) -> Option<()> {
        let host = self.wait_for_holder()?;
        for batch in ranges.chunks(SETUP_DEPTH) {
            for range in batch {
                self.must_start(host, kind, *range)?;
            }
            self.wait_until("the requests complete", |s| s.hosts[host].ops.is_empty())?;
        }
        self.require_no_errors()
    }

    pub(super) fn wait_for_holder(&mut self) -> Option<usize> {
        self.wait_until("a host has attached the volume", |s| s.holder().is_some())?;
        self.holder()
    }

    pub(super) fn must_start(&mut self, host: usize, kind: Kind, range: (u64, u64)) -> Option<()> {
        if !self.start_io(host, self.oracle.era(), kind, range) {
            self.fail(format!("host {host} refuses {kind:?} {range:?}"));
        }
        self.finding.is_none().then_some(())
    }

    pub(super) fn require_no_errors(&mut self) -> Option<()> {
        if self.failed_requests > 0 {
            self.fail("a request failed although a replica was available".into());
        }
        self.finding.is_none().then_some(())
    }
}
