//! Several machines create, delete, pin and read the backups of one volume at the same time. The bucket is busy, loses
//! responses, and executes some requests late. Machines are suspended for minutes, and their processes are killed at
//! any point.
//! Time is virtual, so a seed repeats exactly.

use super::disk::Disk;
use super::{InstantClock, Link, PREFIX, contents, generation};
use crate::format::pin::{list_pins, pin as pin_backup, pins_of, unpin};
use crate::format::{
    BackupError, BackupReader, Cipher, Claim, Clock, Hold, Job, Lease, LeaseClock, Object,
    list_backups, with_heartbeats,
};
use crate::virtual_time::{Time, locked};
use bucket::memory::{Faults, MemoryBucket};
use bucket::{Bucket, Fault, ObjectInfo, Page, Part};
use bytes::Bytes;
use futures::executor::{LocalPool, block_on};
use futures::future::{Either, select};
use futures::task::LocalSpawnExt as _;
use shardmap::units::Nsid;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

const MACHINES: u32 = 3;
const GATEWAYS: u32 = 2;
/// The duration of a run.
const RUN_MS: u64 = 20 * 60_000;
/// A request that has timed out is executed within this time.
const LATE_MS: u64 = 20_000;
/// How often all backups are checked.
const CHECK_MS: u64 = 20_000;
/// The default number of seeds. `UBS_SEEDS` overrides it.
const SEEDS: u64 = 12;
/// A machine that is suspended for longer may lose its lease or its hold.
const SHORT_MS: u64 = 30_000;

/// A mechanism that is disabled by hiding objects from the jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DisabledMechanism {
    /// Jobs do not see the claims of other jobs.
    OtherClaims,
    /// A job does not notice that its lease was taken over.
    Confirmation,
    /// A sweep does not see holds.
    Readers,
    /// A sweep does not see pins.
    Pins,
}

/// The state that all machines share.
#[derive(Debug)]
struct World {
    time: Time,
    memory: MemoryBucket,
    cipher: Cipher,
    disk: Disk,
    random: Mutex<fastrand::Rng>,
    missing: Option<DisabledMechanism>,
    /// Late requests: the time, the object's name, and its content, or `None` for a deletion.
    late: Mutex<Vec<(u64, String, Option<Bytes>)>>,
    seen: Counts,
    /// Backups that have been read and found correct.
    read: Mutex<BTreeSet<Job>>,
    /// The backup records of jobs that had already lost their lease when they wrote them.
    too_late: Mutex<BTreeSet<String>>,
    /// The first violation.
    broken: Mutex<Option<String>>,
}

#[derive(Debug, Default)]
struct Counts {
    backups: AtomicU32,
    killed: AtomicU32,
    taken_over: AtomicU32,
    read: AtomicU32,
    read_and_deleted: AtomicU32,
    late: AtomicU32,
    pinned_and_deleted: AtomicU32,
}

impl Counts {
    fn all(&self) -> [(&'static str, u32); 7] {
        let Self {
            backups: records,
            killed,
            taken_over,
            read,
            read_and_deleted,
            late,
            pinned_and_deleted,
        } = self;
        [
            ("points", records),
            ("killed", killed),
            ("taken over", taken_over),
            ("read", read),
            ("read and deleted", read_and_deleted),
            ("late", late),
            ("pinned and deleted", pinned_and_deleted),
        ]
        .map(|(what, often)| (what, often.load(Ordering::Relaxed)))
    }
}

fn count(of: &AtomicU32) {
    of.fetch_add(1, Ordering::Relaxed);
}

impl World {
    fn new(seed: u64, missing: Option<DisabledMechanism>) -> Self {
        let faults = Faults {
            busy: 3,
            lost: 3,
            ..Faults::default()
        };
        Self {
            time: Time::new(),
            memory: MemoryBucket::new(seed, faults),
            cipher: Cipher::default(),
            disk: Disk::new(seed),
            random: Mutex::new(fastrand::Rng::with_seed(seed)),
            missing,
            late: Mutex::default(),
            seen: Counts::default(),
            read: Mutex::default(),
            too_late: Mutex::default(),
            broken: Mutex::default(),
        }
    }

