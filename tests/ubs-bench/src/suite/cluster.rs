//! A local cluster for benchmarks, and the loads that run on its volumes.

use super::child::{outcome_of, processors};
use super::report::{Figures, figures};
use crate::outcome::Outcome;
use crate::store_metrics::{StoreMetrics, StoreWork};
use anyhow::{Context, Result, bail, ensure};
use control_api::key_files::CLUSTER_KEY_FILE;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The default size of a store. It holds four volumes of 128 MiB, and T10's snapshots of one until they are merged.
const STORE_BYTES: u64 = 2 << 30;
/// The size of a store that is not used.
const UNUSED_STORE_BYTES: u64 = 64 << 20;
pub(super) const REPLICAS: u64 = 3;
/// The timeout for every wait. It only ends a run that hangs, so it allows for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const TIMEOUT_S: &str = "120";
/// Stores count as idle after this time without a device write.
const IDLE_TIME: Duration = Duration::from_millis(100);

/// The `ubsctl dev up` options for three storage servers without clientd.
pub(super) const SERVERS: [&str; 5] = ["--metads", "1", "--storageds", "3", "--no-clientd"];

/// A local cluster whose daemons are pinned to the target CPU, unless [`Self::unpinned`] has started it.
pub(super) struct Cluster {
    pub(super) ubsctl: PathBuf,
    is_pinned: bool,
    pub(super) dir: PathBuf,
    pub(super) metad: String,
    /// The cluster key, if the cluster requires security.
    key: Option<PathBuf>,
    /// The process IDs of the storage servers, and the addresses of their metrics.
    pub(super) storageds: Vec<String>,
    pub(super) metrics: Vec<SocketAddr>,
}

impl Cluster {
    /// Starts a cluster in `dir`. Dropping the result stops the daemons and deletes their data.
    pub(super) fn up(dir: &Path, shape: &[&str]) -> Result<Self> {
        Self::with_stores_of(STORE_BYTES, dir, shape)
    }

    pub(super) fn with_stores_of(store_bytes: u64, dir: &Path, shape: &[&str]) -> Result<Self> {
        Self::create(None, true, store_bytes, dir, shape)
    }

    /// Starts a cluster with small stores, whose daemons and loads run on any CPU. `programs` selects another build.
    pub(super) fn unpinned(programs: Option<&Path>, dir: &Path, shape: &[&str]) -> Result<Self> {
        Self::create(programs, false, UNUSED_STORE_BYTES, dir, shape)
    }

    fn create(
        programs: Option<&Path>,
        is_pinned: bool,
        store_bytes: u64,
        dir: &Path,
        shape: &[&str],
    ) -> Result<Self> {
        super::progress(&format!("a cluster: {}", shape.join(" ")));
        let ubsctl = match programs {
            Some(programs) => programs.join("ubsctl"),
            None => std::env::current_exe()?.with_file_name("ubsctl"),
        };
        if !ubsctl.exists() {
            bail!("{} is not built", ubsctl.display());
        }
        let mut cluster = Self {
            ubsctl,
            is_pinned,
            dir: dir.to_owned(),
            metad: String::new(),
            key: None,
            storageds: Vec::new(),
            metrics: Vec::new(),
        };
        cluster.start(store_bytes, shape)?;
        Ok(cluster)
    }

    /// Starts three servers whose stores are sparse files, and can therefore be larger than the file system.
    ///
    /// storaged allocates a file that it creates, so the files are prepared first. That needs a running cluster, whose
    /// first server is cordoned and takes no part in the benchmark.
    pub(super) fn with_sparse_stores_of(store_bytes: u64, dir: &Path) -> Result<Self> {
        let shape = |servers| ["--metads", "1", "--storageds", servers, "--no-clientd"];
        let mut cluster = Self::with_stores_of(UNUSED_STORE_BYTES, dir, &shape("1"))?;
        cluster.ctl(&["server", "cordon", "storaged1"])?;
        for server in ["storaged2", "storaged3", "storaged4"] {
            std::fs::create_dir(dir.join(server))?;
            let path = dir.join(server).join("store.img");
            std::fs::File::create_new(&path)?.set_len(store_bytes)?;
            let path = path.to_str().context("the path is not valid UTF-8")?;
            cluster.ctl(&["store", "prepare", path])?;
        }
        cluster.start(UNUSED_STORE_BYTES, &shape("4"))?;
        cluster.storageds.remove(0);
        cluster.metrics.remove(0);
        Ok(cluster)
    }

