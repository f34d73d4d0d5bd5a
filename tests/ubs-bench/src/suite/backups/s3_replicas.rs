//! Benchmarks B10 to B12: the speed of writes to a volume with an S3 replica, the speed of a resilver from an S3
//! replica, and the memory of a gateway.

use super::super::child::{Sampling, outcome_of, processors};
use super::super::cluster::{Cluster, TIMEOUT, TIMEOUT_S};
use super::super::paired::{self, Side};
use super::super::prerequisites::require_space;
use super::super::progress;
use super::super::replication::load;
use super::super::report::{Budget, Figures, Row, figures, iops_row};
use super::bucket_cluster::BucketCluster;
use super::memory::peak_mib;
use super::rows::{rates, value_row};
use crate::outcome::float;
use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const WRITE_AIM: f64 = 0.95;
const RESILVER_AIM: f64 = 0.5;
const MEMORY_AIM_MIB: f64 = 128.0;

/// The server that holds the full replicas of volumes with an S3 replica, and their gateway.
const FULL: &str = "storaged1";
const GATEWAY: &str = "storaged2";

struct Sizes {
    store_bytes: u64,
    /// The size of the volumes of B10 and B11.
    volume_bytes: u64,
    sampling: Sampling,
    resilvers: usize,
    /// The number of volumes of B12. Together they are larger than the memory that a gateway may use.
    small_volumes: u64,
}

const SMALL_VOLUME_BYTES: u64 = 24 * MIB;

const QUICK: Sizes = Sizes {
    store_bytes: 512 * MIB,
    volume_bytes: 32 * MIB,
    sampling: Sampling {
        pairs_count: 1,
        runtime: 0.5,
        ramp_time: 0.2,
    },
    resilvers: 1,
    small_volumes: 8,
};

const LONG: Sizes = Sizes {
    store_bytes: 2048 * MIB,
    volume_bytes: 256 * MIB,
    sampling: Sampling {
        pairs_count: 7,
        runtime: 1.0,
        ramp_time: 0.3,
    },
    resilvers: 3,
    small_volumes: 32,
};

pub(super) fn run(bucket: &Path, scratch: &Path, quick: bool) -> Vec<Budget> {
    let sizes = if quick { &QUICK } else { &LONG };
    let measure = |key, what, against, rows: fn(&BucketCluster, &Sizes) -> Result<Vec<Row>>| {
        let dir = scratch.join(format!("ubs-bench-{}-{key}", std::process::id()));
        let shape = ["--metads", "1", "--storageds", "2", "--no-clientd"];
        let rows = require_space(scratch, 2 * sizes.store_bytes).and_then(|()| {
            let cluster = Cluster::with_stores_of(sizes.store_bytes, &dir, &shape)?;
            rows(&BucketCluster::of(cluster, bucket)?, sizes)
        });
        Budget::measured(key, what, against, rows)
    };
    vec![
        measure(
            "B10",
            "a full and an S3 replica",
            "two full replicas",
            writes,
        ),
        measure(
            "B11",
            "resilver from an S3 replica",
            "backup export",
            resilver,
        ),
        measure(
            "B12",
            "memory of a gateway",
            "a server with full replicas",
            memory,
        ),
    ]
}

