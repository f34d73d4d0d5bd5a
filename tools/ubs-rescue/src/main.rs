//! ubs-rescue reads volumes from the disks of stopped storage servers. It needs neither metad nor storaged.

mod cli;
mod failure;
mod ls;

use clap::Parser as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    match cli::run(cli::Cli::parse().verb) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("ubs-rescue: {failure}");
            ExitCode::from(failure.exit_code())
        }
    }
}
