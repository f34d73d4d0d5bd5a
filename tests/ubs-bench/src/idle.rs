//! `ubs-bench idle`: measures the CPU time and the wake-ups that attached but unused volumes cost.

use crate::cpu;
use crate::engine::{OWNER_INITIATOR, OWNER_LOAD, OWNER_VOLUMES, VolumeOptions};
use crate::identity::{IdentityOption, Protection};
use crate::metad::{Metad, MetadMessage, Request};
use anyhow::{Context, Result, bail};
use clap::Args;
use nvmf::initiator;
use reactor::{App, Completion, Driver, Event, Mailbox, Token, UringConfig, UringDriver};
use reactor_tls::{Credentials, Secured};
use serde::{Deserialize, Serialize};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use std::time::Duration;
use volume::{AttachGrant, VolumeEvent, Volumes, VolumesConfig};

/// The capacity of the mailbox from the metad threads to the reactor.
const MAILBOX_CAPACITY: usize = 64;
const VOLUMES_MAX: usize = 1000;
const TIMER_STAGE: u64 = 0;
/// The timeout for attaching all volumes, and for detaching them.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `ubs-bench idle`.
#[derive(Clone, Debug, Args)]
pub(crate) struct IdleOptions {
    /// Connect to these metad members; one that is running is enough
    #[arg(
        long,
        required = true,
        value_name = "ADDRESS:PORT",
        value_delimiter = ','
    )]
    metad: Vec<String>,
    #[command(flatten)]
    identity: IdentityOption,
    /// Attach the volumes with these names. They must be detached
    #[arg(long, required = true, value_delimiter = ',')]
    volumes: Vec<String>,
    /// Register as a client host with this name
    #[arg(long, default_value = "ubs-bench")]
    host: String,
    /// Measure for this many seconds
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    /// Wait this many seconds after attaching before the measurement starts
    #[arg(long, default_value_t = 10.0)]
    settle: f64,
    /// Also measure these processes
    #[arg(long, value_name = "NAME=PID", value_delimiter = ',', value_parser = named_pid)]
    peers: Vec<(String, u32)>,
    /// Run only on this CPU
    #[arg(long)]
    cpu: Option<usize>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

