//! A test cluster of the real programs: a single-member metad, three storageds with one store each, and `ubsctl`. Its
//! data lives in one directory, which remains when the programs exit.

use super::fixtures::{Metad, TIMEOUT};
use super::s3_server;
use control_api::client::{ClientConfig, MetadClient};
use control_api::{Filter, Liveness, StoreView};
use shardmap::units::StoreId;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};
use store::{PrepareError, Store};

pub(super) const SERVERS: std::ops::RangeInclusive<u16> = 1..=3;
pub(super) const STORE_BYTES: u64 = 48 << 20;
/// The name of the host that runs clientd, and of its data directory.
pub(super) const HOST: &str = "host";
/// The directory in which the S3 server keeps its objects.
pub(super) const OBJECTS: &str = "objects";
/// `ubsctl` looks for bucket files beside its configuration file.
const UBSCTL_CONFIG: &str = "ubsctl.toml";

/// Returns the path of a program. Every build of the workspace or its tests puts all programs in one directory.
pub(super) fn program(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_storaged")).with_file_name(name);
    assert!(path.exists(), "build it: cargo build --workspace --bins");
    path
}

/// Returns the line of storaged's configuration that selects the driver in `UBS_TEST_IO`, if that variable is set.
pub(super) fn io_setting() -> String {
    std::env::var("UBS_TEST_IO").map_or_else(|_| String::new(), |io| format!("io = \"{io}\"\n"))
}

/// The addresses of a cluster: a loopback address that is unique to the test process, and ports that are unique within
/// it. A restarted daemon gets the same address again.
#[derive(Clone, Copy, Debug)]
struct Addresses {
    ip: Ipv4Addr,
    port: u16,
}

impl Addresses {
    fn new() -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(7_700);
        let [_, a, b, c] = std::process::id().to_be_bytes(); // at most 22 bits
        Self {
            ip: Ipv4Addr::new(127, 64 | a, b, c),
            port: NEXT.fetch_add(10, Ordering::Relaxed),
        }
    }

    fn metad(self) -> String {
        format!("{}:{}", self.ip, self.port)
    }

    fn server(self, number: u16) -> String {
        format!("{}:{}", self.ip, self.port + number)
    }

    /// Returns the metrics address of a server, or of metad if `number` is zero.
    fn metrics(self, number: u16) -> String {
        format!("{}:{}", self.ip, self.port + 5 + number)
    }
}

/// A cluster of processes. Those that still run are killed when it is dropped.
pub(super) struct Programs {
    dir: PathBuf,
    addresses: Addresses,
    pub(super) metad: Metad,
    running: BTreeMap<String, Child>,
    /// The number of Raft log entries between two snapshots of metad's state.
    pub(super) snapshot_entries: u64,
    /// Additional top-level lines of storaged's configuration.
    pub(super) more: String,
    /// The bucket file that metad uses for metadata backups.
    pub(super) metad_bucket: Option<&'static str>,
}

impl Programs {
    /// Creates a cluster in a directory that is empty or holds the data of an earlier cluster.
    pub(super) fn new(dir: &Path) -> Self {
        let addresses = Addresses::new();
        let address = addresses.metad();
        let client = MetadClient::new(ClientConfig::new(vec![address.clone()], "test"));
        Self {
            dir: dir.to_owned(),
            addresses,
            metad: Metad { address, client },
            running: BTreeMap::new(),
            snapshot_entries: 5_000,
            more: String::new(),
            metad_bucket: None,
        }
    }

    pub(super) fn store(&self, number: u16) -> PathBuf {
        self.path(&format!("s{number}.img"))
    }

    /// Starts all daemons and waits until the stores are in service.
    pub(super) async fn start(&mut self) {
        self.start_metad();
        for number in SERVERS {
            self.start_server(number);
            // Wait for each server, so that IDs are assigned in the order of the names.
            self.serving(number).await;
        }
    }

    /// Waits until the store of a server has reported to the running metad process.
    pub(super) async fn serving(&self, number: u16) {
        let id = StoreId(number.into());
        let reported = |s: &StoreView| s.id == id && s.report.is_some();
        let serves = |stores: &[StoreView]| stores.iter().any(reported);
        self.metad.stores_until(serves).await;
    }

    pub(super) fn start_metad(&mut self) {
        self.start_metad_with(&[]);
    }

