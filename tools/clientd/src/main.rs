//! clientd serves volumes as `/dev/ublkbN`, as `/dev/nbdN` or as NBD exports. It has one or more reactor threads for
//! the data path and one control thread.

mod app;
mod channels;
mod config;
mod control;
mod earlier_installation;
mod metad_calls;
mod metrics;
mod reactors;
mod security;
mod shutdown;

use crate::channels::{ControlReceiver, Reactors, TO_CONTROL_MAX};
use crate::config::ClientdConfig;
use crate::control::Control;
use crate::reactors::ReactorSetup;
use crate::shutdown::HostPhase;
use anyhow::{Context, Result};
use clap::Parser as _;
use clientd_front_ends::{DeviceNumbers, SharedState};
use control_api::identity_file::IdentityFile;
use daemon::dir_lock::DirLock;
use daemon::identity::Identity;
use daemon::{Cli, service};
use host::FrontEndPolicy;
use reactor_tls::Credentials;
use std::cell::Cell;
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use trust::{Name, Role};
use uuid::Uuid;

pub(crate) fn host_nqn(host: Uuid) -> String {
    format!("{}{host}", control_state::CLIENTD_NQN_PREFIX)
}

/// Serve ublkstor volumes on this host as block devices or NBD exports
#[derive(clap::Parser)]
#[command(name = "clientd", version)]
struct Args {
    #[command(flatten)]
    common: Cli,
    /// If the host is shutting down, make the remaining block devices return IO errors so that they cannot block the
    /// shutdown, then exit. The systemd unit runs this after clientd has stopped
    #[arg(long)]
    after_stop: bool,
    /// Make the remaining block devices return IO errors, then exit. clientd passes this to itself at a shutdown
    #[arg(long, hide = true)]
    fail_devices: bool,
}

