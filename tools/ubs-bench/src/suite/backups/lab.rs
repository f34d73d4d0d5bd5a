//! A volume in memory whose blocks do not compress, and its backups.

use anyhow::{Context, Result};
use backup::format::{
    BackupError, Cipher, Claim, Clock, Lease, Place, Plan, Point, Reader, Sizes, Snapshot, Source,
    Start, Volume, VolumeOptions, Waiting, upload,
};
use bucket::config::BucketConfig;
use bucket::s3::S3;
use bucket::{Bucket, Fault, Page, Part, Patient, list_all};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use shardmap::device::SectorSize;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use uuid::Uuid;

pub(super) const BLOCK: u64 = 4096;
const BLOCK_LENGTH: usize = 4096;
/// Objects of the bare requests, and how many are under way: as of backups.
const OBJECT_BYTES: usize = 8 << 20;
const UNDER_WAY: usize = 4;
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    pub(super) puts: u64,
    pub(super) lists: u64,
}

/// A bucket that counts what it is asked.
pub(super) struct Counted {
    inner: Patient<S3>,
    puts: AtomicU64,
    lists: AtomicU64,
}

impl Counted {
    pub(super) fn open(file: &Path) -> Result<Self> {
        let name = file.file_stem().and_then(|name| name.to_str());
        let name = name.with_context(|| format!("{} names no file", file.display()))?;
        let config = BucketConfig::load(file.parent().unwrap_or(Path::new(".")), name)?;
        Ok(Self {
            inner: Patient::new(S3::new(&config)?, PATIENCE),
            puts: AtomicU64::new(0),
            lists: AtomicU64::new(0),
        })
    }

    pub(super) fn requests(&self) -> Requests {
        Requests {
            puts: self.puts.load(Ordering::Relaxed),
            lists: self.lists.load(Ordering::Relaxed),
        }
    }
}

impl Bucket for Counted {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.puts.fetch_add(1, Ordering::Relaxed);
        self.inner.put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.puts.fetch_add(1, Ordering::Relaxed);
        self.inner.put_if_absent(name, content).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.inner.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.lists.fetch_add(1, Ordering::Relaxed);
        self.inner.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.inner.delete(name).await
    }
}

/// Nobody else changes these backups.
#[derive(Debug)]
struct Alone;

impl Clock for Alone {}

impl Waiting for Alone {
    async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn watches(&self, _: &Claim) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    BackUp,
    Restore,
    /// The same bytes, as objects.
    Put,
    /// These objects.
    Get,
}

pub(super) struct Lab<'a> {
    bucket: &'a Counted,
    place: Place,
    image: Vec<u8>,
    random: u64,
    generation: u32,
    /// Blocks that changed since the last backup.
    changed: BlockSet,
}

impl Source for Lab<'_> {
    type Error = BackupError;

    fn changes(
        &self,
        after: Generation,
        _: Lba,
    ) -> impl Stream<Item = Result<BlockSet, BackupError>> {
        let mut blocks = self.changed.clone();
        if after == Generation(0) {
            (0..self.size_blocks()).for_each(|lba| blocks.insert(one_block(lba)));
        }
        stream::iter([Ok(blocks)])
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, BackupError> {
        // A real read waits for the network, which lets the uploads run.
        tokio::task::yield_now().await;
        let blocks = (range.start().0..range.end().0).map(|lba| self.block(lba));
        Ok(Vec::from_iter(blocks).concat())
    }
}

fn one_block(lba: u64) -> BlockRange {
    BlockRange::new(Lba(lba), Blocks(1)).expect("in the volume")
}

impl<'a> Lab<'a> {
    /// A volume of which every block was written.
    pub(super) fn new(bucket: &'a Counted, bytes: u64, seed: u64) -> Self {
        let (cluster, volume) = (Uuid::new_v4(), Uuid::new_v4());
        let mut lab = Self {
            bucket,
            place: Place { cluster, volume },
            image: vec![0; usize::try_from(bytes).expect("it fits into memory")],
            random: seed << 32 | 1,
            generation: 0,
            changed: BlockSet::new(),
        };
        (0..lab.size_blocks()).for_each(|lba| lab.write(lba));
        lab
    }

    fn size_blocks(&self) -> u64 {
        self.image.len() as u64 / BLOCK
    }

    fn next(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }

    fn write(&mut self, lba: u64) {
        let at = usize::try_from(lba * BLOCK).expect("in memory");
        for word in (at..at + BLOCK_LENGTH).step_by(8) {
            let bytes = self.next().to_le_bytes();
            self.image[word..word + 8].copy_from_slice(&bytes);
        }
        self.changed.insert(one_block(lba));
    }

