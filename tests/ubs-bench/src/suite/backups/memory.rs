//! Benchmark B8: measures the peak memory that is needed to create, prune and read backups of a 16 TiB volume.

use super::super::progress;
use super::super::report::Row;
use super::chain::Chain;
use super::counting_bucket::CountingBucket;
use super::rows::value_row;
use super::sparse::Sparse;
use anyhow::{Context, Result, ensure};

/// 16 TiB.
const SIZE_BLOCKS: u64 = 1 << 32;
const EXTENTS_PER_PART: u64 = 16;
const AIM_MIB: f64 = 256.0;

/// Measures with an eighth of `extents` and then with all of them, which shows whether memory grows with the data.
/// The peak is that of this process, so this must run before any other measurement.
pub(super) async fn run(bucket: &CountingBucket, extents: u64) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for extents in [extents / 8, extents] {
        progress(&format!("backups of 16 TiB with data in {extents} extents"));
        back_up_and_read(bucket, extents).await?;
        let name = format!("peak MiB with data in {extents} extents");
        rows.push(value_row(&name, peak_mib("self")?, Some(AIM_MIB)));
    }
    Ok(rows)
}

/// Runs a full backup, incremental ones up to the first compaction, a prune, and a read of all data.
async fn back_up_and_read(bucket: &CountingBucket, extents: u64) -> Result<()> {
    let volume = Sparse {
        size_blocks: SIZE_BLOCKS,
        parts: extents / EXTENTS_PER_PART,
        extents: EXTENTS_PER_PART,
        changed: EXTENTS_PER_PART * 3 / 4,
        compressible: true,
    };
    let mut chain = Chain::new(bucket, SIZE_BLOCKS);
    let mut backups = 0;
    while !chain.back_up(&volume).await?.1.compacted {
        backups += 1;
        ensure!(backups < 20, "no compaction after {backups} backups");
    }
    chain.prune(1).await?;
    let bytes = chain.read().await?;
    ensure!(bytes == volume.data_bytes(), "{bytes} bytes were read");
    chain.prune(0).await
}

/// Returns the peak resident size of a process so far. `process` is its ID, or `self`.
pub(super) fn peak_mib(process: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    let kib: f64 = kib
        .context("the status of the process has no VmHWM")?
        .parse()?;
    Ok(kib / 1024.0)
}
