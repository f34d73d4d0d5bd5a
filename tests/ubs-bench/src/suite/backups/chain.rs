//! Creates, prunes and reads a chain of full and incremental backups of a synthetic volume, for the backup benchmarks.
//! It uses the same code as the backups of a real volume.

use super::counting_bucket::CountingBucket;
use anyhow::{Context, Result};
use backup::format::{
    BackupBase, BackupError, BackupReader, BackupRecord, BackupSource, Cipher, Lease, SizeLimits,
    Snapshot, UploadPlan, UploadReport, Volume, VolumeOptions, VolumePrefix, upload,
};
use backup::jobs::{Observer, Process, Runtime as _};
use bucket::list_all;
use futures::stream::StreamExt as _;
use shardmap::device::SectorSize;
use std::pin::pin;
use uuid::Uuid;

/// The name of the volume in the bucket.
pub(super) const VOLUME_NAME: &str = "synthetic";

#[derive(Debug)]
struct Stderr;

impl Observer for Stderr {
    fn warning(&self, text: &str) {
        eprintln!("ubs-bench: {text}");
    }
}

static PROCESS: Process<Stderr> = Process(Stderr);

pub(super) struct Chain<'a> {
    bucket: &'a CountingBucket,
    prefix: VolumePrefix,
    size_blocks: u64,
    generation: u32,
}

impl<'a> Chain<'a> {
    pub(super) fn new(bucket: &'a CountingBucket, size_blocks: u64) -> Self {
        let (cluster, volume) = (Uuid::new_v4(), Uuid::new_v4());
        Self {
            bucket,
            prefix: VolumePrefix { cluster, volume },
            size_blocks,
            generation: 0,
        }
    }

    async fn lease(&self) -> Result<Lease<'a, CountingBucket>> {
        let claim = PROCESS.claim("ubs-bench");
        Ok(Lease::take(self.bucket, self.prefix, &claim, 0, &PROCESS).await?)
    }

    /// Makes the next backup. The first one is full, and the others are incremental.
    pub(super) async fn back_up(
        &mut self,
        source: &impl BackupSource<Error = BackupError>,
    ) -> Result<(BackupRecord, UploadReport)> {
        self.generation += 1;
        let (lease, cipher) = (self.lease().await?, Cipher::default());
        let volume = Volume {
            id: self.prefix.volume,
            name: VOLUME_NAME.into(),
            size_blocks: self.size_blocks,
            replicas: 1,
            shard_bytes: 64 << 20,
            sector_size: SectorSize::default(),
            options: VolumeOptions::default(),
        };
        let snapshot = Snapshot {
            name: self.generation.to_string(),
            generation: self.generation,
            created_unix_ms: 0,
        };
        let start = match lease.complete_jobs().pop() {
            Some(job) => BackupBase::Incremental(lease.read_record(job, &cipher).await?),
            None => BackupBase::Full,
        };
        let plan = UploadPlan {
            skip_unreadable: false,
            compaction: backup::format::CompactionPolicy::ORDINARY,
            volume,
            snapshot,
            base: start,
            sizes: SizeLimits::default(),
        };
        let (uploaded, report) = upload(&lease, &cipher, plan, source, &|_, _| {}).await?;
        let point = uploaded.commit().await?;
        lease.finish().await?;
        Ok((point, report))
    }

    /// Deletes all but the newest `count` backups, as `--keep` does.
    pub(super) async fn prune(&self, count: usize) -> Result<()> {
        let lease = self.lease().await?;
        let all = lease.complete_jobs();
        let older = &all[..all.len().saturating_sub(count)];
        lease.mark_deleted(older.iter().copied()).await?;
        lease.sweep(&Cipher::default(), &PROCESS).await?;
        Ok(lease.release().await?)
    }

    /// Returns the total size of this volume's objects.
    pub(super) async fn stored_bytes(&self) -> Result<u64> {
        let all = list_all(self.bucket, &self.prefix.path()).await?;
        Ok(all.iter().map(|found| found.bytes).sum())
    }

    /// Reads, verifies and decodes the newest backup. Returns the number of bytes of data.
    pub(super) async fn read(&self) -> Result<u64> {
        let jobs = backup::format::complete_jobs(self.bucket, &self.prefix).await?;
        let job = *jobs.last().context("there is no backup")?;
        let reader = BackupReader::open(self.bucket, self.prefix, job, &Cipher::default()).await?;
        let mut steps = pin!(reader.blocks());
        let mut bytes = 0;
        while let Some(step) = steps.next().await {
            bytes += step?
                .iter()
                .map(|blocks| blocks.data.len() as u64)
                .sum::<u64>();
        }
        Ok(bytes)
    }
}