fn named_pid(text: &str) -> Result<(String, u32), String> {
    let parsed = text
        .split_once('=')
        .and_then(|(name, pid)| Some((name.to_owned(), pid.parse().ok()?)));
    parsed.ok_or_else(|| format!("{text}: expected NAME=PID"))
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Idle {
    pub(crate) volumes: usize,
    pub(crate) seconds: f64,
    pub(crate) protection: Protection,
    /// Calls of `io_uring_enter` on our own reactor.
    pub(crate) enters: u64,
    /// The cost of each process, by name. This process is called `volumes`.
    pub(crate) processes: BTreeMap<String, Cost>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cost {
    pub(crate) cpu_s: f64,
    /// The number of wake-ups.
    pub(crate) voluntary_switches: u64,
}

pub(crate) fn table(found: &Idle) -> String {
    let mut text = format!(
        "{} volumes idle for {:.0} s; our reactor entered the kernel {} times\n",
        found.volumes, found.seconds, found.enters
    );
    for (name, cost) in &found.processes {
        text += &format!(
            "{name:<12} {:8.4} s CPU ({:.3} %) {:6} voluntary switches\n",
            cost.cpu_s,
            100.0 * cost.cpu_s / found.seconds,
            cost.voluntary_switches
        );
    }
    text
}

/// Attaches the volumes, measures the idle cost, and detaches them.
pub(crate) fn run(options: &IdleOptions) -> Result<Idle> {
    if let Some(cpu) = options.cpu {
        cpu::pin(cpu)?;
    }
    if options.volumes.len() > VOLUMES_MAX {
        bail!("at most {VOLUMES_MAX} volumes");
    }
    let mut driver = UringDriver::new(UringConfig::default()).context("cannot start io_uring")?;
    let (idle_volumes, credentials) = IdleVolumes::new(options, &mut driver)?;
    let held = idle_volumes.held.len();
    let mut reactor = Reactor {
        driver,
        app: Secured::new(idle_volumes, credentials.clone()),
    };
    // The driver's clock has stood still while metad was asked. One iteration updates it before any timeout starts.
    reactor.wait(Duration::ZERO, |_| false)?;
    reactor.attach()?;
    reactor.wait(TIMEOUT, |it| it.attached == held)?;
    reactor.wait(Duration::from_secs_f64(options.settle), |_| false)?;
    let before = sample(options)?;
    let (began_ns, enters) = (reactor.driver.now_ns(), reactor.driver.counters().enters);
    reactor.wait(Duration::from_secs_f64(options.seconds), |_| false)?;
    let elapsed_ns = reactor.driver.now_ns() - began_ns;
    let enters = reactor.driver.counters().enters - enters;
    let after = sample(options)?;
    reactor.detach()?;
    reactor.driver.run(&mut reactor.app);
    let cost = |(name, (cpu_ns, switches)): (String, (u64, u64))| {
        let (cpu_ns_before, switches_before) = before[&name];
        let spent = Duration::from_nanos(cpu_ns - cpu_ns_before);
        let cost = Cost {
            cpu_s: spent.as_secs_f64(),
            voluntary_switches: switches - switches_before,
        };
        (name, cost)
    };
    Ok(Idle {
        volumes: held,
        seconds: Duration::from_nanos(elapsed_ns).as_secs_f64(),
        protection: Protection::of(&credentials),
        enters,
        processes: after.into_iter().map(cost).collect(),
    })
}

/// Samples the CPU time in nanoseconds and the voluntary context switches of every process.
fn sample(options: &IdleOptions) -> Result<BTreeMap<String, (u64, u64)>> {
    let ours = ("volumes".to_owned(), std::process::id());
    let all = options.peers.iter().cloned().chain([ours]);
    all.map(|(name, pid)| Ok((name, (cpu::process_ns(pid)?, cpu::voluntary_switches(pid)?))))
        .collect()
}

struct Reactor {
    driver: UringDriver,
    app: Secured<IdleVolumes>,
}

impl Reactor {
    fn attach(&mut self) -> Result<()> {
        self.app.with_io(&mut self.driver, |it, io| {
            let mut grants = it.held.values();
            Ok(grants.try_for_each(|(grant, _)| it.volumes.attach(io, grant))?)
        })
    }

    /// Runs the reactor until `time` has passed or `until` is true. A timeout is not an error here.
    fn wait(&mut self, time: Duration, until: impl Fn(&IdleVolumes) -> bool) -> Result<()> {
        let Self { driver, app } = self;
        app.app_mut().timer_fired = false;
        let time_ns = u64::try_from(time.as_nanos()).expect("less than centuries");
        let timer = driver.arm(token(TIMER_STAGE), driver.now_ns() + time_ns);
        let is_over = |it: &IdleVolumes| it.timer_fired || until(it) || it.problem.is_some();
        while !is_over(app.app()) {
            driver.run_once(app);
        }
        driver.disarm(timer);
        match app.app_mut().problem.take() {
            Some(problem) => bail!(problem),
            None => Ok(()),
        }
    }

    fn detach(&mut self) -> Result<()> {
        self.app.with_io(&mut self.driver, |it, io| {
            for volume in it.held.keys() {
                it.volumes.detach(io, *volume);
            }
            // Send the requests of the detach now, because the next iteration begins with a sleep.
            it.on_iteration_end(io);
        });
        self.wait(TIMEOUT, IdleVolumes::is_finished)?;
        let it = self.app.app_mut();
        for (grant, metad) in it.held.values_mut() {
            metad.detach(grant.epoch);
        }
        let held = it.held.len();
        if it.detached < held {
            bail!("{} of {held} volumes did not detach", held - it.detached);
        }
        Ok(())
    }
}

struct IdleVolumes {
    volumes: Volumes,
    held: BTreeMap<VolumeId, (AttachGrant, Metad)>,
    mailbox: Mailbox<MetadMessage>,
    attached: usize,
    detached: usize,
    /// The timer of the current wait has fired.
    timer_fired: bool,
    problem: Option<String>,
    events: Vec<VolumeEvent>,
}

impl IdleVolumes {
    /// Obtains the grants of the volumes from metad, and the credentials for the storage servers.
    fn new(options: &IdleOptions, driver: &mut UringDriver) -> Result<(Self, Credentials)> {
        let doorbell = driver
            .doorbell(token(1))
            .context("cannot create a doorbell")?;
        let mailbox = Mailbox::new(MAILBOX_CAPACITY, doorbell);
        let mut held = BTreeMap::new();
        let (mut identity, mut registered) = (None, None);
        for name in &options.volumes {
            let one = VolumeOptions {
                metad: options.metad.clone(),
                identity: options.identity.clone(),
                volume: name.clone(),
                host: options.host.clone(),
                snapshot_every: None,
                no_digests: false,
                no_resend: false,
            };
            let (metad, attachment) = Metad::attach(&one, registered, mailbox.clone())
                .with_context(|| format!("cannot attach volume {name}"))?;
            registered.get_or_insert(attachment.host);
            identity.get_or_insert((
                attachment.host_nqn,
                attachment.host_id,
                attachment.credentials,
            ));
            held.insert(attachment.grant.volume, (attachment.grant, metad));
        }
        let (nqn, id, credentials) = identity.context("no volumes")?;
        let volumes = Volumes::new(VolumesConfig {
            owner: OWNER_VOLUMES,
            initiator: initiator::Config::new(OWNER_INITIATOR, nqn, id),
            seed: 1,
        });
        let idle_volumes = Self {
            volumes,
            held,
            mailbox,
            attached: 0,
            detached: 0,
            timer_fired: false,
            problem: None,
            events: Vec::new(),
        };
        Ok((idle_volumes, credentials))
    }

    fn on_events(&mut self) {
        for event in std::mem::take(&mut self.events) {
            match event {
                VolumeEvent::Attached { .. } => self.attached += 1,
                VolumeEvent::Detached { .. } => self.detached += 1,
                VolumeEvent::AskMetad(request) if request.found.is_some() => {
                    self.problem
                        .get_or_insert(format!("volume {} is not verified", request.volume));
                }
                VolumeEvent::AskMetad(request) => {
                    self.held[&request.volume]
                        .1
                        .send(Request::Membership(request));
                }
                VolumeEvent::AttachFailed { volume, reason, .. } => {
                    self.problem
                        .get_or_insert(format!("cannot attach {volume}: {reason}"));
                }
                VolumeEvent::Failed { volume, reason } => {
                    self.problem
                        .get_or_insert(format!("volume {volume} failed: {reason}"));
                }
                // The volumes get no IO, and the benchmark keeps no state beyond its run.
                VolumeEvent::HostDone { .. }
                | VolumeEvent::SaveTakeoverState { .. }
                | VolumeEvent::Snapshot(_)
                | VolumeEvent::Progress { .. }
                | VolumeEvent::Released { .. }
                | VolumeEvent::Reachability { .. }
                | VolumeEvent::WaitsForSpace { .. }
                | VolumeEvent::Resilvered { .. }
                | VolumeEvent::Transition { .. } => {}
            }
        }
    }
}

impl App for IdleVolumes {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        match (completion.token.owner, &completion.event) {
            (OWNER_LOAD, Event::Timer(_)) => self.timer_fired = true,
            (OWNER_LOAD, _) => {
                while let Some(message) = self.mailbox.recv() {
                    match message {
                        MetadMessage::Answer(answer) => self.volumes.on_metad(io, answer),
                        MetadMessage::Generations(_) => unreachable!("no snapshots are made here"),
                        MetadMessage::Slices(volume, slices) => {
                            self.volumes.set_slices(io, volume, slices);
                        }
                    }
                }
            }
            _ => self.volumes.on_completion(io, completion, &mut self.events),
        }
        self.on_events();
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.volumes.on_iteration_end(io, &mut self.events);
        self.on_events();
    }

    fn is_finished(&self) -> bool {
        self.detached == self.held.len()
    }
}

const fn token(value: u64) -> Token {
    Token {
        owner: OWNER_LOAD,
        index: 0,
        value,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_peer_is_parsed_as_name_and_pid() {
        assert_eq!(named_pid("metad1=7"), Ok(("metad1".to_owned(), 7)));
        assert!(named_pid("metad1").is_err());
        assert!(named_pid("metad1=x").is_err());
    }
}
