//! Enables and starts the systemd unit of a daemon that has joined.

use super::args::Args;
use crate::context::Globals;
use crate::failure::Failure;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// This directory exists if systemd manages the machine.
const SYSTEMD_DIR: &str = "/run/systemd/system";
/// The way to continue a command that is marked as unfinished.
pub(super) const REPEAT: &str = "repeat the ubsctl command";

/// The state in which `join` leaves a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// The operator has to start the daemon.
    NotManaged,
    Started,
    /// The daemon was not restarted, because only the operator knows when the cluster can spare it.
    WasRunning,
}

fn systemctl(arguments: &[&str]) -> std::io::Result<Output> {
    let mut command = Command::new("systemctl");
    command.args(arguments).stdin(Stdio::null()).output()
}

pub(super) fn is_active(program: &str) -> bool {
    Path::new(SYSTEMD_DIR).is_dir()
        && systemctl(&["is-active", "--quiet", program]).is_ok_and(|output| output.status.success())
}

/// The units use the files in the default locations, so nothing is started if the command names other ones. `next` tells
/// the operator how to continue after a failure.
pub(super) fn start(
    program: &str,
    next: &str,
    args: &Args,
    globals: &Globals,
) -> Result<Unit, Failure> {
    let is_standard = args.data_dir.is_none() && globals.has_default_config();
    if args.machine.no_start || !is_standard || !Path::new(SYSTEMD_DIR).is_dir() {
        return Ok(Unit::NotManaged);
    }
    let failed = |reason: &str| {
        Failure::error(format!(
            "`systemctl enable --now {program}` failed: {reason}; correct the cause (see \
             `journalctl -u {program}`), and {next}"
        ))
    };
    let was_running = is_active(program);
    let output =
        systemctl(&["enable", "--now", program]).map_err(|error| failed(&error.to_string()))?;
    match (output.status.success(), was_running) {
        (false, _) => Err(failed(String::from_utf8_lossy(&output.stderr).trim())),
        (true, true) => Ok(Unit::WasRunning),
        (true, false) => Ok(Unit::Started),
    }
}
