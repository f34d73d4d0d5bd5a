//! A test cluster that is configured as on Kubernetes: all instances of a daemon share one file, and get their names
//! and addresses from the environment. The pods are `metad-N`, `storaged-N` and `clientd-0`.

use super::fixtures::TIMEOUT;
use super::programs::program;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(super) const METADS: [&str; 3] = ["metad-0", "metad-1", "metad-2"];
pub(super) const STORAGEDS: [&str; 3] = ["storaged-0", "storaged-1", "storaged-2"];
pub(super) const CLIENTD: &str = "clientd-0";

/// Runs a program in a mount namespace in which names are resolved only by the test's own `hosts` file.
const WITH_HOSTS: &str = "mount --bind \"$0/hosts\" /etc/hosts && \
    mount --bind \"$0/nsswitch.conf\" /etc/nsswitch.conf && exec \"$@\"";

pub(super) struct PodCluster {
    dir: TempDir,
    /// A loopback address that is unique to the test process.
    ip: Ipv4Addr,
    /// The pods that have moved to a second address.
    renumbered: Vec<&'static str>,
    first_port: u16,
    uses_names: bool,
    running: BTreeMap<&'static str, Child>,
}

impl PodCluster {
    /// Writes the configuration files. With `uses_names`, they name the members of metad instead of listing their IP
    /// addresses, and the names do not resolve until [`Self::publish_names`].
    pub(super) fn new(uses_names: bool) -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(17_700);
        let [_, a, b, c] = std::process::id().to_be_bytes(); // at most 22 bits
        let ip = Ipv4Addr::new(127, 64 | a, b, c);
        let it = Self {
            dir: TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            ip,
            renumbered: Vec::new(),
            first_port: NEXT.fetch_add(20, Ordering::Relaxed),
            uses_names,
            running: BTreeMap::new(),
        };
        let mut metad =
            "[raft]\nheartbeat_ms = 100\nelection_min_ms = 400\nelection_max_ms = 800\n\
            log_map_mib = 64\nstate_map_mib = 64\n"
                .to_owned();
        for (id, address) in (1..).zip(it.members()) {
            writeln!(metad, "[[member]]\nid = {id}\naddress = \"{address}\"").unwrap();
        }
        it.write("metad.toml", &metad);
        it.write(
            "clientd.toml",
            &(it.shared_keys() + "ublk.enabled = false\n"),
        );
        it.configure_stores("create_bytes = \"48MiB\"");
        it.write("hosts", "");
        it.write("nsswitch.conf", "hosts: files\n");
        it
    }

    fn shared_keys(&self) -> String {
        format!(
            "metad = {:?}\nreport_interval_ms = 100\nio = \"poll\"\n\
             arena = {{ slots_4k = 256, slots_16k = 64, slots_128k = 32 }}\n",
            self.members()
        )
    }

    /// Gives each server one store, `NAME.img`, with these further keys.
    pub(super) fn configure_stores(&self, keys: &str) {
        let mut text = self.shared_keys();
        for name in STORAGEDS {
            let path = self.path(&format!("{name}.img"));
            let entry = format!("[[server]]\nname = \"{name}\"\n[[server.store]]");
            writeln!(text, "{entry}\npath = {path:?}\n{keys}").unwrap();
        }
        self.write("storaged.toml", &text);
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    fn members(&self) -> [String; 3] {
        METADS.map(|pod| match self.uses_names {
            true => format!("{pod}.test:{}", self.address(pod, 0).port()),
            false => self.address(pod, 0).to_string(),
        })
    }

    /// Returns the address of a pod's service for `index` 0, and that of its probes for 1.
    fn address(&self, pod: &str, index: u16) -> SocketAddr {
        let pods = METADS.into_iter().chain(STORAGEDS).chain([CLIENTD]);
        let (position, _) = (0..).zip(pods).find(|(_, p)| *p == pod).unwrap();
        let [_, a, b, c] = self.ip.octets();
        let ip = match self.renumbered.contains(&pod) {
            true => Ipv4Addr::new(127, 128 | a, b, c),
            false => self.ip,
        };
        (ip, self.first_port + 2 * position + index).into()
    }

    /// Gives a stopped member of metad another IP address. Its name keeps the old one until it is published again.
    pub(super) fn renumber(&mut self, pod: &'static str) {
        self.renumbered.push(pod);
    }

    pub(super) fn publish_names(&self) {
        let lines = METADS.map(|pod| format!("{} {pod}.test\n", self.address(pod, 0).ip()));
        self.write("hosts", &lines.concat());
    }

    fn launcher(&self, executable: PathBuf) -> Command {
        if !self.uses_names {
            return Command::new(executable);
        }
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", WITH_HOSTS]);
        command.arg(self.dir.path()).arg(executable);
        command
    }

    /// Returns whether this machine allows the namespaces that `uses_names` needs.
    pub(super) fn can_launch(&self) -> bool {
        let status = self.launcher("true".into()).status();
        status.is_ok_and(|status| status.success())
    }

    pub(super) fn command(&self, pod: &str) -> Command {
        let (daemon, _) = pod.rsplit_once('-').unwrap();
        let path = |end: &str| self.path(&format!("{pod}.{end}")).display().to_string();
        let mut keys = vec![
            ("DATA_DIR", path("data")),
            ("METRICS_LISTEN", self.address(pod, 1).to_string()),
        ];
        let listen = ("LISTEN", self.address(pod, 0).to_string());
        let name = ("NAME", pod.to_owned());
        match daemon {
            "metad" => keys.extend([("NODE_ID", pod.to_owned()), listen]),
            "storaged" => keys.extend([name, listen, ("ADVERTISE", self.ip.to_string())]),
            // A relative path keeps the paths of the sockets short.
            _ => keys.extend([name, ("RUNTIME_DIR", "run".to_owned())]),
        }
        let mut command = self.launcher(program(daemon));
        for (key, value) in keys {
            command.env(format!("UBS_{}__{key}", daemon.to_uppercase()), value);
        }
        // Kubernetes sets such variables for a Service named ubs-metad.
        command.env("UBS_METAD_SERVICE_HOST", self.ip.to_string());
        command.arg("--config").arg(format!("{daemon}.toml"));
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }

    pub(super) fn start(&mut self, pods: &[&'static str]) {
        for pod in pods {
            let log = self.path(&format!("{pod}.log"));
            let log = std::fs::File::options().append(true).create(true).open(log);
            let child = self.command(pod).stderr(log.unwrap()).spawn().unwrap();
            assert!(self.running.insert(pod, child).is_none(), "{pod} runs");
        }
    }

    pub(super) fn kill(&mut self, pods: &[&'static str]) {
        for pod in pods {
            let mut child = self.running.remove(pod).unwrap();
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub(super) fn prepare_stores(&self, pod: &str) -> Output {
        self.command(pod).arg("--prepare-stores").output().unwrap()
    }

    pub(super) fn ctl(&self, line: &str) {
        let mut command = self.launcher(program("ubsctl"));
        command.env("UBS_METAD", self.members().join(","));
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "ubsctl {line}: {output:?}");
    }

    /// Returns the status code and the body of a probe, as in `200 live: ...`.
    pub(super) fn probe(&self, pod: &str, path: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.address(pod, 1))?;
        write!(stream, "GET {path} HTTP/1.1\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let parts = response.split_once("\r\n\r\n");
        let (head, body) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(format!("{} {body}", head.split(' ').nth(1).unwrap()))
    }

    /// Waits until `/readyz` of each pod has this status and reason, and checks that the pod is live.
    pub(super) fn wait_for(&self, pods: &[&str], status: u16, reason: &str) {
        for pod in pods {
            let begun = Instant::now();
            let is_expected = |r: &String| r.starts_with(&status.to_string()) && r.contains(reason);
            loop {
                let response = self.probe(pod, "/readyz");
                if response.as_ref().is_ok_and(is_expected) {
                    break;
                }
                assert!(
                    begun.elapsed() < TIMEOUT,
                    "{pod}: expected {status} {reason:?}, got {response:?}\n{}",
                    std::fs::read_to_string(self.path(&format!("{pod}.log"))).unwrap()
                );
                std::thread::sleep(Duration::from_millis(50));
            }
            assert!(self.probe(pod, "/livez").unwrap().starts_with("200 live"));
        }
    }

    pub(super) fn wait_until_ready(&self, pods: &[&str]) {
        self.wait_for(pods, 200, " ready: ");
    }
}

impl Drop for PodCluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}
