//! Fixtures for tests that read backups: a virtual clock, a slow network in front of an in-memory bucket, and backups
//! with known content.

use crate::format::{
    BackupRecord, BackupWriter, Cipher, Claim, Clock, Job, Lease, LeaseClock, SizeLimits, Snapshot,
    SnapshotBackup, Volume, VolumeOptions, VolumePrefix,
};
use crate::virtual_time::Time;
use bucket::memory::MemoryBucket;
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use futures::future::{Either, select};
use shardmap::device::SectorSize;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

pub(crate) const PREFIX: VolumePrefix = VolumePrefix {
    cluster: Uuid::from_u128(1),
    volume: Uuid::from_u128(2),
};

#[derive(Clone, Debug)]
pub(crate) struct VirtualClock(Time);

impl VirtualClock {
    pub(crate) fn new() -> Self {
        Self(Time::new())
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_millis(self.0.now_ms())
    }

    /// Runs a future. Panics if it has not ended after an hour.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        match self
            .0
            .run(select(Box::pin(future), self.0.sleep(3_600_000)))
        {
            Either::Left((output, _)) => output,
            Either::Right(_) => panic!("no end within an hour"),
        }
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> (Instant, SystemTime) {
        self.0.now()
    }
}

impl LeaseClock for VirtualClock {
    async fn sleep_for(&self, time: Duration) {
        let ms = time.as_nanos().div_ceil(1_000_000);
        self.0.sleep(ms.try_into().unwrap()).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: u64,
    free_at: Duration,
}

/// A bucket behind a network with latency. All downloads share the bandwidth, including those of clones.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) memory: MemoryBucket,
    pub(crate) clock: VirtualClock,
    pub(crate) latency: Duration,
    pub(crate) bytes_per_s: u64,
    pub(crate) traffic: Arc<Mutex<Traffic>>,
}

impl Network {
    pub(crate) fn new(memory: &MemoryBucket, latency_ms: u64, bytes_per_s: u64) -> Self {
        Self {
            memory: memory.clone(),
            clock: VirtualClock::new(),
            latency: Duration::from_millis(latency_ms),
            bytes_per_s,
            traffic: Arc::default(),
        }
    }

    /// Transfers one packet, and returns how long that takes behind those that are queued.
    fn enqueue(&self, bytes: u64) -> Duration {
        let (mut traffic, now) = (self.traffic.lock().unwrap(), self.clock.elapsed());
        let time = Duration::from_nanos(bytes * 1_000_000_000 / self.bytes_per_s);
        traffic.bytes += bytes;
        traffic.free_at = traffic.free_at.max(now) + time;
        traffic.free_at - now
    }
}

impl Bucket for Network {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.clock.sleep_for(self.latency).await;
        self.memory.put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.clock.sleep_for(self.latency).await;
        self.memory.put_if_absent(name, content).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.clock.sleep_for(self.latency).await;
        let bytes = self.memory.get(name, part).await?;
        for packet in bytes.chunks(64 << 10) {
            self.clock
                .sleep_for(self.enqueue(packet.len() as u64))
                .await;
        }
        Ok(bytes)
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.clock.sleep_for(self.latency).await;
        self.memory.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.clock.sleep_for(self.latency).await;
        self.memory.delete(name).await
    }
}

pub(crate) fn volume(size_blocks: u64) -> Volume {
    Volume {
        id: PREFIX.volume,
        name: "v".into(),
        size_blocks,
        replicas: 1,
        shard_bytes: 64 << 20,
        sector_size: SectorSize::default(),
        options: VolumeOptions::default(),
    }
}

/// Returns the content of a block. Version 0 is zero, odd versions do not compress, and even ones do.
pub(crate) fn content(lba: u64, version: u32) -> Vec<u8> {
    let mut block = vec![0; 4096];
    let length = match version {
        0 => 0,
        _ if version % 2 == 1 => block.len(),
        _ => 16,
    };
    fastrand::Rng::with_seed(lba << 8 | u64::from(version)).fill(&mut block[..length]);
    block
}

