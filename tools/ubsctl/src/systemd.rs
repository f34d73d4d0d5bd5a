//! Asks systemd about units, and starts them.

use crate::programs::Program;
use operations::Failure;
use std::path::Path;

/// This directory exists if systemd manages the machine.
const RUNTIME_DIR: &str = "/run/systemd/system";
pub(crate) const API: &str = "ubs-api";
pub(crate) const SCHEDULER: &str = "ubs-backups";

pub(crate) fn is_running() -> bool {
    Path::new(RUNTIME_DIR).is_dir()
}

pub(crate) fn is_active(unit: &str) -> bool {
    is_running() && Program::new("systemctl", &["is-active", "--quiet", unit]).succeeds()
}

pub(crate) fn reload() -> Result<(), Failure> {
    systemctl(&["daemon-reload"])
}

/// Returns the values of a property of these units, separated by white space.
pub(crate) fn property(name: &str, units: &[&str]) -> Result<String, Failure> {
    let options = ["show", "--value", "--property", name, "--"];
    Program::new("systemctl", &[&options, units].concat()).run()
}

pub(crate) fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    Program::new("systemctl", arguments).run().map(drop)
}
