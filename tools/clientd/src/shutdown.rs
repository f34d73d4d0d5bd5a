//! Implements `clientd --after-stop`, which makes the remaining block devices fail IO when the host is shutting down.
//!
//! After clientd stops, its devices hold their IO until clientd restarts, which never happens during a shutdown. Before
//! it powers off, systemd flushes the devices stacked on top of them, such as encrypted and logical volumes, and would
//! hang forever.

use crate::config::ClientdConfig;
use anyhow::{Context, Result};
use clientd_front_ends::Leftovers;
use daemon::identity::Identity;
use std::process::Command;

/// Fails the remaining devices if the host is shutting down.
pub(crate) fn after_stop(config: &ClientdConfig) -> Result<()> {
    if !is_shutting_down()? {
        return Ok(());
    }
    let host = Identity::load_or_create(&config.data_dir)?.uuid;
    let leftovers = Leftovers::open(&config.front_ends(), host)?;
    for volume in leftovers.volumes()? {
        if let Err(reason) = leftovers.fail(volume) {
            tracing::error!(%volume, why = reason, "cannot stop the device; it may block the shutdown");
        }
    }
    Ok(())
}

fn is_shutting_down() -> Result<bool> {
    // systemctl exits with a nonzero code during a shutdown, so only its output is checked.
    let output = Command::new("systemctl").arg("is-system-running").output();
    let output = output.context("cannot ask systemctl whether the host is shutting down")?;
    Ok(output.stdout.trim_ascii() == b"stopping")
}
