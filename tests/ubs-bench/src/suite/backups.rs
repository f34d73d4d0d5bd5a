//! `ubs-bench bucket`: measures backups and restores on an S3 server (benchmarks B1 to B9), and S3 replicas (B10 to
//! B12). The baseline for backups is plain PUTs and GETs of the same bytes, called *bare* requests.

mod bucket_cluster;
mod chain;
mod counting_bucket;
mod dense;
mod first_read;
mod memory;
mod metad_restore;
mod rows;
mod s3_replicas;
mod sparse;

use super::paired::{self, Side, median};
use super::progress;
use super::report::{self, Budget, Row};
use anyhow::{Context, Result, ensure};
use chain::Chain;
use clap::{Args, ValueEnum};
use counting_bucket::CountingBucket;
use dense::Dense;
use rows::{rates, value_row};
use std::path::PathBuf;
use std::time::Instant;

const MIB: u64 = 1 << 20;
const BARE_PUTS: &str = "bare PUTs of the same bytes";
const BARE_GETS: &str = "bare GETs of the same bytes";
/// The number of random block writes between two backups.
const SCATTERED: u64 = 10_000;

/// The options of `ubs-bench bucket`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BucketOptions {
    /// Use this bucket file, in the format of /etc/ublkstor/buckets. The objects that are written are deleted at the
    /// end
    #[arg(long, value_name = "FILE")]
    bucket: PathBuf,
    /// Use less data and fewer samples
    #[arg(long)]
    quick: bool,
    /// Write the report to this file
    #[arg(long, default_value = "target/bench/bucket.json")]
    output: PathBuf,
    /// Run only this group of benchmarks
    #[arg(long, value_enum, value_name = "GROUP")]
    only: Option<Group>,
    /// Put the stores of B10 to B12 in this directory. It should be in memory, so that no disk affects the results
    #[arg(long, default_value = "/dev/shm")]
    scratch: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Group {
    /// B1 to B9
    Backups,
    /// B10 to B12
    S3Replicas,
}

/// The targets: the minimum throughput relative to bare requests, and the maximum bucket space per byte of live data.
const BACKUP_AIM: f64 = 0.9;
const READ_AIM: f64 = 0.7;
const SPACE_AIM: f64 = 1.5;

struct Sampling {
    volume_bytes: u64,
    pairs: usize,
    scattered: u64,
    scattered_backups: u32,
    overwrites: u32,
    /// For B8: the number of extents that have data.
    extents: u64,
    /// For B6: the number of times that metad is lost, and the number of volumes.
    losses: u32,
    volumes: u32,
}

const QUICK: Sampling = Sampling {
    volume_bytes: 64 * MIB,
    pairs: 3,
    scattered: SCATTERED / 10,
    scattered_backups: 20,
    overwrites: 3,
    extents: 1 << 14,
    losses: 2,
    volumes: 1_000,
};

const FULL: Sampling = Sampling {
    volume_bytes: 256 * MIB,
    pairs: 5,
    scattered: SCATTERED,
    scattered_backups: 100,
    overwrites: 6,
    extents: 1 << 20,
    losses: 20,
    volumes: 10_000,
};

