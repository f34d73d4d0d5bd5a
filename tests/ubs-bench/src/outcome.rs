//! Collects the statistics of a load, and presents them as JSON or as a table.

use crate::identity::Protection;
use crate::options::LoadOptions;
use crate::pattern::{Direction, Rw};
use crate::store_metrics::{StoreMetrics, StoreWork};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tabled::builder::Builder;
use tabled::settings::Style;

/// The latencies of reads or of writes, in microseconds. They are measured from the reactor iteration that submitted a
/// request to the iteration that saw it complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) count: u64,
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p99_9: f64,
    pub(crate) max: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) engine: String,
    pub(crate) rw: Rw,
    pub(crate) bs: u32,
    pub(crate) iodepth: u32,
    pub(crate) connections: u32,
    #[serde(default)]
    pub(crate) protection: Protection,
    pub(crate) seed: u64,
    pub(crate) seconds: f64,
    pub(crate) ios: u64,
    pub(crate) iops: f64,
    /// 10^6 bytes per second.
    pub(crate) mb_per_s: f64,
    pub(crate) read_us: Option<Latency>,
    pub(crate) write_us: Option<Latency>,
    /// The CPU time of this process per million requests, in seconds.
    pub(crate) cpu_s_per_mio: f64,
    /// The same for all processes named by `--peer-pid` together.
    pub(crate) peer_cpu_s_per_mio: Option<f64>,
    /// This process's `io_uring_enter` calls per request.
    pub(crate) enters_per_io: f64,
    /// Longest time without a completion, in milliseconds.
    pub(crate) longest_gap_ms: f64,
    /// The request count of the least busy connection, divided by that of the busiest.
    pub(crate) fairness: f64,
    /// The share of the machine's CPU time that was used by processes other than this one and the named peers.
    pub(crate) foreign_share: f64,
    pub(crate) failed: u64,
    /// The last resilver, if it finished during the run.
    pub(crate) resilver: Option<ResilverOutcome>,
    /// The snapshots that completed during the measurement.
    pub(crate) snapshots: Option<SnapshotsOutcome>,
    /// The work of all stores of the servers named by `--peer-metrics` during the measurement.
    pub(crate) stores: Option<StoreWork>,
}

/// The duration of snapshots, and their effect on the load.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SnapshotsOutcome {
    pub(crate) count: u64,
    /// The time from when the volume learned of a snapshot until every in-sync store had it.
    pub(crate) p50_ms: f64,
    pub(crate) max_ms: f64,
    /// The latencies of requests that completed during a snapshot, and outside snapshots.
    pub(crate) p99_us_during: f64,
    pub(crate) max_us_during: f64,
    #[serde(rename = "p99_us_beside")]
    pub(crate) p99_us_outside: f64,
}

/// The size and duration of a resilver, and its effect on the load.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ResilverOutcome {
    pub(crate) bytes_missed: u64,
    pub(crate) bytes_moved: u64,
    pub(crate) seconds: f64,
    /// The load's IOPS and latency during the resilver, and after it.
    pub(crate) iops_during: f64,
    pub(crate) iops_after: f64,
    pub(crate) p99_us_during: f64,
    pub(crate) p99_us_after: f64,
}

impl Outcome {
    /// Returns the 99th percentile latency of reads or writes, whichever were more frequent.
    pub(crate) fn p99_us(&self) -> f64 {
        self.main().p99
    }

    /// Returns the median latency of reads or writes, whichever were more frequent.
    pub(crate) fn p50_us(&self) -> f64 {
        self.main().p50
    }

    fn main(&self) -> Latency {
        let (read, write) = (
            self.read_us.unwrap_or_default(),
            self.write_us.unwrap_or_default(),
        );
        if read.count >= write.count {
            read
        } else {
            write
        }
    }
}

/// The statistics that are collected as requests complete.
#[derive(Debug)]
pub(crate) struct Stats {
    reads: Histogram<u64>,
    writes: Histogram<u64>,
    per_connection: Vec<u64>,
    last_ns: Option<u64>,
    longest_gap_ns: u64,
    pub(crate) failed: u64,
    resilver: Option<ResilverStats>,
    snapshots: SnapshotStats,
}

