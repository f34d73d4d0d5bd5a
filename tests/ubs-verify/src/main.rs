//! `ubs-verify`: writes stamped blocks, records them in a journal, and checks what reads return against it.

mod device;
mod engine;
mod journal_file;
mod nbd;
mod options;
mod pattern;
mod replicas;
mod report;

use anyhow::{Context, Result, bail};
use clap::Parser;
use device::Device;
use engine::Limits;
use journal_file::{JournalFile, JournalOptions};
use options::{AccessPattern, Check, Cli, Load, Output, TargetArgs, Verb};
use pattern::{Mix, Pattern};
use report::Report;
use shardmap::units::Generation;
use signal_hook::consts::{SIGINT, SIGTERM};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The number of blocks per read request during a check.
const CHECK_BLOCKS: u32 = 32;

fn main() -> ExitCode {
    let cli = Cli::parse();
    run(cli).unwrap_or_else(|reason| {
        eprintln!("ubs-verify: {reason:#}");
        ExitCode::from(2)
    })
}

fn run(cli: Cli) -> Result<ExitCode> {
    match cli.verb {
        Verb::Write(load) => write(&load, false, cli.output),
        Verb::Run(load) => write(&load, true, cli.output),
        Verb::Check(check) => self::check(&check, cli.output),
        Verb::Compare(compare) => replicas::compare(&compare, cli.output),
    }
}

/// Returns a flag that SIGINT and SIGTERM set. Only a workload may end this way: an interrupted check has not read
/// every block, so it must not exit with 0.
fn stop_on_signal() -> Result<Arc<AtomicBool>> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop)).context("cannot catch signals")?;
    }
    Ok(stop)
}

/// Runs a write workload. With `read`, it also mixes in reads, and checks the whole device at the end.
fn write(load: &Load, read: bool, output: Output) -> Result<ExitCode> {
    let stop = stop_on_signal()?;
    let device = Device::open(&load.on.device, true, load.on.depth)?;
    let size_blocks = match load.blocks {
        0 => device.size_blocks,
        some if some <= device.size_blocks => some,
        some => bail!(
            "--blocks {some}: {} has only {} blocks",
            load.on.device.display(),
            device.size_blocks
        ),
    };
    if size_blocks == 0 {
        bail!(
            "{} is smaller than one block of 4 KiB",
            load.on.device.display()
        );
    }
    let how = journal_options(&load.on, &device, load.fresh);
    let journal_file = JournalFile::open(&load.on.journal, how, false)?;
    let mix = Mix {
        read_percent: if read { load.read_percent } else { 0 },
        zero_percent: load.zero_percent,
        fua_percent: load.fua_percent,
        flush_every: load.flush_every,
    };
    let pattern = Pattern::new(load.pattern, mix, size_blocks, load.io_blocks, load.seed);
    let some = |n: u64| (n > 0).then_some(n);
    let limits = Limits {
        depth: load.on.depth,
        generation: Generation(load.generation),
        io_blocks: load.io_blocks,
        ops_max: some(load.ops),
        duration_max: some(load.seconds).map(Duration::from_secs),
        interval: Duration::from_secs(1)
            .checked_div(load.rate)
            .unwrap_or_default(),
        errors_max: load.on.errors_max,
        stop_at_wrong: true,
    };
    let fencing_violations = journal_file.fencing_violations.clone();
    let (journal_file, mut report) = engine::work(&device, journal_file, pattern, limits, &stop)?;
    report.fencing_violations = fencing_violations;
    report.show(output);
    if !read || report.wrong_blocks() > 0 || report.io_errors > 0 {
        return Ok(report.exit_code());
    }
    let report = read_all(&device, journal_file, &load.on)?;
    report.show(output);
    Ok(report.exit_code())
}

fn check(check: &Check, output: Output) -> Result<ExitCode> {
    let device = Device::open(&check.on.device, false, check.on.depth)?;
    let how = journal_options(&check.on, &device, false);
    let journal_file = JournalFile::open(&check.on.journal, how, true)?;
    let fencing_violations = journal_file.fencing_violations.clone();
    let mut report = read_all(&device, journal_file, &check.on)?;
    report.fencing_violations = fencing_violations;
    report.show(output);
    Ok(report.exit_code())
}

fn journal_options(on: &TargetArgs, device: &Device, fresh: bool) -> JournalOptions {
    JournalOptions {
        size_blocks: device.size_blocks,
        fresh,
        handover: on.since.into(),
    }
}

/// Reads and checks every block that the journal covers.
fn read_all(device: &Device, journal_file: JournalFile, on: &TargetArgs) -> Result<Report> {
    let mix = Mix {
        read_percent: 100,
        zero_percent: 0,
        fua_percent: 0,
        flush_every: 0,
    };
    let size_blocks = journal_file.journal.history().volume_info().size_blocks;
    let pattern = Pattern::new(AccessPattern::Sequential, mix, size_blocks, CHECK_BLOCKS, 0);
    let limits = Limits {
        depth: on.depth,
        generation: Generation(0), // nothing is written
        io_blocks: CHECK_BLOCKS,
        ops_max: Some(size_blocks.div_ceil(CHECK_BLOCKS.into())),
        duration_max: None,
        interval: Duration::ZERO,
        errors_max: on.errors_max,
        stop_at_wrong: false,
    };
    let (_, report) = engine::work(device, journal_file, pattern, limits, &Arc::default())?;
    Ok(report)
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_interface_keeps_verbs_and_options() {
        let there = interface::command_line(&Cli::command());
        interface::assert_compatible("ubs-verify.txt", &there);
    }
}
