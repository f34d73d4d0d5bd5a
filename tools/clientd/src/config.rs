//! The configuration file `clientd.toml`: its keys, defaults and validation.
//!
//! `make reference` copies the doc comments of the fields to `docs/reference/configuration.md`.

use clientd_front_ends::{NbdSettings, Settings, UblkSettings, devices_max, machine_name};
use control_api::HostCapacity;
use control_state::check_name;
use daemon::config::{
    ArenaConfig, Config, InvalidValue, IoDriver, check_metrics_listen, check_spin,
};
use daemon::machine::{Machine, may_lock_all_memory};
use daemon::reactor_count::ReactorCount;
use host::capacity::{self, VolumeLimit};
use host::reactor_count;
use input::Address;
use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use volume::VolumeOptions;

/// The size of `sockaddr_un.sun_path`, without the terminating zero.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The maximum number of reactors of one clientd. Each uses a core when it is busy, and memory at all times.
const REACTORS_MAX: u64 = 64;

const _: () = assert!(
    reactor_count::ASSOCIATIONS_MAX as usize
        <= nvmf::proto::controller::limits::FURTHER_ASSOCIATIONS
);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientdConfig {
    /// The host's name for `volume attach --on`; unique in the cluster. Default: the hostname.
    #[serde(default = "machine_name")]
    pub(crate) name: String,
    /// Whether to take over `name` from an earlier installation of this machine. clientd then waits until that host is
    /// offline and has no volumes, and removes it. Otherwise clientd exits if another host has the name.
    /// With a certificate, it waits for `ubsctl host rm` instead of removing the host.
    #[serde(default)]
    pub(crate) replace_offline_host: bool,
    /// The directory that holds `identity.toml` and `devices` (the device number of each volume). With
    /// [security](../operating/security.md), it also holds `identity.pem`.
    pub(crate) data_dir: PathBuf,
    /// The directory for the state that the next clientd needs to take over the devices; without that state, they fail
    /// when clientd restarts. It must survive a restart of clientd, be emptied by a reboot, and differ from `data_dir`.
    #[serde(default = "runtime_dir_default")]
    pub(crate) runtime_dir: PathBuf,
    /// The members of metad, as a list of `host:port`. Names are resolved again for each connection.
    pub(crate) metad: Vec<Address>,
    /// The `ip:port` for `/metrics` and the [probes](../operating/monitoring.md#probes). Without it, neither is served.
    #[serde(default)]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// The interval of heartbeats and usage reports, 100 to 10 000. Keep it well below metad's `suspect_after_ms`.
    #[serde(default = "report_interval_ms_default")]
    pub(crate) report_interval_ms: u64,
    /// The number of IO threads, called *reactors*, 1 to 64. Each attached volume is served by one of them. `"auto"`
    /// chooses one for every four cores, but at most 4, and uses fewer in a cluster of more than 200 hosts.
    #[serde(default = "reactors_default")]
    pub(crate) reactors: ReactorCount,
    /// The maximum number of attached volumes and views, 1 to 4000. metad refuses a further attach. Default: 1000, or
    /// the number of reactors times one less than `arena.slots_128k` if that is more.
    #[serde(default)]
    pub(crate) volumes_max: Option<u32>,
    /// `"uring"`, or `"poll"` for a [host without io_uring](../install.md#hosts-without-io_uring), which is slower and
    /// ignores `spin_us`. With `"poll"`, clientd does not use ublk.
    #[serde(default)]
    pub(crate) io: IoDriver,
    /// How long to poll for completions before sleeping while there is IO, at most 1000. 0 disables polling.
    #[serde(default)]
    pub(crate) spin_us: u32,
    /// Whether large sends on encrypted connections are zero-copy, where io_uring and the network card allow it.
    #[serde(default = "daemon::config::zero_copy_sends_default")]
    pub(crate) zero_copy_sends: bool,
    /// The number of threads that encrypt large writes for all reactors, at most 64. With 0, the reactors encrypt them.
    /// Default: three for each reactor, but at most half the cores, and 0 with fewer than four cores.
    #[serde(default)]
    pub(crate) encryption_threads: Option<usize>,
    /// The read-ahead of a new block device, at most 64 MiB; 0 keeps the kernel's default. A page fault in a mapped file
    /// reads as much, unless the program announces random access. A value that a udev rule or the operator sets is kept.
    #[serde(
        default = "read_ahead_bytes_default",
        deserialize_with = "input::size::deserialize"
    )]
    pub(crate) read_ahead_bytes: u64,
    /// The pool of IO buffers of each reactor, as for storaged. Requests wait when all buffers are in use.
    #[serde(default)]
    pub(crate) arena: ArenaConfig,
    /// The NVMe/TCP connections to the storage servers.
    #[serde(default)]
    pub(crate) paths: Paths,
    /// The timeouts and limits of each attached volume.
    #[serde(default)]
    pub(crate) volume: VolumeConfig,
    /// The ublk block devices.
    #[serde(default)]
    pub(crate) ublk: UblkConfig,
    /// The NBD server.
    #[serde(default)]
    pub(crate) nbd: NbdConfig,
}

