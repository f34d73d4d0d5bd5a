//! Starts a local cluster that is configured with an S3 bucket, for the backup benchmarks. It also runs benchmark B7,
//! which measures how soon a volume is readable during an instant restore, and the cost of that restore.

use super::super::cluster::Cluster;
use super::super::paired::{self, median};
use super::super::progress;
use super::super::report::{Bound, Figures, Row};
use super::counting_bucket::CountingBucket;
use super::rows::value_row;
use anyhow::{Context, Result, bail};
use bucket::{Bucket as _, list_all};
use control_api::client::{ClientConfig, MetadClient};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::LocalSet;

/// The size of the large volume, which is mostly empty.
const LARGE: &str = "128GiB";
const FILLED: &str = "64MiB";
const CPU_S_PER_GIB_AIM: f64 = 1.2;

/// A cluster whose daemons and `ubsctl` have a bucket file. Dropping it deletes its objects from the bucket.
pub(super) struct BucketCluster {
    pub(super) cluster: Cluster,
    config: String,
}

impl BucketCluster {
    pub(super) fn up(bucket: &Path, dir: &Path, shape: &[&str]) -> Result<Self> {
        Self::of(Cluster::up(dir, shape)?, bucket)
    }

    /// Gives a running cluster a copy of the bucket file, under the name `b`.
    pub(super) fn of(cluster: Cluster, bucket: &Path) -> Result<Self> {
        let buckets = cluster.dir.join("buckets");
        std::fs::create_dir_all(&buckets)?;
        // Give the cluster its own prefix, which is emptied at the end.
        let text = std::fs::read_to_string(bucket)?;
        let ours = format!("prefix = \"site-{}/", std::process::id());
        let file = buckets.join("b.toml");
        std::fs::copy(bucket, &file)?; // preserves the file's permissions
        std::fs::write(&file, text.replacen("prefix = \"", &ours, 1))?;
        let config = cluster.dir.join("ubsctl.toml");
        std::fs::write(&config, "")?;
        let config = config
            .to_str()
            .context("the path is not valid UTF-8")?
            .to_owned();
        Ok(Self { cluster, config })
    }

    pub(super) fn bucket_file(&self) -> PathBuf {
        self.cluster.dir.join("buckets/b.toml")
    }

    pub(super) fn client(&self) -> MetadClient {
        client(&self.cluster.metad)
    }

    pub(super) fn ctl(&self, words: &[&str]) -> Result<String> {
        self.cluster
            .ctl(&[&["--config", &self.config], words].concat())
    }
}

impl Drop for BucketCluster {
    fn drop(&mut self) {
        let emptied = block_on(async {
            let bucket = CountingBucket::open(&self.bucket_file())?;
            for found in list_all(&bucket, "").await? {
                bucket.delete(&found.name).await?;
            }
            Ok(())
        });
        if let Err(reason) = emptied {
            eprintln!("ubs-bench: objects are left in the bucket: {reason:#}");
        }
    }
}

pub(super) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build()?;
    LocalSet::new().block_on(&runtime, work)
}

/// Creates a client for the metad members at these comma-separated addresses.
pub(super) fn client(members: &str) -> MetadClient {
    let members = members.split(',').map(str::to_owned).collect();
    MetadClient::new(ClientConfig::new(members, "ubs-bench"))
}

