//! Benchmark B9: measures how long a read waits during the instant restore of a large volume from a high-latency
//! bucket.

use super::super::delay_proxy::DelayProxy;
use super::super::progress;
use super::super::report::Row;
use super::bucket_cluster::{BucketCluster, block_on};
use super::chain::{Chain, VOLUME_NAME};
use super::counting_bucket::CountingBucket;
use super::rows::value_row;
use super::sparse::Sparse;
use anyhow::{Context, Result, ensure};
use backup::format::SizeLimits;
use backup::snapshot_reader::SnapshotReader;
use control_api::Filter;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// 1 TiB.
const SIZE_BLOCKS: u64 = 1 << 28;
/// A sparse file of this size can be overcommitted to hold the volume.
const STORE_BYTES: u64 = 16 << 30;
const PARTS: u64 = 1024;
/// The number of extents per part in the full backup. With fewer, the increments would be large enough to cause a
/// compaction.
const BASE_EXTENTS: u64 = 48;
const READS: u64 = 8;
const DELAY: Duration = Duration::from_millis(40);
const AIM_SECONDS: f64 = 2.0;

pub(super) fn run(bucket: &Path, scratch: &Path) -> Result<Vec<Row>> {
    progress("the first reads of an instant restore of 1 TiB");
    let shape = ["--metads", "1", "--storageds", "1", "--no-clientd"];
    let bucket_cluster = BucketCluster::up(bucket, &scratch.join("first-read"), &shape)?;
    let file = bucket_cluster.bucket_file();
    let text = std::fs::read_to_string(&file)?;
    let server = local_server(&text).context("the delay needs an S3 server at http://127.0.0.1")?;
    let store = bucket_cluster.cluster.dir.join("storaged1/store.img");
    let store = std::fs::File::options().write(true).open(store)?;
    store.set_len(STORE_BYTES)?;
    bucket_cluster.ctl(&["store", "grow", "store-1"])?;
    bucket_cluster.ctl(&["cluster", "limits", "--overcommit-percent", "10000"])?;
    let volume = block_on(back_up(&file))?;

    let proxy = DelayProxy::start(server, DELAY)?.address;
    std::fs::write(&file, text.replace(&server.to_string(), &proxy.to_string()))?;
    let began = Instant::now();
    bucket_cluster.ctl(&[
        "backup",
        "restore",
        VOLUME_NAME,
        "--bucket",
        "b",
        "--instant",
    ])?;
    let command = began.elapsed().as_secs_f64();
    let reads = block_on(read(&bucket_cluster, &volume))?;
    let slowest = reads.iter().copied().fold(0.0, f64::max);
    Ok(vec![
        value_row("seconds for the first read", reads[0], Some(AIM_SECONDS)),
        value_row(
            &format!("the slowest of {READS} distant reads"),
            slowest,
            Some(AIM_SECONDS),
        ),
        value_row("seconds for the restore command", command, None),
    ])
}

/// Returns the server address from a bucket file, if it is on loopback and does not use TLS.
fn local_server(bucket_file: &str) -> Option<SocketAddr> {
    let line = bucket_file
        .lines()
        .find(|line| line.starts_with("endpoint"))?;
    let address = line.split('"').nth(1)?.strip_prefix("http://")?;
    let address: SocketAddr = address.trim_end_matches('/').parse().ok()?;
    address.ip().is_loopback().then_some(address)
}

/// Makes the longest backup chain that needs no compaction. Every increment adds a block to every part of the volume.
async fn back_up(bucket_file: &Path) -> Result<Sparse> {
    let bucket = CountingBucket::open(bucket_file)?;
    let mut chain = Chain::new(&bucket, SIZE_BLOCKS);
    let mut volume = Sparse {
        size_blocks: SIZE_BLOCKS,
        parts: PARTS,
        extents: BASE_EXTENTS - 1,
        changed: 1,
        compressible: false,
    };
    for layers in 1..=SizeLimits::default().layers {
        volume.extents += 1;
        let (point, _) = chain.back_up(&volume).await?;
        ensure!(
            point.layers.len() == layers,
            "backup {layers} was compacted"
        );
    }
    Ok(volume)
}

/// Reads blocks of the oldest backup, starting at the end of the volume, which the restore reaches last by itself.
/// Returns the seconds that each read took. The first one includes connecting to the store.
async fn read(bucket_cluster: &BucketCluster, volume: &Sparse) -> Result<Vec<f64>> {
    let mut began = Instant::now();
    let client = bucket_cluster.client();
    let volumes = client.volumes(Filter::default()).await?.list;
    let restored = volumes.first().context("the restore created no volume")?;
    let snapshots = client.snapshots(Filter::default()).await?.list;
    let snapshot = snapshots.first().context("the restore has already ended")?;
    let reader = SnapshotReader::open(&client, Duration::from_secs(60), restored, snapshot).await?;
    let mut seconds = Vec::new();
    for nth in 0..READS {
        let block = volume.block(PARTS - 1 - nth * (PARTS / READS), 0);
        let data = reader.read(block).await?;
        ensure!(
            data == volume.contents(block.start()),
            "{block:?} has wrong data"
        );
        seconds.push(began.elapsed().as_secs_f64());
        began = Instant::now();
    }
    Ok(seconds)
}
