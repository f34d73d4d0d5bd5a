//! A cluster of any build since release 0.3, with sparse stores and one attached volume. No process is pinned.

use crate::suite::cluster::{Cluster, TIMEOUT_S, members};
use crate::suite::fio::{self, FioResult};
use crate::suite::prerequisites::require_program;
use crate::suite::progress::progress;
use crate::suite::repair::poll;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub(super) const STORE_FILE: &str = "sparse.img";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const VOLUME: &str = "nbd";

pub(super) struct Layout {
    /// The number of servers. The volume has a replica on each.
    pub(super) replicas: u64,
    pub(super) store_bytes: u64,
    pub(super) volume_bytes: u64,
    /// Loads use this many bytes at the start of the volume, unless their options say otherwise.
    pub(super) data_bytes: u64,
}

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) servers: Vec<String>,
    data_bytes: u64,
    uri: String,
}

impl Fixture {
    /// Runs `measure` on a new cluster in `dir`. If that fails, it prints the ends of the daemons' logs.
    pub(super) fn with<T>(
        programs: Option<&Path>,
        dir: &Path,
        layout: &Layout,
        measure: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        require_program("fio")?;
        let shape = ["--metads", "1", "--storageds", &layout.replicas.to_string()];
        let cluster = Cluster::unpinned(programs, &std::path::absolute(dir)?, &shape)?;
        let mut fixture = Self {
            servers: members(&cluster.daemons()?, "storaged", "name"),
            cluster,
            data_bytes: layout.data_bytes,
            uri: String::new(),
        };
        let result = fixture.prepare(layout).and_then(|()| measure(&mut fixture));
        result.inspect_err(|_| fixture.print_logs())
    }

    fn prepare(&mut self, layout: &Layout) -> Result<()> {
        // `ubsctl dev up` allocates its stores, so the volume goes to additional ones.
        for store in self.list(&["store", "list"], "items")? {
            self.cluster
                .ctl(&["store", "cordon", &format!("store-{}", store["id"])])?;
        }
        for server in &self.servers {
            self.add_sparse_store(server, layout.store_bytes)?;
        }
        // The default differs between releases.
        let digests = "[paths]\nheader_digest = true\ndata_digest = true";
        self.stop_and_edit("clientd", |config| format!("{config}\n{digests}\n"))?;
        self.start("clientd")?;
        self.wait_for_stores()?;
        let replicas = ["--replicas", &layout.replicas.to_string()];
        self.cluster
            .create_volume(VOLUME, layout.volume_bytes, &replicas)?;
        self.attach()
    }

