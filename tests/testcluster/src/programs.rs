//! A test cluster of the real programs: a single-member metad, three storageds with one store each, and `ubsctl`. Its
//! data lives in one directory, which remains when the programs exit.

use crate::loopback::http_get;
use crate::metad::{Metad, SHORT_OFFLINE_MS, SHORT_SUSPECT_MS};
use crate::storaged::{Setup, io_setting};
use crate::{Process, mock, program, reserve_ip, s3, until, until_async};
use control_api::StoreView;
use shardmap::units::StoreId;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use store::{PrepareError, Store};

pub const SERVERS: std::ops::RangeInclusive<u16> = 1..=3;
pub const STORE_BYTES: u64 = 48 << 20;
/// The name of the host that runs clientd, and of its data directory.
pub const HOST: &str = "host";
/// The directory in which the S3 server keeps its objects.
pub const OBJECTS: &str = "objects";
/// `ubsctl` looks for bucket files beside its configuration file.
const UBSCTL_CONFIG: &str = "ubsctl.toml";

const FIRST_PORT: u16 = 7_700;

/// The addresses of a cluster. A restarted daemon gets the same address again.
#[derive(Clone, Copy, Debug)]
struct Addresses(Ipv4Addr);

impl Addresses {
    fn metad(self) -> String {
        format!("{}:{}", self.0, FIRST_PORT)
    }

    fn server(self, number: u16) -> String {
        format!("{}:{}", self.0, FIRST_PORT + number)
    }

    /// Returns the metrics address of a server, or of metad if `number` is zero.
    fn metrics(self, number: u16) -> String {
        format!("{}:{}", self.0, FIRST_PORT + 5 + number)
    }
}

/// A cluster of processes. Those that still run are killed when it is dropped.
#[derive(Debug)]
pub struct Programs {
    dir: PathBuf,
    addresses: Addresses,
    pub metad: Metad,
    running: BTreeMap<String, Process>,
    /// The number of Raft log entries between two snapshots of metad's state.
    pub snapshot_entries: u64,
    /// Additional top-level lines of storaged's configuration.
    pub more: String,
    /// The pool of each server's store, from the server's next start. The others are in the default pool.
    pub pools: BTreeMap<u16, &'static str>,
    /// The bucket file that metad uses for metadata backups.
    pub metad_bucket: Option<&'static str>,
}

impl Programs {
    /// Creates a cluster in a directory that is empty or holds the data of an earlier cluster.
    pub fn new(dir: &Path) -> Self {
        let addresses = Addresses(reserve_ip());
        Self {
            dir: dir.to_owned(),
            addresses,
            metad: Metad::at(addresses.metad()),
            running: BTreeMap::new(),
            snapshot_entries: 5_000,
            more: String::new(),
            pools: BTreeMap::new(),
            metad_bucket: None,
        }
    }

    pub fn store(&self, number: u16) -> PathBuf {
        self.path(&format!("s{number}.img"))
    }

    /// Starts all daemons and waits until the stores are in service.
    pub async fn start(&mut self) {
        self.start_metad();
        for number in SERVERS {
            self.start_server(number);
            // Wait for each server, so that IDs are assigned in the order of the names.
            self.serving(number).await;
        }
    }

    /// Waits until the store of a server has reported to the running metad process.
    pub async fn serving(&self, number: u16) {
        let id = StoreId(number.into());
        let reported = |s: &StoreView| s.id == id && s.report.is_some();
        let serves = |stores: &[StoreView]| stores.iter().any(reported);
        self.metad.stores_until(serves).await;
    }

    pub fn start_metad(&mut self) {
        self.start_metad_with(&[]);
    }

    /// Starts metad with additional environment variables.
    pub fn start_metad_with(&mut self, environment: &[(&str, String)]) {
        self.launch("metad", "metad", &self.metad_config(), environment);
    }

    /// Fills metad's empty data directory from the newest metadata backup.
    pub fn restore_metad(&self) {
        let output = self.try_restore_metad(&[]);
        assert!(output.status.success(), "{output:?}");
    }

