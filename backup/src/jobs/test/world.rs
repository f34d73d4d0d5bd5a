//! The test environment: a cluster, a bucket behind a slow network, and the process that runs the jobs, all in virtual
//! time.

use super::model::{Contents, Model, block};
use crate::format::{
    BackupReader, Cipher, Claim, Clock, Job, LeaseClock, SizeLimits, VolumePrefix, complete_jobs,
};
use crate::jobs::{
    self, CreateOptions, CreatedBackup, DeletedBackups, JobError, Observer, Outcome,
};
use crate::jobs::{Repository, Runtime, keep_newest};
use crate::mechanism::DISABLED;
use crate::virtual_time::{Time, locked};
use bucket::memory::MemoryBucket;
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use futures::executor::block_on;
use futures::future::{Either, select};
use futures::stream::TryStreamExt as _;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// Small enough that a volume of a megabyte has several packs and maps.
const SMALL: SizeLimits = SizeLimits {
    pack_bytes: 96 << 10,
    map_entries: 4,
    layers: 4,
    uploads_max: 2,
};
const RETRIES_MAX: u32 = 50;

/// The simulated network link to the bucket. Each request has a latency, and all requests share the bandwidth.
#[derive(Debug)]
pub(super) struct Link {
    memory: MemoryBucket,
    time: Time,
    pub(super) latency_ms: u64,
    pub(super) bytes_per_ms: u64,
    busy_until_ms: AtomicU64,
    sent_bytes: AtomicU64,
}

impl Link {
    async fn transfer(&self, bytes: usize) {
        let start = self
            .busy_until_ms
            .load(Ordering::Relaxed)
            .max(self.time.now_ms());
        let end = start + bytes as u64 / self.bytes_per_ms;
        self.busy_until_ms.store(end, Ordering::Relaxed);
        self.time.until(end).await;
    }

    async fn request<T, F>(&self, request: impl Fn() -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        for _ in 0..RETRIES_MAX {
            self.time.sleep(self.latency_ms / 2).await;
            let answer = request().await;
            self.time.sleep(self.latency_ms / 2).await;
            if !matches!(answer, Err(Fault::Transient(_))) {
                return answer;
            }
        }
        Err(Fault::Unreachable("too many retries".into()))
    }
}

impl Bucket for Link {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.sent_bytes
            .fetch_add(content.len() as u64, Ordering::Relaxed);
        self.transfer(content.len()).await;
        self.request(|| self.memory.put(name, content.clone()))
            .await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("backups need no conditional writes")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        let bytes = self.request(|| self.memory.get(name, part.clone())).await?;
        self.transfer(bytes.len()).await;
        Ok(bytes)
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.request(|| self.memory.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.request(|| self.memory.delete(name)).await
    }
}

/// The machine that runs the jobs. It never knows that another process is dead, so it waits for every lease to time
/// out.
#[derive(Debug)]
pub(super) struct Machine {
    time: Time,
    random: Mutex<fastrand::Rng>,
    pub(super) warnings: Mutex<Vec<String>>,
}

impl Clock for Machine {
    fn now(&self) -> (Instant, SystemTime) {
        self.time.now()
    }
}

impl LeaseClock for Machine {
    async fn sleep_for(&self, time: Duration) {
        self.time
            .sleep(u64::try_from(time.as_millis()).unwrap())
            .await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}

    fn random(&self) -> u64 {
        locked(&self.random).u64(..)
    }
}

impl Observer for Machine {
    fn warning(&self, text: &str) {
        locked(&self.warnings).push(text.to_owned());
    }
}

impl Runtime for Machine {
    fn claim(&self, what: &str) -> Claim {
        Claim {
            command: what.to_owned(),
            machine: "test".into(),
            pid: 1,
            process_identity: String::new(),
            began_unix_ms: self.time.now_ms(),
        }
    }
}