/// The durations of snapshots, and the request latencies during and outside them.
#[derive(Debug)]
struct SnapshotStats {
    /// The start time of the snapshot in progress.
    began_ns: Option<u64>,
    times: Histogram<u64>,
    during: Histogram<u64>,
    outside: Histogram<u64>,
}

/// Latencies during a resilver and after it.
#[derive(Debug)]
struct ResilverStats {
    began_ns: u64,
    ended: Option<ResilverEnd>,
    during: Histogram<u64>,
    after: Histogram<u64>,
}

#[derive(Clone, Copy, Debug)]
struct ResilverEnd {
    at_ns: u64,
    bytes_missed: u64,
    bytes_moved: u64,
}

/// The counters that are sampled at the start and at the end of the measurement.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) at_ns: u64,
    pub(crate) own_cpu_ns: u64,
    pub(crate) peer_cpu_ns: u64,
    pub(crate) busy_ns: u64,
    pub(crate) enters: u64,
    pub(crate) stores: StoreMetrics,
}

impl Stats {
    pub(crate) fn new(connections: u32) -> Self {
        Self {
            reads: latencies(),
            writes: latencies(),
            per_connection: vec![0; connections.max(1) as usize],
            last_ns: None,
            longest_gap_ns: 0,
            failed: 0,
            resilver: None,
            snapshots: SnapshotStats {
                began_ns: None,
                times: latencies(),
                during: latencies(),
                outside: latencies(),
            },
        }
    }

    /// Records the start of a snapshot. Repeated notifications of the same snapshot are ignored.
    pub(crate) fn snapshot_began(&mut self, now_ns: u64) {
        self.snapshots.began_ns.get_or_insert(now_ns);
    }

    /// Records the end of a snapshot. Like a request, it counts only if it ends during the measurement.
    pub(crate) fn snapshot_ended(&mut self, now_ns: u64, counts: bool) {
        let began_ns = self.snapshots.began_ns.take();
        if let Some(began_ns) = began_ns.filter(|_| counts) {
            self.snapshots.times.saturating_record(now_ns - began_ns);
        }
    }

    /// Records the start of a resilver.
    pub(crate) fn resilver_began(&mut self, now_ns: u64) {
        self.resilver = Some(ResilverStats {
            began_ns: now_ns,
            ended: None,
            during: latencies(),
            after: latencies(),
        });
    }

    /// Records the end of the resilver.
    pub(crate) fn resilver_ended(&mut self, now_ns: u64, bytes_missed: u64, bytes_moved: u64) {
        if let Some(resilver) = &mut self.resilver {
            resilver.ended = Some(ResilverEnd {
                at_ns: now_ns,
                bytes_missed,
                bytes_moved,
            });
        }
    }

    /// Records the completion of a request that started at `since_ns`.
    pub(crate) fn record(
        &mut self,
        direction: Direction,
        since_ns: u64,
        now_ns: u64,
        connection: usize,
    ) {
        let gap_ns = self.last_ns.map_or(0, |last_ns| now_ns - last_ns);
        self.longest_gap_ns = self.longest_gap_ns.max(gap_ns);
        self.last_ns = Some(now_ns);
        let latency_ns = now_ns - since_ns;
        self.per_connection[connection] += 1;
        if let Some(resilver) = &mut self.resilver {
            let into = match resilver.ended {
                None => &mut resilver.during,
                Some(_) => &mut resilver.after,
            };
            into.saturating_record(latency_ns.max(1));
        }
        let into = match self.snapshots.began_ns {
            Some(_) => &mut self.snapshots.during,
            None => &mut self.snapshots.outside,
        };
        into.saturating_record(latency_ns.max(1));
        match direction {
            Direction::Read => self.reads.saturating_record(latency_ns.max(1)),
            Direction::Write => self.writes.saturating_record(latency_ns.max(1)),
        }
    }

    pub(crate) fn ios(&self) -> u64 {
        self.reads.len() + self.writes.len()
    }