    /// Starts metad with additional environment variables.
    pub(super) fn start_metad_with(&mut self, environment: &[(&str, String)]) {
        self.launch("metad", "metad", &self.metad_config(), environment);
    }

    /// Fills metad's empty data directory from the newest metadata backup.
    pub(super) fn restore_metad(&self) {
        let output = self.try_restore_metad(&[]);
        assert!(output.status.success(), "{output:?}");
    }

    pub(super) fn try_restore_metad(&self, options: &[&str]) -> Output {
        let config = self.path("metad.toml");
        std::fs::write(&config, self.metad_config()).unwrap();
        let mut command = Command::new(program("metad"));
        command
            .args(["--restore", "ublkstor", "--config"])
            .arg(config);
        command.args(options).output().unwrap()
    }

    fn metad_config(&self) -> String {
        let bucket = self
            .metad_bucket
            .map(|name| format!("bucket = \"{name}\"\n"));
        let bucket = bucket.unwrap_or_default();
        let (address, metrics) = (self.addresses.metad(), self.addresses.metrics(0));
        format!(
            "{bucket}node_id = 1\nlisten = \"{address}\"\ndata_dir = \"{}\"\nmetrics_listen = \"{metrics}\"\n\
             [raft]\nheartbeat_ms = 50\nelection_min_ms = 150\nelection_max_ms = 300\n\
             snapshot_entries = {}\nlog_map_mib = 64\nstate_map_mib = 64\n\
             [liveness]\nsuspect_after_ms = 3000\noffline_after_ms = 6000\n\
             [[member]]\nid = 1\naddress = \"{address}\"\n",
            self.dir.join("metad").display(),
            self.snapshot_entries
        )
    }

    pub(super) fn start_server(&mut self, number: u16) {
        let (name, io) = (format!("s{number}"), io_setting());
        let text = format!(
            "name = \"{name}\"\ndata_dir = \"{}\"\nlisten = \"{}\"\nmetad = [\"{}\"]\n\
             metrics_listen = \"{}\"\nreport_interval_ms = 100\nlabels = {{ rack = \"r{number}\" }}\n{io}{}\n\
             [arena]\nslots_4k = 256\nslots_16k = 64\nslots_128k = 32\n\
             [[store]]\npath = \"{}\"\ncreate_bytes = {STORE_BYTES}\n",
            self.dir.join(&name).display(),
            self.addresses.server(number),
            self.metad.address,
            self.addresses.metrics(number),
            self.more,
            self.store(number).display(),
        );
        self.launch("storaged", &name, &text, &[]);
    }

