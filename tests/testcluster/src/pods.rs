//! A test cluster that is configured as on Kubernetes: all instances of a daemon share one file, and get their names
//! and addresses from the environment. The pods are `metad-N`, `storaged-N` and `clientd-0`.

use crate::loopback::try_http_get;
use crate::{Process, program, reserve_ip, temp_dir, until};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

pub const METADS: [&str; 3] = ["metad-0", "metad-1", "metad-2"];
pub const STORAGEDS: [&str; 3] = ["storaged-0", "storaged-1", "storaged-2"];
pub const CLIENTD: &str = "clientd-0";
const FIRST_PORT: u16 = 17_700;

/// Runs a program in a mount namespace in which names are resolved only by the test's own `hosts` file.
const WITH_HOSTS: &str = "mount --bind \"$0/hosts\" /etc/hosts && \
    mount --bind \"$0/nsswitch.conf\" /etc/nsswitch.conf && exec \"$@\"";

#[derive(Debug)]
pub struct PodCluster {
    running: BTreeMap<&'static str, Process>,
    dir: TempDir,
    ip: Ipv4Addr,
    /// The pods that have moved to another address.
    renumbered: BTreeMap<&'static str, Ipv4Addr>,
    uses_names: bool,
}

impl PodCluster {
    /// Writes the configuration files. With `uses_names`, they name the members of metad instead of listing their IP
    /// addresses, and the names do not resolve until [`Self::publish_names`].
    pub fn new(uses_names: bool) -> Self {
        let it = Self {
            dir: temp_dir(),
            ip: reserve_ip(),
            renumbered: BTreeMap::new(),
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
    pub fn configure_stores(&self, keys: &str) {
        let mut text = self.shared_keys();
        for name in STORAGEDS {
            let path = self.path(&format!("{name}.img"));
            let entry = format!("[[server]]\nname = \"{name}\"\n[[server.store]]");
            writeln!(text, "{entry}\npath = {path:?}\n{keys}").unwrap();
        }
        self.write("storaged.toml", &text);
    }

    pub fn path(&self, name: &str) -> PathBuf {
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
        let ip = *self.renumbered.get(pod).unwrap_or(&self.ip);
        (ip, FIRST_PORT + 2 * position + index).into()
    }

    /// Gives a stopped member of metad another IP address. Its name keeps the old one until it is published again.
    pub fn renumber(&mut self, pod: &'static str) {
        self.renumbered.insert(pod, reserve_ip());
    }

    pub fn publish_names(&self) {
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
    pub fn can_launch(&self) -> bool {
        let status = self.launcher("true".into()).status();
        status.is_ok_and(|status| status.success())
    }

    pub fn command(&self, pod: &str) -> Command {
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

    pub fn start(&mut self, pods: &[&'static str]) {
        for pod in pods {
            let log = self.path(&format!("{pod}.log"));
            let child = Process::spawn(&mut self.command(pod), log);
            assert!(self.running.insert(pod, child).is_none(), "{pod} runs");
        }
    }

    pub fn kill(&mut self, pods: &[&'static str]) {
        for pod in pods {
            self.running.remove(pod).unwrap().kill();
        }
    }

    pub fn prepare_stores(&self, pod: &str) -> Output {
        self.command(pod).arg("--prepare-stores").output().unwrap()
    }

    pub fn ctl(&self, line: &str) {
        let mut command = self.launcher(program("ubsctl"));
        command.env("UBS_METAD", self.members().join(","));
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "ubsctl {line}: {output:?}");
    }

    /// Returns the status code and the body of a probe, as in `200 live: ...`.
    pub fn probe(&self, pod: &str, path: &str) -> io::Result<String> {
        let (head, body) = try_http_get(&self.address(pod, 1).to_string(), path)?;
        Ok(format!("{} {body}", head.split(' ').nth(1).unwrap()))
    }

    /// Waits until `/readyz` of each pod has this status and reason, and checks that the pod is live.
    pub fn wait_for(&self, pods: &[&str], status: u16, reason: &str) {
        for pod in pods {
            let is_expected = |r: &String| r.starts_with(&status.to_string()) && r.contains(reason);
            let mut previous = None;
            until(&format!("{pod} answers {status} {reason:?}"), || {
                let response = self.probe(pod, "/readyz").ok();
                if response != previous {
                    println!("{pod}: {response:?}");
                }
                previous = response;
                previous.as_ref().is_some_and(is_expected)
            });
            assert!(self.probe(pod, "/livez").unwrap().starts_with("200 live"));
        }
    }

    pub fn wait_until_ready(&self, pods: &[&str]) {
        self.wait_for(pods, 200, " ready: ");
    }
}
