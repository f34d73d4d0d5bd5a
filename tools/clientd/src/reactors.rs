//! Starts the reactors of clientd. Each has its own thread, driver, arena, front ends and connections to the storage
//! servers. The first runs on the main thread and accepts the NBD connections.
//!
//! The reactors share only what must be unique on the host: device numbers, the limit on the requests of devices, and
//! the names and records of NBD exports. No IO request takes a lock on those. They also share the threads that encrypt
//! large writes.
//!
//! A panic on any reactor aborts the process, and the next clientd takes over the devices of all reactors.

use crate::app::{CONTROL_TOKEN, Clientd, OWNER_INITIATOR, OWNER_VOLUMES};
use crate::channels::{ControlSender, TO_REACTOR_MAX, ToReactor};
use crate::config::ClientdConfig;
use anyhow::{Context as _, Result};
use clientd_front_ends::{FrontEnds, Listeners, SharedState};
use host::{AttachedVolumes, Notice};
use nvmf::initiator::Config as InitiatorConfig;
use reactor::offload::Workers;
use reactor::{AnyDriver, Driver, Mailbox, UringConfig};
use reactor_tls::{Credentials, Secured};
use std::num::NonZeroUsize;
use std::thread;
use tokio::sync::mpsc;
use uuid::Uuid;
use volume::VolumesConfig;

/// A reactor's ops in addition to those for device requests. Each server needs a few on two connections, and a cluster
/// has up to 1024 servers.
const OTHER_OPS_MAX: u32 = 8 * 1024;
/// A reactor's sockets and files in addition to a device and an NBD connection for each volume.
const OTHER_HANDLES_MAX: u32 = 4096;

/// The settings and the shared state from which each reactor is built.
#[derive(Clone)]
pub(crate) struct ReactorSetup {
    pub(crate) config: ClientdConfig,
    pub(crate) host: Uuid,
    pub(crate) credentials: Credentials,
    pub(crate) encryption_workers: Option<Workers>,
    pub(crate) front_ends: SharedState,
    pub(crate) to_control: mpsc::Sender<Notice>,
}

/// Starts the threads that encrypt large writes, unless the reactors are to do that.
pub(crate) fn start_encryption_workers(config: &ClientdConfig) -> Result<Option<Workers>> {
    let start = |count| {
        Workers::start("encryption", count).with_context(|| {
            format!("cannot start {count} threads; lower encryption_threads in clientd.toml")
        })
    };
    let count = config.encryption_threads.and_then(NonZeroUsize::new);
    count.map(start).transpose()
}

/// A reactor that is ready to run on the thread that built it.
pub(crate) struct Reactor {
    // Declared first, so that its buffers are dropped before the driver.
    app: Secured<Clientd>,
    driver: AnyDriver,
    mailbox: Mailbox<ToReactor>,
}

impl Reactor {
    pub(crate) fn run(mut self) {
        self.driver.run(&mut self.app);
    }
}

impl ReactorSetup {
    /// Builds the first reactor on this thread, and starts the others. Returns the first, which the caller must run,
    /// and the mailboxes of all.
    pub(crate) fn start(self, listeners: Listeners) -> Result<(Reactor, Vec<Mailbox<ToReactor>>)> {
        let count = self.config.reactors.get();
        let failure = |index: usize| {
            format!("cannot start reactor {index} (reactors = {count} in clientd.toml)")
        };
        let first = self.build(0, Some(listeners))?;
        tracing::info!("{}", first.driver.description());
        let mut mailboxes = vec![first.mailbox.clone()];
        for index in 1..count {
            mailboxes.push(self.spawn(index).with_context(|| failure(index))?);
        }
        Ok((first, mailboxes))
    }

    /// Builds and runs a reactor on a new thread, which ends only with the process.
    fn spawn(&self, index: usize) -> Result<Mailbox<ToReactor>> {
        let (setup, (started, outcome)) = (self.clone(), std::sync::mpsc::channel());
        // The receiver waits for the outcome, so sending cannot fail.
        let run = move || match setup.build(index, None) {
            Ok(reactor) => {
                drop(started.send(Ok(reactor.mailbox.clone())));
                reactor.run();
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let name = format!("reactor-{index}");
        thread::Builder::new().name(name).spawn(run)?;
        outcome.recv()?
    }

    fn build(&self, index: usize, listeners: Option<Listeners>) -> Result<Reactor> {
        let config = &self.config;
        let mut driver = AnyDriver::new(
            config.io.to_reactor(),
            UringConfig {
                ops_max: clientd_front_ends::ops_max(config.ublk_refusal().is_none())
                    + OTHER_OPS_MAX,
                handles_max: OTHER_HANDLES_MAX + 2 * config.volumes_max(),
                spin_us: config.spin_us,
                zero_copy_sends: config.zero_copy_sends,
                arena: config.arena.to_reactor(),
                ..UringConfig::default()
            },
        )?;
        let mailbox = Mailbox::new(TO_REACTOR_MAX, driver.doorbell(CONTROL_TOKEN)?);
        let (seed, _) = self.host.as_u64_pair();
        let volumes = VolumesConfig {
            owner: OWNER_VOLUMES,
            initiator: self.initiator(),
            seed: seed ^ (index as u64) << 32,
        };
        let front_ends = FrontEnds::new(&mut driver, self.front_ends.clone(), listeners)?;
        let mut attached = AttachedVolumes::new(volumes, config.volume.options(), front_ends);
        attached.report_rates_every(config.report_interval_ms);
        attached
            .volumes_mut()
            .reserve_copy_buffers(config.volumes_max())?;
        let control = ControlSender::new(self.to_control.clone());
        let app = Clientd::new(mailbox.clone(), control, attached);
        let mut app = Secured::new(app, self.credentials.clone());
        if let Some(workers) = &self.encryption_workers {
            app.encrypt_on(&mut driver, workers.clone())?;
        }
        Ok(Reactor {
            app,
            driver,
            mailbox,
        })
    }

    /// Returns the NVMe/TCP settings. All reactors use the host's NQN, and each has its own association with a server.
    fn initiator(&self) -> InitiatorConfig {
        let (nqn, paths) = (crate::host_nqn(self.host), &self.config.paths);
        let mut initiator = InitiatorConfig::new(OWNER_INITIATOR, nqn, *self.host.as_bytes());
        initiator.kato_ms = paths.keep_alive_ms;
        initiator.header_digest = paths.header_digest;
        initiator.data_digest = paths.data_digest;
        initiator.command_deadline_ms = paths.command_deadline_ms;
        initiator
    }
}