    fn add_sparse_store(&self, server: &str, bytes: u64) -> Result<()> {
        let path = self.cluster.dir.join(server).join(STORE_FILE);
        std::fs::File::create_new(&path)?.set_len(bytes)?;
        let store = format!("[[store]]\npath = \"{}\"", path.display());
        let config = self.stop_and_edit(server, |config| format!("{config}\n{store}\n"))?;
        let mut command = Command::new(self.cluster.ubsctl.with_file_name("storaged"));
        command.arg("--prepare-stores").arg("--config").arg(config);
        let done = command.output().context("cannot start storaged")?;
        let errors = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.success(), "{command:?}: {}", errors.trim());
        self.start(server)
    }

    fn wait_for_stores(&self) -> Result<()> {
        let stores = poll(
            "the stores and their checksum journals",
            POLL_INTERVAL,
            || {
                let mut stores = self.list(&["store", "list"], "items")?;
                // Releases without the checksum journal do not have the key.
                stores.retain(|it| {
                    it["state"] == "online"
                        && it
                            .get("checksumJournal")
                            .is_none_or(|has| has.as_bool() == Some(true))
                });
                Ok((stores.len() == self.servers.len()).then_some(stores))
            },
        )?;
        let has_journal = stores.iter().all(|it| it["checksumJournal"] == true);
        let ubsctl = self.cluster.ubsctl.display();
        progress(&format!("{ubsctl}: checksum journal: {has_journal}"));
        Ok(())
    }

    /// Stops a daemon, changes its configuration, and returns the path of that file.
    pub(super) fn stop_and_edit(
        &self,
        daemon: &str,
        edit: impl FnOnce(&str) -> String,
    ) -> Result<PathBuf> {
        self.cluster.ctl_with_dir(&["dev", "stop", daemon])?;
        let path = self.cluster.dir.join(format!("{daemon}.toml"));
        std::fs::write(&path, edit(&std::fs::read_to_string(&path)?))?;
        Ok(path)
    }

    pub(super) fn start(&self, daemon: &str) -> Result<()> {
        self.cluster
            .ctl_with_dir(&["dev", "start", daemon])
            .map(drop)
    }

    pub(super) fn attach(&mut self) -> Result<()> {
        self.uri = self.cluster.attach_over_nbd(VOLUME)?;
        Ok(())
    }

    pub(super) fn detach(&self) -> Result<()> {
        let detach = ["volume", "detach", VOLUME, "--wait", "--timeout", TIMEOUT_S];
        self.cluster.ctl(&detach).map(drop)
    }

    /// Returns an array from the JSON document that a command of ubsctl prints.
    fn list(&self, words: &[&str], key: &str) -> Result<Vec<Value>> {
        let text = self.cluster.ctl(&[words, &["-o", "json"]].concat())?;
        let document: Value = serde_json::from_str(&text).context("ubsctl's JSON")?;
        let items = document[key].as_array().cloned();
        items.with_context(|| format!("ubsctl {} printed no {key}", words.join(" ")))
    }

    pub(super) fn replicas_in_sync(&self) -> Result<usize> {
        let slices = self.list(&["volume", "show", VOLUME], "slices")?;
        Ok(slices.iter().filter(|it| it["inSync"] == true).count())
    }

    pub(super) fn ensure_in_sync(&self) -> Result<()> {
        ensure!(
            self.replicas_in_sync()? == self.servers.len(),
            "the cluster of {} lost a replica; repeat the run on an idle machine",
            self.cluster.ubsctl.display()
        );
        Ok(())
    }

    /// Returns the process IDs of the running daemons of these programs.
    pub(super) fn pids(&self, programs: &[&str]) -> Result<Vec<i32>> {
        let status = self.cluster.daemons()?;
        let pids = programs.iter().flat_map(|it| members(&status, it, "pid"));
        pids.filter(|pid| pid != "null")
            .map(|pid| Ok(pid.parse()?))
            .collect()
    }

    /// Calls `run` with fio's options for the volume: 4 KiB at QD32, unless `options` say otherwise.
    pub(super) fn with_options<T>(&self, options: &[&str], run: impl FnOnce(&[&str]) -> T) -> T {
        let uri = format!("--uri={}", self.uri);
        let size = format!("--size={}", self.data_bytes);
        let export = ["--thread", "--ioengine=nbd", &uri, &size];
        let load = ["--bs=4k", "--iodepth=32", "--randrepeat=0"];
        run(&[&export[..], &load, options].concat())
    }

    pub(super) fn fio(&self, options: &[&str]) -> Result<FioResult> {
        self.with_options(options, fio::run_unpinned)
    }

    pub(super) fn fill(&self) -> Result<()> {
        self.fio(&["--rw=write", "--bs=1m", "--iodepth=4", "--end_fsync=1"])
            .map(drop)
    }

    pub(super) fn log(&self, daemon: &str) -> Result<String> {
        let path = self.cluster.dir.join(format!("{daemon}.log"));
        std::fs::read_to_string(&path).with_context(|| path.display().to_string())
    }

    fn print_logs(&self) {
        let servers = self.servers.iter().map(String::as_str);
        for daemon in servers.chain(["metad1", "clientd"]) {
            let log = self
                .log(daemon)
                .unwrap_or_else(|error| format!("{error:#}"));
            let lines: Vec<&str> = log.lines().collect();
            let end = &lines[lines.len().saturating_sub(20)..];
            eprintln!("--- {daemon}\n{}", end.join("\n"));
        }
    }
}
