//! Random jobs against a faulty bucket, while the volume is written, grows, moves and is rolled back.
//!
//! `UBS_SEEDS=N` runs more seeds, and `UBS_SEED=N` runs one.
//!
//! Objects vanish, are truncated or are archived, listings have empty pages, GETs report false 404s, quotas fill, and
//! jobs die. After every job, the oracle checks that each backup reads back and that nothing else was deleted. Each
//! mechanism in `backup/src/mechanism.rs` has a canary.

use super::model::{Model, PAGE};
use super::oracle::{Oracle, Request};
use super::world::{Damage, World};
use crate::format::Cipher;
use crate::jobs::{CreateOptions, JobError, Owner, keep_newest};
use crate::mechanism::{DISABLED, Mechanism};
use bucket::memory::Faults;
use bytes::Bytes;
use futures::future::{Either, select};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;

const SEEDS: u64 = 16;
const STEPS: u32 = 24;
/// A job that is not meant to be killed must finish in this time.
const JOB_MS_MAX: u64 = 3_600_000;
/// The space that one backup needs in addition to its data.
const OVERHEAD_BYTES: u64 = 4096;

type Counts = BTreeMap<&'static str, u32>;

struct Run {
    world: World,
    faults: Faults,
    random: RefCell<fastrand::Rng>,
    oracle: RefCell<Oracle>,
    /// Whether a fault was injected during the current job that may make it fail.
    disturbed: Cell<bool>,
    counts: RefCell<Counts>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut world = World::new(seed);
        let mut oracle = Oracle::default();
        if random.bool() {
            world.repository.cipher = Cipher::with_key(&[7; 32]);
        }
        // Another cluster shares the prefix.
        let ours = std::mem::replace(&mut world.cluster, Model::new(&world.time, 2, "theirs"));
        for _ in 0..2 {
            world.cluster.write([0]);
            world.time.run(world.create(world.options())).unwrap();
        }
        world.cluster = ours;
        let prefix = world.prefix().path();
        for name in [
            "",
            "README",
            "00000001-0000000000000000/notes",
            "zz/p00000000",
        ] {
            world
                .memory
                .tamper(&format!("{prefix}{name}"), Some(Bytes::new()));
        }
        oracle
            .foreign_objects
            .extend(world.memory.objects().into_keys());
        world.cluster.state().has_owners = random.bool();
        world
            .cluster
            .write((0..3).flat_map(|page| page * PAGE..page * PAGE + 24));
        world.repository.bucket.latency_ms = random.u64(2..200);
        world.repository.bucket.bytes_per_ms = [2, 2, 100, 10_000][random.usize(..4)];
        let faults = Faults {
            busy: 3,
            lost: 3,
            empty_pages: 3,
            false_not_found: 2,
            forbids_missing: random.bool(),
            ..Faults::default()
        };
        world.memory.set_faults(faults);
        Self {
            world,
            faults,
            random: RefCell::new(random),
            oracle: RefCell::new(oracle),
            disturbed: Cell::new(false),
            counts: RefCell::default(),
        }
    }

    fn draw(&self, range: Range<u64>) -> u64 {
        self.random.borrow_mut().u64(range)
    }

    fn choose<T>(&self, all: Vec<T>) -> Option<T> {
        self.random.borrow_mut().choice(all)
    }

    fn count(&self, what: &'static str, happened: bool) {
        *self.counts.borrow_mut().entry(what).or_default() += u32::from(happened);
    }

    fn write(&self) {
        let mut state = self.world.cluster.state();
        let size_blocks = state.info.record.size_blocks;
        for _ in 0..self.draw(0..8) {
            let start = self.draw(0..size_blocks.div_ceil(PAGE)) * PAGE + self.draw(0..20);
            let length = [1, 1, 2, 9][usize::try_from(self.draw(0..4)).unwrap()];
            let discards = self.draw(0..8) == 0;
            for lba in start..start + length {
                match discards {
                    true => state.set(lba, None),
                    false => state.write(lba),
                }
            }
        }
    }

    fn damage(&self) {
        let Some(name) = self.choose(self.world.objects()) else {
            return;
        };
        // Without its marker a deleted backup would return, and no job can know that.
        if !name.ends_with("/void") {
            let damage = self.choose(Damage::ALL.to_vec()).unwrap();
            self.world.damage(&name, damage);
            self.oracle.borrow_mut().note_damage(&name, damage);
        }
    }

    /// Injects one random action of a user, the cluster or the bucket.
    fn event(&self) {
        let (cluster, now_ms) = (&self.world.cluster, self.world.time.now_ms());
        // A backup lists the bucket after its last read, so it must notice what happens during a read.
        let is_reading = cluster.state().reads_in_flight > 0;
        match self.draw(0..24) {
            0 if cluster.state().info.record.size_blocks < 4 * PAGE => {
                cluster.state().info.record.size_blocks += PAGE;
                self.count("growth", true);
            }
            1 => cluster.state().moving_until_ms = now_ms + self.draw(0..40_000),
            2 => {
                let name = format!("backup-site-{}", self.draw(1..30));
                if !cluster.state().snapshot_names().contains(&name) {
                    cluster.state().snapshot(&name, Owner::Unrecorded);
                    self.oracle.borrow_mut().user_snapshots.insert(name);
                }
            }
            3 => {
                let generations = Vec::from_iter(cluster.state().history.keys().copied());
                if let Some(generation) = self.choose(generations) {
                    cluster.state().roll_back(generation);
                    self.count("rollback", true);
                }
            }
            4..=6 if is_reading => {
                self.damage();
                self.disturbed.set(true);
                self.count("damage during a backup", true);
            }
            7 if is_reading => {
                cluster.state().reads_fail = true;
                self.disturbed.set(true);
            }
            8 if is_reading => {
                let users = &self.oracle.borrow().user_snapshots;
                cluster
                    .state()
                    .snapshots
                    .retain(|s| users.contains(&s.record.name));
                self.disturbed.set(true);
            }
            9..=12 => self.write(),
            _ => {}
        }
    }

    /// Runs a job while random events happen. Returns `None` if the job was killed, or failed because of an injected
    /// fault.
    fn job<T>(&self, job: impl Future<Output = Result<T, JobError>>) -> Result<Option<T>, String> {
        let is_doomed = self.draw(0..4) == 0;
        let kill_after_ms = is_doomed.then(|| self.draw(0..90_000) >> self.draw(0..5));
        self.job_for(kill_after_ms, job)
    }

    /// Runs a job like `job`, and kills it after `kill_after_ms` if that is given.
    fn job_for<T>(
        &self,
        kill_after_ms: Option<u64>,
        job: impl Future<Output = Result<T, JobError>>,
    ) -> Result<Option<T>, String> {
        let events = async {
            for _ in 0..4 {
                self.world.time.sleep(self.draw(0..4_000)).await;
                self.event();
            }
            std::future::pending::<()>().await;
        };
        let result = self
            .world
            .run_for(kill_after_ms.unwrap_or(JOB_MS_MAX), async {
                match select(pin!(job), pin!(events)).await {
                    Either::Left((result, _)) => result,
                    Either::Right(_) => unreachable!("the events never end"),
                }
            });
        self.world.cluster.state().reads_fail = false;
        self.count("killed", result.is_none());
        match (result, self.disturbed.take()) {
            (Some(Ok(result)), _) => Ok(Some(result)),
            (Some(Err(_)), true) => Ok(None),
            (Some(Err(reason)), false) => Err(format!("a job failed: {reason}")),
            (None, _) if kill_after_ms.is_some() => Ok(None),
            (None, _) => Err("a job did not finish".into()),
        }
    }

    fn options<'a>(&self) -> CreateOptions<'a> {
        CreateOptions {
            // Without a key, a volume whose backups are all unreadable needs the operator's consent.
            allow_key_change: !self.world.repository.cipher.has_key(),
            ..self.world.options()
        }
    }

    fn create(&self) -> Result<Request, String> {
        let keep = self.choose(vec![None, None, Some(1), Some(3)]).unwrap();
        let newest = keep_newest(keep.unwrap_or(0));
        let mut options = CreateOptions {
            full: self.draw(0..6) == 0,
            ..self.options()
        };
        if keep.is_some() {
            options.retention = Some(&newest);
        }
        let request = keep.map_or(Request::Nothing, Request::AllButNewest);
        let Some(created) = self.job(self.world.create(options))? else {
            return Ok(request);
        };
        self.count("incremental", created.base_number.is_some());
        self.count("repaired", created.repaired.is_some());
        self.count("resumed", created.resumed);
        if !self.world.backups().contains(&created.job) {
            return Err(format!(
                "backup {} succeeded and does not exist",
                created.job
            ));
        }
        let generation = created.record.snapshot.generation;
        let live_bytes = self.world.cluster.state().history[&generation].len() as u64 * 4096;
        let stored_bytes = self.world.stored_bytes();
        match created.pruned {
            Err(reason) if keep == Some(1) || !self.oracle.borrow().has_damaged_backup() => {
                Err(format!("retention failed: {reason}"))
            }
            Ok(_) if keep == Some(1) && stored_bytes > live_bytes * 3 / 2 + OVERHEAD_BYTES => Err(
                format!("{stored_bytes} bytes are stored for {live_bytes} live bytes"),
            ),
            Ok(_) | Err(_) => Ok(request),
        }
    }

    /// Prunes or deletes, sometimes in a full bucket.
    fn delete(&self) -> Result<Request, String> {
        let Some(job) = self.choose(self.world.backups()) else {
            return Ok(Request::Nothing);
        };
        let is_full = self.draw(0..3) == 0;
        self.count("deletion in a full bucket", is_full);
        self.set_quota(is_full.then_some(0));
        self.disturbed
            .set(self.oracle.borrow().has_damaged_backup());
        let keep = self.choose(vec![None, Some(1), Some(1), Some(2)]).unwrap();
        match keep {
            Some(keep) => self.job(self.world.prune("data", keep))?,
            None => self.job(self.world.delete(&format!("data@{job}")))?,
        };
        Ok(keep.map_or(Request::One(job), Request::AllButNewest))
    }

    fn set_quota(&self, quota_bytes: Option<u64>) {
        self.world.memory.set_faults(Faults {
            quota_bytes,
            ..self.faults
        });
    }

    fn step(&mut self) -> Result<Request, String> {
        self.write();
        match self.draw(0..16) {
            0..=2 => return self.delete(),
            3..=5 => self.damage(),
            6 => {
                self.set_quota(Some(self.world.stored_bytes() + self.draw(0..100_000)));
                self.disturbed.set(true);
                self.job(self.world.create(self.world.options()))?;
            }
            7 => {
                self.disturbed.set(true);
                self.job(self.world.prune("theirs", 1))?;
            }
            8 if self.world.repository.cipher.has_key() && !self.world.backups().is_empty() => {
                let key = std::mem::take(&mut self.world.repository.cipher);
                self.disturbed.set(true);
                self.job(self.world.create(self.world.options()))?;
                self.world.repository.cipher = key;
                self.count("machine without the key", true);
            }
            9 => {
                // On a slow network, the job is killed late enough to have saved a checkpoint.
                let options = CreateOptions {
                    full: true,
                    ..self.options()
                };
                self.job_for(Some(self.draw(60_000..180_000)), self.world.create(options))?;
            }
            _ => return self.create(),
        }
        Ok(Request::Nothing)
    }

    /// Checks that the next backup is restorable whatever happened before, and that deleting it leaves no objects.
    fn finish(&self) -> Result<(), String> {
        let (world, newest) = (&self.world, keep_newest(1));
        let options = CreateOptions {
            retention: Some(&newest),
            allow_key_change: true,
            ..world.options()
        };
        let failed = |reason: JobError| format!("in the end: {reason}");
        let created = world.time.run(world.create(options)).map_err(failed)?;
        created.pruned.map_err(failed)?;
        self.oracle
            .borrow_mut()
            .check(world, Request::AllButNewest(1))?;
        let name = format!("data@{}", created.job);
        world.time.run(world.delete(&name)).map_err(failed)?;
        let mut left = world.objects();
        let state = world.cluster.state();
        let owned = state
            .snapshots
            .iter()
            .filter(|s| s.owner != Owner::Unrecorded);
        left.extend(owned.map(|snapshot| snapshot.record.name.clone()));
        left.is_empty()
            .then_some(())
            .ok_or(format!("{left:?} are left"))
    }
}

