//! Tests of random backups and deletions against a bucket that throttles requests and loses responses, with jobs that
//! die between any two requests. Every backup must read back exactly, and deleting all backups must leave no objects.

mod disk;
mod hold;
mod pin;
mod race;
mod takeover;

use super::*;
use bucket::memory::{Faults, MemoryBucket};
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use disk::{Disk, SMALL, block, volume_and_snapshot};
use futures::StreamExt as _;
use futures::executor::block_on;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use uuid::Uuid;

const PREFIX: VolumePrefix = VolumePrefix {
    cluster: Uuid::from_u128(1),
    volume: Uuid::from_u128(2),
};
/// A job's connection to the bucket. It retries requests, and the job dies after a given number of them.
#[derive(Debug)]
struct Link {
    memory: MemoryBucket,
    left: AtomicU64,
}

impl Link {
    fn new(memory: &MemoryBucket, requests: u64) -> Self {
        let (memory, left) = (memory.clone(), AtomicU64::new(requests));
        Self { memory, left }
    }

    async fn retry<T, F>(&self, request: impl Fn() -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        loop {
            let left = self.left.load(Ordering::Relaxed);
            let Some(left) = left.checked_sub(1) else {
                return Err(Fault::Unreachable("dead".into()));
            };
            self.left.store(left, Ordering::Relaxed);
            match request().await {
                Err(Fault::Transient(_)) => {}
                answered => return answered,
            }
        }
    }
}

impl Bucket for Link {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.retry(|| self.memory.put(name, content.clone())).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.retry(|| self.memory.get(name, part.clone())).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.retry(|| self.memory.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.retry(|| self.memory.delete(name)).await
    }
}

/// A clock whose sleeps return immediately. It considers no process dead.
#[derive(Debug)]
struct InstantClock;

impl Clock for InstantClock {}

impl LeaseClock for InstantClock {
    async fn sleep_for(&self, _: Duration) {}

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}
}

fn claim() -> Claim {
    Claim {
        command: "backup create".into(),
        machine: "m".into(),
        pid: 7,
        process_identity: String::new(),
        began_unix_ms: 0,
    }
}

/// A volume and its bucket.
struct World {
    memory: MemoryBucket,
    cipher: Cipher,
    random: fastrand::Rng,
    disk: Disk,
    merged: u32,
}

impl World {
    fn new(seed: u64) -> Self {
        let faults = Faults {
            busy: 5,
            lost: 5,
            ..Faults::default()
        };
        let mut random = fastrand::Rng::with_seed(seed);
        let cipher = if random.bool() {
            Cipher::with_key(&[7; 32])
        } else {
            Cipher::default()
        };
        Self {
            memory: MemoryBucket::new(seed, faults),
            cipher,
            disk: Disk::new(random.u64(..)),
            random,
            merged: 0,
        }
    }

    /// Runs a backup that dies after this many requests.
    async fn back_up(&mut self, requests: u64) -> Result<(), BackupError> {
        let link = Link::new(&self.memory, requests);
        let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock).await?;
        if self.random.u8(..4) == 0 {
            lease.heartbeat().await?;
        }
        self.merged += u32::from(self.disk.back_up(&lease, &self.cipher).await?);
        if lease.has_leftovers() {
            lease.sweep(&self.cipher, &InstantClock).await?;
        }
        Ok(())
    }

    async fn prune(&mut self, requests: u64) -> Result<(), BackupError> {
        let link = Link::new(&self.memory, requests);
        let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock).await?;
        let records = lease.summaries(&self.cipher).await?;
        let chosen = records.iter().filter(|_| self.random.u8(..3) == 0);
        lease.mark_deleted(chosen.map(|stored| stored.job)).await?;
        lease.sweep(&self.cipher, &InstantClock).await?;
        lease.release().await
    }

    async fn check(&self) -> Vec<StoredBackup> {
        let link = Link::new(&self.memory, u64::MAX);
        let all = list_backups(&link, &PREFIX, &self.cipher).await.unwrap();
        for stored in &all {
            let reader = BackupReader::open(&link, PREFIX, stored.job, &self.cipher)
                .await
                .unwrap();
            let read = contents(&reader).await.unwrap();
            let shown = self.disk.contents_of(generation(stored));
            assert!(read == shown, "{:?} has the wrong contents", stored.job);
        }
        all
    }
}

fn generation(stored: &StoredBackup) -> u32 {
    stored.record.as_ref().unwrap().snapshot.generation
}