/// A chain of backups of one volume.
pub(crate) struct Chain {
    pub(crate) memory: MemoryBucket,
    pub(crate) cipher: Cipher,
    pub(crate) sizes: SizeLimits,
    pub(crate) size_blocks: u64,
    /// The version of each block that is not zero, in the newest backup.
    pub(crate) blocks: BTreeMap<u64, u32>,
    /// The list for the next backup's record. Each backup is added to it.
    pub(crate) older_snapshots: Option<Vec<SnapshotBackup>>,
    newest: Option<(Job, BackupRecord)>,
}

impl Chain {
    pub(crate) fn new(memory: MemoryBucket, size_blocks: u64) -> Self {
        Self {
            memory,
            cipher: Cipher::default(),
            sizes: SizeLimits::default(),
            size_blocks,
            blocks: BTreeMap::new(),
            older_snapshots: None,
            newest: None,
        }
    }

    pub(crate) fn job(&self) -> Job {
        self.newest.as_ref().expect("there is a backup").0
    }

    /// Makes a backup in which these blocks have these versions.
    pub(crate) fn back_up(&mut self, changes: impl IntoIterator<Item = (u64, u32)>) {
        let changes = Vec::from_iter(BTreeMap::from_iter(changes));
        let clock = VirtualClock::new();
        self.newest = Some(clock.run(self.upload(&changes, &clock)));
        let (job, generation) = (self.job(), self.job().number);
        if let Some(older) = &mut self.older_snapshots {
            older.push(SnapshotBackup { generation, job });
        }
        self.blocks.extend(changes);
        self.blocks.retain(|_, version| *version != 0);
    }

    /// Makes the next backup a full one, of a volume that has only the blocks that are passed to it.
    pub(crate) fn begin_full_backup(&mut self) {
        self.newest = None;
        self.blocks.clear();
    }

    async fn upload(&self, changes: &[(u64, u32)], clock: &VirtualClock) -> (Job, BackupRecord) {
        let claim = Claim {
            command: "test".into(),
            machine: String::new(),
            pid: 1,
            process_identity: String::new(),
            began_unix_ms: 0,
        };
        let lease = Lease::take(&self.memory, PREFIX, &claim, 0, clock);
        let lease = lease.await.unwrap();
        let base = self.newest.as_ref().map(|(_, record)| record);
        let writer = BackupWriter::begin(&lease, &self.cipher, self.sizes, base);
        let mut writer = writer.await.unwrap();
        writer.older_snapshots.clone_from(&self.older_snapshots);
        for extent in changes.chunk_by(|a, b| a.0 / 16 == b.0 / 16) {
            let mask = extent.iter().fold(0, |all, (lba, _)| all | 1 << (lba % 16));
            let data: Vec<_> = extent.iter().map(|(lba, v)| content(*lba, *v)).collect();
            let number = extent[0].0 / 16;
            writer.add(number, mask, &data.concat()).await.unwrap();
        }
        let snapshot = Snapshot {
            name: "s".into(),
            generation: lease.number(),
            created_unix_ms: 0,
        };
        let record = writer.finish(volume(self.size_blocks), snapshot).await;
        (lease.job(), record.unwrap())
    }

    /// Returns the names of the packs (`'p'`) or maps (`'m'`), in ascending order.
    pub(crate) fn objects(&self, kind: char) -> Vec<String> {
        let names = self.memory.objects().into_keys();
        let infix = format!("/{kind}0");
        names.filter(|name| name.contains(&infix)).collect()
    }

    /// Flips a bit of an object.
    pub(crate) fn corrupt(&self, name: &str, offset: usize) {
        let mut object = self.memory.objects()[name].to_vec();
        object[offset] ^= 1;
        self.memory.tamper(name, Some(object.into()));
    }
}