pub(super) struct World {
    pub(super) time: Time,
    pub(super) memory: MemoryBucket,
    pub(super) repository: Repository<Link>,
    pub(super) cluster: Model,
    pub(super) machine: Machine,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let (time, memory) = (Time::new(), MemoryBucket::new(seed, Default::default()));
        let bucket = Link {
            memory: memory.clone(),
            time: time.clone(),
            latency_ms: 40,
            bytes_per_ms: 1_000,
            busy_until_ms: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
        };
        Self {
            repository: Repository {
                name: "site".into(),
                bucket,
                cipher: Cipher::default(),
            },
            cluster: Model::new(&time, 1, "data"),
            machine: Machine {
                time: time.clone(),
                random: Mutex::new(fastrand::Rng::with_seed(seed)),
                warnings: Mutex::default(),
            },
            memory,
            time,
        }
    }

    pub(super) fn prefix(&self) -> VolumePrefix {
        VolumePrefix {
            cluster: self.cluster.uuid,
            volume: self.cluster.id(),
        }
    }

    pub(super) fn options<'a>(&self) -> CreateOptions<'a> {
        CreateOptions {
            sizes: SMALL,
            ..CreateOptions::new(self.cluster.id())
        }
    }

    pub(super) async fn create(
        &self,
        options: CreateOptions<'_>,
    ) -> Result<CreatedBackup, JobError> {
        match jobs::create(&self.repository, &self.cluster, &self.machine, options).await? {
            Outcome::CreatedBackup(created) => Ok(*created),
            other @ (Outcome::Busy(_) | Outcome::NotWanted) => {
                Err(JobError::Failed(format!("{other:?}")))
            }
        }
    }

    pub(super) async fn prune(&self, volume: &str, keep: u32) -> Result<DeletedBackups, JobError> {
        let newest = keep_newest(keep);
        jobs::prune(
            &self.repository,
            &self.cluster,
            &self.machine,
            volume,
            &newest,
        )
        .await
    }

    pub(super) async fn delete(&self, name: &str) -> Result<DeletedBackups, JobError> {
        let name = name.parse().unwrap();
        jobs::delete(
            &self.repository,
            Some(&self.cluster),
            &self.machine,
            &name,
            false,
        )
        .await
    }

    /// Runs a job and kills it after `ms`. Returns `None` if it was killed.
    pub(super) fn run_for<T>(&self, ms: u64, job: impl Future<Output = T>) -> Option<T> {
        let result = self.time.run(async {
            match select(pin!(job), self.time.sleep(ms)).await {
                Either::Left((result, _)) => Some(result),
                Either::Right(_) => None,
            }
        });
        self.cluster.state().reads_in_flight = 0;
        self.repository
            .bucket
            .busy_until_ms
            .store(0, Ordering::Relaxed);
        result
    }

    /// Runs an inspection on a faultless copy of the bucket, with all mechanisms enabled.
    pub(super) fn inspect<T>(&self, inspection: impl AsyncFnOnce(&MemoryBucket) -> T) -> T {
        let disabled = DISABLED.take();
        let result = block_on(inspection(&self.memory.without_faults()));
        DISABLED.set(disabled);
        result
    }

    pub(super) fn backups(&self) -> Vec<Job> {
        self.inspect(async |bucket| complete_jobs(bucket, &self.prefix()).await.unwrap())
    }

    /// Reads a backup and compares it with its snapshot.
    pub(super) fn verify(&self, job: Job) -> Result<(), String> {
        let read = self.inspect(async |bucket| {
            let reader =
                BackupReader::open(bucket, self.prefix(), job, &self.repository.cipher).await?;
            let batches: Vec<_> = reader.blocks().try_collect().await?;
            Ok::<_, JobError>((reader.record().snapshot.generation, batches.concat()))
        });
        let (generation, extents) = read.map_err(|reason| format!("backup {job}: {reason}"))?;
        let mut found = BTreeMap::new();
        for extent in &extents {
            let blocks = (0..16).filter(|block| extent.blocks >> block & 1 == 1);
            let blocks = blocks.map(|block| extent.extent * 16 + block);
            found.extend(blocks.zip(extent.data.chunks(4096)));
        }
        let expected: &Contents = &self.cluster.state().history[&generation];
        let is_same = found.keys().eq(expected.keys())
            && expected
                .iter()
                .all(|(lba, seed)| found[lba] == block(*seed));
        is_same
            .then_some(())
            .ok_or(format!("backup {job} differs from its snapshot"))
    }

    /// Returns the names of the volume's objects.
    pub(super) fn objects(&self) -> Vec<String> {
        let prefix = self.prefix();
        let all = self.memory.objects().into_keys();
        all.filter(|name| prefix.parse(name).is_some()).collect()
    }

    /// Returns the total size of all objects that were ever uploaded.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.repository.bucket.sent_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        let all = self.memory.objects();
        self.objects()
            .iter()
            .map(|name| all[name].len() as u64)
            .sum()
    }

    pub(super) fn damage(&self, name: &str, damage: Damage) {
        let object = self.memory.objects()[name].clone();
        match damage {
            Damage::Delete => self.memory.tamper(name, None),
            Damage::Truncate => self
                .memory
                .tamper(name, Some(object.slice(..object.len() / 2))),
            Damage::Archive => self.memory.archive(name),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    Delete,
    Truncate,
    Archive,
}

impl Damage {
    pub(super) const ALL: [Self; 3] = [Self::Delete, Self::Truncate, Self::Archive];
}
