//! Tests of random backups and deletions against a bucket that throttles requests and loses responses, with jobs that
//! die between any two requests. Every backup must read back exactly, and deleting all backups must leave no objects.

mod disk;
mod hold;
mod race;

use super::*;
use bucket::memory::{Faults, Memory};
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use disk::{Disk, SMALL, block, facts};
use futures::StreamExt as _;
use futures::executor::block_on;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use uuid::Uuid;

const PLACE: Place = Place {
    cluster: Uuid::from_u128(1),
    volume: Uuid::from_u128(2),
};
/// A job's connection to the bucket. It retries requests, and the job dies after a given number of them.
#[derive(Debug)]
struct Line {
    memory: Memory,
    left: AtomicU64,
}

impl Line {
    fn new(memory: &Memory, requests: u64) -> Self {
        let (memory, left) = (memory.clone(), AtomicU64::new(requests));
        Self { memory, left }
    }

    async fn insist<T, F>(&self, request: impl Fn() -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        loop {
            let left = self.left.load(Ordering::Relaxed);
            let Some(left) = left.checked_sub(1) else {
                return Err(Fault::Away("dead".into()));
            };
            self.left.store(left, Ordering::Relaxed);
            match request().await {
                Err(Fault::Again(_)) => {}
                answered => return answered,
            }
        }
    }
}

impl Bucket for Line {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.insist(|| self.memory.put(name, content.clone())).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.insist(|| self.memory.get(name, part.clone())).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.insist(|| self.memory.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.insist(|| self.memory.delete(name)).await
    }
}

/// A clock whose sleeps return immediately. It considers no process dead.
#[derive(Debug)]
struct Now;

impl Clock for Now {}

impl Waiting for Now {
    async fn pass(&self, _: Duration) {}

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn watches(&self, _: &Claim) {}
}

fn claim() -> Claim {
    Claim {
        what: "backup create".into(),
        machine: "m".into(),
        pid: 7,
        life: String::new(),
        began_unix_ms: 0,
    }
}

/// A volume and its bucket.
struct World {
    memory: Memory,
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
            memory: Memory::new(seed, faults),
            cipher,
            disk: Disk::new(random.u64(..)),
            random,
            merged: 0,
        }
    }

    /// Runs a backup that dies after this many requests.
    async fn back_up(&mut self, requests: u64) -> Result<(), BackupError> {
        let line = Line::new(&self.memory, requests);
        let lease = Lease::take(&line, PLACE, &claim(), 0, &Now).await?;
        if self.random.u8(..4) == 0 {
            lease.heartbeat().await?;
        }
        self.merged += u32::from(self.disk.back_up(&lease, &self.cipher).await?);
        if lease.has_leftovers() {
            lease.sweep(&self.cipher, &Now).await?;
        }
        Ok(())
    }

    async fn prune(&mut self, requests: u64) -> Result<(), BackupError> {
        let line = Line::new(&self.memory, requests);
        let lease = Lease::take(&line, PLACE, &claim(), 0, &Now).await?;
        let points = lease.summaries(&self.cipher).await?;
        let chosen = points.iter().filter(|_| self.random.u8(..3) == 0);
        lease.mark_deleted(chosen.map(|stored| stored.job)).await?;
        lease.sweep(&self.cipher, &Now).await?;
        lease.release().await
    }

    async fn check(&self) -> Vec<Stored> {
        let line = Line::new(&self.memory, u64::MAX);
        let all = points(&line, &PLACE, &self.cipher).await.unwrap();
        for stored in &all {
            let reader = Reader::open(&line, PLACE, stored.job, &self.cipher)
                .await
                .unwrap();
            let read = contents(&reader).await.unwrap();
            let shown = self.disk.shown(generation(stored));
            assert!(read == shown, "{:?} has the wrong contents", stored.job);
        }
        all
    }
}

fn generation(stored: &Stored) -> u32 {
    stored.point.as_ref().unwrap().snapshot.generation
}

async fn contents<B: Bucket>(
    reader: &Reader<'_, B>,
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
                    Err(BackupError::Bucket(Fault::Away(_))) => died += 1,
                    Err(error) => panic!("seed {seed}: {error}"),
                }
                most = most.max(world.check().await.len());
            }
            let line = Line::new(&world.memory, u64::MAX);
            let lease = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
            let all = lease.summaries(&world.cipher).await.unwrap();
            lease
                .mark_deleted(all.iter().map(|stored| stored.job))
                .await
                .unwrap();
            lease.sweep(&world.cipher, &Now).await.unwrap();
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
            let mut harmed = object.to_vec();
            let at = world.random.usize(..harmed.len());
            let harmed = match world.random.u8(..3) {
                0 => None,
                1 => Some(Bytes::from(harmed).slice(..at)),
                _ => {
                    harmed[at] ^= 1 << world.random.u8(..8);
                    Some(harmed.into())
                }
            };
            let line = Line::new(&world.memory, u64::MAX);
            let all = points(&line, &PLACE, &world.cipher).await.unwrap();
            world.memory.tamper(name, harmed);
            for stored in all {
                let read = async {
                    let reader = Reader::open(&line, PLACE, stored.job, &world.cipher).await?;
                    contents(&reader).await
                };
                let Ok(read) = read.await else {
                    errors += 1;
                    continue;
                };
                let shown = world.disk.shown(generation(&stored));
                assert!(read == shown, "seed {seed}: {name}");
            }
        });
    }
    assert!(errors > 25, "{errors}");
}

