//! The command line of `ubs-verify`.

use clap::{Args, Parser, Subcommand, ValueEnum};
use std::path::PathBuf;
use ubs_verify::Handover;

#[derive(Debug, Parser)]
#[command(
    name = "ubs-verify",
    version,
    about = "Write stamped blocks, record them in a journal, and check the data that reads return \
         against it",
    after_help = "Exit codes: 0 all data is correct; 1 wrong data; 2 the command could not be run; 3 the \
         device reported IO errors, but no wrong data."
)]
pub(crate) struct Cli {
    /// Print the report in this format
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Write stamped blocks until a limit is reached or a signal arrives. Overwrites the device
    Write(Load),
    /// Read the whole device and check it against the journal
    Check(Check),
    /// Write and read concurrently, then check the whole device. Overwrites the device
    Run(Load),
    /// Compare a volume's replicas by reading their stores while storaged is stopped. Changes nothing
    Compare(Compare),
}

/// The options that `write`, `run` and `check` share.
#[derive(Clone, Debug, Args)]
pub(crate) struct TargetArgs {
    /// Test this block device, file or NBD export (`nbd+unix:///NAME?socket=PATH`)
    pub(crate) device: PathBuf,
    /// Keep the journal here: in a file that the tested failure cannot affect, or in a character device or pipe, which
    /// is only written
    #[arg(long, value_name = "FILE")]
    pub(crate) journal: PathBuf,
    /// Specify what happened to the device since the journal was last written
    #[arg(long, value_enum, default_value_t = HandoverArg::Continued)]
    pub(crate) since: HandoverArg,
    /// Keep this many requests in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) depth: u16,
    /// Stop after this many IO errors
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(crate) errors_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HandoverArg {
    /// The device stayed attached: all completed writes must be present
    Continued,
    /// The device was detached cleanly and attached again: all completed writes are durable
    Clean,
    /// There was a power cut, crash or forced detach: all flushed writes must be present
    Unclean,
}

impl From<HandoverArg> for Handover {
    fn from(arg: HandoverArg) -> Self {
        match arg {
            HandoverArg::Continued => Self::Continued,
            HandoverArg::Clean => Self::Clean,
            HandoverArg::Unclean => Self::Unclean,
        }
    }
}

/// The workload options of `write` and `run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Load {
    #[command(flatten)]
    pub(crate) on: TargetArgs,
    /// Stop after this many seconds; 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub(crate) seconds: u64,
    /// Stop after this many requests; 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub(crate) ops: u64,
    /// Issue at most this many requests per second; 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub(crate) rate: u32,
    /// Choose the addresses of requests with this access pattern
    #[arg(long, value_enum, default_value_t = AccessPattern::Random)]
    pub(crate) pattern: AccessPattern,
    /// Use only this many 4 KiB blocks at the start of the device; 0 means the whole device
    #[arg(long, default_value_t = 0, value_name = "BLOCKS")]
    pub(crate) blocks: u64,
    /// Choose random request sizes of up to this many blocks
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) io_blocks: u32,
    /// Flush after this many writes; 0 means never
    #[arg(long, default_value_t = 64)]
    pub(crate) flush_every: u64,
    /// Issue this percentage of writes with FUA, which makes them durable without a flush
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) fua_percent: u8,
    /// Replace this percentage of writes with discards
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) zero_percent: u8,
    /// Issue this percentage of requests as reads (`run` only)
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) read_percent: u8,
    /// Seed the request generator; the same seed produces the same requests
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Stamp every block with this snapshot generation. Use one more than the generation of the volume's newest
    /// snapshot in `ubsctl snapshot show`
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) generation: u32,
    /// Assume that the device contains only zeroes when starting a new journal
    #[arg(long)]
    pub(crate) fresh: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum AccessPattern {
    /// Random addresses
    Random,
    /// Consecutive addresses, wrapping around at the end
    Sequential,
    /// Random addresses, with 90 % of requests in the first 5 % of the blocks
    Hot,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Check {
    #[command(flatten)]
    pub(crate) on: TargetArgs,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Compare {
    /// Compare the volume with this UUID, as shown by `ubsctl volume show`
    #[arg(long, value_name = "UUID")]
    pub(crate) volume: uuid::Uuid,
    /// Read the replicas from these stores: devices or files that no storaged has open
    #[arg(required = true, num_args = 2..)]
    pub(crate) stores: Vec<PathBuf>,
}