async fn contents<B: Bucket>(
    reader: &BackupReader<'_, B>,
) -> Result<BTreeMap<u64, Vec<u8>>, BackupError> {
    let mut all = BTreeMap::new();
    let mut steps = std::pin::pin!(reader.blocks());
    while let Some(step) = steps.next().await {
        for Blocks {
            extent,
            blocks,
            data,
        } in step?
        {
            let each = (0..16).filter(|block| blocks >> block & 1 == 1);
            for (block, data) in each.zip(data.chunks(4096)) {
                assert_eq!(all.insert(extent * 16 + block, data.to_vec()), None);
            }
        }
    }
    Ok(all)
}

#[test]
fn backups_read_back_after_killed_jobs_and_deleting_all_leaves_no_objects() {
    let (mut died, mut merged, mut most) = (0, 0, 0);
    for seed in 0..24 {
        let mut world = World::new(seed);
        block_on(async {
            for _ in 0..12 {
                world.disk.write();
                let requests = match world.random.u8(..3) {
                    0 => world.random.u64(..60),
                    _ => u64::MAX,
                };
                let done = match world.random.u8(..4) {
                    0 => world.prune(requests).await,
                    _ => world.back_up(requests).await,
                };
                match done {
                    Ok(()) => {}
                    Err(BackupError::Bucket(Fault::Unreachable(_))) => died += 1,
                    Err(error) => panic!("seed {seed}: {error}"),
                }
                most = most.max(world.check().await.len());
            }
            let link = Link::new(&world.memory, u64::MAX);
            let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
                .await
                .unwrap();
            let all = lease.summaries(&world.cipher).await.unwrap();
            lease
                .mark_deleted(all.iter().map(|stored| stored.job))
                .await
                .unwrap();
            lease.sweep(&world.cipher, &InstantClock).await.unwrap();
            lease.release().await.unwrap();
        });
        let left: Vec<_> = world.memory.objects().into_keys().collect();
        assert!(left.is_empty(), "seed {seed}: {left:?}");
        merged += world.merged;
    }
    assert!(
        died > 20 && merged > 8 && most > 4,
        "{died} {merged} {most}"
    );
}

#[test]
fn corruption_returns_an_error_and_never_wrong_data() {
    let mut errors = 0;
    for seed in 0..80 {
        let mut world = World::new(seed);
        block_on(async {
            for _ in 0..3 {
                world.disk.write();
                world.back_up(u64::MAX).await.unwrap();
            }
            let objects = world.memory.objects();
            let (name, object) = objects
                .iter()
                .nth(world.random.usize(..objects.len()))
                .unwrap();
            let mut corrupted = object.to_vec();
            let at = world.random.usize(..corrupted.len());
            let corrupted = match world.random.u8(..3) {
                0 => None,
                1 => Some(Bytes::from(corrupted).slice(..at)),
                _ => {
                    corrupted[at] ^= 1 << world.random.u8(..8);
                    Some(corrupted.into())
                }
            };
            let link = Link::new(&world.memory, u64::MAX);
            let all = list_backups(&link, &PREFIX, &world.cipher).await.unwrap();
            world.memory.tamper(name, corrupted);
            for stored in all {
                let read = async {
                    let reader =
                        BackupReader::open(&link, PREFIX, stored.job, &world.cipher).await?;
                    contents(&reader).await
                };
                let Ok(read) = read.await else {
                    errors += 1;
                    continue;
                };
                let shown = world.disk.contents_of(generation(&stored));
                assert!(read == shown, "seed {seed}: {name}");
            }
        });
    }
    assert!(errors > 25, "{errors}");
}

/// Sends a heartbeat for a running job whenever another job waits.
#[derive(Debug)]
struct HeartbeatClock<'a>(&'a Lease<'a, Link>);

impl Clock for HeartbeatClock<'_> {}

impl LeaseClock for HeartbeatClock<'_> {
    async fn sleep_for(&self, _: Duration) {
        self.0.heartbeat().await.unwrap();
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, other: &Claim) {
        assert_eq!(other, &claim());
    }
}

#[test]
fn a_live_job_keeps_its_lease_and_a_job_that_lost_it_cannot_commit() {
    block_on(async {
        let memory = MemoryBucket::default();
        let link = Link::new(&memory, u64::MAX);
        let cipher = Cipher::default();
        let first = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        let watched = HeartbeatClock(&first);
        let busy = Lease::take(&link, PREFIX, &claim(), 0, &watched).await;
        let message = busy.unwrap_err().to_string();
        assert!(
            message.contains("`backup create` on m, process 7"),
            "{message}"
        );

        let mut writer = BackupWriter::begin(&first, &cipher, SMALL, None)
            .await
            .unwrap();
        writer.add(0, 1, &block(1)).await.unwrap();
        let second = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        let (volume, snapshot) = volume_and_snapshot(1);
        let late = writer.finish(volume, snapshot).await;
        assert!(matches!(late, Err(BackupError::TakenOver)), "{late:?}");
        assert!(matches!(
            first.heartbeat().await,
            Err(BackupError::TakenOver)
        ));
        second.sweep(&cipher, &InstantClock).await.unwrap();
        second.release().await.unwrap();
        assert!(
            list_backups(&link, &PREFIX, &cipher)
                .await
                .unwrap()
                .is_empty()
        );
    });
}

