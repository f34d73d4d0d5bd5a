//! The options of `ubs-bench suite`, and the benchmarks that they select.

use super::child::Sampling;
use super::spdk::Spdk;
use clap::Args;
use std::path::PathBuf;

/// The keys of all benchmarks of the suite.
const KEYS: [&str; 30] = [
    "T1", "T2", "T3", "T4", "T5", "T6", "T7", "T8", "T9", "T10", "T11", "T12", "T13", "T14", "T15",
    "T16", "T17", "T18", "T19", "T20", "T21", "T22", "T24", "T25", "T26", "T27", "T28", "T29",
    "T30", "T31",
];
/// The benchmarks that run only if `--only` names them, because they are retired, or need another build or much space.
const ON_REQUEST: [&str; 5] = ["T7", "T8", "T29", "T30", "T31"];

/// The options of `ubs-bench suite`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SuiteOptions {
    /// Take one short pair of samples per case, on less data
    #[arg(long)]
    pub(super) quick: bool,
    /// Write the report to this file
    #[arg(long, default_value = "target/bench/report.json")]
    pub(super) output: PathBuf,
    /// Accepted for compatibility; no benchmark needs a VM
    #[arg(long = "no-vm", hide = true)]
    _no_vm: bool,
    /// Run only these benchmarks [default: all except the retired T7 and T8, and T29, T30 and T31]
    #[arg(long, value_name = "KEY", value_delimiter = ',', value_parser = KEYS)]
    pub(super) only: Vec<String>,
    /// In T1, T2, T3, T6 and T24, run only the cases whose names contain this text
    #[arg(long, value_name = "TEXT")]
    pub(super) case: Option<String>,
    /// Take this many pairs of samples, or rounds of T30 [default: 5, or 1 with --quick]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) pairs: Option<u8>,
    /// In T28 and T29, run each sample for this many seconds
    // A shorter sample would end before the store journals its checksums. clientd closes a stalled client after 30 s.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=25))]
    pub(super) seconds: u8,
    /// In T28 to T31, measure the ubsctl and the daemons in this directory [default: the directory of ubs-bench]
    #[arg(long, value_name = "DIR")]
    pub(super) programs: Option<PathBuf>,
    /// In T29 and T31, compare with the ubsctl and the daemons in this directory, of release 0.3 or later
    #[arg(long, value_name = "DIR", required_if_eq("only", "T29"))]
    pub(super) baseline: Option<PathBuf>,
    /// Put the files of the benchmarks that need a disk in this directory [default: the directory of the report]
    #[arg(long, value_name = "DIR")]
    pub(super) disk: Option<PathBuf>,
    /// Put temporary files in this directory. It should be in memory, so that no disk affects the results
    #[arg(long, default_value = "/dev/shm")]
    pub(super) scratch: PathBuf,
}

/// What a run of the suite measures, and where.
pub(crate) struct Plan {
    pub(super) options: SuiteOptions,
    pub(super) sampling: Sampling,
    /// Directories for temporary files: one in memory, and one on a disk.
    pub(super) scratch: PathBuf,
    pub(super) disk: PathBuf,
    pub(super) spdk: Option<Spdk>,
}

impl Plan {
    pub(super) fn wants(&self, key: &str) -> bool {
        let only = &self.options.only;
        (only.is_empty() && !ON_REQUEST.contains(&key)) || only.iter().any(|wanted| wanted == key)
    }

    pub(super) fn wants_any(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| self.wants(key))
    }

    pub(super) fn wants_case(&self, name: &str) -> bool {
        let case = self.options.case.as_ref();
        case.is_none_or(|text| name.contains(text))
    }

    /// Returns the first value in a quick run, and the second otherwise.
    pub(super) fn quick_or<T>(&self, quick: T, full: T) -> T {
        if self.options.quick { quick } else { full }
    }

    /// Returns the sampling for a benchmark whose samples last `runtime` seconds in a full run.
    pub(super) fn sampling_of(&self, runtime: f64) -> Sampling {
        Sampling {
            runtime: self.quick_or(1.0, runtime),
            ..self.sampling
        }
    }
}