/// Measures B7: the time until a volume can be read during an instant restore, and the rate of the restore. `get_rates`
/// has the rates of bare GETs in MB/s, for comparison.
pub(super) fn measure_instant_restore(
    bucket: &Path,
    scratch: &Path,
    volume_bytes: u64,
    get_rates: &[f64],
) -> Result<Vec<Row>> {
    progress("a volume that is used while it is restored");
    let shape = ["--metads", "1", "--storageds", "3", "--no-clientd"];
    let bucket_cluster = BucketCluster::up(bucket, &scratch.join("instant"), &shape)?;
    bucket_cluster.ctl(&["cluster", "limits", "--overcommit-percent", "10000"])?;
    let size = volume_bytes.to_string();
    let small = time_to_first_read(&bucket_cluster, "data", &size, None)?;
    let large = time_to_first_read(&bucket_cluster, "large", LARGE, Some(FILLED))?;
    for earlier in ["data-again", "large-again"] {
        wait_until_restored(&bucket_cluster, earlier)?;
    }
    // This restore has no reads, and one replica like the volume that was backed up.
    let (before_ns, began) = (servers_cpu_ns(&bucket_cluster.cluster)?, Instant::now());
    restore(&bucket_cluster, "data", "data-unread")?;
    wait_until_restored(&bucket_cluster, "data-unread")?;
    let filled = began.elapsed();
    let cpu_ns = servers_cpu_ns(&bucket_cluster.cluster)?.checked_sub(before_ns);
    let cpu_s = cpu_ns.context("a thread of storaged ended during the restore")? as f64 / 1e9;
    let gib = volume_bytes as f64 / f64::from(1_u32 << 30);
    let rate = volume_bytes as f64 / 1e6 / filled.as_secs_f64();
    let figures = |value: f64| Some(Figures::from([("value", value)]));
    Ok(vec![
        value_row("seconds until it is read", small.as_secs_f64(), Some(5.0)),
        value_row(
            &format!("the same, of {LARGE}"),
            large.as_secs_f64(),
            Some(5.0),
        ),
        Row {
            ours: figures(rate),
            peer: figures(median(get_rates).unwrap_or_default()),
            ratio: paired::ratio(&[rate], &[median(get_rates).unwrap_or_default()]),
            bound: Bound::AtLeast,
            ..Row::new("MB/s until the restore is complete", None, None)
        },
        value_row(
            "CPU seconds per GiB and replica",
            cpu_s / gib,
            Some(CPU_S_PER_GIB_AIM),
        ),
    ])
}

/// Creates and backs up a volume. Returns the time from the start of its instant restore until a short read load ends.
fn time_to_first_read(
    bucket_cluster: &BucketCluster,
    name: &str,
    size: &str,
    filled: Option<&str>,
) -> Result<Duration> {
    let shape = ["--replicas", "1", "--wait"];
    bucket_cluster.ctl(&[&["volume", "create", name, "--size", size], &shape[..]].concat())?;
    let mut fill = vec!["--rw", "write", "--bs", "128k", "--iodepth", "16", "--once"];
    fill.extend(filled.iter().flat_map(|filled| ["--size", filled]));
    bucket_cluster.cluster.sample(name, &fill)?;
    bucket_cluster.ctl(&["backup", "create", name, "--bucket", "b"])?;
    let again = format!("{name}-again");
    let began = Instant::now();
    restore(bucket_cluster, name, &again)?;
    let mut read = vec![
        "--rw",
        "randread",
        "--bs",
        "4k",
        "--ramp-time",
        "0",
        "--runtime",
        "0.2",
    ];
    read.extend(filled.iter().flat_map(|filled| ["--size", filled]));
    bucket_cluster.cluster.sample(&again, &read)?;
    Ok(began.elapsed())
}

fn restore(bucket_cluster: &BucketCluster, name: &str, to: &str) -> Result<()> {
    let from = ["backup", "restore", name, "--bucket", "b"];
    bucket_cluster.ctl(&[&from[..], &["--to", to, "--instant"]].concat())?;
    Ok(())
}

fn servers_cpu_ns(cluster: &Cluster) -> Result<u64> {
    let pids = cluster.storageds.iter();
    pids.map(|pid| crate::cpu::process_ns(pid.parse()?)).sum()
}

fn wait_until_restored(bucket_cluster: &BucketCluster, name: &str) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(600) {
        let shown = bucket_cluster.ctl(&["volume", "show", name, "-o", "json"])?;
        let shown: serde_json::Value = serde_json::from_str(&shown)?;
        if shown["restoresFrom"].is_null() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    bail!("the restore of {name} is not complete after ten minutes")
}
