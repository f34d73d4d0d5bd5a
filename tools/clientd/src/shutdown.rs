//! The cleanup after clientd has stopped for a shutdown of the host (`--after-stop`).
//!
//! The devices wait for the next clientd, which will never start. Before it powers off, systemd flushes the devices
//! stacked on top of them, such as encrypted and logical volumes, and would hang forever.

use crate::config::ClientdConfig;
use crate::disks::mark_of;
use crate::left_behind;
use crate::survival::Survival;
use anyhow::{Context, Result};
use daemon::identity::Identity;
use std::process::Command;

/// Fails the remaining devices if the host is shutting down.
pub(crate) fn after_stop(config: &ClientdConfig) -> Result<()> {
    if !host_stops()? {
        return Ok(());
    }
    let host = Identity::load_or_create(&config.data_dir)?.uuid;
    for volume in Survival::new(&config.runtime_dir).volumes()? {
        if let Err(why) = left_behind::fail(mark_of(host, volume)) {
            tracing::error!(%volume, why = why, "cannot stop the device; it may block the shutdown");
        }
    }
    Ok(())
}

fn host_stops() -> Result<bool> {
    // systemctl exits with a nonzero code during a shutdown, so only its output is checked.
    let said = Command::new("systemctl").arg("is-system-running").output();
    let said = said.context("cannot ask systemctl whether the host is shutting down")?;
    Ok(said.stdout.trim_ascii() == b"stopping")
}