    pub fn try_restore_metad(&self, options: &[&str]) -> Output {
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
             [liveness]\nsuspect_after_ms = {SHORT_SUSPECT_MS}\noffline_after_ms = {SHORT_OFFLINE_MS}\n\
             [[member]]\nid = 1\naddress = \"{address}\"\n",
            self.dir.join("metad").display(),
            self.snapshot_entries
        )
    }

    pub fn start_server(&mut self, number: u16) {
        let (name, metrics) = (format!("s{number}"), self.addresses.metrics(number));
        let pool = self
            .pools
            .get(&number)
            .map(|name| format!("pool = \"{name}\"\n"));
        let pool = pool.unwrap_or_default();
        let setup = Setup {
            name: &name,
            listen: &self.addresses.server(number),
            more: &format!(
                "metrics_listen = \"{metrics}\"\nlabels = {{ rack = \"r{number}\" }}\n{}",
                self.more
            ),
            tables: &format!(
                "[[store]]\npath = \"{}\"\ncreate_bytes = {STORE_BYTES}\n{pool}",
                self.store(number).display()
            ),
        };
        let text = setup.config(&self.path(&name), &self.metad.address);
        self.launch("storaged", &name, &text, &[]);
    }

    /// Starts a clientd that serves NBD, and waits until it has reported to metad.
    pub async fn start_clientd(&mut self, runtime_dir: &Path) {
        let text = format!(
            "name = \"{HOST}\"\ndata_dir = \"{}\"\nruntime_dir = \"{}\"\nmetad = [\"{}\"]\n\
             report_interval_ms = 100\nublk.enabled = false\n{}",
            self.path(HOST).display(),
            runtime_dir.display(),
            self.metad.address,
            io_setting(),
        );
        self.launch("clientd", HOST, &text, &[]);
        mock::until_host_is_online(&self.metad.client, HOST).await;
    }

    fn launch(&mut self, what: &str, name: &str, config: &str, environment: &[(&str, String)]) {
        let path = self.path(&format!("{name}.toml"));
        std::fs::write(&path, config).unwrap();
        let child = Process::start(what, &path, environment);
        let before = self.running.insert(name.to_owned(), child);
        assert!(before.is_none(), "{name} runs already");
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes a file that only its owner can read.
    pub fn write_private(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    pub fn start_s3_server(&self) -> SocketAddr {
        s3::Server::with_files(&self.path(OBJECTS)).address
    }

    /// Writes a bucket file for the daemons and `ubsctl`. Its name is also the prefix of its objects.
    pub fn write_bucket_file(&self, name: &str, server: SocketAddr, key_file: Option<&Path>) {
        let mut text = format!(
            "endpoint = \"http://{server}\"\nregion = \"test\"\nbucket = \"{}\"\nprefix = \"{name}\"\n\
             access_key_id = \"test\"\nsecret_access_key = \"test\"\n",
            s3::BUCKET
        );
        if let Some(path) = key_file {
            text += &format!("key_file = \"{}\"\n", path.display());
        }
        std::fs::create_dir_all(self.path("buckets")).unwrap();
        self.write_private(&format!("buckets/{name}.toml"), &text);
        std::fs::write(self.path(UBSCTL_CONFIG), "").unwrap();
    }

    /// Waits until the bucket has a metadata backup with all changes so far.
    pub async fn wait_for_metadata_backup(&self) {
        let no_lag = "\nubs_metad_bucket_lag_seconds 0.0\n";
        let is_sent = async || self.metrics(0).await.contains(no_lag);
        until_async("metad has sent a metadata backup", is_sent).await;
    }

    /// Returns the names of the daemons' persistent files and directories.
    pub fn persistent_files() -> Vec<String> {
        let of = |number| [format!("s{number}"), format!("s{number}.img")];
        let servers = SERVERS.flat_map(of);
        std::iter::once("metad".to_owned()).chain(servers).collect()
    }

    /// Kills a daemon with SIGKILL. Waits until its store is free, because the kernel releases it asynchronously.
    pub fn kill(&mut self, name: &str) {
        self.running.remove(name).unwrap().kill();
        let store = self.path(&format!("{name}.img"));
        until("the store is free", || {
            !matches!(Store::check_unused(&store), Err(PrepareError::InUse { .. }))
        });
    }

    /// Stops a daemon cleanly with SIGTERM, and waits for it to exit.
    pub fn stop(&mut self, name: &str) {
        self.running.remove(name).unwrap().stop();
    }

    /// Stops the servers, and then metad.
    pub fn stop_all(&mut self) {
        SERVERS.for_each(|number| self.stop(&format!("s{number}")));
        self.stop("metad");
    }

    /// Runs `ubsctl` with these space-separated arguments. The test's own clients keep running in the meantime.
    pub async fn try_ctl(&self, line: &str) -> Output {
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

    pub async fn ctl(&self, line: &str) -> String {
        let output = self.try_ctl(line).await;
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ubsctl {line}: {message}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `ubsctl` and returns its JSON document.
    pub async fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.ctl(&format!("{line} -o json")).await).unwrap()
    }

    /// Fetches `/metrics` from a server, or from metad if `number` is zero.
    pub async fn metrics(&self, number: u16) -> String {
        self.http_get(number, "/metrics").await
    }

    /// Fetches a path from the metrics port of a server, or of metad if `number` is zero.
    pub async fn http_get(&self, number: u16, path: &str) -> String {
        let (address, path) = (self.addresses.metrics(number), path.to_owned());
        let fetch = tokio::task::spawn_blocking(move || http_get(&address, &path));
        let (head, body) = fetch.await.unwrap();
        assert!(head.contains("200 OK"), "{head}");
        body
    }
}
