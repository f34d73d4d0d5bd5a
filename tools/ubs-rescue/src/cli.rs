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
    /// Show a volume, a snapshot or a backup as a read-only block device.
    #[command(after_help = crate::map::NOTES)]
    Map(crate::map::Args),
    /// Put a block device over a store's disk, to measure its latency or to inject faults.
    #[command(after_help = crate::store_device::NOTES)]
    StoreDevice(crate::store_device::Args),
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
        Verb::Map(args) => crate::map::run(&args),
        Verb::StoreDevice(args) => crate::store_device::run(&args),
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
    fn the_options_of_devices_must_fit_together() {
        for (line, is_valid) in [
            ("map v --from a b --accept-stale --sector-size 512", true),
            ("map v@1 --bucket site --timeout 5", true),
            ("map v", false),
            ("map v --from a --accept-lost-write", true),
            ("map v --bucket site --accept-lost-write", false),
            ("map v --from a --bucket site", false),
            ("map v --from a --timeout 5", false),
            ("map v --bucket site --partial", false),
            ("map v --bucket site --sector-size 512", false),
            (
                "store-device a --delay 5 --fail 1 --only reads,flushes --faults-off",
                true,
            ),
            ("store-device a --only reads", false),
            ("store-device a --faults-off", false),
            ("store-device a --fail 101", false),
        ] {
            let words = ["ubs-rescue"].into_iter().chain(line.split(' '));
            let parsed = Cli::command().try_get_matches_from(words);
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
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