impl ClientdConfig {
    fn resolve_reactors(&mut self, machine: Machine, may_lock_all: bool) {
        self.reactors.resolve(reactor_count::choose(
            machine.cores,
            machine.memory_bytes,
            self.arena.to_reactor().len_bytes(),
            may_lock_all,
        ));
        let threads = reactor_count::encryption_threads(machine.cores, self.reactors.get());
        self.encryption_threads.get_or_insert(threads);
    }

    /// Returns how many reactors take new attachments, for a cluster with this many hosts and a host with this many
    /// volumes.
    pub(crate) fn usable_reactors(&self, level: Level, hosts: u32, volumes: usize) -> NonZeroUsize {
        let started = self.reactors.get();
        let count = match self.reactors {
            ReactorCount::Fixed(_) => started,
            ReactorCount::Chosen(_) | ReactorCount::Auto => {
                reactor_count::usable(started, self.arena.slots_128k, level, hosts, volumes)
            }
        };
        NonZeroUsize::new(count).expect("the configuration was checked")
    }

    pub(crate) fn volumes_max(&self) -> u32 {
        let default = || capacity::default_volumes(self.reactors.get(), self.arena.slots_128k);
        self.volumes_max.unwrap_or_else(default)
    }

    pub(crate) fn volume_limit(&self, level: Level) -> VolumeLimit {
        let (reactors, large_buffers) = (self.reactors.get(), self.arena.slots_128k);
        VolumeLimit::at(level, self.volumes_max(), reactors, large_buffers)
    }

    /// Returns the limits for the report to metad.
    pub(crate) fn capacity(&self) -> HostCapacity {
        let volumes = self.volumes_max();
        HostCapacity {
            volumes,
            ublk_devices: match self.ublk_refusal() {
                Some(_) => volumes,
                None => devices_max(&self.ublk.settings()).min(volumes),
            },
        }
    }

    fn check_paths_and_ports(&self) -> Result<(), InvalidValue> {
        let socket = self.nbd_socket();
        if socket.file_name().is_none() || socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let remedy = format!(
                "use the path of a socket with at most {SOCKET_PATH_BYTES_MAX} bytes; the default is in runtime_dir"
            );
            return Err(InvalidValue::new(
                "nbd.socket",
                format!("{socket:?}"),
                &remedy,
            ));
        }
        if self.runtime_dir == self.data_dir {
            let remedy =
                "it is the same as data_dir; use a separate directory that is emptied at reboot";
            return Err(InvalidValue::new(
                "runtime_dir",
                self.runtime_dir.display(),
                remedy,
            ));
        }
        match (self.metrics_listen, self.nbd.listen) {
            (Some(metrics), Some(nbd)) => check_metrics_listen(metrics, "nbd.listen", nbd),
            _ => Ok(()),
        }
    }

    /// Returns why this host must not use ublk and how to change that, or `None` if it may.
    pub(crate) const fn ublk_refusal(&self) -> Option<&'static str> {
        match (self.io, self.ublk.enabled) {
            (IoDriver::Poll, _) => {
                Some("ublk needs io_uring, but clientd.toml has io = \"poll\"; remove that setting")
            }
            (IoDriver::Uring, false) => {
                Some("ublk is disabled on this host (ublk.enabled in clientd.toml); enable it")
            }
            (IoDriver::Uring, true) => None,
        }
    }

    pub(crate) fn nbd_socket(&self) -> PathBuf {
        let socket = self.nbd.socket.clone();
        socket.unwrap_or_else(|| self.runtime_dir.join("nbd.sock"))
    }

    pub(crate) fn front_ends(&self) -> Settings {
        Settings {
            runtime_dir: self.runtime_dir.clone(),
            volumes_max: self.volumes_max(),
            read_ahead_bytes: self.read_ahead_bytes,
            ublk: self.ublk.settings(),
            nbd: NbdSettings {
                devices: self.nbd.devices,
                socket: self.nbd_socket(),
                group: self.nbd.group.clone(),
                listen: self.nbd.listen,
            },
        }
    }
}