impl BucketCluster {
    fn json(&self, words: &[&str]) -> Result<Value> {
        let text = self.ctl(&[words, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).context("ubsctl's JSON")
    }

    /// Creates and fills a volume whose only replica is on [`FULL`].
    fn create_unreplicated(&self, name: &str, bytes: u64) -> Result<()> {
        self.ctl(&["server", "cordon", GATEWAY])?;
        let shape = ["--replicas", "1", "--stride", "1"];
        self.cluster.create_full_volume(name, bytes, &shape)?;
        self.ctl(&["server", "uncordon", GATEWAY]).map(drop)
    }

    fn add_s3_replicas(&self, names: &[impl AsRef<str>]) -> Result<()> {
        for name in names.iter().map(AsRef::as_ref) {
            self.ctl(&["volume", "set", name, "--s3-replica", "b"])?;
            self.back_up(name)?;
        }
        let mut names = names.iter().map(AsRef::as_ref);
        names.try_for_each(|name| self.wait_until_offloaded(name))
    }

    fn back_up(&self, name: &str) -> Result<()> {
        let create = ["backup", "create", name, "--bucket", "b", "--keep", "1"];
        self.ctl(&create).map(drop)
    }

    fn wait_until_offloaded(&self, name: &str) -> Result<()> {
        wait_for(&format!("the offload of {name}"), || {
            let volume = self.json(&["volume", "show", name])?;
            let replica = &volume["s3Replica"];
            let is_offloaded = replica["offloadedGeneration"] == replica["backupGeneration"];
            let is_released = volume["maintainedBy"] == "";
            Ok((replica["state"] == "in-sync" && is_offloaded && is_released).then_some(()))
        })
    }

    /// Runs a write load, and fails unless both servers have received its writes.
    fn replicated_sample(&self, name: &str, options: &[&str]) -> Result<Figures> {
        let before = self.cluster.wait_until_idle()?;
        let outcome = self.cluster.sample(name, options)?;
        let received = self.cluster.store_metrics()?.since(&before).write_bytes;
        let is_healthy = self.json(&["volume", "show", name])?["overallHealth"] == "healthy";
        ensure!(
            is_healthy && received >= 2 * outcome.ios * u64::from(outcome.bs),
            "a replica of {name} missed writes"
        );
        figures(&[outcome]).context("a sample has figures")
    }

    /// Destroys the store of [`FULL`], and replaces it with an empty one.
    fn replace_full_store(&self, store_bytes: u64) -> Result<()> {
        let path = self.cluster.dir.join(FULL).join("store.img");
        let file = std::fs::File::options().write(true).open(&path)?;
        self.cluster.ctl_with_dir(&["dev", "kill", FULL])?;
        file.set_len(0)?;
        file.set_len(store_bytes)?;
        let config = self.cluster.dir.join(format!("{FULL}.toml"));
        let text = std::fs::read_to_string(&config)?;
        std::fs::write(&config, text.replace("\ncreate_bytes", "\n# create_bytes"))?;
        let start = || self.cluster.ctl_with_dir(&["dev", "start", FULL]);
        crate::cpu::pinned(processors().0, start)??;
        let store = wait_for("a faulted store", || {
            let stores = self.json(&["store", "ls"])?;
            let mut stores = stores["items"].as_array().into_iter().flatten();
            let faulted = stores.find(|store| store["state"] == "faulted");
            Ok(faulted.map(|store| format!("store-{}", store["id"])))
        })?;
        let path = path.to_str().context("the path is not valid UTF-8")?;
        let replace = ["store", "replace", &store, path, "--server", FULL];
        self.ctl(&replace).map(drop)
    }
}

fn wait_for<T>(what: &str, found: impl Fn() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = found()? {
            return Ok(found);
        }
        ensure!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Measures B10. Both volumes are backed up, so that both have a snapshot and pay for copy-on-write.
fn writes(site: &BucketCluster, sizes: &Sizes) -> Result<Vec<Row>> {
    let volume = |side| if side == Side::A { "s3" } else { "full" };
    site.create_unreplicated("s3", sizes.volume_bytes)?;
    site.add_s3_replicas(&["s3"])?;
    let shape = ["--replicas", "2", "--stride", "2"];
    site.cluster
        .create_full_volume("full", sizes.volume_bytes, &shape)?;
    site.back_up("full")?;

    progress("first writes after a backup");
    let once = [
        "--rw",
        "randwrite",
        "--iodepth",
        "32",
        "--no-repeat",
        "--once",
    ];
    let first = paired::measure(sizes.sampling.pairs_count, |side| {
        site.back_up(volume(side))?;
        site.wait_until_offloaded("s3")?;
        site.replicated_sample(volume(side), &once)
    })?;
    let mut rows = Vec::new();
    for (iodepth, fsync) in [(1, "0"), (32, "0"), (1, "1"), (32, "1")] {
        let flush = if fsync == "0" { "" } else { " + flush" };
        let name = format!("randwrite 4k QD{iodepth}{flush}");
        progress(&name);
        let options = load("4k", iodepth, "randwrite").options(sizes.sampling);
        let options = options.iter().map(String::as_str);
        let options: Vec<&str> = options.chain(["--fsync", fsync]).collect();
        let samples = paired::measure(sizes.sampling.pairs_count, |side| {
            site.replicated_sample(volume(side), &options)
        })?;
        rows.push(iops_row(name, &samples, Some(WRITE_AIM)));
    }
    let name = "randwrite 4k QD32 after a backup";
    rows.push(iops_row(name, &first, Some(WRITE_AIM)));
    Ok(rows)
}

/// Measures B11. Each pair has a new volume, so that the gateway has none of its data in the cache.
fn resilver(site: &BucketCluster, sizes: &Sizes) -> Result<Vec<Row>> {
    let (mut resilvers, mut exports) = (Vec::new(), Vec::new());
    let megabytes = float(sizes.volume_bytes) / 1e6;
    for pair in 0..sizes.resilvers {
        progress("a resilver from an S3 replica, and an export of its backup");
        let name = format!("lost{pair}");
        site.create_unreplicated(&name, sizes.volume_bytes)?;
        site.add_s3_replicas(&[&name])?;
        exports.push(megabytes / export_seconds(site, &name)?);
        site.replace_full_store(sizes.store_bytes)?;
        resilvers.push(megabytes / resilver_seconds(site, &name, sizes.volume_bytes)?);
        site.ctl(&[
            "volume",
            "delete",
            &name,
            "--with-snapshots",
            "--now",
            "--yes",
            "--wait",
        ])?;
    }
    Ok(vec![rates(&resilvers, &exports, RESILVER_AIM)])
}

/// Exports the newest backup to a file beside the stores, on the CPU that the servers share.
fn export_seconds(site: &BucketCluster, name: &str) -> Result<f64> {
    let path = site.cluster.dir.join("export.img");
    let to = path.to_str().context("the path is not valid UTF-8")?;
    let export = || site.ctl(&["backup", "export", name, "--bucket", "b", "--to", to]);
    let began = Instant::now();
    crate::cpu::pinned(processors().0, export)??;
    let seconds = began.elapsed().as_secs_f64();
    std::fs::remove_file(&path)?;
    Ok(seconds)
}

/// Waits for the resilver that copies all data of the volume, and returns its duration.
fn resilver_seconds(site: &BucketCluster, name: &str, bytes: u64) -> Result<f64> {
    site.ctl(&["resilver", "ls", "--watch", "--timeout", TIMEOUT_S])?;
    wait_for(&format!("a complete resilver of {name}"), || {
        let all = site.json(&["resilver", "ls"])?;
        let mut all = all["items"].as_array().into_iter().flatten();
        let ours = all.find(|r| {
            r["volume"] == name
                && r["state"] == "complete"
                && r["doneBytes"].as_u64() >= Some(bytes)
        });
        Ok(ours
            .and_then(|r| Some((r["endedUnixMs"].as_f64()? - r["startedUnixMs"].as_f64()?) / 1e3)))
    })
}

/// Measures B12. The baseline is taken before any S3 replica exists.
fn memory(site: &BucketCluster, sizes: &Sizes) -> Result<Vec<Row>> {
    progress("concurrent reads from full replicas, and from S3 replicas");
    let names: Vec<String> = (0..sizes.small_volumes).map(|n| format!("v{n}")).collect();
    for name in &names {
        site.create_unreplicated(name, SMALL_VOLUME_BYTES)?;
    }
    let [full, gateway] = &site.cluster.storageds[..] else {
        anyhow::bail!("the cluster does not have two servers");
    };
    read_concurrently(&site.cluster, &names)?;
    let baseline = peak_mib(full)?;
    site.add_s3_replicas(&names)?;
    site.cluster.ctl_with_dir(&["dev", "stop", FULL])?;
    read_concurrently(&site.cluster, &names)?;
    let (peak, count) = (peak_mib(gateway)?, names.len());
    let name = format!("additional MiB with {count} S3 replicas");
    Ok(vec![
        value_row("peak MiB with full replicas", baseline, None),
        value_row(&name, peak - baseline, Some(MEMORY_AIM_MIB)),
    ])
}

/// Reads all volumes at the same time, first sequentially and then at random.
fn read_concurrently(cluster: &Cluster, names: &[String]) -> Result<()> {
    let read = |name: &str| {
        let host = format!("reader-{name}");
        ["read", "randread"].into_iter().try_for_each(|rw| {
            let options = [
                "--host",
                &host,
                "--rw",
                rw,
                "--bs",
                "128k",
                "--iodepth",
                "16",
                "--once",
            ];
            // `Cluster::sample` would read the CPU time of the stopped server.
            outcome_of(&mut cluster.command(name, &options)?).map(drop)
        })
    };
    std::thread::scope(|scope| {
        let readers = Vec::from_iter(names.iter().map(|name| scope.spawn(|| read(name))));
        let mut results = readers.into_iter().map(|reader| reader.join());
        results.try_for_each(|result| result.map_err(|_| anyhow!("a reader panicked"))?)
    })
}
