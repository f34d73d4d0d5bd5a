//! Benchmarks T20 and T28 to T31: fio on a volume that clientd serves over NBD.

mod builds;
mod crashes;
mod fixture;
mod front_end;
mod quorum;

use super::interrupt;
use super::plan::Plan;
use super::report::Budget;
use anyhow::Result;
pub(super) use quorum::{Export, IODEPTH, attach};

type Benchmark = fn(&Plan) -> Budget;

const BENCHMARKS: [(&str, Benchmark); 5] = [
    ("T20", quorum::run),
    ("T28", front_end::run),
    ("T29", builds::run),
    ("T30", crashes::recovery),
    ("T31", crashes::opening),
];

/// Runs the benchmarks that the plan selects.
pub(super) fn run(plan: &Plan) -> Result<Vec<Budget>> {
    let wanted = BENCHMARKS.into_iter().filter(|(key, _)| plan.wants(key));
    interrupt::deferred(|| {
        wanted
            .map(|(_, run)| interrupt::check().map(|()| run(plan)))
            .collect()
    })
}