    /// Computes the results for the interval from `begin` to `end`.
    pub(crate) fn outcome(
        &self,
        engine: &str,
        options: &LoadOptions,
        begin: Counters,
        end: Counters,
        processors: usize,
    ) -> Outcome {
        let seconds = float(end.at_ns - begin.at_ns) / 1e9;
        let ios = self.ios();
        let per_io = |n: u64| if ios == 0 { 0.0 } else { float(n) / float(ios) };
        // One nanosecond per request equals a thousandth of a second per million requests.
        let per_million = |ns: u64| per_io(ns) / 1e3;
        let own_ns = end.own_cpu_ns.saturating_sub(begin.own_cpu_ns);
        let peer_ns = end.peer_cpu_ns.saturating_sub(begin.peer_cpu_ns);
        let busy_ns = end.busy_ns.saturating_sub(begin.busy_ns);
        let foreign_ns = float(busy_ns) - float(own_ns) - float(peer_ns);
        let most = self.per_connection.iter().max().copied().unwrap_or(0);
        let fewest = self.per_connection.iter().min().copied().unwrap_or(0);
        let iops = if seconds > 0.0 {
            float(ios) / seconds
        } else {
            0.0
        };
        Outcome {
            engine: engine.to_owned(),
            protection: Protection::default(),
            rw: options.rw,
            bs: options.bs,
            iodepth: options.iodepth,
            connections: u32::try_from(self.per_connection.len()).expect("few"),
            seed: options.seed,
            seconds,
            ios,
            iops,
            mb_per_s: iops * f64::from(options.bs) / 1e6,
            read_us: latency(&self.reads),
            write_us: latency(&self.writes),
            cpu_s_per_mio: per_million(own_ns),
            peer_cpu_s_per_mio: (!options.peer_pid.is_empty()).then(|| per_million(peer_ns)),
            enters_per_io: per_io(end.enters - begin.enters),
            longest_gap_ms: float(self.longest_gap_ns) / 1e6,
            fairness: if most == 0 {
                1.0
            } else {
                float(fewest) / float(most)
            },
            foreign_share: if seconds > 0.0 {
                (foreign_ns / (seconds * 1e9 * processors.max(1) as f64)).max(0.0)
            } else {
                0.0
            },
            failed: self.failed,
            resilver: self.resilver.as_ref().and_then(|r| r.outcome(end.at_ns)),
            snapshots: self.snapshots.outcome(),
            stores: (!options.peer_metrics.is_empty()).then(|| end.stores.since(&begin.stores)),
        }
    }
}

impl ResilverStats {
    fn outcome(&self, until_ns: u64) -> Option<ResilverOutcome> {
        let ended = self.ended?;
        let during_s = float(ended.at_ns - self.began_ns) / 1e9;
        let after_s = float(until_ns.saturating_sub(ended.at_ns)) / 1e9;
        let iops = |of: &Histogram<u64>, seconds: f64| float(of.len()) / seconds.max(1e-9);
        let p99_us = |of: &Histogram<u64>| float(of.value_at_percentile(99.0)) / 1e3;
        Some(ResilverOutcome {
            bytes_missed: ended.bytes_missed,
            bytes_moved: ended.bytes_moved,
            seconds: during_s,
            iops_during: iops(&self.during, during_s),
            iops_after: iops(&self.after, after_s),
            p99_us_during: p99_us(&self.during),
            p99_us_after: p99_us(&self.after),
        })
    }
}

impl SnapshotStats {
    /// Returns the snapshot statistics, or `None` if no snapshot was counted.
    fn outcome(&self) -> Option<SnapshotsOutcome> {
        let p99_us = |of: &Histogram<u64>| float(of.value_at_percentile(99.0)) / 1e3;
        (!self.times.is_empty()).then(|| SnapshotsOutcome {
            count: self.times.len(),
            p50_ms: float(self.times.value_at_percentile(50.0)) / 1e6,
            max_ms: float(self.times.max()) / 1e6,
            p99_us_during: p99_us(&self.during),
            max_us_during: float(self.during.max()) / 1e3,
            p99_us_outside: p99_us(&self.outside),
        })
    }
}

fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 100_000_000_000, 3).expect("good bounds")
}

/// Converts a count to a float. The conversion is exact, because the counts stay far below 2^53.
pub(crate) fn float(n: u64) -> f64 {
    n as f64
}

fn latency(histogram: &Histogram<u64>) -> Option<Latency> {
    let us = |percentile: f64| float(histogram.value_at_percentile(percentile)) / 1e3;
    (!histogram.is_empty()).then(|| Latency {
        count: histogram.len(),
        mean: histogram.mean() / 1e3,
        p50: us(50.0),
        p90: us(90.0),
        p99: us(99.0),
        p99_9: us(99.9),
        max: float(histogram.max()) / 1e3,
    })
}

