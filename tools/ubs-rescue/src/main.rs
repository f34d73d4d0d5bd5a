//! ubs-rescue reads volumes from the disks of stopped storage servers. It needs neither metad nor storaged.

mod bucket_source;
mod cli;
mod export;
mod failure;
mod inventory;
mod ls;
mod map;
mod output;
mod store_device;
mod threads;
mod ublk_device;
mod ublk_queue;
mod volume_source;

use clap::Parser as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    match cli::run(cli::Cli::parse().verb) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::eprint(&format!("ubs-rescue: {failure}\n"));
            ExitCode::from(failure.exit_code())
        }
    }
}