fn runtime_dir_default() -> PathBuf {
    PathBuf::from("/run/ublkstor/clientd")
}

const fn reactors_default() -> ReactorCount {
    ReactorCount::Auto
}

const fn read_ahead_bytes_default() -> u64 {
    1 << 20
}

const fn report_interval_ms_default() -> u64 {
    5_000
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Paths {
    /// The timeout of a command to a store, 100 to 600 000. A timeout closes the connection. If the server's other
    /// stores have answered meanwhile, this store gets a separate connection.
    pub(crate) command_deadline_ms: u32,
    /// The NVMe keep-alive timeout, 1000 to 600 000. An idle connection sends a keep-alive after half of it.
    pub(crate) keep_alive_ms: u32,
    /// Whether to protect PDU headers with CRC32C on the wire. Default: on, unless the connection is encrypted.
    pub(crate) header_digest: Option<bool>,
    /// Whether to protect data with CRC32C on the wire. Default: on, unless the connection is encrypted.
    pub(crate) data_digest: Option<bool>,
}

impl Default for Paths {
    fn default() -> Self {
        Self {
            command_deadline_ms: 5_000,
            keep_alive_ms: 15_000,
            header_digest: None,
            data_digest: None,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct VolumeConfig {
    /// How long a store may be disconnected before the volume continues without it, 0 to 600 000. Up to 2000, the
    /// volume does not wait at all for a server that stops cleanly.
    pub(crate) degrade_grace_ms: u64,
    /// How long an attach waits for stores, 100 to 600 000.
    pub(crate) attach_wait_ms: u64,
    /// How long a store may delay a write or flush that the others have completed, at most 600 000; 0 means no limit. A
    /// slower store is excluded for 10 s, and for longer each time.
    pub(crate) slow_ms: u64,
    /// How long a write waits for a [full store](../operating/capacity.md#when-a-store-fills-up) before it fails with
    /// ENOSPC, at most 86 400 000; with 0 it fails at once.
    pub(crate) space_wait_ms: u64,
    /// The resilver rate limit for each attached volume; 0 means no limit.
    #[serde(deserialize_with = "input::size::deserialize")]
    pub(crate) resilver_bytes_per_s_max: u64,
    /// The share of the time in which a resilver runs while the volume is always busy, 5 to 100. It is 20 higher while
    /// only one replica is in sync.
    pub(crate) resilver_share_percent: u8,
    /// How long after a write its write-intent bit is cleared. With 0 it is never cleared, and all data that was ever
    /// written is compared after a crash.
    pub(crate) stable_period_ms: u64,
    /// How much of a volume may keep its write-intent bits, in regions of 4 MiB. A lower limit shortens the
    /// [comparison after a crash](../operating/tuning.md#shorten-the-recovery-from-a-crash), but slows down random writes that are
    /// spread over more than the limit.
    #[serde(deserialize_with = "input::size::deserialize")]
    pub(crate) write_intent_bytes_max: u64,
    /// How much unflushed data of a volume clientd retains, to [send it again](../operating/troubleshooting.md#the-servers-crash-and-the-host-survives)
    /// after a crash of the servers. All volumes of a reactor together retain at most half the size of its 128 KiB
    /// buffers. With 0, a device with unflushed writes fails if all replicas of a shard crash.
    #[serde(deserialize_with = "input::size::deserialize")]
    pub(crate) resend_bytes_max: u64,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        let usual = VolumeOptions::default();
        Self {
            degrade_grace_ms: usual.degrade_grace_ms,
            attach_wait_ms: usual.attach_wait_ms,
            slow_ms: usual.slow_ms,
            space_wait_ms: 60_000,
            resilver_bytes_per_s_max: usual.resilver_bytes_per_s_max,
            resilver_share_percent: usual.resilver_share_percent,
            stable_period_ms: usual.stable_period_ms,
            write_intent_bytes_max: usual.write_intent_bytes_max,
            resend_bytes_max: volume::limits::RESEND_BYTES_DEFAULT,
        }
    }
}

impl VolumeConfig {
    /// Converts the settings into the options of a volume.
    pub(crate) fn options(&self) -> VolumeOptions {
        VolumeOptions {
            degrade_grace_ms: self.degrade_grace_ms,
            attach_wait_ms: self.attach_wait_ms,
            slow_ms: self.slow_ms,
            space_wait_ms: self.space_wait_ms,
            resilver_bytes_per_s_max: self.resilver_bytes_per_s_max,
            resilver_share_percent: self.resilver_share_percent,
            stable_period_ms: self.stable_period_ms,
            write_intent_bytes_max: self.write_intent_bytes_max,
            resend_bytes_max: self.resend_bytes_max,
            ..VolumeOptions::default()
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct UblkConfig {
    /// With `false`, clientd serves only [NBD](../operating/nbd.md), and needs privileges only for `nbd.devices`.
    /// Detach all volumes before you change it.
    pub(crate) enabled: bool,
    /// The number of queues of each device, 1 to 16.
    pub(crate) queue_count: u16,
    /// The number of requests in each queue, 1 to 1024.
    pub(crate) queue_depth: u16,
}

impl Default for UblkConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            queue_count: 1,
            queue_depth: 128,
        }
    }
}

impl UblkConfig {
    fn settings(&self) -> UblkSettings {
        UblkSettings {
            enabled: self.enabled,
            queue_count: self.queue_count,
            queue_depth: self.queue_depth,
            requests_max: capacity::ublk_requests(Machine::detect().memory_bytes),
        }
    }

    fn check(&self) -> Result<(), InvalidValue> {
        let [count_max, depth_max] = [ublk::limits::QUEUES_MAX, ublk::limits::QUEUE_DEPTH_MAX];
        if !(1..=count_max).contains(&self.queue_count) {
            let remedy = format!("use 1 to {count_max}");
            return Err(InvalidValue::new(
                "ublk.queue_count",
                self.queue_count,
                &remedy,
            ));
        }
        if !(1..=depth_max).contains(&self.queue_depth) {
            let remedy = format!("use 1 to {depth_max}");
            return Err(InvalidValue::new(
                "ublk.queue_depth",
                self.queue_depth,
                &remedy,
            ));
        }
        let requests = usize::from(self.queue_count) * usize::from(self.queue_depth);
        let requests_max = volume::limits::HOST_OPS_MAX;
        if requests > requests_max {
            let found = format!("{} ({} queues)", self.queue_depth, self.queue_count);
            let remedy = format!(
                "that is {requests} requests, and a volume accepts at most {requests_max}; lower queue_depth or \
                 queue_count"
            );
            return Err(InvalidValue::new("ublk.queue_depth", found, &remedy));
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct NbdConfig {
    /// Whether volumes become [`/dev/nbdN`](../operating/nbd.md#block-devices-without-ublk) where ublk is missing or
    /// disabled. Detach all volumes before you change it.
    pub(crate) devices: bool,
    /// The path of the Unix socket, at most 107 bytes. Default: `nbd.sock` in `runtime_dir`.
    pub(crate) socket: Option<PathBuf>,
    /// The group that may connect to the socket. Default: clientd's group.
    pub(crate) group: Option<String>,
    /// The `ip:port` for `--via nbd-tcp`. Without it, clientd does not listen on TCP.
    pub(crate) listen: Option<SocketAddr>,
    /// Must be `true` if `listen` is not a loopback address, because the NBD server has neither authentication nor
    /// encryption.
    pub(crate) allow_plaintext_network: bool,
}

impl NbdConfig {
    fn check(&self) -> Result<(), InvalidValue> {
        match self.listen {
            Some(listen) if !listen.ip().is_loopback() && !self.allow_plaintext_network => {
                Err(InvalidValue::new(
                    "nbd.listen",
                    listen,
                    "any machine that reaches this address could read and write the exported volumes; use a loopback \
                 address, or set nbd.allow_plaintext_network = true",
                ))
            }
            _ => Ok(()),
        }
    }
}

impl Config for ClientdConfig {
    const PROGRAM: &'static str = "clientd";

    fn resolve(&mut self) -> Result<(), InvalidValue> {
        self.resolve_reactors(Machine::detect(), may_lock_all_memory());
        Ok(())
    }

    fn check(&self) -> Result<(), InvalidValue> {
        let within = |key: &str, value: u64, min: u64, max: u64| {
            let good = (min..=max).contains(&value);
            let remedy = format!("use {min} to {max}");
            if good {
                Ok(())
            } else {
                Err(InvalidValue::new(key, value, &remedy))
            }
        };
        if let Err(no) = check_name("host", &self.name) {
            return Err(InvalidValue::new(
                "name",
                format!("{:?}", self.name),
                &no.remedy,
            ));
        }
        if self.metad.is_empty() {
            return Err(InvalidValue::new(
                "metad",
                "[]",
                "name at least one metad address",
            ));
        }
        within("reactors", self.reactors.get() as u64, 1, REACTORS_MAX)?;
        let threads = self.encryption_threads.unwrap_or(0) as u64;
        within("encryption_threads", threads, 0, REACTORS_MAX)?;
        within(
            "volumes_max",
            self.volumes_max().into(),
            1,
            capacity::VOLUMES_MAX.into(),
        )?;
        // metad suspects a daemon that is silent for 12 s.
        within("report_interval_ms", self.report_interval_ms, 100, 10_000)?;
        let (deadline_ms, alive_ms) = (self.paths.command_deadline_ms, self.paths.keep_alive_ms);
        within(
            "paths.command_deadline_ms",
            deadline_ms.into(),
            100,
            600_000,
        )?;
        within("paths.keep_alive_ms", alive_ms.into(), 1_000, 600_000)?;
        within(
            "volume.degrade_grace_ms",
            self.volume.degrade_grace_ms,
            0,
            600_000,
        )?;
        within(
            "volume.attach_wait_ms",
            self.volume.attach_wait_ms,
            100,
            600_000,
        )?;
        within("volume.slow_ms", self.volume.slow_ms, 0, 600_000)?;
        let space_wait_ms = self.volume.space_wait_ms;
        within("volume.space_wait_ms", space_wait_ms, 0, 86_400_000)?;
        let share = self.volume.resilver_share_percent;
        within("volume.resilver_share_percent", u64::from(share), 5, 100)?;
        within("read_ahead_bytes", self.read_ahead_bytes, 0, 64 << 20)?;
        self.ublk.check()?;
        self.nbd.check()?;
        self.check_paths_and_ports()?;
        check_spin(self.spin_us)?;
        self.arena.check()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const GOOD: &str = "name = \"h1\"\ndata_dir = \"state\"\nmetad = [\"127.0.0.1:7001\"]\n";

    #[test]
    fn the_interface_keeps_the_options_of_all_daemons() {
        use clap::CommandFactory as _;
        let daemon = daemon::Cli::command().name("daemon");
        interface::assert_compatible("daemons.txt", &interface::command_line(&daemon));
    }

    #[test]
    fn the_interface_keeps_the_configuration() {
        interface::assert_config_accepted("clientd.toml", |path| {
            let config: ClientdConfig = daemon::config::load(path).map_err(|e| e.to_string())?;
            toml::to_string(&config).map_err(|e| e.to_string())
        });
    }

    #[test]
    fn the_reference_describes_the_keys() {
        interface::reference::check_keys::<ClientdConfig>("clientd", GOOD).unwrap();
    }

    #[test]
    fn the_smallest_file_is_good() {
        toml::from_str::<ClientdConfig>(GOOD)
            .unwrap()
            .check()
            .unwrap();
    }

    #[test]
    fn the_host_name_defaults_to_the_machine_name() {
        let nameless = GOOD.replace("name = \"h1\"\n", "");
        let config: ClientdConfig = toml::from_str(&nameless).unwrap();
        config.check().unwrap();
        assert_eq!(config.name, machine_name());
    }

    fn refused(text: &str) -> Option<InvalidValue> {
        let config = toml::from_str::<ClientdConfig>(text).unwrap();
        config.check().err()
    }

    #[test]
    fn a_name_that_metad_refuses_is_refused_here() {
        let refused = refused(&GOOD.replace("h1", "délta")).unwrap();
        assert_eq!((&*refused.key, &*refused.value), ("name", "\"délta\""));
    }

    #[test]
    fn more_queues_than_a_device_has_are_refused() {
        let queues =
            |count: u32| format!("{GOOD}[ublk]\nqueue_count = {count}\nqueue_depth = 64\n");
        assert!(refused(&queues(16)).is_none());
        assert_eq!(refused(&queues(17)).unwrap().key, "ublk.queue_count");
    }

    #[test]
    fn more_requests_than_a_volume_accepts_are_refused() {
        let queues = |depth: u32| format!("{GOOD}[ublk]\nqueue_count = 8\nqueue_depth = {depth}\n");
        assert!(refused(&queues(128)).is_none());
        let refused = refused(&queues(129)).unwrap();
        assert_eq!(refused.key, "ublk.queue_depth");
        assert!(
            refused.remedy.contains("1032 requests"),
            "{}",
            refused.remedy
        );
    }

    #[test]
    fn nbd_beyond_loopback_must_be_allowed_explicitly() {
        let listen = |address: &str| format!("{GOOD}[nbd]\nlisten = \"{address}\"\n");
        assert!(refused(&listen("127.0.0.1:10809")).is_none());
        assert_eq!(refused(&listen("0.0.0.0:10809")).unwrap().key, "nbd.listen");
        assert!(refused(&(listen("0.0.0.0:10809") + "allow_plaintext_network = true\n")).is_none());
    }

    #[test]
    fn a_socket_path_that_cannot_be_bound_is_refused() {
        for path in [String::new(), "s".repeat(108)] {
            let text = format!("{GOOD}[nbd]\nsocket = \"{path}\"\n");
            assert_eq!(refused(&text).unwrap().key, "nbd.socket");
        }
    }

    #[test]
    fn reports_come_more_often_than_metad_suspects() {
        let interval = |ms: u64| format!("report_interval_ms = {ms}\n{GOOD}");
        assert!(refused(&interval(10_000)).is_none());
        assert_eq!(
            refused(&interval(10_001)).unwrap().key,
            "report_interval_ms"
        );
    }

    #[test]
    fn there_are_at_most_64_reactors() {
        let reactors = |count: u32| refused(&format!("reactors = {count}\n{GOOD}"));
        assert!(reactors(64).is_none());
        for count in [0, 65] {
            let refused = reactors(count).unwrap();
            assert_eq!(
                (&*refused.key, &*refused.remedy),
                ("reactors", "use 1 to 64")
            );
        }
    }

    #[test]
    fn reactors_are_automatic_by_default_and_a_configured_number_always_applies() {
        let machine = Machine {
            cores: 128,
            memory_bytes: 64 << 30,
            available_bytes: 0,
        };
        for (key, expected) in [("", [1, 2, 4]), ("reactors = 12", [12; 3])] {
            let mut config: ClientdConfig = toml::from_str(&format!("{key}\n{GOOD}")).unwrap();
            config.resolve_reactors(machine, true);
            let usable = [(13, 1), (14, 16), (14, 1)]
                .map(|(level, hosts)| config.usable_reactors(Level(level), hosts, 10).get());
            assert_eq!(usable, expected);
        }
    }

    #[test]
    fn the_read_ahead_reaches_the_front_ends_and_is_bounded() {
        let parse = |key| toml::from_str::<ClientdConfig>(&format!("{key}\n{GOOD}")).unwrap();
        let bytes =
            ["", "read_ahead_bytes = \"2MiB\""].map(|key| parse(key).front_ends().read_ahead_bytes);
        assert_eq!(bytes, [1 << 20, 2 << 20]);
        let error = parse("read_ahead_bytes = \"65MiB\"").check().unwrap_err();
        assert_eq!(error.key, "read_ahead_bytes");
    }

    #[test]
    fn a_deadline_of_zero_is_refused_with_its_key() {
        let text = format!("{GOOD}[paths]\ncommand_deadline_ms = 0\n");
        let refused = toml::from_str::<ClientdConfig>(&text)
            .unwrap()
            .check()
            .unwrap_err();
        assert_eq!(refused.key, "paths.command_deadline_ms");
    }

    #[test]
    fn the_check_refuses_what_clientd_could_not_run_with() {
        for (keys, key) in [
            ("runtime_dir = \"state/\"", "runtime_dir"),
            (
                "metrics_listen = \"127.0.0.1:9\"\nnbd.listen = \"127.0.0.1:9\"",
                "metrics_listen",
            ),
        ] {
            let config: ClientdConfig = toml::from_str(&format!("{GOOD}{keys}")).unwrap();
            assert_eq!(config.check().unwrap_err().key, key);
        }
    }
}