    /// Writes blocks all over the volume; says how many different ones.
    pub(super) fn write_scattered(&mut self, blocks: u64) -> u64 {
        for _ in 0..blocks {
            let lba = self.next() % self.size_blocks();
            self.write(lba);
        }
        self.changed.len_blocks()
    }

    fn block(&self, lba: u64) -> &[u8] {
        let at = usize::try_from(lba * BLOCK).expect("in memory");
        &self.image[at..at + BLOCK_LENGTH]
    }

    async fn lease(&self) -> Result<Lease<'a, Counted>> {
        let claim = Claim {
            what: "ubs-bench".into(),
            machine: String::new(),
            pid: std::process::id(),
            life: String::new(),
            began_unix_ms: 0,
        };
        Ok(Lease::take(self.bucket, self.place, (&claim, 0), &Alone).await?)
    }

    /// Makes a point of what has changed, as `ubsctl backup create` does.
    pub(super) async fn back_up(&mut self) -> Result<Point> {
        self.generation += 1;
        let (lease, cipher) = (self.lease().await?, Cipher::default());
        let volume = Volume {
            id: self.place.volume,
            name: "ubs-bench".into(),
            size_blocks: self.size_blocks(),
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
        let start = match lease.complete().pop() {
            Some(job) => Start::Incremental(lease.read_point(job, &cipher).await?),
            None => Start::Full,
        };
        let plan = Plan {
            volume,
            snapshot,
            start,
            sizes: Sizes::default(),
        };
        let (uploaded, _) = upload(&lease, &cipher, plan, &*self, &|_, _| {}).await?;
        let point = uploaded.commit().await?;
        self.changed.clear();
        lease.finish().await?;
        Ok(point)
    }

    pub(super) async fn keep_newest(&self) -> Result<()> {
        self.give_up_but(1).await
    }

    async fn give_up_but(&self, keep: usize) -> Result<()> {
        let lease = self.lease().await?;
        let all = lease.complete();
        lease
            .mark_deleted(all[..all.len().saturating_sub(keep)].iter().copied())
            .await?;
        lease.sweep(&Cipher::default(), &Alone).await?;
        Ok(lease.release().await?)
    }

    pub(super) async fn held_bytes(&self) -> Result<u64> {
        let all = list_all(self.bucket, &self.place.prefix()).await?;
        Ok(all.iter().map(|found| found.bytes).sum())
    }

    /// Leaves nothing in the bucket.
    pub(super) async fn delete_all(&self) -> Result<()> {
        self.give_up_but(0).await?;
        for number in 0..self.image.chunks(OBJECT_BYTES).len() {
            self.bucket.delete(&self.bare(number)).await?;
        }
        Ok(())
    }

    fn bare(&self, number: usize) -> String {
        format!("{}/bare/{number}", self.place.cluster)
    }

    /// Does it, and says with how many megabytes of the volume per second.
    pub(super) async fn rate(&mut self, work: Work) -> Result<f64> {
        let objects = self.image.chunks(OBJECT_BYTES).map(Bytes::copy_from_slice);
        let objects: Vec<Bytes> = objects.filter(|_| work == Work::Put).collect();
        let began = Instant::now();
        match work {
            Work::BackUp => drop(self.back_up().await?),
            Work::Restore => self.read_back().await?,
            Work::Put => {
                let lab = &*self;
                let put = |(number, object)| async move {
                    lab.bucket.put(&lab.bare(number), object).await
                };
                let all = stream::iter(objects.into_iter().enumerate()).map(put);
                all.buffer_unordered(UNDER_WAY).try_collect::<()>().await?;
            }
            Work::Get => {
                let lab = &*self;
                let get = |number| async move {
                    let got = lab.bucket.get(&lab.bare(number), Part::All).await;
                    got.map(drop)
                };
                let all = stream::iter(0..self.image.chunks(OBJECT_BYTES).len()).map(get);
                all.buffer_unordered(UNDER_WAY).try_collect::<()>().await?;
            }
        }
        Ok(self.image.len() as f64 / 1e6 / began.elapsed().as_secs_f64())
    }

    async fn read_back(&self) -> Result<()> {
        let cipher = Cipher::default();
        let lease = self.lease().await?;
        let job = *lease.complete().last().context("no point")?;
        lease.release().await?;
        let reader = Reader::open(self.bucket, self.place, job, &cipher).await?;
        let mut steps = pin!(reader.blocks());
        let mut bytes = 0;
        while let Some(step) = steps.next().await {
            bytes += step?.iter().map(|blocks| blocks.data.len()).sum::<usize>();
        }
        anyhow::ensure!(bytes == self.image.len(), "{bytes} bytes came back");
        Ok(())
    }
}
