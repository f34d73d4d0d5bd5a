//! `ubs-rescue ls`: lists what is on a set of disks.

use crate::failure::Failure;
use rescue::Disks;
use std::path::PathBuf;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The disks or files of the stores.
    #[arg(value_name = "DISK", required = true)]
    disks: Vec<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    for disk in Disks::open(&args.disks)?.all() {
        for slice in disk.store.slices() {
            println!("{} {}", slice.spec.volume, disk.path.display());
        }
    }
    Ok(())
}
