//! clientd serves volumes as `/dev/ublkbN` or as NBD exports. It has one reactor thread for the data path and one
//! control thread.

mod app;
mod channels;
mod config;
mod control;
mod device_numbers;
mod front_ends;
mod leftover_devices;
mod metrics;
mod nbd_front_end;
mod shutdown;
mod takeover_state;
mod ublk_front_end;
mod udev;

use crate::app::{CONTROL_TOKEN, Clientd, OWNER_INITIATOR, OWNER_NBD, OWNER_UBLK, OWNER_VOLUMES};
use crate::channels::{ControlReceiver, ControlSender, TO_CONTROL_MAX, TO_REACTOR_MAX, ToReactor};
use crate::config::ClientdConfig;
use crate::control::Control;
use crate::device_numbers::DeviceNumbers;
use crate::front_ends::FrontEnds;
use crate::nbd_front_end::NbdFrontEnd;
use crate::takeover_state::TakeoverStore;
use crate::ublk_front_end::UblkFrontEnd;
use crate::udev::Udev;
use anyhow::{Context, Result};
use clap::Parser as _;
use daemon::dir_lock::DirLock;
use daemon::identity::Identity;
use daemon::{Cli, service};
use host::AttachedVolumes;
use nvmf::initiator::Config as InitiatorConfig;
use reactor::{Driver, Mailbox, UringConfig, UringDriver};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;
use volume::VolumesConfig;

/// The reactor's ops in addition to those for device requests. Each server needs a few on two connections, and a
/// cluster has up to 1024 servers.
const OTHER_OPS_MAX: u32 = 8 * 1024;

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
}

fn main() -> ExitCode {
    service::abort_on_panic();
    let Args {
        common: cli,
        after_stop,
    } = Args::parse();
    let config: ClientdConfig = match daemon::config::load_or_exit(&cli) {
        Ok(config) => config,
        Err(code) => return code,
    };
    match service::init_logging(&cli.log)
        .map_err(anyhow::Error::msg)
        .and_then(|()| match after_stop {
            true => shutdown::after_stop(&config),
            false => serve(config),
        }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clientd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Starts both threads. The devices outlive the process, and the next clientd takes them over.
fn serve(config: ClientdConfig) -> Result<()> {
    let runtime_dir = &config.runtime_dir;
    let _own = [
        DirLock::acquire(&config.data_dir)?,
        DirLock::acquire(runtime_dir).context("runtime_dir")?,
    ];
    if config.ublk.enabled {
        protect_process(&config)?;
    }
    let identity = Identity::load_or_create(&config.data_dir)?;
    let ring = UringConfig {
        ops_max: ublk_front_end::REQUESTS_MAX + nbd::limits::OPS_MAX + OTHER_OPS_MAX,
        spin_us: config.spin_us,
        arena: config.arena.to_reactor(),
        ..UringConfig::default()
    };
    let mut driver = UringDriver::new(ring)?;
    tracing::info!("{}", driver.features());
    let bell = driver.doorbell(CONTROL_TOKEN)?;
    let to_reactor = Arc::new(Mailbox::new(TO_REACTOR_MAX, bell));
    let (to_control, from_reactor) = mpsc::channel(TO_CONTROL_MAX);

    let (seed, _) = identity.uuid.as_u64_pair();
    let volumes = VolumesConfig {
        owner: OWNER_VOLUMES,
        initiator: initiator(&config, identity.uuid),
        seed,
    };
    let numbers = DeviceNumbers::load(&config.data_dir)?;
    let udev = Udev::new(&config.runtime_dir);
    let takeover = TakeoverStore::new(&config.runtime_dir);
    let settings = config.ublk.clone();
    let disks = UblkFrontEnd::new(
        OWNER_UBLK,
        identity.uuid,
        settings,
        numbers.clone(),
        udev,
        takeover,
    );
    let exports = NbdFrontEnd::new(&mut driver, OWNER_NBD, &config)?;
    let front_ends = FrontEnds::new(disks, exports, config.ublk.enabled);
    let attached = AttachedVolumes::new(volumes, config.volume.options(), front_ends);
    let control = ControlSender::new(to_control);
    let mut app = Clientd::new(Arc::clone(&to_reactor), control, attached);
    let control = thread::Builder::new()
        .name("control".to_owned())
        .spawn(move || {
            let ended = run_control(config, identity, numbers, to_reactor, from_reactor);
            // The process exits without draining its sessions and devices, so that the next clientd can take the
            // devices over.
            match ended {
                Ok(()) => std::process::exit(0),
                Err(error) => {
                    eprintln!("clientd: {error:#}");
                    std::process::exit(1)
                }
            }
        })?;
    driver.run(&mut app);
    drop(app);
    control
        .join()
        .map_err(|_| anyhow::anyhow!("the control thread panicked"))
}

/// Applies the protections that a process serving ublk devices needs. It must run before the first thread starts,
/// because threads inherit the settings.
fn protect_process(config: &ClientdConfig) -> Result<()> {
    let (notify_socket, nbd_socket) = (service::notify_socket(), config.nbd_socket());
    let mut needed: Vec<&Path> = vec![&config.data_dir, &config.runtime_dir];
    needed.extend(notify_socket.as_deref());
    needed.extend(nbd_socket.parent());
    let protected = ublk::protect_process(&needed);
    protected.context("ublk needs privileges (to serve NBD only, set ublk.enabled = false)")
}

fn initiator(config: &ClientdConfig, host: Uuid) -> InitiatorConfig {
    let mut initiator = InitiatorConfig::new(OWNER_INITIATOR, host_nqn(host), *host.as_bytes());
    initiator.kato_ms = config.paths.keep_alive_ms;
    initiator.header_digest = config.paths.header_digest;
    initiator.data_digest = config.paths.data_digest;
    initiator.command_deadline_ms = config.paths.command_deadline_ms;
    initiator
}

/// Runs the control thread, which talks to metad, serves metrics and handles signals.
fn run_control(
    config: ClientdConfig,
    identity: Identity,
    numbers: DeviceNumbers,
    to_reactor: Arc<Mailbox<ToReactor>>,
    from_reactor: ControlReceiver,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        let metrics_listen = config.metrics_listen;
        let control = Control::new(
            config,
            identity,
            numbers,
            Arc::clone(&to_reactor),
            from_reactor,
        )?;
        let scraped = async {
            match metrics_listen {
                Some(listen) => daemon::metrics::serve(listen, || scrape(&to_reactor))
                    .await
                    .with_context(|| format!("cannot serve /metrics on {listen}")),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            ended = control.run() => ended,
            ended = scraped => ended,
            signal = service::stop_requested() => {
                tracing::info!(signal = signal?, "leaving the devices to the next clientd");
                service::notify_stopping();
                Ok(())
            }
        }
    })
}

async fn scrape(to_reactor: &Mailbox<ToReactor>) -> prometheus_client::registry::Registry {
    let (answer, answered) = oneshot::channel();
    channels::send(to_reactor, ToReactor::Metrics(answer)).await;
    answered.await.unwrap_or_default()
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
