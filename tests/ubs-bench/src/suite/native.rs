//! The benchmarks that run on any machine: our NVMe/TCP target and initiator over loopback, optionally compared with
//! SPDK.

use super::child::{Sampling, Server, Workload};
use super::paired::{self, Pairs, Side};
use super::plan::Plan;
use super::report::{Bound, Budget, Figures, Row, figures};
use super::spdk::{Kind, Target};
use crate::outcome::Outcome;
use crate::serve::{Backing, ServeCounters};
use anyhow::Result;
use std::collections::BTreeMap;

/// The reason that is reported when a benchmark has no SPDK baseline.
pub(super) const NO_SPDK: &str =
    "SPDK is not part of this repository; UBS_SPDK=DIR names a directory where it was built";
/// Workloads with this request size are compared by bytes per second, and all others by IOPS.
const BULK: &str = "128k";
const SPIN_CASE: &str = "randread 4k QD1, spin 15 µs vs asleep";

/// The aim and the floor of a case, if it has them.
type Bounds = Option<(f64, f64)>;

/// The workloads of T1 and T2. Large reads of T1 have no bounds, because they mostly measure the kernel's copies.
const STORE_LOADS: [(Workload, [Bounds; 2]); 8] = [
    (
        small("randread", 1),
        [Some((1.0, 0.95)), Some((0.40, 0.38))],
    ),
    (
        small("randwrite", 1),
        [Some((1.0, 0.95)), Some((0.40, 0.38))],
    ),
    (
        small("randread", 32),
        [Some((1.0, 0.95)), Some((0.9, 0.75))],
    ),
    (
        small("randwrite", 32),
        [Some((1.0, 0.95)), Some((0.9, 0.75))],
    ),
    (
        small("randread", 128),
        [Some((1.0, 0.95)), Some((1.0, 0.85))],
    ),
    (
        small("randwrite", 128),
        [Some((1.0, 0.95)), Some((1.0, 0.85))],
    ),
    (bulk("read"), [None, Some((0.9, 0.7))]),
    (bulk("write"), [Some((0.85, 0.7)), Some((0.9, 0.7))]),
];

const fn small(rw: &'static str, iodepth: u32) -> Workload {
    Workload {
        rw,
        bs: "4k",
        iodepth,
    }
}