#[test]
fn volumes_are_found_without_listing_their_packs() {
    block_on(async {
        let memory = MemoryBucket::default();
        let volumes = [(1, 5), (1, 6), (2, 3)];
        let prefixes = volumes.map(|(cluster, volume)| VolumePrefix {
            cluster: Uuid::from_u128(cluster),
            volume: Uuid::from_u128(volume),
        });
        for prefix in &prefixes {
            for n in 0..200 {
                let job = Job {
                    number: 1,
                    random: 9,
                };
                memory.tamper(&prefix.name(job, Object::Pack(n)), Some(Bytes::new()));
            }
        }
        memory.tamper("something/else", Some(Bytes::new()));
        assert_eq!(
            catalog::list_volume_prefixes(&memory).await.unwrap(),
            prefixes
        );
        assert!(memory.requests().lists < 12, "{:?}", memory.requests());
    });
}

#[test]
fn a_corrupt_record_stops_the_sweep_until_its_backup_is_deleted() {
    let mut world = World::new(3);
    block_on(async {
        for _ in 0..3 {
            world.disk.write();
            world.back_up(u64::MAX).await.unwrap();
        }
        let link = Link::new(&world.memory, u64::MAX);
        let all = list_backups(&link, &PREFIX, &world.cipher).await.unwrap();
        let name = PREFIX.name(all[1].job, Object::Record);
        world.memory.tamper(&name, Some(Bytes::from_static(b"?")));
        let corrupted = list_backups(&link, &PREFIX, &world.cipher).await.unwrap();
        let good: Vec<_> = corrupted
            .iter()
            .map(|stored| stored.record.is_ok())
            .collect();
        assert_eq!(good, [true, false, true]);

        let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        let before = world.memory.objects();
        let message = lease
            .sweep(&world.cipher, &InstantClock)
            .await
            .unwrap_err()
            .to_string();
        assert!(message.contains(&name), "{message}");
        assert_eq!(world.memory.objects(), before);
        lease.mark_deleted([all[1].job]).await.unwrap();
        lease.sweep(&world.cipher, &InstantClock).await.unwrap();
        lease.release().await.unwrap();
        assert_eq!(world.check().await.len(), 2);
    });
}

#[test]
fn backups_succeed_in_a_bucket_that_forbids_deletion() {
    let mut world = World::new(5);
    block_on(async {
        world.disk.write();
        world.back_up(u64::MAX).await.unwrap();
        world.memory.set_faults(Faults {
            undeletable: true,
            ..Faults::default()
        });
        let link = Link::new(&world.memory, u64::MAX);
        // This job is killed before its commit.
        Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        for records in [2, 3] {
            world.disk.write();
            let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
                .await
                .unwrap();
            for _ in 0..3 {
                lease.heartbeat().await.unwrap();
            }
            world.disk.back_up(&lease, &world.cipher).await.unwrap();
            assert_eq!(world.check().await.len(), records);
            let message = lease.sweep(&world.cipher, &InstantClock).await.unwrap_err();
            assert!(message.to_string().contains("allow this key"), "{message}");
            // The next job must not have to wait for this one.
            let prune = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
                .await
                .unwrap();
            prune.release().await.unwrap_err();
        }
    });
}

/// A bucket in which another job creates a backup between this job's first listing and its claim.
struct RacingBucket {
    link: Link,
    by: std::sync::Mutex<Option<Job>>,
}

impl Bucket for RacingBucket {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let (ours, _) = PREFIX.parse(name).unwrap();
        let first = self.by.lock().unwrap().is_none();
        if first {
            let other = Job { random: 0, ..ours };
            for object in [Object::Claim, Object::Record] {
                let name = PREFIX.name(other, object);
                self.link.put(&name, content.clone()).await?;
            }
            *self.by.lock().unwrap() = Some(other);
        }
        self.link.put(name, content).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.link.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.link.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.link.delete(name).await
    }
}

#[test]
fn two_backups_never_have_the_same_number() {
    block_on(async {
        let overtaken = RacingBucket {
            link: Link::new(&MemoryBucket::default(), u64::MAX),
            by: std::sync::Mutex::default(),
        };
        let lease = Lease::take(&overtaken, PREFIX, &claim(), 13, &InstantClock).await;
        let number = lease.unwrap().number();
        let other = overtaken.by.lock().unwrap().unwrap();
        assert_eq!((other.number, number), (14, 15));
    });
}