fn main() -> ExitCode {
    service::abort_on_panic();
    let Args {
        common: cli,
        after_stop,
        fail_devices,
    } = Args::parse();
    let config: ClientdConfig = match daemon::config::load_or_exit(&cli) {
        Ok(config) => config,
        Err(code) => return code,
    };
    match service::init_logging(&cli.log)
        .map_err(anyhow::Error::msg)
        .and_then(|()| match (after_stop, fail_devices) {
            (true, _) => shutdown::after_stop(&config),
            (false, true) => shutdown::fail_devices(&config),
            (false, false) => serve(config),
        }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clientd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Starts the reactors and the control thread. The devices outlive the process, and the next clientd takes them over.
fn serve(config: ClientdConfig) -> Result<()> {
    let runtime_dir = &config.runtime_dir;
    let _own = [
        DirLock::acquire(&config.data_dir)?,
        DirLock::acquire(runtime_dir).context("runtime_dir")?,
    ];
    daemon::open_files::raise_limit();
    let policy = prepare_front_ends(&config)?;
    let identity = Identity::load_or_create(&config.data_dir)?;
    let name = Name {
        role: Role::Client,
        uuid: identity.uuid,
    };
    let certificate = IdentityFile::of_daemon(&config.data_dir, name)?;
    let numbers = DeviceNumbers::load(&config.data_dir)?;
    let (front_ends, listeners) =
        SharedState::open(config.front_ends(), identity.uuid, policy, numbers.clone())?;
    let (to_control, from_reactors) = mpsc::channel(TO_CONTROL_MAX);
    let credentials = Credentials::new();
    let setup = ReactorSetup {
        credentials: credentials.clone(),
        encryption_workers: reactors::start_encryption_workers(&config)?,
        config: config.clone(),
        host: identity.uuid,
        front_ends: front_ends.clone(),
        to_control,
    };
    let (first_reactor, mailboxes) = setup.start(listeners)?;
    let reactors = Reactors::new(mailboxes, front_ends, credentials);
    let control = thread::Builder::new()
        .name("control".to_owned())
        .spawn(move || {
            let ended = run_control(
                config,
                identity,
                certificate,
                numbers,
                reactors,
                from_reactors,
            );
            // The process exits without closing its sessions and devices, so that the next clientd can take the
            // devices over.
            match ended {
                Ok(()) => std::process::exit(0),
                Err(error) => {
                    eprintln!("clientd: {error:#}");
                    std::process::exit(1)
                }
            }
        })?;
    first_reactor.run();
    control
        .join()
        .map_err(|_| anyhow::anyhow!("the control thread panicked"))
}

/// Prepares the process for the block devices that the configuration allows, and returns what it can serve.
fn prepare_front_ends(config: &ClientdConfig) -> Result<FrontEndPolicy> {
    let mut policy = FrontEndPolicy {
        ublk_refusal: config.ublk_refusal(),
        nbd_devices: config.nbd.devices,
        missing_privileges: None,
    };
    match (policy.nbd_devices, policy.ublk_refusal) {
        (true, _) => {
            if let Err(error) = protect_process(config) {
                let reason = format!("block devices need privileges that clientd lacks: {error}");
                tracing::warn!("serving only NBD exports: {reason}");
                policy.missing_privileges = Some(reason);
            }
        }
        (false, Some(reason)) => tracing::info!("serving only NBD: {reason}"),
        (false, None) => protect_process(config)
            .context("ublk needs privileges (to serve NBD only, set ublk.enabled = false)")?,
    }
    Ok(policy)
}

/// Applies the protections that a process serving block devices needs. It must run before the first thread starts,
/// because threads inherit the settings.
fn protect_process(config: &ClientdConfig) -> Result<()> {
    let (notify_socket, nbd_socket) = (service::notify_socket(), config.nbd_socket());
    let mut needed: Vec<&Path> = vec![&config.data_dir, &config.runtime_dir];
    needed.extend(notify_socket.as_deref());
    needed.extend(nbd_socket.parent());
    Ok(ublk::protect_process(&needed)?)
}

/// Runs the control thread, which talks to metad, serves metrics and handles signals.
fn run_control(
    config: ClientdConfig,
    identity: Identity,
    certificate: IdentityFile,
    numbers: DeviceNumbers,
    reactors: Reactors,
    from_reactors: ControlReceiver,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        let metrics_listen = config.metrics_listen;
        let control = Control::new(
            config.clone(),
            identity,
            certificate,
            numbers,
            reactors.clone(),
            from_reactors,
        )?;
        let readiness = control.readiness();
        let probes = async |path: &str| {
            daemon::probes::answer(path, async || readiness.borrow().evaluate()).await
        };
        let scraped = async {
            match metrics_listen {
                Some(listen) => {
                    daemon::metrics::serve_with_pages(listen, || reactors.scrape(), probes)
                        .await
                        .with_context(|| format!("cannot serve /metrics on {listen}"))
                }
                None => std::future::pending().await,
            }
        };
        let (stop, stop_requested) = oneshot::channel();
        let phase = Cell::new(HostPhase::Running);
        let ended = tokio::select! {
            ended = control.run(stop_requested) => ended,
            ended = scraped => ended,
            ended = handle_signals(&config, &phase, stop) => ended,
        };
        if phase.get() == HostPhase::Running {
            return ended;
        }
        if let Err(error) = ended {
            tracing::error!("{error:#}");
        }
        Err(shutdown::exec_fail_devices())
    })
}

/// Requests a planned stop at the first signal. Returns when the process must exit without waiting for that stop.
async fn handle_signals(
    config: &ClientdConfig,
    phase: &Cell<HostPhase>,
    stop: oneshot::Sender<()>,
) -> Result<()> {
    let signal = service::stop_requested().await?;
    phase.set(shutdown::query_host(config).await);
    let limit = if phase.get() == HostPhase::Running {
        tracing::info!(signal, "leaving the devices to the next clientd");
        // The control loop applies the timeout itself, unless it is blocked on the full mailbox of a reactor.
        Duration::from_millis(host::STOP_TIMEOUT_MS) + Duration::from_secs(1)
    } else {
        tracing::info!(signal, phase = ?phase.get(), "the host is shutting down, so the devices will stop");
        shutdown::let_users_finish(config, phase.get()).await;
        shutdown::STOP_TIMEOUT
    };
    service::notify_stopping();
    stop.send(())
        .map_err(|()| anyhow::anyhow!("the control loop has ended"))?;
    match tokio::time::timeout(limit, service::stop_requested()).await {
        Ok(signal) => tracing::warn!(signal = signal?, "second signal; exiting at once"),
        Err(_) => tracing::warn!(
            "the stop timed out, because a reactor or a storage server does not respond"
        ),
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use clap::CommandFactory as _;

    #[test]
    fn the_reference_describes_the_options() {
        interface::reference::check_daemon_options(super::Args::command(), super::Cli::command())
            .unwrap();
    }
}
