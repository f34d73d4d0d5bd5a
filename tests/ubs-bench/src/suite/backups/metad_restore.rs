//! Benchmark B6: measures how many seconds of commits are lost when all metad members are lost, and how long it takes
//! to restore metad from its backup.

use super::super::report::Row;
use super::super::{paired, progress};
use super::bucket_cluster::{BucketCluster, block_on, client};
use super::rows::value_row;
use anyhow::{Context, Result, bail, ensure};
use control_api::client::{MetadClient, MetadError};
use control_state::{Origin, VolumeChange};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use shardmap::units::{Generation, VolumeId};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The commit rate, and the duration of the load before each loss.
const COMMITS_PER_S: u32 = 50;
const LOAD: Duration = Duration::from_secs(14);
/// The number of views that are created concurrently.
const CONCURRENT: usize = 16;
/// The label that each commit changes.
const LABEL: &str = "commit";

/// Destroys and restores metad `losses` times, in a cluster with `volumes` volumes.
pub(super) fn run(bucket: &Path, scratch: &Path, losses: u32, volumes: u32) -> Result<Vec<Row>> {
    let shape = ["--metads", "1", "--storageds", "1", "--no-clientd"];
    let bucket_cluster = BucketCluster::up(bucket, &scratch.join("losses"), &shape)?;
    let config = bucket_cluster.cluster.dir.join("metad1.toml");
    let text = std::fs::read_to_string(&config)?;
    std::fs::write(&config, format!("bucket = \"b\"\n{text}"))?;
    bucket_cluster
        .cluster
        .ctl_with_dir(&["dev", "stop", "metad1"])?;
    bucket_cluster
        .cluster
        .ctl_with_dir(&["dev", "start", "metad1"])?;
    bucket_cluster.ctl(&[
        "volume",
        "create",
        "data",
        "--size",
        "64MiB",
        "--replicas",
        "1",
        "--wait",
    ])?;
    bucket_cluster.ctl(&["snapshot", "create", "data@one"])?;
    progress(&format!("metad with {volumes} volumes"));
    block_on(create_views(&bucket_cluster, volumes))?;
    let (mut missing, mut took) = (Vec::new(), Vec::new());
    for loss in 1..=losses {
        progress(&format!("metad is lost: {loss} of {losses}"));
        let (lost_s, restore_s) = destroy_and_restore(&bucket_cluster, &config)?;
        missing.push(lost_s);
        took.push(restore_s);
    }
    let most = |of: &[f64]| of.iter().copied().fold(0.0, f64::max);
    let median = paired::median(&missing).context("no restore was measured")?;
    Ok(vec![
        value_row(
            "age of the oldest commit that is missing, s",
            most(&missing),
            Some(10.0),
        ),
        value_row("the same, median", median, None),
        value_row("seconds until metad serves again", most(&took), Some(60.0)),
    ])
}

/// Creates views, which are volumes that need no space on a store.
async fn create_views(bucket_cluster: &BucketCluster, volumes: u32) -> Result<()> {
    let client = bucket_cluster.client();
    let data = data(&client).await?.0;
    let made = stream::iter(0..volumes).map(|number| {
        let origin = Origin {
            volume: data,
            generation: Generation(1),
        };
        let id = VolumeId(*Uuid::new_v4().as_bytes());
        client.create_view(id, format!("view-{number}"), origin)
    });
    made.buffer_unordered(CONCURRENT)
        .try_collect::<()>()
        .await?;
    Ok(())
}

/// Returns the ID of the volume `data`, and the number of the last commit according to its label.
async fn data(client: &MetadClient) -> Result<(VolumeId, usize)> {
    let filter = control_api::Filter {
        name: "data".into(),
        version: 0,
    };
    let found = client.volumes(filter).await?.list;
    let volume = found.first().context("there is no volume data")?;
    let last = volume.labels.get(LABEL).map_or(Ok(0), |last| last.parse());
    Ok((volume.id, last?))
}

/// Commits label changes until metad is killed. Returns the time at which each commit was acknowledged.
async fn load(members: String, stop: Arc<AtomicBool>) -> Result<Vec<Instant>> {
    let client = client(&members);
    let (volume, before) = data(&client).await?;
    let mut answered = vec![Instant::now(); before + 1];
    let mut due = tokio::time::interval(Duration::from_secs(1) / COMMITS_PER_S);
    while !stop.load(Ordering::Relaxed) {
        due.tick().await;
        let label = (LABEL.to_owned(), answered.len().to_string());
        let change = VolumeChange::Label([label].into());
        let changed =
            tokio::time::timeout(Duration::from_secs(1), client.change_volume(volume, change));
        match changed.await {
            Ok(Ok(())) => answered.push(Instant::now()),
            Ok(Err(MetadError::Unreachable { .. })) | Err(_) => break,
            Ok(Err(reason)) => return Err(reason.into()),
        }
    }
    Ok(answered)
}

/// Kills metad under load, deletes its data, and restores it from the bucket. Returns the age of the oldest lost commit
/// and the duration of the restore, in seconds.
fn destroy_and_restore(bucket_cluster: &BucketCluster, config: &Path) -> Result<(f64, f64)> {
    let stop = Arc::new(AtomicBool::new(false));
    let (members, until) = (bucket_cluster.cluster.metad.clone(), Arc::clone(&stop));
    let writer = std::thread::spawn(move || block_on(load(members, until)));
    std::thread::sleep(LOAD);
    bucket_cluster
        .cluster
        .ctl_with_dir(&["dev", "kill", "metad1"])?;
    let killed = Instant::now();
    stop.store(true, Ordering::Relaxed);
    let Ok(answered) = writer.join() else {
        bail!("the load's thread panicked")
    };
    let answered = answered?;
    ensure!(answered.len() > 500, "only {} commits", answered.len());
    std::fs::remove_dir_all(bucket_cluster.cluster.dir.join("metad1"))?;
    let began = Instant::now();
    let backups = bucket_cluster.ctl(&["meta", "images", "--bucket", "b", "-o", "name"])?;
    let newest = backups
        .lines()
        .max()
        .context("there are no metadata backups")?;
    let metad = std::env::current_exe()?.with_file_name("metad");
    let restored = Command::new(&metad)
        .arg("--config")
        .arg(config)
        .args(["--restore", "dev", "--image", newest])
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {}", metad.display()))?;
    let message = String::from_utf8_lossy(&restored.stderr);
    ensure!(restored.status.success(), "metad --restore: {message}");
    bucket_cluster
        .cluster
        .ctl_with_dir(&["dev", "start", "metad1"])?;
    let members = bucket_cluster.cluster.metad.clone();
    let (_, last) = block_on(async { data(&client(&members)).await })?;
    let took = began.elapsed().as_secs_f64();
    let missing = answered.get(last + 1);
    let lost = missing.map_or(0.0, |at| killed.duration_since(*at).as_secs_f64());
    Ok((lost, took))
}