/// Sends a heartbeat for a running job whenever another job waits.
#[derive(Debug)]
struct Watched<'a>(&'a Lease<'a, Line>);

impl Clock for Watched<'_> {}

impl Waiting for Watched<'_> {
    async fn pass(&self, _: Duration) {
        self.0.heartbeat().await.unwrap();
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn watches(&self, other: &Claim) {
        assert_eq!(other, &claim());
    }
}

#[test]
fn a_live_job_keeps_its_lease_and_a_job_that_lost_it_cannot_commit() {
    block_on(async {
        let memory = Memory::default();
        let line = Line::new(&memory, u64::MAX);
        let cipher = Cipher::default();
        let first = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
        let watched = Watched(&first);
        let busy = Lease::take(&line, PLACE, &claim(), 0, &watched).await;
        let said = busy.unwrap_err().to_string();
        assert!(said.contains("`backup create` on m, process 7"), "{said}");

        let mut writer = Writer::begin(&first, &cipher, SMALL, None).await.unwrap();
        writer.add(0, 1, &block(1)).await.unwrap();
        let second = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
        let (volume, snapshot) = facts(1);
        let late = writer.finish(volume, snapshot).await;
        assert!(matches!(late, Err(BackupError::TakenOver)), "{late:?}");
        assert!(matches!(
            first.heartbeat().await,
            Err(BackupError::TakenOver)
        ));
        second.sweep(&cipher, &Now).await.unwrap();
        second.release().await.unwrap();
        assert!(points(&line, &PLACE, &cipher).await.unwrap().is_empty());
    });
}

#[test]
fn volumes_are_found_without_listing_their_packs() {
    block_on(async {
        let memory = Memory::default();
        let volumes = [(1, 5), (1, 6), (2, 3)];
        let places = volumes.map(|(cluster, volume)| Place {
            cluster: Uuid::from_u128(cluster),
            volume: Uuid::from_u128(volume),
        });
        for place in &places {
            for n in 0..200 {
                let job = Job {
                    number: 1,
                    random: 9,
                };
                memory.tamper(&place.name(job, Object::Pack(n)), Some(Bytes::new()));
            }
        }
        memory.tamper("something/else", Some(Bytes::new()));
        assert_eq!(catalog::places(&memory).await.unwrap(), places);
        assert!(memory.requests().lists < 12, "{:?}", memory.requests());
    });
}

#[test]
fn a_damaged_record_stops_the_sweep_until_its_backup_is_deleted() {
    let mut world = World::new(3);
    block_on(async {
        for _ in 0..3 {
            world.disk.write();
            world.back_up(u64::MAX).await.unwrap();
        }
        let line = Line::new(&world.memory, u64::MAX);
        let all = points(&line, &PLACE, &world.cipher).await.unwrap();
        let name = PLACE.name(all[1].job, Object::Point);
        world.memory.tamper(&name, Some(Bytes::from_static(b"?")));
        let harmed = points(&line, &PLACE, &world.cipher).await.unwrap();
        let good: Vec<_> = harmed.iter().map(|stored| stored.point.is_ok()).collect();
        assert_eq!(good, [true, false, true]);

        let lease = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
        let before = world.memory.objects();
        let said = lease
            .sweep(&world.cipher, &Now)
            .await
            .unwrap_err()
            .to_string();
        assert!(said.contains(&name), "{said}");
        assert_eq!(world.memory.objects(), before);
        lease.mark_deleted([all[1].job]).await.unwrap();
        lease.sweep(&world.cipher, &Now).await.unwrap();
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
        let line = Line::new(&world.memory, u64::MAX);
        // This job is killed before its commit.
        Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
        for points in [2, 3] {
            world.disk.write();
            let lease = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
            for _ in 0..3 {
                lease.heartbeat().await.unwrap();
            }
            world.disk.back_up(&lease, &world.cipher).await.unwrap();
            assert_eq!(world.check().await.len(), points);
            let said = lease.sweep(&world.cipher, &Now).await.unwrap_err();
            assert!(said.to_string().contains("allow this key"), "{said}");
            // The next job must not have to wait for this one.
            let prune = Lease::take(&line, PLACE, &claim(), 0, &Now).await.unwrap();
            prune.release().await.unwrap_err();
        }
    });
}

/// A bucket in which another job creates a backup between this job's first listing and its claim.
struct Overtaken {
    line: Line,
    by: std::sync::Mutex<Option<Job>>,
}

impl Bucket for Overtaken {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let (ours, _) = PLACE.parse(name).unwrap();
        let first = self.by.lock().unwrap().is_none();
        if first {
            let other = Job { random: 0, ..ours };
            for object in [Object::Claim, Object::Point] {
                let name = PLACE.name(other, object);
                self.line.put(&name, content.clone()).await?;
            }
            *self.by.lock().unwrap() = Some(other);
        }
        self.line.put(name, content).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.line.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.line.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.line.delete(name).await
    }
}

#[test]
fn two_backups_never_have_the_same_number() {
    block_on(async {
        let overtaken = Overtaken {
            line: Line::new(&Memory::default(), u64::MAX),
            by: std::sync::Mutex::default(),
        };
        let lease = Lease::take(&overtaken, PLACE, &claim(), 13, &Now).await;
        let number = lease.unwrap().number();
        let other = overtaken.by.lock().unwrap().unwrap();
        assert_eq!((other.number, number), (14, 15));
    });
}
