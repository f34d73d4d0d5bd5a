//! `ubs-bench`: a closed-loop load generator for NVMe/TCP namespaces and volumes, and the benchmark suites that compare
//! the results with the project's performance targets.

mod commits;
mod cpu;
mod engine;
mod identity;
mod idle;
mod ledger;
mod load;
mod metad;
mod options;
mod outcome;
mod pattern;
mod serve;
mod store_metrics;
mod suite;

use anyhow::Result;
use clap::{Parser, Subcommand};
use commits::CommitOptions;
use engine::{TargetEngine, TargetOptions, VolumeEngine, VolumeOptions};
use idle::IdleOptions;
use options::LoadOptions;
use serde::Serialize;
use serve::ServeOptions;
use std::process::ExitCode;
use suite::{
    BucketOptions, MockDaemonOptions, OpenOptions, ScaleOptions, StoreOptions, SuiteOptions,
};

#[derive(Debug, Parser)]
#[command(
    version,
    about = "Load generator for NVMe/TCP namespaces and ublkstor volumes"
)]
struct Cli {
    /// Log to standard error with this level or filter
    #[arg(long, global = true, default_value = "warn", env = "UBS_LOG")]
    log: String,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a load on a namespace of an NVMe/TCP target, using ublkstor's initiator. Writes overwrite its data
    Target {
        #[command(flatten)]
        at: TargetOptions,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Run a load on a volume, using the volume core without a block device. Writes overwrite its data
    Volume {
        #[command(flatten)]
        at: VolumeOptions,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Measure metad's commit rate with clients that submit one command after another
    Metad(CommitOptions),
    /// Attach volumes without using them, and report the CPU time and wake-ups that this costs
    Idle(IdleOptions),
    /// Serve an NVMe/TCP namespace for `ubs-bench target` until standard input is closed
    Serve(ServeOptions),
    /// Measure snapshots, checksums and startup of a single store, and write a report
    Store(StoreOptions),
    /// Compare backups on an S3 server with plain S3 requests, and write a report
    Bucket(BucketOptions),
    /// Measure metad with thousands of mock daemons, and write a report
    Scale(ScaleOptions),
    #[command(hide = true)]
    OpenStore(OpenOptions),
    #[command(hide = true, name = "crowd")]
    MockDaemons(MockDaemonOptions),
    /// Measure the data path and metad against their performance targets, and write a report
    Suite(SuiteOptions),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let done = init_logging(&cli.log).and_then(|()| run(cli.verb));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("ubs-bench: {reason:#}");
            ExitCode::from(1)
        }
    }
}

fn init_logging(filter: &str) -> Result<()> {
    let filter = tracing_subscriber::EnvFilter::try_new(filter)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false);
    builder.with_writer(std::io::stderr).init();
    Ok(())
}

fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Target { at, load } => {
            let iodepth = load.iodepth;
            let json = load.json;
            let outcome = load::run(load, |_| Ok(TargetEngine::new(at, iodepth)))?;
            print(&outcome, json, outcome::table)
        }
        Verb::Volume { at, load } => {
            let json = load.json;
            let outcome = load::run(load, |driver| VolumeEngine::new(&at, driver))?;
            print(&outcome, json, outcome::table)
        }
        Verb::Metad(options) => print(&commits::run(&options)?, options.json, commits::line),
        Verb::Idle(options) => print(&idle::run(&options)?, options.json, idle::table),
        Verb::Serve(options) => serve::run(options),
        Verb::Store(options) => suite::run_store(&options),
        Verb::Bucket(options) => suite::run_bucket(&options),
        Verb::Scale(options) => suite::run_scale(&options),
        Verb::OpenStore(options) => suite::open_store(&options),
        Verb::MockDaemons(options) => suite::run_mock_daemons(&options),
        Verb::Suite(options) => suite::run(&options),
    }
}

fn print<T: Serialize>(found: &T, json: bool, text: impl FnOnce(&T) -> String) -> Result<()> {
    if json {
        println!("{}", serde_json::to_string(found)?);
    } else {
        println!("{}", text(found));
    }
    Ok(())
}
