//! The command line. Each verb has its own module, with its `Args` and its `run`.

use crate::failure::{EXIT_CODES, Failure};

/// Read volumes from the disks of a ublkstor cluster, without metad and storaged.
#[derive(clap::Parser)]
#[command(name = "ubs-rescue", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

#[derive(clap::Subcommand)]
pub(crate) enum Verb {
    /// List the volumes and snapshots on a set of disks.
    Ls(crate::ls::Args),
}

pub(crate) fn run(verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Ls(args) => crate::ls::run(&args),
    }
}