    /// Starts the daemons that are not running yet.
    fn start(&mut self, store_bytes: u64, shape: &[&str]) -> Result<()> {
        let size = store_bytes.to_string();
        let options = ["--store-bytes", &size, "--timeout", TIMEOUT_S];
        let up = [&["dev", "up"], shape, &options[..]].concat();
        if self.is_pinned {
            // The daemons inherit the CPU affinity that this process has when it starts them.
            crate::cpu::pinned(processors().0, || self.ctl_with_dir(&up))??;
        } else {
            self.ctl_with_dir(&up)?;
        }
        let status = self.daemons()?;
        self.metad = members(&status, "metad", "address").join(",");
        let first_member = self.dir.join("metad1");
        self.key = Some(first_member.join(CLUSTER_KEY_FILE)).filter(|key| key.exists());
        self.storageds = members(&status, "storaged", "pid");
        let metrics = members(&status, "storaged", "metrics");
        self.metrics = metrics
            .iter()
            .map(|at| at.parse())
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Restarts the cluster with one more top-level setting in the configurations of the storageds and of clientd.
    pub(super) fn restart_with(
        &mut self,
        setting: &str,
        store_bytes: u64,
        shape: &[&str],
    ) -> Result<()> {
        let status = self.daemons()?;
        self.ctl_with_dir(&["dev", "down"])?;
        for name in ["storaged", "clientd"]
            .map(|program| members(&status, program, "name"))
            .concat()
        {
            let path = self.dir.join(format!("{name}.toml"));
            std::fs::write(
                &path,
                format!("{setting}\n{}", std::fs::read_to_string(&path)?),
            )?;
        }
        self.start(store_bytes, shape)
    }

    /// Restarts a server with one more setting for its last store, whose table ends its configuration.
    pub(super) fn restart_store_with(&mut self, server: &str, setting: &str) -> Result<()> {
        let before = members(&self.daemons()?, "storaged", "pid");
        self.ctl_with_dir(&["dev", "stop", server])?;
        let path = self.dir.join(format!("{server}.toml"));
        let config = std::fs::read_to_string(&path)?;
        std::fs::write(&path, format!("{config}{setting}\n"))?;
        let start = || self.ctl_with_dir(&["dev", "start", server]);
        crate::cpu::pinned(processors().0, start)??;
        let after = members(&self.daemons()?, "storaged", "pid");
        let pairs = before.into_iter().zip(after);
        let used = pairs.filter(|(old, _)| self.storageds.contains(old));
        self.storageds = used.map(|(_, new)| new).collect();
        Ok(())
    }

    /// Restarts clientd on the load CPU, and returns its process ID.
    pub(super) fn move_clientd_to_load_cpu(&self) -> Result<u32> {
        self.ctl_with_dir(&["dev", "stop", "clientd"])?;
        let start = || self.ctl_with_dir(&["dev", "start", "clientd"]);
        crate::cpu::pinned(processors().1, start)??;
        let pid = members(&self.daemons()?, "clientd", "pid").pop();
        Ok(pid.context("the cluster has no clientd")?.parse()?)
    }

    /// Returns every daemon as NAME=PID.
    pub(super) fn processes(&self) -> Result<Vec<String>> {
        let status = self.daemons()?;
        let items = status["items"].as_array().map_or(&[][..], Vec::as_slice);
        items
            .iter()
            .map(|item| {
                let name = item["name"].as_str().context("a daemon without a name")?;
                let pid = item["pid"].as_u64().context("a daemon that does not run")?;
                Ok(format!("{name}={pid}"))
            })
            .collect()
    }

    pub(super) fn ctl(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.ubsctl);
        command.args(words).stdin(Stdio::null());
        if !self.metad.is_empty() {
            command.env("UBS_METAD", &self.metad);
        }
        command.envs(self.key.iter().map(|key| ("UBS_IDENTITY", key)));
        let done = command.output().context("cannot start ubsctl")?;
        if !done.status.success() {
            let message = String::from_utf8_lossy(&done.stderr).into_owned();
            bail!("ubsctl {}: {}", words.join(" "), message.trim());
        }
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    pub(super) fn ctl_with_dir(&self, words: &[&str]) -> Result<String> {
        let dir = self.dir.to_str().context("the path is not valid UTF-8")?;
        self.ctl(&[words, &["--dir", dir]].concat())
    }

    pub(super) fn daemons(&self) -> Result<Value> {
        let text = self.ctl_with_dir(&["dev", "status", "-o", "json"])?;
        serde_json::from_str(&text).context("ubsctl's JSON")
    }

    /// Returns a command that runs a verb of this program against the cluster, on the load CPU.
    pub(super) fn ubs_bench(&self, verb: &str) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([verb, "--json", "--metad", &self.metad]);
        if self.is_pinned {
            command.args(["--cpu", &processors().1.to_string()]);
        }
        if let Some(key) = &self.key {
            command.arg("--identity").arg(key);
        }
        Ok(command)
    }