pub(crate) fn table(outcome: &Outcome) -> String {
    let mut latencies = Builder::default();
    latencies.push_record(["latency µs", "mean", "p50", "p90", "p99", "p99.9", "max"]);
    for (name, found) in [("read", outcome.read_us), ("write", outcome.write_us)] {
        let Some(l) = found else { continue };
        let numbers = [l.mean, l.p50, l.p90, l.p99, l.p99_9, l.max];
        let cells = numbers.iter().map(|us| format!("{us:.1}"));
        latencies.push_record([name.to_owned()].into_iter().chain(cells));
    }
    let peer = outcome
        .peer_cpu_s_per_mio
        .map_or_else(String::new, |s| format!(", peer {s:.2}"));
    let snapshots = outcome.snapshots.map_or_else(String::new, |s| {
        format!(
            "\n{} snapshots: p50 {:.2} ms, max {:.2} ms; p99 of requests meanwhile {:.1} µs, max \
             {:.1} µs; p99 outside snapshots {:.1} µs",
            s.count, s.p50_ms, s.max_ms, s.p99_us_during, s.max_us_during, s.p99_us_outside
        )
    });
    let stores = outcome.stores.map_or_else(String::new, |work| {
        format!(
            "\ndevices: {} reads, {} writes of {} bytes, {} flushes and durable writes",
            work.device_reads, work.device_writes, work.device_write_bytes, work.device_flushes
        )
    });
    format!(
        "{} {} bs={} iodepth={} connections={}: {} requests in {:.2} s, {} failed\n\
         {:.0} IOPS, {:.1} MB/s\n{}\n\
         CPU s per million: ours {:.2}{peer}; enters per IO {:.3}; foreign load {:.0} %{snapshots}{stores}",
        outcome.engine,
        outcome.rw.name(),
        outcome.bs,
        outcome.iodepth,
        outcome.connections,
        outcome.ios,
        outcome.seconds,
        outcome.failed,
        outcome.iops,
        outcome.mb_per_s,
        latencies.build().with(Style::markdown()),
        outcome.cpu_s_per_mio,
        outcome.enters_per_io,
        outcome.foreign_share * 100.0,
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadOptions,
    }

    fn options(words: &[&str]) -> LoadOptions {
        Cli::parse_from([&["x"], words].concat()).load
    }

    fn sample() -> Outcome {
        let options = options(&["--rw", "randrw", "--bs", "8k", "--peer-pid", "1"]);
        let mut stats = Stats::new(2);
        for n in 1..=1000u64 {
            stats.record(Direction::Read, 0, n * 1000, usize::from(n > 400));
        }
        stats.record(Direction::Write, 8_995_000, 9_000_000, 0);
        let end = Counters {
            at_ns: 2_000_000_000,
            own_cpu_ns: 1001 * 2000,
            peer_cpu_ns: 1001 * 500,
            busy_ns: 1001 * 2500 + 1_000_000_000,
            enters: 2002,
            ..Counters::default()
        };
        stats.outcome("target", &options, Counters::default(), end, 2)
    }

    #[test]
    fn rates_and_costs_are_per_request_of_the_measured_time() {
        let seen = sample();
        assert_eq!((seen.ios, seen.failed), (1001, 0));
        assert!((seen.iops - 500.5).abs() < 1e-9);
        assert!((seen.mb_per_s - 500.5 * 8192.0 / 1e6).abs() < 1e-9);
        assert!((seen.cpu_s_per_mio - 2.0).abs() < 1e-9);
        assert!((seen.peer_cpu_s_per_mio.unwrap() - 0.5).abs() < 1e-9);
        assert!((seen.enters_per_io - 2.0).abs() < 1e-9);
        assert!((seen.foreign_share - 0.25).abs() < 1e-9);
        assert!((seen.longest_gap_ms - 8.0).abs() < 1e-9);
        assert!((seen.fairness - 401.0 / 600.0).abs() < 1e-9);
    }

    #[test]
    fn percentiles_are_those_of_the_busier_direction() {
        let seen = sample();
        assert!((seen.p50_us() - 500.0).abs() < 2.0, "{}", seen.p50_us());
        assert!((seen.p99_us() - 990.0).abs() < 2.0, "{}", seen.p99_us());
        assert_eq!(seen.write_us.unwrap().count, 1);
    }

    #[test]
    fn requests_during_and_after_a_resilver_are_counted_separately() {
        let options = options(&["--rw", "randwrite"]);
        let mut stats = Stats::new(1);
        stats.record(Direction::Write, 0, 50_000, 0);
        stats.resilver_began(1_000_000_000);
        stats.record(Direction::Write, 1_000_000_000, 1_000_200_000, 0);
        let end = Counters {
            at_ns: 4_000_000_000,
            ..Counters::default()
        };
        let outcome =
            |stats: &Stats| stats.outcome("volume", &options, Counters::default(), end, 2);
        assert_eq!(outcome(&stats).resilver, None, "it has not ended");
        stats.resilver_ended(2_000_000_000, 4096, 8192);
        for _ in 0..4 {
            stats.record(Direction::Write, 2_000_000_000, 2_000_100_000, 0);
        }
        let found = outcome(&stats).resilver.unwrap();
        assert_eq!((found.bytes_missed, found.bytes_moved), (4096, 8192));
        assert!((found.seconds - 1.0).abs() < 1e-9);
        assert!((found.iops_during - 1.0).abs() < 1e-9);
        assert!((found.iops_after - 2.0).abs() < 1e-9);
        assert!((found.p99_us_during / found.p99_us_after - 2.0).abs() < 0.01);
    }

    #[test]
    fn requests_during_and_outside_a_snapshot_are_counted_separately() {
        let options = options(&["--rw", "randwrite"]);
        let mut stats = Stats::new(1);
        let (begin, end) = (Counters::default(), Counters::default());
        let outcome = |stats: &Stats| stats.outcome("volume", &options, begin, end, 2).snapshots;
        stats.record(Direction::Write, 0, 50_000, 0);
        stats.snapshot_began(1_000_000);
        stats.record(Direction::Write, 1_000_000, 1_200_000, 0);
        stats.snapshot_began(1_300_000);
        assert_eq!(outcome(&stats), None, "it has not ended");
        stats.snapshot_ended(3_000_000, true);
        stats.snapshot_ended(4_000_000, true);
        stats.record(Direction::Write, 5_000_000, 5_100_000, 0);
        let found = outcome(&stats).unwrap();
        assert_eq!(found.count, 1);
        assert!((found.p50_ms - 2.0).abs() < 0.01);
        assert!((found.p99_us_during - 200.0).abs() < 1.0);
        assert!((found.p99_us_outside - 100.0).abs() < 1.0);
    }

    #[test]
    fn a_snapshot_that_ends_outside_the_measured_time_does_not_count() {
        let options = options(&["--rw", "randwrite"]);
        let mut stats = Stats::new(1);
        let (begin, end) = (Counters::default(), Counters::default());
        let outcome = |stats: &Stats| stats.outcome("volume", &options, begin, end, 2).snapshots;
        stats.snapshot_began(1_000_000);
        stats.snapshot_ended(9_000_000, false);
        assert_eq!(outcome(&stats), None);
        // The snapshot has ended although it was not counted, so this request is outside any snapshot.
        stats.record(Direction::Write, 10_000_000, 10_100_000, 0);
        stats.snapshot_began(11_000_000);
        stats.snapshot_ended(13_000_000, true);
        let found = outcome(&stats).unwrap();
        assert_eq!(found.count, 1);
        assert!((found.max_ms - 2.0).abs() < 0.01);
        assert!((found.p99_us_outside - 100.0).abs() < 1.0);
    }

    #[test]
    fn the_outcome_round_trips_through_json() {
        let seen = sample();
        let text = serde_json::to_string(&seen).unwrap();
        assert_eq!(serde_json::from_str::<Outcome>(&text).unwrap(), seen);
        assert!(table(&seen).contains("| read "));
    }

    #[test]
    fn a_run_without_completions_does_not_divide_by_zero() {
        let options = options(&[]);
        let end = Counters {
            at_ns: 1,
            ..Counters::default()
        };
        let seen = Stats::new(1).outcome("target", &options, Counters::default(), end, 2);
        assert!(seen.iops == 0.0 && seen.enters_per_io == 0.0 && seen.read_us.is_none());
    }
}