const fn bulk(rw: &'static str) -> Workload {
    Workload {
        rw,
        bs: BULK,
        iodepth: 16,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Native {
    pub(crate) budgets: Vec<Budget>,
    /// The share of CPU time that unrelated processes used during each sample.
    pub(crate) foreign: Vec<f64>,
}

/// Our server, and the equivalent SPDK target if SPDK is available.
struct ServerPair {
    ours: Server,
    peer: Option<Target>,
}

impl ServerPair {
    /// Runs a workload on both servers alternately. Also returns our server's `io_uring_enter` calls per command.
    fn run(&mut self, what: Workload, sampling: Sampling) -> Result<(Pairs<Outcome>, f64)> {
        let before = self.ours.counters()?;
        let sample = || self.ours.sample(what, sampling, &[]);
        let samples = match &self.peer {
            Some(peer) => paired::measure(sampling.pairs_count, |side| match side {
                Side::A => sample(),
                Side::B => peer.sample(what, sampling),
            })?,
            None => Pairs {
                a: (0..sampling.pairs_count)
                    .map(|_| sample())
                    .collect::<Result<_>>()?,
                b: Vec::new(),
            },
        };
        let enters = enters_per_command(before, self.ours.counters()?);
        Ok((samples, enters))
    }
}

/// The plan, and the results so far.
struct Bench<'a> {
    plan: &'a Plan,
    sampling: Sampling,
    size: u64,
    found: Native,
}

/// Measures those of T1 to T4, T12 and T13 that the plan selects.
pub(crate) fn run(plan: &Plan, size: u64) -> Result<Native> {
    let mut bench = Bench {
        plan,
        sampling: plan.sampling,
        size,
        found: Native::default(),
    };
    if plan.wants_any(&["T1", "T3"]) {
        bench.store()?;
    }
    if plan.wants("T2") {
        bench.memory()?;
    }
    if plan.wants("T4") {
        bench.initiators()?;
    }
    if plan.wants("T12") {
        bench.digests()?;
    }
    if plan.wants("T13") {
        bench.connections()?;
    }
    Ok(bench.found)
}

/// Returns a server's `io_uring_enter` calls per command between two readings of its counters.
fn enters_per_command(before: ServeCounters, after: ServeCounters) -> f64 {
    let commands = after.commands - before.commands;
    if commands == 0 {
        return 0.0;
    }
    crate::outcome::float(after.enters - before.enters) / crate::outcome::float(commands)
}

fn rate(bs: &str, samples: &[Outcome]) -> Vec<f64> {
    let of = |o: &Outcome| if bs == BULK { o.mb_per_s } else { o.iops };
    samples.iter().map(of).collect()
}

impl Bench<'_> {
    fn note(&mut self, samples: &Pairs<Outcome>) {
        let all = samples.a.iter().chain(&samples.b);
        self.found.foreign.extend(all.map(|o| o.foreign_share));
    }

    fn serve(&self, backing: Backing, spin_us: u32) -> Result<Server> {
        Server::start(backing, &self.plan.scratch, self.size, spin_us)
    }

    fn serve_spdk(&self, kind: Kind) -> Result<Option<Target>> {
        let spdk = self.plan.spdk.as_ref();
        spdk.map(|spdk| spdk.serve(kind, &self.plan.scratch, self.size))
            .transpose()
    }

    /// Returns the note for a benchmark that ran without SPDK.
    fn without_spdk(&self, consequence: &str) -> Option<String> {
        let alone = self.plan.spdk.is_none();
        alone.then(|| format!("{NO_SPDK}; {consequence}"))
    }

    /// Measures one workload on both servers.
    fn compare(&mut self, pair: &mut ServerPair, what: Workload, bounds: Bounds) -> Result<Row> {
        let (samples, enters) = pair.run(what, self.sampling)?;
        self.note(&samples);
        let mut row = compared(what.name(), what, &samples, bounds);
        if let Some(ours) = &mut row.ours {
            ours.insert("target_enters_per_io", enters);
        }
        Ok(row)
    }

    /// Measures T1, and derives T3 from its samples.
    fn store(&mut self) -> Result<()> {
        let plan = self.plan;
        let mut pair = ServerPair {
            ours: self.serve(Backing::Store, 0)?,
            peer: self.serve_spdk(Kind::File)?,
        };
        pair.ours.at().fill(&[])?;
        let (mut t1, mut t3) = (Vec::new(), Vec::new());
        for (what, [bounds, _]) in STORE_LOADS {
            let has_costs = what.bs == "4k" && what.iodepth > 1;
            let is_wanted = plan.wants_case(&what.name()) && (has_costs || plan.wants("T1"));
            if !is_wanted {
                continue;
            }
            super::progress(&format!("{} on a store", what.name()));
            let row = self.compare(&mut pair, what, bounds)?;
            if has_costs {
                t3.extend(costs(what, &row));
            }
            t1.push(row);
        }
        let against = "SPDK in interrupt mode";
        let budgets = [
            Budget {
                absent: self.without_spdk("the ratio and the p99 latency were not compared"),
                ..Budget::of("T1", "storage server, file on tmpfs", against, t1)
            },
            Budget {
                absent: self.without_spdk(
                    "enters per IO and CPU seconds are checked against their aims only",
                ),
                ..Budget::of("T3", "CPU per million 4k IOs", against, t3)
            },
        ];
        let wanted = budgets.into_iter().filter(|budget| plan.wants(budget.key));
        self.found.budgets.extend(wanted);
        Ok(())
    }

    /// Measures T2.
    fn memory(&mut self) -> Result<()> {
        let mut pair = ServerPair {
            ours: self.serve(Backing::Ram, 0)?,
            peer: self.serve_spdk(Kind::Memory(1))?,
        };
        let mut rows = Vec::new();
        for (what, [_, bounds]) in STORE_LOADS {
            if self.plan.wants_case(&what.name()) {
                super::progress(&format!("{} on memory", what.name()));
                rows.push(self.compare(&mut pair, what, bounds)?);
            }
        }
        if self.plan.wants_case(SPIN_CASE) {
            rows.push(self.spin(&pair.ours)?);
        }
        self.found.budgets.push(Budget {
            absent: self.without_spdk("the busy-poll rows compare ublkstor with itself"),
            ..Budget::of("T2", "storage server, RAM", "SPDK polled", rows)
        });
        Ok(())
    }

    /// Measures T4: our initiator and SPDK's, both against SPDK's target.
    fn initiators(&mut self) -> Result<()> {
        let (what, against) = ("our initiator", "SPDK's, at the same target");
        let target = self.serve_spdk(Kind::Memory(1))?;
        let (Some(spdk), Some(target)) = (&self.plan.spdk, target) else {
            self.found
                .budgets
                .push(Budget::absent("T4", what, against, NO_SPDK));
            return Ok(());
        };
        let mut rows = Vec::new();
        for (rw, iodepth) in [
            ("randread", 32),
            ("randwrite", 32),
            ("randread", 128),
            ("randwrite", 128),
        ] {
            let what = small(rw, iodepth);
            super::progress(&format!("{} by our initiator and SPDK's", what.name()));
            let samples = paired::measure(self.sampling.pairs_count, |side| match side {
                Side::A => target.sample(what, self.sampling).map(|found| found.iops),
                Side::B => target.measured(|at| spdk.initiator(at, what, self.sampling)),
            })?;
            rows.push(rates(what.name(), &samples, (0.95, 0.8)));
        }
        let budget = Budget::of("T4", what, against, rows);
        self.found.budgets.push(budget);
        Ok(())
    }

    /// Measures the effect at QD1 of a short busy poll in both the target and the initiator.
    fn spin(&mut self, sleeping: &Server) -> Result<Row> {
        let what = small("randread", 1);
        super::progress("spin of 15 µs on and off");
        let spinning = self.serve(Backing::Ram, 15)?;
        let samples = paired::measure(self.sampling.pairs_count, |side| match side {
            Side::A => spinning.sample(what, self.sampling, &["--spin-us", "15"]),
            Side::B => sleeping.sample(what, self.sampling, &[]),
        })?;
        self.note(&samples);
        Ok(compared(SPIN_CASE.into(), what, &samples, None))
    }

    /// Measures T12: header and data digests, compared with no digests.
    fn digests(&mut self) -> Result<()> {
        let server = self.serve(Backing::Ram, 0)?;
        let mut rows = Vec::new();
        for what in [
            small("randread", 32),
            small("randwrite", 32),
            bulk("read"),
            bulk("write"),
        ] {
            super::progress(&format!("{} with and without digests", what.name()));
            let samples = paired::measure(self.sampling.pairs_count, |side| match side {
                Side::A => server.sample(what, self.sampling, &["--hdgst", "--ddgst"]),
                Side::B => server.sample(what, self.sampling, &["--hdgst=false", "--ddgst=false"]),
            })?;
            self.note(&samples);
            rows.push(compared(what.name(), what, &samples, Some((0.85, 0.75))));
        }
        let (what, against) = ("both digests on", "itself with digests off");
        self.found.budgets.push(Budget {
            rows,
            absent: None,
            ..Budget::absent("T12", what, against, "")
        });
        Ok(())
    }

    /// Measures T13: the same load over 64 connections and over one.
    fn connections(&mut self) -> Result<()> {
        let server = self.serve(Backing::Ram, 0)?;
        let what = small("randread", 128);
        super::progress("1 and 64 connections");
        let samples = paired::measure(self.sampling.pairs_count, |side| match side {
            Side::A => server.sample(what, self.sampling, &["--connections", "64"]),
            Side::B => server.sample(what, self.sampling, &[]),
        })?;
        self.note(&samples);
        let throughput = compared(
            "randread 4k, 128 in flight".into(),
            what,
            &samples,
            Some((0.7, 0.5)),
        );
        let unfair: Vec<f64> = samples
            .a
            .iter()
            .map(|o| 1.0 / o.fairness.max(1e-9))
            .collect();
        let most = paired::median(&unfair).unwrap_or_default();
        let fairness = Row {
            ours: Some(Figures::from([("value", most)])),
            checked_value: Some(most),
            bound: Bound::AtMost,
            ..Row::new("busiest / idlest connection", Some(1.5), None)
        };
        let rows = vec![throughput, fairness];
        let (what, against) = ("64 connections", "itself with 1");
        self.found.budgets.push(Budget {
            rows,
            absent: None,
            ..Budget::absent("T13", what, against, "")
        });
        Ok(())
    }
}