    pub(super) fn command(&self, volume: &str, options: &[&str]) -> Result<Command> {
        let mut command = self.ubs_bench("volume")?;
        command.args(["--volume", volume]);
        command.args(options);
        Ok(command)
    }

    pub(super) fn sample(&self, volume: &str, options: &[&str]) -> Result<Outcome> {
        let mut command = self.command(volume, options)?;
        for pid in &self.storageds {
            command.args(["--peer-pid", pid]);
        }
        outcome_of(&mut command)
    }

    /// Runs a load on a volume that has three replicas, and counts the work of the stores. The load starts once the
    /// stores are idle. It fails if it completed no request, or if a replica missed its writes.
    pub(super) fn counted_sample(
        &self,
        volume: &str,
        options: &[impl AsRef<str>],
    ) -> Result<Outcome> {
        self.wait_until_idle()?;
        let addresses: Vec<String> = self.metrics.iter().map(ToString::to_string).collect();
        let mut options: Vec<&str> = options.iter().map(AsRef::as_ref).collect();
        options.extend(addresses.iter().flat_map(|at| ["--peer-metrics", at]));
        let outcome = self.sample(volume, &options)?;
        ensure!(outcome.ios > 0, "the load on {volume} completed no request");
        let writes = outcome.write_us.map_or(0, |latency| latency.count);
        // The requests that were in flight at the start may have reached the stores before it.
        let writes = writes.saturating_sub(outcome.iodepth.into());
        let work = outcome
            .stores
            .context("the load counted no device operations")?;
        ensure_replicated(&work, writes * u64::from(outcome.bs))?;
        Ok(outcome)
    }

    /// Runs a load like `counted_sample`, and returns its figures.
    pub(super) fn counted_figures(
        &self,
        volume: &str,
        options: &[impl AsRef<str>],
    ) -> Result<Figures> {
        figures(&[self.counted_sample(volume, options)?]).context("a sample has figures")
    }

    /// Creates a volume. It has three replicas, unless `options` say otherwise.
    pub(super) fn create_volume(&self, name: &str, bytes: u64, options: &[&str]) -> Result<()> {
        let size = bytes.to_string();
        let create = [
            "volume",
            "create",
            name,
            "--size",
            &size,
            "--wait",
            "--timeout",
            TIMEOUT_S,
        ];
        self.ctl(&[&create[..], options].concat()).map(|_| ())
    }

    /// Creates a volume, and writes all of it.
    pub(super) fn create_full_volume(
        &self,
        name: &str,
        bytes: u64,
        options: &[&str],
    ) -> Result<()> {
        self.create_volume(name, bytes, options)?;
        let fill = ["--rw", "write", "--bs", "128k", "--iodepth", "16", "--once"];
        // `sample` would read the CPU time of the original servers, and a benchmark may have restarted one.
        outcome_of(&mut self.command(name, &fill)?).map(drop)
    }

    /// Attaches a volume through clientd, and returns the URI of its export.
    pub(super) fn attach_over_nbd(&self, name: &str) -> Result<String> {
        let attach = ["volume", "attach", name, "--on", "dev", "--via", "nbd"];
        let output = self.ctl(&[&attach[..], &["--wait", "--timeout", TIMEOUT_S]].concat())?;
        let uri = output
            .split_whitespace()
            .rfind(|word| word.starts_with("nbd+unix:"));
        let uri = uri.with_context(|| format!("ubsctl printed no URI: {output}"))?;
        Ok(uri.to_owned())
    }