    fn draw(&self, below: u64) -> u64 {
        locked(&self.random).u64(..below)
    }

    fn happens(&self, percent: u64) -> bool {
        self.draw(100) < percent
    }

    fn find(&self, what: String) {
        locked(&self.broken).get_or_insert(what);
    }

    /// Executes the late requests that are due.
    fn execute_late(&self, now_ms: u64) {
        let due = |late: &mut (u64, String, Option<Bytes>)| late.0 <= now_ms;
        for (_, name, content) in locked(&self.late).extract_if(.., due) {
            self.memory.tamper(&name, content);
            count(&self.seen.late);
        }
    }

    /// Deletes all backups after the machines have stopped, and returns the remaining objects.
    async fn delete_all(&self) -> Result<Vec<String>, BackupError> {
        self.memory.set_faults(Faults::default());
        let link = Link::new(&self.memory, u64::MAX);
        let lease = Lease::take(&link, PREFIX, &super::claim(), 0, &InstantClock).await?;
        for left in list_pins(&link, &PREFIX).await? {
            unpin(&link, &PREFIX, left.job, left.nsid).await?;
        }
        lease.mark_deleted(lease.complete_jobs()).await?;
        lease.sweep(&self.cipher, &InstantClock).await?;
        lease.release().await?;
        Ok(self.memory.objects().into_keys().collect())
    }

    /// Checks that every backup has all its objects. Objects never change, so each backup is read only once.
    async fn check(&self) -> Result<(), String> {
        let objects = self.memory.objects();
        let quiet = MemoryBucket::default();
        for (name, object) in &objects {
            quiet.tamper(name, Some(object.clone()));
        }
        let all = list_backups(&quiet, &PREFIX, &self.cipher).await;
        for stored in all.map_err(|e| e.to_string())? {
            let job = stored.job;
            let record = crate::format::read_backup(&quiet, &PREFIX, job, &self.cipher).await;
            let backup_record = record
                .unwrap()
                .unwrap()
                .record
                .map_err(|e| format!("{job}: {e}"))?;
            for map in backup_record.layers.iter().flat_map(|layer| &layer.maps) {
                let packs = map.packs.iter();
                let packs = packs.flat_map(|run| {
                    let numbers = run.first..run.first + run.count;
                    numbers.map(|number| PREFIX.name(run.job, Object::Pack(number)))
                });
                let mut needed = packs.chain([PREFIX.name(map.job, Object::Map(map.number))]);
                if let Some(lost) = needed.find(|name| !objects.contains_key(name)) {
                    return Err(format!("{job} needs {lost}, which is deleted"));
                }
            }
            if !locked(&self.read).insert(job) {
                continue;
            }
            let read = async {
                let reader = BackupReader::open(&quiet, PREFIX, job, &self.cipher).await?;
                contents(&reader).await
            };
            let read = read.await.map_err(|e| format!("{job}: {e}"))?;
            if read != self.disk.contents_of(generation(&stored)) {
                return Err(format!("{job} has the wrong contents"));
            }
        }
        Ok(())
    }
}

/// A simulated machine and its connection to the bucket.
#[derive(Clone, Debug)]
struct Machine {
    world: Arc<World>,
    number: u32,
    /// The ID of its current process.
    pid: Arc<AtomicU32>,
    asleep_until_ms: Arc<AtomicU64>,
    slept_ms: Arc<AtomicU64>,
    /// The claims that this machine has written.
    claims: Arc<Mutex<BTreeSet<String>>>,
}

impl Machine {
    async fn sleep(&self, ms: u64) {
        let time = &self.world.time;
        let mut until_ms = time.now_ms() + ms;
        while time.now_ms() < until_ms {
            time.until(until_ms).await;
            until_ms = until_ms.max(self.asleep_until_ms.load(Ordering::Relaxed));
        }
    }

