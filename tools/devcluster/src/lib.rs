//! Runs a development cluster of child processes in one directory, for `ubsctl dev`, the demo and the process tests.
//! All daemons listen on loopback. The directory holds the configurations, logs, data and `cluster.json`, so any later
//! process can manage the cluster.

mod daemons;
mod error;
mod plan;
mod process;

pub use daemons::LOOPBACK_VARIABLE;
pub use error::Fault;
pub use plan::{Daemon, FrontEnd, Kind, Plan};
pub use process::ProcessIdentity;

use error::{SOCKET_PATH_BYTES_MAX, with_context};
use std::collections::BTreeSet;
use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use workspace_features as _;

/// How long a daemon may take to exit after SIGTERM.
const STOP_DEADLINE: Duration = Duration::from_secs(30);
/// How long a killed process may take to disappear.
const KILL_DEADLINE: Duration = Duration::from_secs(10);
/// How often a starting daemon is probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster in a directory.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    daemons: Vec<Daemon>,
}

impl Cluster {
    /// Creates the cluster's directory with its ports, configurations and data directories. Starts no daemon.
    pub fn create(plan: &Plan) -> Result<Self, Fault> {
        if plan.dir.join(STATE_FILE).exists() {
            return Err(Fault::Exists {
                dir: plan.dir.clone(),
            });
        }
        let kinds = [
            (true, Kind::Metad),
            (true, Kind::Storaged),
            (plan.clientd.is_some(), Kind::Clientd),
        ];
        for (_, kind) in kinds.into_iter().filter(|(wanted, _)| *wanted) {
            let program = plan.programs.join(kind.program());
            if !program.is_file() {
                return Err(Fault::NoProgram { program });
            }
        }
        with_context(
            format!("create {}", plan.dir.display()),
            std::fs::create_dir_all(&plan.dir),
        )?;
        let dir = with_context(
            format!("find {}", plan.dir.display()),
            plan.dir.canonicalize(),
        )?;
        let socket = daemons::longest_socket_path(&dir);
        if plan.clientd.is_some() && socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(Fault::SocketPathTooLong { socket });
        }
        check_free_space(&dir, plan, plan.storageds)?;
        let daemons = daemons::lay_out(&dir, plan)?;
        let cluster = Self { dir, daemons };
        cluster.save()?;
        Ok(cluster)
    }

    /// Adds storageds until the cluster has as many as the plan, and returns their names. The rest of the plan applies
    /// only to the new storageds. Starts no daemon.
    pub fn add_storageds(&mut self, plan: &Plan) -> Result<Vec<String>, Fault> {
        let there = self.daemons.iter().filter(|d| d.kind == Kind::Storaged);
        let there = u8::try_from(there.count()).unwrap_or(u8::MAX);
        let missing = plan.storageds.saturating_sub(there);
        if missing == 0 {
            return Ok(Vec::new());
        }
        check_free_space(&self.dir, plan, missing)?;
        let new = daemons::lay_out_more(&self.dir, plan, &self.daemons)?;
        let names = new.iter().map(|d| d.name.clone()).collect();
        self.daemons.extend(new);
        // Keep the daemons in start order.
        self.daemons.sort_by_key(|d| d.kind);
        self.save()?;
        Ok(names)
    }

    /// Opens a cluster that an earlier process created.
    pub fn open(dir: &Path) -> Result<Self, Fault> {
        let path = dir.join(STATE_FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Fault::None {
                    dir: dir.to_owned(),
                });
            }
            Err(source) => {
                return Err(Fault::System {
                    what: format!("read {}", path.display()),
                    source,
                });
            }
        };
        let daemons: Vec<Daemon> =
            serde_json::from_str(&text).map_err(|source| Fault::Damaged {
                path: path.clone(),
                source,
            })?;
        let dir = with_context(format!("find {}", dir.display()), dir.canonicalize())?;
        let made_in = daemons.iter().filter_map(|d| d.config.parent());
        if let Some(of) = made_in.into_iter().find(|made_in| *made_in != dir) {
            let of = of.to_owned();
            return Err(Fault::Copied { dir, of });
        }
        Ok(Self { dir, daemons })
    }

    /// Returns the daemons in start order.
    pub fn daemons(&self) -> &[Daemon] {
        &self.daemons
    }

    pub fn metad_addresses(&self) -> Vec<std::net::SocketAddr> {
        self.daemons
            .iter()
            .filter(|d| d.kind == Kind::Metad)
            .map(|d| d.address)
            .collect()
    }

    pub fn data_dir(&self, daemon: &Daemon) -> PathBuf {
        self.dir.join(&daemon.name)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts every daemon that is not running, at most once each; `started` records their names across calls. A daemon
    /// that is still being killed during one call is started by a later call. Fails with [`Fault::Ended`] if a daemon
    /// in `started` has exited.
    pub fn start_missing(&mut self, started: &mut BTreeSet<String>) -> Result<(), Fault> {
        self.start_missing_up_to(Kind::Clientd, started)
    }

    /// Like [`Self::start_missing`], but omits the kinds of daemon that start after `last`.
    pub fn start_missing_up_to(
        &mut self,
        last: Kind,
        started: &mut BTreeSet<String>,
    ) -> Result<(), Fault> {
        let wanted = self.daemons.iter().filter(|d| d.kind <= last);
        let missing = wanted.filter(|d| d.alive().is_none());
        let missing: Vec<String> = missing.map(|d| d.name.clone()).collect();
        for name in missing {
            if !started.insert(name.clone()) {
                return Err(ended(&self.daemons[self.position(&name)?]));
            }
            self.start(&name)?;
        }
        Ok(())
    }

    /// Starts a daemon and returns its process ID. The daemon outlives the caller. If its previous process is still
    /// exiting, this waits for that first.
    pub fn start(&mut self, name: &str) -> Result<i32, Fault> {
        let at = self.position(name)?;
        if let Some(alive) = self.daemons[at].alive() {
            return Err(Fault::Running {
                name: name.to_owned(),
                pid: alive.pid,
            });
        }
        if let Some(before) = self.daemons[at].process {
            self.wait_gone(at, before, process::Signal::Kill, KILL_DEADLINE)?;
        }
        let alive = process::spawn(&self.daemons[at])?;
        self.daemons[at].process = Some(alive);
        self.save()?;
        Ok(alive.pid)
    }

    /// Waits until a started daemon has accepted its configuration and listens for metrics requests. Returns `Ok(false)`
    /// if it is still starting after `timeout`, and fails with [`Fault::Ended`] if it has exited.
    pub fn wait_until_listening(&self, name: &str, timeout: Duration) -> Result<bool, Fault> {
        let daemon = &self.daemons[self.position(name)?];
        let deadline = Instant::now() + timeout;
        loop {
            let listens = TcpStream::connect_timeout(&daemon.metrics, PROBE_INTERVAL).is_ok();
            if daemon.alive().is_none() {
                return Err(ended(daemon));
            }
            if listens || Instant::now() >= deadline {
                return Ok(listens);
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
    }

    /// Stops a daemon with SIGTERM and waits until it has exited. Returns `Ok(false)` if it was not running. After 30 s
    /// this fails, and does not kill the daemon.
    pub fn stop(&mut self, name: &str) -> Result<bool, Fault> {
        self.end(name, process::Signal::Terminate, STOP_DEADLINE)
    }

    /// Kills a daemon with SIGKILL and waits until it has exited. Returns `Ok(false)` if it was not running.
    pub fn kill(&mut self, name: &str) -> Result<bool, Fault> {
        self.end(name, process::Signal::Kill, KILL_DEADLINE)
    }

    fn end(&mut self, name: &str, how: process::Signal, timeout: Duration) -> Result<bool, Fault> {
        let at = self.position(name)?;
        let Some(alive) = self.daemons[at].alive() else {
            return Ok(false);
        };
        process::signal(alive, how)?;
        self.wait_gone(at, alive, how, timeout)?;
        self.daemons[at].process = None;
        self.save()?;
        Ok(true)
    }

    fn wait_gone(
        &self,
        at: usize,
        process: ProcessIdentity,
        how: process::Signal,
        timeout: Duration,
    ) -> Result<(), Fault> {
        if process::wait_gone(process, Instant::now() + timeout)? {
            return Ok(());
        }
        Err(Fault::Stuck {
            name: self.daemons[at].name.clone(),
            pid: process.pid,
            signal: how.name(),
            seconds: timeout.as_secs(),
            log: self.daemons[at].log.clone(),
        })
    }

    fn position(&self, name: &str) -> Result<usize, Fault> {
        self.daemons
            .iter()
            .position(|d| d.name == name)
            .ok_or_else(|| Fault::NoSuchDaemon {
                name: name.to_owned(),
                known: self
                    .daemons
                    .iter()
                    .map(|d| d.name.as_str())
                    .collect::<Vec<_>>()
                    .join(", "),
            })
    }

    fn save(&self) -> Result<(), Fault> {
        let path = self.dir.join(STATE_FILE);
        let draft = self.dir.join("cluster.json.new");
        let text =
            serde_json::to_string_pretty(&self.daemons).map_err(|source| Fault::Damaged {
                path: path.clone(),
                source,
            })?;
        with_context(
            format!("write {}", draft.display()),
            std::fs::write(&draft, text),
        )?;
        with_context(
            format!("rename {}", draft.display()),
            std::fs::rename(&draft, &path),
        )
    }
}

const STATE_FILE: &str = "cluster.json";

fn ended(daemon: &Daemon) -> Fault {
    Fault::Ended {
        name: daemon.name.clone(),
        log: daemon.log.clone(),
        words: daemon.last_log_line().unwrap_or_default(),
    }
}

/// Checks that the directory's file system has enough free space for the stores of this many storageds.
fn check_free_space(dir: &Path, plan: &Plan, storageds: u8) -> Result<(), Fault> {
    let stats = with_context(
        format!("check the free space in {}", dir.display()),
        rustix::fs::statvfs(dir).map_err(io::Error::from),
    )?;
    let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
    let stores = u16::from(storageds) * u16::from(plan.stores);
    if free_bytes < u64::from(stores).saturating_mul(plan.store_bytes) {
        return Err(Fault::NoSpace {
            dir: dir.to_owned(),
            stores,
            store_bytes: plan.store_bytes,
            free_bytes,
        });
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_copied_directory_does_not_act_on_the_original() {
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        for program in ["metad", "storaged"] {
            std::fs::write(dir.path().join(program), "").unwrap();
        }
        let plan = Plan {
            dir: one.clone(),
            programs: dir.path().to_owned(),
            metads: 1,
            heartbeat_ms: None,
            storageds: 1,
            stores: 1,
            store_bytes: 1 << 20,
            clientd: None,
            poll: false,
        };
        Cluster::create(&plan).unwrap();
        assert_eq!(Cluster::open(&one).unwrap().daemons().len(), 2);
        std::fs::create_dir(&other).unwrap();
        std::fs::copy(one.join(STATE_FILE), other.join(STATE_FILE)).unwrap();
        let fault = Cluster::open(&other).unwrap_err();
        assert!(matches!(fault, Fault::Copied { .. }), "{fault}");
    }

    #[test]
    fn storageds_can_be_added_to_an_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        for program in ["metad", "storaged", "clientd"] {
            std::fs::write(dir.path().join(program), "").unwrap();
        }
        let plan = Plan {
            dir: dir.path().join("cluster"),
            programs: dir.path().to_owned(),
            metads: 1,
            heartbeat_ms: None,
            storageds: 1,
            stores: 1,
            store_bytes: 1 << 20,
            clientd: Some(FrontEnd::Nbd),
            poll: false,
        };
        Cluster::create(&plan).unwrap();
        let mut cluster = Cluster::open(&plan.dir).unwrap();
        let first = cluster.daemons()[1].clone();
        let more = Plan {
            storageds: 3,
            stores: 2,
            ..plan.clone()
        };
        assert_eq!(
            cluster.add_storageds(&more).unwrap(),
            ["storaged2", "storaged3"]
        );
        assert_eq!(cluster.add_storageds(&more).unwrap(), [""; 0]);
        assert_eq!(
            cluster.add_storageds(&plan).unwrap(),
            [""; 0],
            "no storaged is removed"
        );
        let cluster = Cluster::open(&plan.dir).unwrap();
        let names: Vec<&str> = cluster.daemons().iter().map(|d| &*d.name).collect();
        assert_eq!(
            names,
            ["metad1", "storaged1", "storaged2", "storaged3", "clientd"]
        );
        assert_eq!(cluster.daemons()[1].address, first.address);
        let ports = cluster
            .daemons()
            .iter()
            .flat_map(|d| [d.address, d.metrics]);
        assert_eq!(ports.collect::<BTreeSet<_>>().len(), 10);
        let config = std::fs::read_to_string(&cluster.daemons()[3].config).unwrap();
        assert_eq!(config.matches("create_bytes").count(), 2);
        assert!(config.contains(&cluster.metad_addresses()[0].to_string()));
    }

    #[test]
    fn a_killed_daemon_is_restarted_once_and_a_second_exit_is_reported() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        for program in ["metad", "storaged"] {
            let path = dir.path().join(program);
            std::fs::write(&path, "#!/bin/sh\necho up\nexec sleep 60\n").unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        }
        let plan = Plan {
            dir: dir.path().join("cluster"),
            programs: dir.path().to_owned(),
            metads: 1,
            heartbeat_ms: None,
            storageds: 1,
            stores: 1,
            store_bytes: 1 << 20,
            clientd: None,
            poll: false,
        };
        let mut cluster = Cluster::create(&plan).unwrap();
        cluster.start_missing(&mut BTreeSet::new()).unwrap();
        let first = cluster.daemons()[0].alive().unwrap();
        let mut started = BTreeSet::new();
        cluster.start_missing(&mut started).unwrap();
        assert!(started.is_empty(), "all run");
        process::signal(first, process::Signal::Kill).unwrap();
        assert!(process::wait_gone(first, Instant::now() + KILL_DEADLINE).unwrap());
        cluster.start_missing(&mut started).unwrap();
        let second = cluster.daemons()[0].alive().unwrap();
        assert_ne!(first, second);
        process::signal(second, process::Signal::Kill).unwrap();
        assert!(process::wait_gone(second, Instant::now() + KILL_DEADLINE).unwrap());
        let fault = cluster.start_missing(&mut started).unwrap_err().to_string();
        assert!(fault.contains("metad1 has exited"), "{fault}");
        assert!(cluster.kill("storaged1").unwrap());
    }

    #[test]
    fn a_directory_is_refused_exactly_when_the_socket_of_clientd_cannot_be_bound() {
        let dir = tempfile::tempdir().unwrap();
        for program in ["metad", "storaged", "clientd"] {
            std::fs::write(dir.path().join(program), "").unwrap();
        }
        let base = dir.path().canonicalize().unwrap();
        let used = daemons::longest_socket_path(&base).as_os_str().len() + 1;
        for (path_bytes, fits) in [(107, true), (108, false)] {
            let plan = Plan {
                dir: base.join("d".repeat(path_bytes - used)),
                programs: base.clone(),
                metads: 1,
                heartbeat_ms: None,
                storageds: 1,
                stores: 1,
                store_bytes: 1 << 20,
                clientd: Some(FrontEnd::Nbd),
                poll: false,
            };
            let created = Cluster::create(&plan);
            let refused = matches!(created, Err(Fault::SocketPathTooLong { .. }));
            assert_eq!((created.is_ok(), refused), (fits, !fits), "{created:?}");
            let socket = daemons::longest_socket_path(&plan.dir);
            std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
            assert_eq!(std::os::unix::net::UnixListener::bind(socket).is_ok(), fits);
        }
    }

    #[test]
    fn stores_that_do_not_fit_are_refused_before_anything_is_created() {
        let dir = tempfile::tempdir().unwrap();
        for program in ["metad", "storaged"] {
            std::fs::write(dir.path().join(program), "").unwrap();
        }
        let cluster = dir.path().join("cluster");
        let plan = Plan {
            dir: cluster.clone(),
            programs: dir.path().to_owned(),
            metads: 1,
            heartbeat_ms: None,
            storageds: 3,
            stores: 2,
            store_bytes: 1 << 60,
            clientd: None,
            poll: false,
        };
        let fault = Cluster::create(&plan).unwrap_err();
        assert!(matches!(fault, Fault::NoSpace { stores: 6, .. }), "{fault}");
        assert_eq!(std::fs::read_dir(&cluster).unwrap().count(), 0);
    }
}
