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
    #[command(after_help = crate::ls::NOTES)]
    Ls(crate::ls::Args),
    /// Copy a volume or snapshot from a set of disks into a raw image file.
    #[command(after_help = crate::export::NOTES)]
    Export(crate::export::Args),
    /// Describe the stores of this stopped server as JSON, for `metad --rebuild`.
    #[command(after_help = crate::inventory::NOTES)]
    Inventory(crate::inventory::Args),
}

pub(crate) fn run(verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Ls(args) => crate::ls::run(&args),
        Verb::Inventory(args) => crate::inventory::run(&args),
        Verb::Export(args) => crate::export::run(&args),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_reference_describes_the_commands() {
        interface::reference::check_program(Cli::command()).unwrap();
    }

    #[test]
    fn the_interface_keeps_verbs_and_options() {
        let current = interface::command_line(&Cli::command());
        interface::assert_compatible("ubs-rescue.txt", &current);
    }
}
