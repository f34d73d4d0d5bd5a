//! Makes the remaining block devices fail IO when the host is shutting down.
//!
//! After clientd stops, its devices hold their IO until clientd restarts, which never happens during a shutdown. Before
//! it powers off, systemd unmounts file systems and flushes the devices stacked on top of them, such as encrypted and
//! logical volumes, and would hang forever.
//!
//! The systemd unit stops after the file systems are unmounted, and then runs [`after_stop`]. A pod has neither that
//! order nor a command that runs after it. There clientd asks the host at the stop signal whether it is shutting down,
//! lets the users of its devices finish, and ends with [`exec_fail_devices`].

mod host_phase;

use crate::config::ClientdConfig;
use anyhow::{Context, Result, ensure};
use clientd_front_ends::Leftovers;
use daemon::identity::Identity;
use daemon::service;
pub(crate) use host_phase::HostPhase;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
// The next three together stay below the 30 s after which a pod is killed. The last two stay below the 10 s that
// kubelet's graceful shutdown usually leaves to critical pods.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(15);
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces the timeout of a planned stop, because the storage servers may be unreachable by now.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fails the remaining devices if the host is shutting down.
pub(crate) fn after_stop(config: &ClientdConfig) -> Result<()> {
    match host_phase::is_stopping(Command::new("systemctl"))? {
        true => fail_devices(config),
        false => Ok(()),
    }
}

pub(crate) fn fail_devices(config: &ClientdConfig) -> Result<()> {
    let leftovers = open_leftovers(config)?;
    for volume in leftovers.volumes()? {
        if let Err(reason) = leftovers.fail(volume) {
            tracing::error!(%volume, why = reason, "cannot stop the device; it may block the shutdown");
        }
    }
    Ok(())
}

/// Replaces this process with one that runs [`fail_devices`], and returns only if that is impossible.
///
/// The drivers wait for the requests that the reactors hold, so those must be gone first. A child would be killed with
/// the container when this process exits.
pub(crate) fn exec_fail_devices() -> anyhow::Error {
    let error = Command::new("/proc/self/exe")
        .arg0("clientd")
        .args(std::env::args_os().skip(1))
        .arg("--fail-devices")
        .exec();
    anyhow::Error::new(error).context("cannot stop the devices; they may block the shutdown")
}

/// Returns the phase of the host, or `Running` if this process has nothing to do at a shutdown.
pub(crate) async fn query_host(config: &ClientdConfig) -> HostPhase {
    let is_systemd_unit = service::notify_socket().is_some();
    let serves_devices = config.ublk_refusal().is_none() || config.nbd.devices;
    if is_systemd_unit || !serves_devices {
        return HostPhase::Running;
    }
    // In case of doubt, IO must wait for the next clientd instead of failing.
    run_within(QUERY_TIMEOUT, HostPhase::query)
        .await
        .unwrap_or_else(|error| {
            tracing::warn!("cannot ask the host whether it is shutting down: {error:#}");
            HostPhase::Running
        })
}

/// Gives applications and file systems time to write their data, while the devices are still served.
pub(crate) async fn let_users_finish(config: &ClientdConfig, phase: HostPhase) {
    // kubelet stops clientd after the applications, and systemd unmounts nothing until kubelet has finished.
    if phase != HostPhase::Announced {
        let config = config.clone();
        if let Err(error) = run_within(UNMOUNT_TIMEOUT, move || wait_until_unused(&config)).await {
            tracing::info!("stopped waiting for the users of the devices: {error:#}");
        }
    }
    if let Err(error) = run_within(SYNC_TIMEOUT, sync).await {
        tracing::warn!("cannot sync the file systems, so unsynced writes may be lost: {error:#}");
    }
}

fn wait_until_unused(config: &ClientdConfig) -> Result<()> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    let leftovers = open_leftovers(config)?;
    for volume in leftovers.volumes()? {
        while leftovers.is_in_use(volume) {
            ensure!(Instant::now() < deadline, "volume {volume} is still in use");
            thread::sleep(UNMOUNT_POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Runs as a child, because a thread that waits for one of these devices could not be ended by an exec.
fn sync() -> Result<()> {
    let status = Command::new("sync").status().context("cannot run sync")?;
    ensure!(status.success(), "sync ended with {status}");
    Ok(())
}

fn open_leftovers(config: &ClientdConfig) -> Result<Leftovers> {
    let host = Identity::load_or_create(&config.data_dir)?.uuid;
    Ok(Leftovers::open(&config.front_ends(), host)?)
}

/// Runs blocking work on a thread that is abandoned after `limit`. The runtime would wait for one of its own threads.
async fn run_within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new()
        .name("shutdown".to_owned())
        .spawn(move || sender.send(work()).is_ok())?;
    tokio::time::timeout(limit, receiver)
        .await
        .with_context(|| format!("timed out after {} s", limit.as_secs()))??
}