fn run(seed: u64, disabled: Option<Mechanism>) -> Result<Counts, String> {
    let mut run = Run::new(seed);
    DISABLED.set(disabled);
    let steps = (0..STEPS).try_for_each(|step| {
        let request = run.step();
        run.set_quota(None);
        let checked =
            request.and_then(|request| run.oracle.borrow_mut().check(&run.world, request));
        checked.map_err(|reason| format!("step {step}: {reason}"))
    });
    let result = steps.and_then(|()| run.finish());
    DISABLED.set(None);
    result.map_err(|reason| format!("seed {seed}, {reason}"))?;
    Ok(run.counts.take())
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

#[test]
fn every_backup_that_succeeded_can_be_restored() {
    if let Some(seed) = variable("UBS_SEED") {
        return println!("{:?}", run(seed, None).unwrap());
    }
    let mut total = Counts::new();
    for seed in 0..variable("UBS_SEEDS").unwrap_or(SEEDS) {
        for (what, count) in run(seed, None).unwrap_or_else(|reason| panic!("{reason}")) {
            *total.entry(what).or_default() += count;
        }
    }
    println!("{total:?}");
    assert!(
        total.len() == 9 && total.values().all(|count| *count > 0),
        "{total:?}"
    );
}

#[test]
fn a_seed_repeats_exactly() {
    assert_eq!(run(1, None), run(1, None));
}

/// Disables a mechanism and checks that some seed then fails with a message that contains `symptom`.
fn canary(mechanism: Mechanism, symptom: &str) {
    let failure = (0..20 * SEEDS).find_map(|seed| {
        let reason = run(seed, Some(mechanism)).err()?;
        reason.contains(symptom).then_some((seed, reason))
    });
    let (seed, reason) = failure.unwrap_or_else(|| panic!("no seed fails without {mechanism:?}"));
    println!("{mechanism:?}: {reason}");
    run(seed, None).expect("the seed passes with the mechanism");
}

#[test]
fn the_canaries_of_restorable_backups_fail() {
    canary(Mechanism::InventoryCheck, ": backup ");
    canary(Mechanism::SizeCheck, "is corrupt or missing");
    canary(Mechanism::ArchiveCheck, "archive storage class");
    canary(Mechanism::SnapshotCheck, "differs from its snapshot");
    canary(Mechanism::KeyCheck, "is not encrypted");
}

#[test]
fn the_canaries_of_safe_deletion_fail() {
    canary(Mechanism::ConfirmNotFound, "a job failed");
    canary(Mechanism::CompleteListing, "a job failed");
    canary(Mechanism::StopAtUnreadable, "a job deleted");
    canary(Mechanism::NewestCheck, "the good backup");
    canary(Mechanism::SnapshotOwner, "the user's snapshot");
    canary(Mechanism::ClusterCheck, "the foreign object");
    canary(Mechanism::Compaction, "live bytes");
    canary(Mechanism::DeleteWhenFull, "the bucket is full");
}
