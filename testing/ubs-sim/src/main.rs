//! ubs-sim is a deterministic simulator: it runs a whole cluster in one thread, in virtual time, from a seed.
//!
//! The real storaged (target and stores) and the real volume shell run on simulated machines, networks and disks
//! (`reactor::sim`). metad is the real state machine and leader policy, behind messages that are delayed and lost.
//! Faults are injected into all of them for ten virtual minutes. An oracle tracks, for each block, which values may be
//! read and which must be durable. Afterwards the cluster must recover completely.

mod addresses;
#[cfg(debug_assertions)]
mod canary;
mod clocks;
mod clones;
mod corruption;
mod device;
mod disk_failures;
mod disks;
mod failure_domains;
mod faults;
mod growth;
mod health;
mod host;
mod host_control;
mod leader;
mod log_cost;
mod losses;
mod metad;
mod metad_restore;
mod moves;
mod neighbours;
mod offline_resilver;
mod plan;
mod rare_paths;
mod recorder;
mod reports;
mod reverted_disks;
mod rollbacks;
mod run;
mod runner;
mod scripts;
mod server;
mod server_control;
mod sim;
mod snapshots;
mod stamp;
mod timeline;
mod trash;
mod visitor;
mod workload;
mod write_log;

use clap::{Args, Parser, Subcommand};
use std::process::ExitCode;

/// Simulate whole clusters under faults, deterministically from seeds.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    one: One,
}

#[derive(Debug, Args)]
struct One {
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Print the seed's timeline in virtual time
    #[arg(long, requires = "seed")]
    trace: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run many seeds
    Run(Many),
    /// Print the history of one block of each seed's volume, for `cargo xtask trace`
    Record(Record),
    /// Disable one mechanism and check that the simulator finds a violation
    #[cfg(debug_assertions)]
    Canary(canary::Canary),
}

/// Run many seeds.
#[derive(Clone, Debug, Args)]
pub(crate) struct Many {
    /// Run this many seeds
    #[arg(long, default_value_t = 200)]
    pub(crate) seeds: u64,
    /// Start at this seed and continue with the following ones
    #[arg(long, default_value_t = 1)]
    pub(crate) first: u64,
    /// Also run the seeds in this file, one per line; text after the number is a comment
    #[arg(long)]
    pub(crate) file: Option<std::path::PathBuf>,
    /// Start no further seed after this many seconds
    #[arg(long)]
    pub(crate) seconds: Option<u64>,
    /// Use this many threads [default: one per core]
    #[arg(long)]
    pub(crate) jobs: Option<usize>,
    /// Print the summary as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Record runs for checking against the TLA+ models.
#[derive(Clone, Debug, Args)]
pub(crate) struct Record {
    /// Record these seeds
    #[arg(required = true)]
    pub(crate) seeds: Vec<u64>,
    /// Record for this model
    #[arg(long, value_enum, default_value = "resilver")]
    pub(crate) model: recorder::Model,
    /// Record at most this many events of each seed
    #[arg(long, default_value_t = 300)]
    pub(crate) events: usize,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    runner::silence_panics();
    let ended = match (cli.verb, cli.one.seed) {
        (Some(Verb::Run(many)), _) => runner::run_many(&many),
        (Some(Verb::Record(record)), _) => runner::run_recorded(&record),
        #[cfg(debug_assertions)]
        (Some(Verb::Canary(canary)), _) => canary::run_canaries(&canary),
        (None, Some(seed)) => Ok(runner::run_one(seed, cli.one.trace)),
        (None, None) => Err(anyhow::anyhow!(
            "nothing to do; try `ubs-sim run --seeds 100` or `ubs-sim --seed 1 --trace`"
        )),
    };
    match ended {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("ubs-sim: {error:#}");
            ExitCode::from(2)
        }
    }
}