    /// Sometimes suspends the machine for minutes.
    fn maybe_suspend(&self) {
        if self.world.draw(250) == 0 {
            let ms = self.world.draw(200_000);
            let until_ms = self.world.time.now_ms() + ms;
            self.asleep_until_ms.store(until_ms, Ordering::Relaxed);
            self.slept_ms.fetch_add(ms, Ordering::Relaxed);
        }
    }

    async fn request<T, F>(&self, request: impl Fn() -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        loop {
            self.sleep(self.world.draw(40)).await;
            self.world.execute_late(self.world.time.now_ms());
            self.maybe_suspend();
            let answer = request().await;
            self.sleep(self.world.draw(40)).await;
            match answer {
                Err(Fault::Transient(_)) => self.sleep(100 + self.world.draw(1_000)).await,
                answered => return answered,
            }
        }
    }

    /// Sends a PUT or DELETE. One in fifty is executed again long after its retry.
    async fn change(&self, name: &str, content: Option<Bytes>) -> Result<(), Fault> {
        if self.world.happens(2) {
            let at_ms = self.world.time.now_ms() + self.world.draw(LATE_MS);
            locked(&self.world.late).push((at_ms, name.to_owned(), content.clone()));
            self.sleep(1_000).await;
        }
        self.request(|| async {
            match content.clone() {
                Some(content) => self.world.memory.put(name, content).await,
                None => self.world.memory.delete(name).await,
            }
        })
        .await
    }

    /// Runs random jobs until the end of the run.
    async fn run_jobs(self) {
        while self.world.time.now_ms() < RUN_MS {
            self.sleep(self.world.draw(60_000)).await;
            self.world.disk.write();
            self.pid.fetch_add(1, Ordering::Relaxed);
            let life_ms = match self.world.draw(4) {
                0 => self.world.draw(5_000),
                _ => RUN_MS,
            };
            let slept_ms = self.slept_ms.load(Ordering::Relaxed);
            let work = async {
                match self.world.draw(5) {
                    0 | 1 => self.back_up().await,
                    2 | 3 => self.delete_some().await,
                    _ => self.read().await,
                }
            };
            let ended = match select(pin!(work), pin!(self.sleep(life_ms))).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => {
                    count(&self.world.seen.killed);
                    Ok(())
                }
            };
            let slept_ms = self.slept_ms.load(Ordering::Relaxed) - slept_ms;
            match ended {
                Ok(()) | Err(BackupError::Busy(_) | BackupError::Deleted) => {}
                // Another job has taken over and deleted objects that this one needed.
                Err(_) if slept_ms > SHORT_MS => count(&self.world.seen.taken_over),
                Err(error) => self.world.find(format!("machine {}: {error}", self.number)),
            }
        }
    }

    /// Acts as a gateway until the end of the run: pins a backup, reads it minutes later, and unpins it. A pin must
    /// outlast any suspension, so every error is a violation.
    async fn run_gateway(self) {
        while self.world.time.now_ms() < RUN_MS {
            self.sleep(self.world.draw(20_000)).await;
            if let Err(error) = self.pin_and_read().await {
                return self.world.find(format!("gateway {}: {error}", self.number));
            }
        }
    }

    async fn pin_and_read(&self) -> Result<(), BackupError> {
        let (nsid, cipher) = (Nsid(self.number), &self.world.cipher);
        let all = list_backups(self, &PREFIX, cipher).await?;
        let Some(stored) = all.first().filter(|stored| stored.record.is_ok()) else {
            return Ok(());
        };
        // By now a sweep may be deleting the backup.
        self.sleep(self.world.draw(30_000)).await;
        match pin_backup(self, &PREFIX, stored.job, nsid, &self.claim()).await {
            Err(BackupError::Deleted) => return Ok(()),
            pinned => pinned?,
        }
        self.sleep(self.world.draw(200_000)).await;
        pin_backup(self, &PREFIX, stored.job, nsid, &self.claim()).await?;
        let reader = BackupReader::open(self, PREFIX, stored.job, cipher).await?;
        if contents(&reader).await? != self.world.disk.contents_of(generation(stored)) {
            self.world.find(format!(
                "{} was pinned, and has the wrong contents",
                stored.job
            ));
        }
        let void = PREFIX.name(stored.job, Object::Void);
        if self.world.memory.objects().contains_key(&void) {
            count(&self.world.seen.pinned_and_deleted);
        }
        for job in pins_of(self, &PREFIX, nsid).await? {
            unpin(self, &PREFIX, job, nsid).await?;
        }
        // A gateway never returns to a backup that it has unpinned, but this test does.
        self.sleep(2 * LATE_MS).await;
        Ok(())
    }

