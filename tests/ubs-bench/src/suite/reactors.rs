//! Benchmark T15: compares the throughput of a storage server that has two event loop threads (*reactors*) with that of
//! a server that has one.

use super::child::{Endpoint, Sampling, Server, Workload};
use super::native::rates;
use super::paired::{self, Side};
use super::report::{Budget, Row};
use anyhow::Result;
use std::path::Path;

/// The workloads. Each is run by two load generators at once.
const LOADS: [Workload; 2] = [load("randwrite"), load("randread")];

const fn load(rw: &'static str) -> Workload {
    Workload {
        rw,
        bs: "4k",
        iodepth: 64,
    }
}

/// Runs the same two loads against a server with two reactors and a server with one. No process is pinned to a CPU.
pub(crate) fn run(sampling: Sampling, dir: &Path, size: u64) -> Budget {
    let (what, against) = ("two reactors, two loads", "itself with one reactor");
    Budget::measured("T15", what, against, rows(sampling, dir, size))
}

fn rows(sampling: Sampling, dir: &Path, size: u64) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let serve = |reactors: usize| {
        let path = dir.join(format!("reactors-{reactors}"));
        let server = Server::start_unpinned(&path, size, reactors)?;
        server.spread(reactors).try_for_each(|at| at.fill(&[]))?;
        anyhow::Ok(server)
    };
    let (two, one) = (serve(2)?, serve(1)?);
    for what in LOADS {
        super::progress(&format!("twice {} on two reactors and on one", what.name()));
        let samples = paired::measure(sampling.pairs_count, |side| match side {
            Side::A => together(&two, what, sampling),
            Side::B => together(&one, what, sampling),
        })?;
        let row = rates(format!("2 × {}", what.name()), &samples, (1.4, 1.2));
        rows.push(row);
    }
    Ok(rows)
}

/// Returns the total IOPS of two concurrent loads.
fn together(server: &Server, what: Workload, sampling: Sampling) -> Result<f64> {
    std::thread::scope(|scope| {
        let begin = |at: &'_ Endpoint| {
            let at = at.clone();
            scope.spawn(move || at.sample(what, sampling, &[]))
        };
        let loads: Vec<_> = server.spread(2).map(begin).collect();
        let mut iops = 0.0;
        for load in loads {
            iops += load.join().expect("a load does not panic")?.iops;
        }
        Ok(iops)
    })
}