    /// Returns the metrics of all stores.
    pub(super) fn store_metrics(&self) -> Result<StoreMetrics> {
        StoreMetrics::scrape(&self.metrics)
    }

    /// Returns the metrics of the first server, which no benchmark stops.
    pub(super) fn first_server_metrics(&self) -> Result<StoreMetrics> {
        StoreMetrics::scrape(&self.metrics[..1])
    }

    /// Waits until a load has begun, which is when the first server has received a write since `before`.
    pub(super) fn wait_for_writes_since(&self, before: &StoreMetrics) -> Result<()> {
        let began = Instant::now();
        while self.first_server_metrics()?.since(before).write_bytes == 0 {
            ensure!(
                began.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT_S} s waiting for the load's first write"
            );
            std::thread::sleep(IDLE_TIME);
        }
        Ok(())
    }

    /// Waits until no store has written to its device for a moment, and returns the metrics of the stores.
    pub(super) fn wait_until_idle(&self) -> Result<StoreMetrics> {
        self.wait_until_idle_with("the stores to become idle", |_| true)
    }

    /// Waits until the stores are idle and `condition` holds for their metrics.
    pub(super) fn wait_until_idle_with(
        &self,
        what: &str,
        condition: impl Fn(&StoreMetrics) -> bool,
    ) -> Result<StoreMetrics> {
        let began = Instant::now();
        let mut before = self.store_metrics()?;
        while began.elapsed() < TIMEOUT {
            std::thread::sleep(IDLE_TIME);
            let now = self.store_metrics()?;
            if now.since(&before).device_writes == 0 && condition(&now) {
                return Ok(now);
            }
            before = now;
        }
        bail!("timed out after {TIMEOUT_S} s waiting for {what}")
    }
}

/// Fails unless the stores have received three copies of `bytes`. A volume continues without a replica that has timed
/// out, and its figures would then be those of two replicas.
pub(super) fn ensure_replicated(work: &StoreWork, bytes: u64) -> Result<()> {
    ensure!(
        work.write_bytes >= REPLICAS * bytes,
        "a replica missed writes: the load wrote {bytes} bytes, and all stores together received {}",
        work.write_bytes
    );
    Ok(())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let down = || self.ctl_with_dir(&["dev", "down", "--wipe"]);
        // After a failed benchmark, a daemon may not stop cleanly, for example because a volume is still attached.
        let killed = |reason: anyhow::Error| {
            eprintln!("ubs-bench: killing the cluster: {reason:#}");
            let status = self.daemons()?;
            for program in ["clientd", "storaged", "metad"] {
                for name in members(&status, program, "name") {
                    if let Err(reason) = self.ctl_with_dir(&["dev", "kill", &name]) {
                        eprintln!("ubs-bench: {reason:#}");
                    }
                }
            }
            down()
        };
        if let Err(reason) = down().or_else(killed) {
            eprintln!("ubs-bench: {reason:#}");
        }
    }
}

/// Returns `field`, as text, for each daemon that runs `program`.
pub(super) fn members(status: &Value, program: &str, field: &str) -> Vec<String> {
    let items = status["items"].as_array().map_or(&[][..], Vec::as_slice);
    let ours = items.iter().filter(|item| item["program"] == program);
    ours.map(|item| {
        let value = &item[field];
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    })
    .collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_load_that_reached_only_two_replicas_fails() {
        let work = |write_bytes| StoreWork {
            write_bytes,
            ..StoreWork::default()
        };
        assert!(ensure_replicated(&work(3 * 4096), 4096).is_ok());
        assert!(ensure_replicated(&work(2 * 4096), 4096).is_err());
    }

    #[test]
    fn daemons_are_found_by_their_program() {
        let status = serde_json::json!({"items": [
            {"name": "metad1", "program": "metad", "pid": 7, "address": "127.0.0.1:1"},
            {"name": "storaged1", "program": "storaged", "pid": 8, "address": "127.0.0.1:2"},
        ]});
        assert_eq!(members(&status, "metad", "address"), ["127.0.0.1:1"]);
        assert_eq!(members(&status, "storaged", "pid"), ["8"]);
        assert!(members(&Value::Null, "metad", "pid").is_empty());
    }
}