/// Measures, writes the report and prints the table.
pub(crate) fn run(options: &BucketOptions) -> Result<()> {
    let sampling = if options.quick { QUICK } else { FULL };
    let wants = |group| options.only.is_none_or(|only| only == group);
    let mut budgets = Vec::new();
    if wants(Group::Backups) {
        budgets = backups(options, &sampling)?;
    }
    if wants(Group::S3Replicas) {
        budgets.extend(s3_replicas::run(
            &options.bucket,
            &options.scratch,
            options.quick,
        ));
    }
    let about = serde_json::json!({ "quick": options.quick, "volumeBytes": sampling.volume_bytes });
    let text = serde_json::to_string_pretty(&report::document(&budgets, about))?;
    if let Some(into) = options.output.parent() {
        std::fs::create_dir_all(into).with_context(|| into.display().to_string())?;
    }
    std::fs::write(&options.output, text + "\n")
        .with_context(|| options.output.display().to_string())?;
    println!("{}", report::markdown(&budgets));
    println!("{}", options.output.display());
    let failed: Vec<&str> = budgets.iter().filter(|b| b.failed).map(|b| b.key).collect();
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Measures B1 to B9.
fn backups(options: &BucketOptions, sampling: &Sampling) -> Result<Vec<Budget>> {
    let (file, scratch) = (&options.bucket, options.output.with_extension("scratch"));
    let (mut budgets, gets) = bucket_cluster::block_on(async {
        let bucket = CountingBucket::open(file)?;
        let memory = memory::run(&bucket, sampling.extents).await?;
        let (mut budgets, gets) = throughput(&bucket, sampling).await?;
        budgets.extend(space(&bucket, sampling).await?);
        budgets.push(Budget::of("B8", "backups of 16 TiB", "the design", memory));
        Ok((budgets, gets))
    })?;
    let lost = metad_restore::run(file, &scratch, sampling.losses, sampling.volumes);
    let what = "all of metad is lost under 50 commits/s";
    budgets.push(or_absent("B6", what, "the design", lost));
    let restored =
        bucket_cluster::measure_instant_restore(file, &scratch, sampling.volume_bytes, &gets);
    budgets.push(or_absent("B7", "an instant restore", BARE_GETS, restored));
    let what = "an instant restore of 1 TiB, 16 layers, 40 ms per request";
    budgets.push(or_absent(
        "B9",
        what,
        "the design",
        first_read::run(file, &scratch),
    ));
    budgets.sort_by_key(|budget| budget.key);
    Ok(budgets)
}

fn or_absent(
    key: &'static str,
    what: &'static str,
    against: &'static str,
    found: Result<Vec<Row>>,
) -> Budget {
    match found {
        Ok(rows) => Budget::of(key, what, against, rows),
        Err(reason) => Budget::absent(key, what, against, &format!("{reason:#}")),
    }
}

/// Runs a transfer of `bytes`, and returns its rate in MB/s.
async fn rate<T>(bytes: u64, transfer: impl Future<Output = Result<T>>) -> Result<f64> {
    let began = Instant::now();
    transfer.await?;
    Ok(bytes as f64 / 1e6 / began.elapsed().as_secs_f64())
}

/// Measures B1, B3 and B5: a full backup and a read of it, alternating with bare requests. Also returns the rates of
/// the bare GETs.
async fn throughput(
    bucket: &CountingBucket,
    sampling: &Sampling,
) -> Result<(Vec<Budget>, Vec<f64>)> {
    progress("full backups and reads, and bare requests");
    let (bytes, volume) = (sampling.volume_bytes, Dense::new(sampling.volume_bytes));
    let bare = volume.bare_objects();
    let (mut backups, mut puts, mut reads, mut gets) = (vec![], vec![], vec![], vec![]);
    for sides in paired::order(sampling.pairs) {
        for side in sides {
            if side == Side::A {
                let mut chain = Chain::new(bucket, volume.size_blocks());
                backups.push(rate(bytes, chain.back_up(&volume)).await?);
                let read = async {
                    let read = chain.read().await?;
                    ensure!(read == bytes, "{read} of {bytes} bytes were read");
                    Ok(())
                };
                reads.push(rate(bytes, read).await?);
                chain.prune(0).await?;
            } else {
                puts.push(rate(bytes, bare.put(bucket)).await?);
                gets.push(rate(bytes, bare.get(bucket)).await?);
                bare.delete(bucket).await?;
            }
        }
    }
    let backup = vec![rates(&backups, &puts, BACKUP_AIM)];
    let read = vec![rates(&reads, &gets, READ_AIM)];
    let budgets = vec![
        Budget::of("B1", "a full backup", BARE_PUTS, backup),
        requests(bucket, volume, bytes).await?,
        Budget::of("B5", "reading a backup", BARE_GETS, read),
    ];
    Ok((budgets, gets))
}

/// Measures B3: the number of requests for a full backup, and for a backup without changes.
async fn requests(bucket: &CountingBucket, mut volume: Dense, bytes: u64) -> Result<Budget> {
    let mut chain = Chain::new(bucket, volume.size_blocks());
    let before = bucket.requests();
    chain.back_up(&volume).await?;
    let full = bucket.requests();
    volume.overwrite_scattered(0);
    chain.back_up(&volume).await?;
    let fixed = bucket.requests().puts - full.puts;
    chain.prune(0).await?;
    // The PUTs that every backup needs count once, not once per GiB.
    let per_byte = (full.puts - before.puts - fixed) as f64 / bytes as f64;
    let per_gib = fixed as f64 + per_byte * 1024.0 * MIB as f64;
    let rows = vec![
        value_row("PUTs per GiB", per_gib, Some(140.0)),
        value_row("listings", (full.lists - before.lists) as f64, None),
        value_row("PUTs if nothing has changed", fixed as f64, None),
    ];
    Ok(Budget::of("B3", "requests of a backup", "the design", rows))
}

/// Measures B2 and B4: backups with `--keep 1`, first after scattered overwrites and then after full ones.
async fn space(bucket: &CountingBucket, sampling: &Sampling) -> Result<[Budget; 2]> {
    progress("backups with --keep 1");
    let mut volume = Dense::new(sampling.volume_bytes);
    let mut chain = Chain::new(bucket, volume.size_blocks());
    chain.back_up(&volume).await?;
    let prune = async |chain: &Chain<'_>| {
        chain.prune(1).await?;
        anyhow::Ok(chain.stored_bytes().await? as f64 / sampling.volume_bytes as f64)
    };
    let (mut plain, mut all_sent, mut all_changed) = (Vec::new(), 0, 0);
    let (mut after_scattered, mut after_full) = (0.0_f64, 0.0_f64);
    for _ in 0..sampling.scattered_backups {
        let changed = volume.overwrite_scattered(sampling.scattered);
        let (point, report) = chain.back_up(&volume).await?;
        if !report.compacted {
            plain.push(point.sent_bytes as f64 / changed as f64);
        }
        (all_sent, all_changed) = (all_sent + point.sent_bytes, all_changed + changed);
        after_scattered = after_scattered.max(prune(&chain).await?);
    }
    for _ in 0..sampling.overwrites {
        volume.overwrite_all();
        chain.back_up(&volume).await?;
        after_full = after_full.max(prune(&chain).await?);
    }
    chain.prune(0).await?;
    let plain = median(&plain).context("every backup was a compaction")?;
    let overall = all_sent as f64 / all_changed as f64;
    let sent = vec![
        value_row("bytes sent / changed", plain, Some(1.05)),
        value_row("the same, with compactions", overall, None),
    ];
    let stored = vec![
        value_row(
            "highest, scattered overwrites",
            after_scattered,
            Some(SPACE_AIM),
        ),
        value_row("highest, full overwrites", after_full, Some(SPACE_AIM)),
    ];
    let what = "bytes in the bucket / live data, --keep 1";
    Ok([
        Budget::of("B2", "scattered writes", "the design", sent),
        Budget::of("B4", what, "the design", stored),
    ])
}