/// Builds a row that compares two sets of samples. Side A is reported as ours, and side B as the peer.
pub(crate) fn compared(
    name: String,
    what: Workload,
    samples: &Pairs<Outcome>,
    bounds: Option<(f64, f64)>,
) -> Row {
    Row {
        ours: figures(&samples.a),
        peer: figures(&samples.b),
        ratio: paired::ratio(&rate(what.bs, &samples.a), &rate(what.bs, &samples.b)),
        ..Row::new(
            name,
            bounds.map(|(aim, _)| aim),
            bounds.map(|(_, floor)| floor),
        )
    }
}

/// Builds a row that compares only IOPS.
pub(crate) fn rates(name: String, samples: &Pairs<f64>, (aim, floor): (f64, f64)) -> Row {
    let figures = |of: &[f64]| Some(Figures::from([("iops", paired::median(of)?)]));
    Row {
        ours: figures(&samples.a),
        peer: figures(&samples.b),
        ratio: paired::ratio(&samples.a, &samples.b),
        ..Row::new(name, Some(aim), Some(floor))
    }
}

/// Builds the rows of T3 for one workload, from its row of T1.
fn costs(what: Workload, measured: &Row) -> Vec<Row> {
    let cpu_aim = if what.iodepth == 32 { 2.2 } else { 1.8 };
    let wanted = BTreeMap::from([
        (
            "target_cpu_s_per_mio",
            ("target CPU s per million", Some(cpu_aim)),
        ),
        ("load_cpu_s_per_mio", ("initiator CPU s per million", None)),
        ("target_enters_per_io", ("target enters per IO", Some(0.1))),
        ("load_enters_per_io", ("initiator enters per IO", Some(0.2))),
    ]);
    let row = |(key, (label, aim)): (&&'static str, &(&str, Option<f64>))| {
        let value_of = |found: &Option<Figures>| found.as_ref()?.get(key).copied();
        let value = value_of(&measured.ours)?;
        Some(Row {
            ours: Some(Figures::from([("value", value)])),
            peer: value_of(&measured.peer).map(|value| Figures::from([("value", value)])),
            checked_value: Some(value),
            bound: Bound::AtMost,
            ..Row::new(format!("{}: {label}", what.name()), *aim, None)
        })
    };
    wanted.iter().filter_map(row).collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn enters_are_counted_between_two_readings() {
        let before = ServeCounters {
            enters: 100,
            commands: 1000,
            ops: 0,
        };
        let after = ServeCounters {
            enters: 150,
            commands: 2000,
            ops: 0,
        };
        assert!((enters_per_command(before, after) - 0.05).abs() < 1e-12);
        assert!(enters_per_command(before, before) == 0.0);
    }

    #[test]
    fn a_cost_that_was_not_measured_makes_no_row() {
        let measured = Row {
            ours: Some(Figures::from([("target_enters_per_io", 0.05)])),
            ..Row::new("x", None, None)
        };
        let rows = costs(small("randread", 32), &measured);
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0].name, "randread 4k QD32: target enters per IO");
        assert_eq!(
            (rows[0].checked_value, rows[0].aim),
            (Some(0.05), Some(0.1))
        );
        assert!(costs(small("randread", 32), &Row::new("x", None, None)).is_empty());
    }
}
