//! A cluster of three servers with one volume, whose servers a benchmark stops, starts and delays.

use super::super::child::processors;
use super::super::cluster::{Cluster, REPLICAS, TIMEOUT, TIMEOUT_S};
use super::super::delay_proxy::DelayProxy;
use super::super::plan::Plan;
use super::super::prerequisites::require_space;
use super::application::{Application, BLOCK_BYTES, WORKING_SET_BYTES};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};

pub(super) const SERVERS: [&str; 3] = ["storaged1", "storaged2", "storaged3"];
const VOLUME: &str = "repair";

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
}

impl Fixture {
    /// Starts the cluster. Its volume has `extra_bytes` after the working set of the loads.
    pub(super) fn start(plan: &Plan, extra_bytes: u64) -> Result<Self> {
        let store_bytes = extra_bytes + (256 << 20);
        require_space(&plan.scratch, REPLICAS * store_bytes)?;
        let shape = ["--metads", "1", "--storageds", "3"];
        let cluster = Cluster::with_stores_of(store_bytes, &plan.scratch.join("repair"), &shape)?;
        cluster.move_clientd_to_load_cpu()?;
        cluster.create_volume(VOLUME, WORKING_SET_BYTES + extra_bytes, &[])?;
        Ok(Self { cluster })
    }

    /// Attaches the volume, writes the working set, runs `measure` and detaches the volume.
    pub(super) fn attached<T>(
        &self,
        measure: impl FnOnce(&mut Application) -> Result<T>,
    ) -> Result<T> {
        let mut application = Application::connect(&self.cluster.attach_over_nbd(VOLUME)?)?;
        application.write(
            BLOCK_BYTES,
            (0..WORKING_SET_BYTES).step_by(BLOCK_BYTES as usize),
        )?;
        self.wait_until_healthy()?;
        let result = measure(&mut application)?;
        drop(application);
        let detach = ["volume", "detach", VOLUME, "--wait", "--timeout", TIMEOUT_S];
        self.cluster.ctl(&detach)?;
        Ok(result)
    }

    pub(super) fn stop_server(&self, name: &str) -> Result<()> {
        self.cluster.ctl_with_dir(&["dev", "stop", name]).map(drop)
    }

    pub(super) fn start_server(&self, name: &str) -> Result<()> {
        let start = || self.cluster.ctl_with_dir(&["dev", "start", name]);
        crate::cpu::pinned(processors().0, start)?.map(drop)
    }

    /// Restarts each server behind a proxy that has no delay yet.
    pub(super) fn add_proxies(&self) -> Result<Vec<DelayProxy>> {
        let add = |name: &str| {
            let path = self.cluster.dir.join(format!("{name}.toml"));
            let config = std::fs::read_to_string(&path)?;
            let listen = config.lines().find_map(|it| it.strip_prefix("listen = "));
            let listen = listen.with_context(|| format!("{} lacks `listen`", path.display()))?;
            let proxy = DelayProxy::start(listen.trim_matches('"').parse()?, Duration::ZERO)?;
            self.stop_server(name)?;
            std::fs::write(
                &path,
                format!("advertise = \"{}\"\n{config}", proxy.address),
            )?;
            self.start_server(name)?;
            Ok(proxy)
        };
        SERVERS.into_iter().map(add).collect()
    }

    pub(super) fn wait_until_healthy(&self) -> Result<()> {
        poll(
            "the volume to become healthy",
            Duration::from_millis(100),
            || {
                let shown = self
                    .cluster
                    .ctl(&["volume", "show", VOLUME, "-o", "json"])?;
                let shown: Value = serde_json::from_str(&shown).context("ubsctl's JSON")?;
                Ok((shown["overallHealth"] == "healthy").then_some(()))
            },
        )
    }
}

/// Calls `check` at an interval until it returns a value.
pub(crate) fn poll<T>(
    what: &str,
    interval: Duration,
    mut check: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = check()? {
            return Ok(value);
        }
        ensure!(
            began.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT_S} s waiting for {what}"
        );
        std::thread::sleep(interval);
    }
}
