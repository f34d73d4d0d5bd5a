//! ubs-sim is a deterministic simulator: it runs a whole cluster in one thread, in virtual time, from a seed.
//!
//! The real storaged (target and stores) and the real volume shell run on simulated machines, networks and disks
//! (`reactor::sim`). metad is the real state machine and leader policy, behind messages that are delayed and lost.
//! Faults are injected into all of them for ten virtual minutes. An oracle tracks, for each block, which values may be
//! read and which must be durable. Afterwards the cluster must recover completely.

mod args;
#[cfg(debug_assertions)]
mod canary;
mod cost_plan;
mod daemon_log;
mod panics;
mod plan;
mod rare_paths;
mod runner;
mod seeds;
mod sim;
mod stamp;
mod timeline;
mod write_log;

use args::{Many, Record};
use clap::{Args, Parser, Subcommand};
use sim::cost::degraded_creation::run_degraded_creation;
use std::process::ExitCode;
use tracing::subscriber::set_default;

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
    /// Also print the log messages of the daemons
    #[arg(long, requires = "trace")]
    log: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run many seeds
    Run(Many),
    /// Print the history of one block of each seed's volume, for `cargo xtask trace`
    Record(Record),
    /// Create a volume while a server is down, and check that it gets all its replicas
    DegradedCreation,
    /// Disable one mechanism and check that the simulator finds a violation
    #[cfg(debug_assertions)]
    Canary(canary::Canary),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    // The other commands report a panic as a finding.
    if !matches!(cli.verb, Some(Verb::DegradedCreation)) {
        panics::silence_panics();
    }
    let _log = cli.one.log.then(|| set_default(daemon_log::DaemonLog));
    let ended = match (cli.verb, cli.one.seed) {
        (Some(Verb::Run(many)), _) => runner::run_many(&many),
        (Some(Verb::Record(record)), _) => runner::run_recorded(&record),
        (Some(Verb::DegradedCreation), _) => Ok(run_degraded_creation()),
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
