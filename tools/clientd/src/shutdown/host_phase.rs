//! Asks the host's systemd whether the host is shutting down. From a container, this needs the host's PID namespace.

use anyhow::{Context, Result, ensure};
use std::process::{Command, Output};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostPhase {
    /// The host is not shutting down, or has no systemd.
    Running,
    /// logind has announced a shutdown, and delays it while kubelet stops the pods.
    Announced,
    /// systemd is stopping its units, or the processes that have outlived them.
    Stopping,
}

impl HostPhase {
    pub(super) fn query() -> Result<Self> {
        let init = std::fs::read_to_string("/proc/1/comm").context("cannot read /proc/1/comm")?;
        Ok(match init.trim_end() {
            // systemd-shutdown replaces systemd once all units have stopped. The kernel truncates the name.
            "systemd-shutdow" => Self::Stopping,
            "systemd" if is_stopping(on_host("systemctl"))? => Self::Stopping,
            "systemd" if is_announced()? => Self::Announced,
            _ => Self::Running,
        })
    }
}

pub(super) fn is_stopping(mut systemctl: Command) -> Result<bool> {
    // systemctl exits with a nonzero code during a shutdown, so only its output is checked.
    let state = answer_of(systemctl.arg("is-system-running"));
    Ok(state.context("cannot ask systemctl whether the host is shutting down")? == "stopping")
}

fn is_announced() -> Result<bool> {
    let mut busctl = on_host("busctl");
    busctl.args([
        "get-property",
        "org.freedesktop.login1",
        "/org/freedesktop/login1",
        "org.freedesktop.login1.Manager",
        "PreparingForShutdown",
    ]);
    Ok(answer_of(&mut busctl).context("cannot ask logind")? == "b true")
}

/// Runs the host's own program, which finds the host's sockets and matches its systemd.
fn on_host(program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target=1", "--mount", program]);
    command
}

/// Returns what a command prints, which must not be empty.
fn answer_of(command: &mut Command) -> Result<String> {
    let mut output = command.output()?;
    // When systemd stops a scope, it also signals the processes that appear in it meanwhile.
    if output.status.code().is_none() {
        output = command.output()?;
    }
    let Output {
        status,
        stdout,
        stderr,
    } = output;
    let error = String::from_utf8_lossy(stderr.trim_ascii());
    ensure!(
        !stdout.is_empty(),
        "{command:?} ended with {status}: {error}"
    );
    Ok(String::from_utf8_lossy(stdout.trim_ascii()).into_owned())
}