    fn is_hidden(&self, name: &str) -> bool {
        let (job, object) = name.rsplit_once('/').unwrap();
        match self.world.missing {
            Some(DisabledMechanism::Readers) => object.starts_with('r'),
            Some(DisabledMechanism::Pins) => object.starts_with("r70696e21"),
            Some(DisabledMechanism::OtherClaims) => {
                let is_open = || {
                    let objects = self.world.memory.objects();
                    !objects.contains_key(&format!("{job}/point"))
                };
                object == "claim" && !locked(&self.claims).contains(name) && is_open()
            }
            Some(DisabledMechanism::Confirmation) | None => false,
        }
    }

    fn claim(&self) -> Claim {
        Claim {
            command: "work".into(),
            machine: self.number.to_string(),
            pid: self.pid.load(Ordering::Relaxed),
            process_identity: String::new(),
            began_unix_ms: 0,
        }
    }

    async fn lease(&self) -> Result<Lease<'_, Self>, BackupError> {
        Lease::take(self, PREFIX, &self.claim(), 0, self).await
    }

    async fn back_up(&self) -> Result<(), BackupError> {
        let lease = self.lease().await?;
        let work = async {
            if lease.has_leftovers() {
                lease.sweep(&self.world.cipher, self).await?;
            }
            self.world.disk.back_up(&lease, &self.world.cipher).await
        };
        with_heartbeats(self, async || lease.heartbeat().await, work).await?;
        let record = PREFIX.name(lease.job(), Object::Record);
        if locked(&self.world.too_late).contains(&record) {
            self.world
                .find(format!("{} succeeded without its lease", lease.job()));
        }
        count(&self.world.seen.backups);
        Ok(())
    }

    async fn delete_some(&self) -> Result<(), BackupError> {
        let lease = self.lease().await?;
        let work = async {
            let all = lease.complete_jobs();
            let chosen = all.into_iter().filter(|_| self.world.happens(50));
            lease.mark_deleted(chosen).await?;
            lease.sweep(&self.world.cipher, self).await
        };
        let swept = with_heartbeats(self, async || lease.heartbeat().await, work).await?;
        if !swept.active_readers.is_empty() {
            count(&self.world.seen.read_and_deleted);
        }
        lease.release().await
    }

    async fn read(&self) -> Result<(), BackupError> {
        let all = list_backups(self, &PREFIX, &self.world.cipher).await?;
        let Some(stored) = all.first() else {
            return Ok(());
        };
        let hold = Hold::take(self, PREFIX, stored.job, self.claim()).await?;
        let work = async {
            let reader = BackupReader::open(self, PREFIX, stored.job, &self.world.cipher).await?;
            self.sleep(self.world.draw(300_000)).await;
            contents(&reader).await
        };
        let read = with_heartbeats(self, async || hold.heartbeat().await, work).await;
        hold.release().await?;
        if read? != self.world.disk.contents_of(generation(stored)) {
            self.world
                .find(format!("{} was read with the wrong contents", stored.job));
        }
        count(&self.world.seen.read);
        Ok(())
    }
}

impl Clock for Machine {
    fn now(&self) -> (Instant, SystemTime) {
        self.world.time.now()
    }
}

impl LeaseClock for Machine {
    async fn sleep_for(&self, time: Duration) {
        self.sleep(u64::try_from(time.as_millis()).unwrap()).await;
    }

    fn is_dead(&self, other: &Claim) -> bool {
        let ours = self.claim();
        other.machine == ours.machine && other.pid != ours.pid
    }