    /// Starts a clientd that serves NBD, and waits until it has reported to metad.
    pub(super) async fn start_clientd(&mut self, runtime_dir: &Path) {
        let text = format!(
            "name = \"{HOST}\"\ndata_dir = \"{}\"\nruntime_dir = \"{}\"\nmetad = [\"{}\"]\n\
             report_interval_ms = 100\nublk.enabled = false\n{}",
            self.path(HOST).display(),
            runtime_dir.display(),
            self.metad.address,
            io_setting(),
        );
        self.launch("clientd", HOST, &text, &[]);
        let begun = Instant::now();
        loop {
            let hosts = self
                .metad
                .client
                .hosts(Filter::default())
                .await
                .unwrap()
                .list;
            if hosts
                .iter()
                .any(|h| h.name == HOST && h.liveness == Liveness::Online)
            {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "clientd does not report");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn launch(&mut self, what: &str, name: &str, config: &str, environment: &[(&str, String)]) {
        let [path, log] = ["toml", "log"].map(|end| self.path(&format!("{name}.{end}")));
        std::fs::write(&path, config).unwrap();
        let log = std::fs::File::options().append(true).create(true).open(log);
        let mut command = Command::new(program(what));
        command.envs(environment.iter().cloned());
        let command = command.arg("--config").arg(path).stdin(Stdio::null());
        let child = command.stderr(log.unwrap()).spawn().unwrap();
        let before = self.running.insert(name.to_owned(), child);
        assert!(before.is_none(), "{name} runs already");
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes a file that only its owner can read.
    pub(super) fn write_private(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    pub(super) fn start_s3_server(&self) -> SocketAddr {
        s3_server::start(&self.path(OBJECTS))
    }

    /// Writes a bucket file for the daemons and `ubsctl`. Its name is also the prefix of its objects.
    pub(super) fn write_bucket_file(
        &self,
        name: &str,
        server: SocketAddr,
        key_file: Option<&Path>,
    ) {
        let mut text = format!(
            "endpoint = \"http://{server}\"\nregion = \"test\"\nbucket = \"{}\"\nprefix = \"{name}\"\n\
             access_key_id = \"test\"\nsecret_access_key = \"test\"\n",
            s3_server::BUCKET
        );
        if let Some(path) = key_file {
            text += &format!("key_file = \"{}\"\n", path.display());
        }
        std::fs::create_dir_all(self.path("buckets")).unwrap();
        self.write_private(&format!("buckets/{name}.toml"), &text);
        std::fs::write(self.path(UBSCTL_CONFIG), "").unwrap();
    }

    /// Waits until the bucket has a metadata backup with all changes so far.
    pub(super) async fn wait_for_metadata_backup(&self) {
        let begun = Instant::now();
        while !self
            .metrics(0)
            .await
            .contains("\nubs_metad_bucket_lag_seconds 0.0\n")
        {
            assert!(begun.elapsed() < TIMEOUT, "metad sends no metadata backup");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the names of the daemons' persistent files and directories.
    pub(super) fn persistent_files() -> Vec<String> {
        let of = |number| [format!("s{number}"), format!("s{number}.img")];
        let servers = SERVERS.flat_map(of);
        std::iter::once("metad".to_owned()).chain(servers).collect()
    }

    /// Kills a daemon with SIGKILL. Waits until its store is free, because the kernel releases it asynchronously.
    pub(super) fn kill(&mut self, name: &str) {
        let mut child = self.running.remove(name).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        let (store, begun) = (self.path(&format!("{name}.img")), Instant::now());
        while matches!(Store::check_unused(&store), Err(PrepareError::InUse { .. })) {
            assert!(begun.elapsed() < TIMEOUT, "{name}: its store is not free");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops a daemon cleanly with SIGTERM, and waits for it to exit.
    pub(super) fn stop(&mut self, name: &str) {
        let mut child = self.running.remove(name).unwrap();
        let pid = child.id().to_string();
        let status = Command::new("kill").args(["-TERM", &pid]).status();
        assert!(status.unwrap().success());
        let ended = child.wait().unwrap();
        let log = std::fs::read_to_string(self.path(&format!("{name}.log"))).unwrap();
        assert!(ended.success(), "{name}: {ended}\n{log}");
    }

    /// Stops the servers, and then metad.
    pub(super) fn stop_all(&mut self) {
        SERVERS.for_each(|number| self.stop(&format!("s{number}")));
        self.stop("metad");
    }

    /// Runs `ubsctl` with these space-separated arguments. The test's own clients keep running in the meantime.
    pub(super) async fn try_ctl(&self, line: &str) -> Output {
        let mut command = Command::new(program("ubsctl"));
        command
            .env("UBS_METAD", &self.metad.address)
            .args(line.split(' '));
        let config = self.path(UBSCTL_CONFIG);
        if config.exists() {
            command.arg("--config").arg(config);
        }
        let run = tokio::task::spawn_blocking(move || command.output().unwrap());
        run.await.unwrap()
    }

    pub(super) async fn ctl(&self, line: &str) -> String {
        let output = self.try_ctl(line).await;
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ubsctl {line}: {message}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `ubsctl` and returns its JSON document.
    pub(super) async fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.ctl(&format!("{line} -o json")).await).unwrap()
    }

    /// Fetches `/metrics` from a server, or from metad if `number` is zero.
    pub(super) async fn metrics(&self, number: u16) -> String {
        self.http_get(number, "/metrics").await
    }

    /// Fetches a path from the metrics port of a server, or of metad if `number` is zero.
    pub(super) async fn http_get(&self, number: u16, path: &str) -> String {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let begun = Instant::now();
        let mut stream = loop {
            match tokio::net::TcpStream::connect(self.addresses.metrics(number)).await {
                Ok(stream) => break stream,
                Err(e) => assert!(begun.elapsed() < TIMEOUT, "server {number}: {e}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("200 OK"), "{head}");
        body.to_owned()
    }
}

impl Drop for Programs {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}