    fn report_waiting_for(&self, _: &Claim) {}

    fn random(&self) -> u64 {
        self.world.draw(u64::MAX)
    }
}

impl Bucket for Machine {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        if name.ends_with("/claim") {
            locked(&self.claims).insert(name.to_owned());
        }
        if let Some((job, Object::Record)) = PREFIX.parse(name) {
            let objects = self.world.memory.objects();
            let has = |object| objects.contains_key(&PREFIX.name(job, object));
            if has(Object::Void) || !has(Object::Claim) {
                locked(&self.world.too_late).insert(name.to_owned());
            }
        }
        self.change(name, Some(content)).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.request(|| self.world.memory.get(name, part.clone()))
            .await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        // A job lists a single name to check that it still holds its lease.
        let (is_claim, is_void) = (prefix.ends_with("/claim"), prefix.ends_with("/void"));
        if self.world.missing == Some(DisabledMechanism::Confirmation) && (is_claim || is_void) {
            let claim = is_claim.then(|| ObjectInfo {
                name: prefix.to_owned(),
                bytes: 1,
                archived: false,
            });
            return Ok(Page {
                objects: Vec::from_iter(claim),
                has_more: false,
            });
        }
        let mut page = self
            .request(|| self.world.memory.list(prefix, after))
            .await?;
        for found in &mut page.objects {
            if !is_claim && self.number < MACHINES && self.is_hidden(&found.name) {
                found.name.push('x'); // makes it a foreign object
            }
        }
        Ok(page)
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.change(name, None).await
    }
}

/// Returns the world with its counters, or the first violation.
fn run(seed: u64, missing: Option<DisabledMechanism>) -> Result<Arc<World>, String> {
    fastrand::seed(seed);
    let world = Arc::new(World::new(seed, missing));
    let mut pool = LocalPool::new();
    for number in 0..MACHINES + GATEWAYS {
        let machine = Machine {
            world: Arc::clone(&world),
            number,
            pid: Arc::default(),
            asleep_until_ms: Arc::default(),
            slept_ms: Arc::default(),
            claims: Arc::default(),
        };
        match number < MACHINES {
            true => pool.spawner().spawn_local(machine.run_jobs()).unwrap(),
            false => pool.spawner().spawn_local(machine.run_gateway()).unwrap(),
        }
    }
    let mut check_at_ms = 0;
    loop {
        pool.run_until_stalled();
        let now_ms = world.time.now_ms();
        if now_ms >= check_at_ms {
            check_at_ms = now_ms + CHECK_MS;
            if let Err(broken) = block_on(world.check()) {
                world.find(broken);
            }
        }
        if let Some(broken) = locked(&world.broken).take() {
            return Err(format!("seed {seed}, after {} s: {broken}", now_ms / 1_000));
        }
        if !world.time.advance() {
            break;
        }
    }
    world.execute_late(u64::MAX);
    let left = block_on(world.delete_all());
    match left.map_err(|e| format!("seed {seed}, in the end: {e}"))?[..] {
        [] => Ok(world),
        ref left => Err(format!("seed {seed}: {left:?} are left")),
    }
}

#[test]
fn concurrent_jobs_leave_every_backup_readable() {
    let seeds = std::env::var("UBS_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let mut all = BTreeMap::new();
    for seed in 0..seeds {
        let world = run(seed, None).unwrap_or_else(|broken| panic!("{broken}"));
        for (what, often) in world.seen.all() {
            *all.entry(what).or_insert(0) += often;
        }
    }
    assert!(all.values().all(|often| *often > 5), "{all:?}");
}

#[test]
fn the_canaries_of_the_lease_fail() {
    for missing in [
        DisabledMechanism::OtherClaims,
        DisabledMechanism::Confirmation,
        DisabledMechanism::Readers,
        DisabledMechanism::Pins,
    ] {
        let caught = (0..10 * SEEDS).find_map(|seed| run(seed, Some(missing)).err());
        println!(
            "{missing:?}: {}",
            caught.expect("no seed fails without the mechanism")
        );
    }
}
