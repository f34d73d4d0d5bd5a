//! The test environment of the backup scheduler. It runs the real state machine of metad with simulated buckets, clocks
//! and machines.

use crate::jobs::BackupCheck;
use crate::schedule::core::{Job, Policy, RunResult, Task, tasks};
use crate::schedule::{Environment, Event, Observation, RunError};
use crate::virtual_time::{Sleep, Time};
use control_api::client::MetadError;
use control_api::{BackupView, S3ReplicaView, SchedulesView, SnapshotView, VolumeView};
use control_state::fixtures::{TestCluster, requests, volume};
use control_state::{
    ClientId, Command, Envelope, NewVolume, Reply, S3Check, SnapshotOwner, State, VolumeChange,
    apply,
};
use jiff::tz::TimeZone;
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{Generation, VolumeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use uuid::Uuid;

/// Friday, 2026-03-27, 12:00 UTC. Daylight saving time begins in Berlin on the following Sunday.
pub(super) const START_UNIX_MS: u64 = 1_774_612_800_000;

#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub(super) volume: VolumeId,
    pub(super) bucket: String,
    pub(super) number: u32,
    pub(super) schedule: Option<String>,
    /// The true start time. `created_unix_ms` is what the leader's clock showed.
    pub(super) at: Duration,
    pub(super) created_unix_ms: u64,
    pub(super) full: bool,
    pub(super) corrupt: bool,
    pub(super) deleted: bool,
}

pub(super) struct World {
    pub(super) time: Time,
    pub(super) random: RefCell<fastrand::Rng>,
    pub(super) state: RefCell<State>,
    /// The error of the leader's clock.
    pub(super) skew_ms: Cell<i64>,
    pub(super) metad_is_down: Cell<bool>,
    pub(super) dead_buckets: RefCell<BTreeSet<String>>,
    /// The longest time that a backup takes.
    pub(super) backup_s: Cell<u64>,
    pub(super) backups: RefCell<Vec<Backup>>,
    /// Attempts to back up, by bucket.
    pub(super) attempts: RefCell<BTreeMap<String, u32>>,
    pub(super) warnings: RefCell<Vec<String>>,
    /// When the lease on a volume's backups in a bucket ends, even if its holder has crashed.
    busy_until: RefCell<BTreeMap<(VolumeId, String), Duration>>,
    /// The S3 replica of the first volume. Its gateway offloads to each backup as soon as that is published.
    pub(super) s3_replica: RefCell<Option<S3ReplicaView>>,
    /// What the next check of its backups finds.
    pub(super) check_result: RefCell<BackupCheck>,
    pub(super) checks: Cell<u32>,
    /// What the schedulers have reported to metad about the bucket of the S3 replica.
    pub(super) reported: RefCell<Vec<S3Check>>,
    pub(super) empty_view: RefCell<VolumeView>,
}

pub(super) const fn id(number: u8) -> VolumeId {
    VolumeId([number; 16])
}

impl World {
    pub(super) fn new(seed: u64, level: Level, volumes: u8) -> Self {
        let mut cluster = TestCluster::at_level(level, 3);
        for number in 1..=volumes {
            let new = NewVolume {
                id: id(number),
                ..volume(&format!("v{number}"))
            };
            cluster.run(Command::CreateVolume(new));
            cluster.confirm_all();
            cluster.attach_volume(id(number), 1);
        }
        Self {
            time: Time::new(),
            random: RefCell::new(fastrand::Rng::with_seed(seed)),
            state: RefCell::new(cluster.state),
            skew_ms: Cell::new(0),
            metad_is_down: Cell::new(false),
            dead_buckets: RefCell::default(),
            backup_s: Cell::new(20),
            backups: RefCell::default(),
            attempts: RefCell::default(),
            warnings: RefCell::default(),
            busy_until: RefCell::default(),
            s3_replica: RefCell::default(),
            check_result: RefCell::new(BackupCheck::Current),
            checks: Cell::new(0),
            reported: RefCell::default(),
            empty_view: RefCell::default(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_millis(self.time.now_ms())
    }

    pub(super) fn sleep(&self, time: Duration) -> Sleep {
        self.time.sleep(u64::try_from(time.as_millis()).unwrap())
    }

    fn true_unix_ms(&self) -> u64 {
        START_UNIX_MS + self.time.now_ms()
    }

    fn leader_unix_ms(&self) -> u64 {
        self.true_unix_ms()
            .saturating_add_signed(self.skew_ms.get())
    }

    pub(super) fn draw(&self, below: u64) -> u64 {
        self.random.borrow_mut().u64(..below)
    }

    pub(super) fn apply(&self, command: Command) -> Result<(), MetadError> {
        let mut state = self.state.borrow_mut();
        let (index, level) = (state.applied_index + 1, state.level());
        assert!(command.is_known_at(level), "{command:?}");
        let (client, at_unix_ms) = (ClientId(Uuid::from_u128(9)), self.leader_unix_ms());
        let envelope = Envelope {
            level,
            client,
            sequence: index,
            at_unix_ms,
            command,
        };
        if let Reply::Refused(refusal) = apply(&mut state, index, envelope).0 {
            return Err(MetadError::Refused(refusal));
        }
        Ok(())
    }

    pub(super) fn change(&self, volume: VolumeId, change: VolumeChange) -> Result<(), MetadError> {
        self.apply(Command::ChangeVolume { volume, change })
    }

    /// Records a restore of metad at this moment, after which all volumes were verified.
    pub(super) fn note_restore(&self) {
        let now = self.leader_unix_ms();
        let mut state = self.state.borrow_mut();
        state.cluster.as_mut().unwrap().restored_unix_ms = now;
    }

    /// Creates and completes a snapshot.
    pub(super) fn snapshot(
        &self,
        volume: VolumeId,
        name: &str,
        owner: SnapshotOwner,
    ) -> Result<(), MetadError> {
        let before = self.state.borrow().volumes[&volume].clone();
        self.change(
            volume,
            VolumeChange::OwnedSnapshot {
                name: name.into(),
                owner,
            },
        )?;
        self.apply(requests::complete(volume, before.epoch, before.head.0))
    }

    pub(super) fn snapshots(&self, volume: VolumeId) -> Vec<SnapshotView> {
        let state = self.state.borrow();
        let all = state.volumes[&volume].snapshots.iter();
        all.map(|(generation, s)| SnapshotView {
            volume,
            volume_name: state.volume_name(volume),
            name: s.name.clone(),
            generation: *generation,
            created_unix_ms: s.created_unix_ms,
            pending: s.state == SnapshotState::Pending,
            content: s.content,
            sector_size: s.sector_size,
            owner: s.owner.clone(),
            size_blocks: s.size_blocks,
        })
        .collect()
    }

    pub(super) fn observe(&self, only: Option<VolumeId>) -> Observation {
        let state = self.state.borrow();
        let volumes = state
            .volumes
            .iter()
            .filter(|(id, _)| only.is_none_or(|only| only == **id));
        let views = volumes.map(|(id, v)| VolumeView {
            id: *id,
            name: v.name.clone(),
            phase: v.phase,
            runs: v.runs.values().cloned().collect(),
            backups: v
                .backups
                .iter()
                .map(|(bucket, b)| BackupView {
                    bucket: bucket.clone(),
                    every_s: b.every_s,
                    keep: b.keep,
                    since_unix_ms: b.since_unix_ms,
                    last_backup: b.last_backup,
                    last_unix_ms: b.last_unix_ms,
                    idle: b.idle,
                })
                .collect(),
            head: v.head,
            s3_replica: self
                .s3_replica
                .borrow()
                .clone()
                .filter(|_| *id == self::id(1)),
            ..self.empty_view.borrow().clone()
        });
        let schedules = SchedulesView {
            no_scheduler_s: 0,
            level: state.level(),
            now_unix_ms: self.leader_unix_ms(),
            list: state.schedules().cloned().collect(),
            restored_unix_ms: state.restored_unix_ms(),
            holds_after_restore: state.holds_after_restore(),
            daemon_clocks: Vec::new(),
        };
        let find_zone = |name: &str| match name {
            "UTC" => Some(TimeZone::UTC),
            "Europe/Berlin" => TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").ok(),
            _ => None,
        };
        Observation {
            tasks: tasks(&schedules, &views.collect::<Vec<_>>(), find_zone),
            leader_unix_ms: schedules.now_unix_ms,
        }
    }

    /// Returns all backups that were ever made of a volume to a bucket.
    pub(super) fn backups_of(&self, volume: VolumeId, bucket: &str) -> Vec<Backup> {
        let all = self.backups.borrow();
        all.iter()
            .filter(|b| b.volume == volume && b.bucket == bucket)
            .cloned()
            .collect()
    }

    /// Replaces the volume's base snapshot for the bucket. Returns whether there was one.
    fn replace_base(
        &self,
        volume: VolumeId,
        bucket: &str,
        number: u32,
    ) -> Result<bool, MetadError> {
        if self.state.borrow().level() < Level(13) {
            return Ok(number > 1);
        }
        let owner = SnapshotOwner::Backup(bucket.to_owned());
        let base = self
            .snapshots(volume)
            .into_iter()
            .find(|s| s.owner == owner);
        self.snapshot(volume, &format!("backup-{bucket}-{number}"), owner)?;
        if let Some(base) = &base {
            self.apply(requests::delete_snapshot(volume, base.generation.0))?;
        }
        Ok(base.is_some())
    }

    /// Simulates a request to metad, which takes some time and fails while metad is down.
    async fn reach_metad(&self) -> Result<(), MetadError> {
        self.sleep(Duration::from_millis(1 + self.draw(50))).await;
        if !self.metad_is_down.get() {
            return Ok(());
        }
        let (members, last) = ("metad".to_owned(), "connection refused".to_owned());
        Err(MetadError::Unreachable {
            members,
            waited_ms: 0,
            last,
        })
    }
}

/// One machine that runs the scheduler.
pub(super) struct Machine<'a> {
    pub(super) world: &'a World,
    pub(super) name: &'static str,
    pub(super) has_bucket_files: bool,
    /// Whether this machine's clock has the same error as the leader's.
    pub(super) is_leader: bool,
}

impl Environment for Machine<'_> {
    type Backup = Backup;

    fn machine(&self) -> String {
        self.name.into()
    }

    fn elapsed(&self) -> Duration {
        self.world.now()
    }

    fn local_unix_ms(&self) -> u64 {
        if self.is_leader {
            self.world.leader_unix_ms()
        } else {
            self.world.true_unix_ms()
        }
    }

    async fn sleep(&self, time: Duration) {
        self.world.sleep(time).await;
    }

    fn report(&self, event: Event<'_>) {
        if let Event::Warning(text) = event {
            self.world.warnings.borrow_mut().push(text.into());
        }
    }

    async fn observe(&self, volume: Option<VolumeId>) -> Result<Observation, MetadError> {
        let observation = self.world.observe(volume);
        self.world.reach_metad().await.map(|()| observation)
    }

    async fn command(&self, command: Command) -> Result<(), MetadError> {
        self.world.reach_metad().await?;
        if let Command::ChangeVolume { change, .. } = &command
            && let VolumeChange::S3Checked { outcome, .. } = change
        {
            self.world.reported.borrow_mut().push(outcome.clone());
        }
        self.world.apply(command)
    }

    async fn snapshots(&self, volume: VolumeId) -> Result<Vec<SnapshotView>, MetadError> {
        self.world.reach_metad().await?;
        Ok(self.world.snapshots(volume))
    }

    async fn create_snapshot(&self, task: &Task, name: &str) -> Result<(), RunError> {
        self.world.reach_metad().await?;
        let owner = SnapshotOwner::Schedule(task.record.schedule.clone());
        Ok(self.world.snapshot(task.volume, name, owner)?)
    }

    fn check_bucket(&self, bucket: &str) -> Result<(), String> {
        self.has_bucket_files
            .then_some(())
            .ok_or_else(|| format!("there is no {bucket}.toml"))
    }

    async fn create_backup(&self, job: &Job) -> Result<(Backup, u32, u64), RunError> {
        let (world, volume) = (self.world, job.task.volume);
        let bucket = job.task.bucket().unwrap().to_owned();
        *world
            .attempts
            .borrow_mut()
            .entry(bucket.clone())
            .or_default() += 1;
        if world.dead_buckets.borrow().contains(&bucket) {
            self.sleep(Duration::from_mins(1)).await;
            return Err(RunError::new(RunResult::BucketFailed, "timed out"));
        }
        let (at, key) = (self.elapsed(), (volume, bucket.clone()));
        if world
            .busy_until
            .borrow()
            .get(&key)
            .is_some_and(|until| at < *until)
        {
            return Err(RunError::new(RunResult::Skipped, "the backups are in use"));
        }
        let duration = Duration::from_secs(1 + world.draw(world.backup_s.get()));
        world.busy_until.borrow_mut().insert(key, at + duration);
        let created_unix_ms = world.leader_unix_ms();
        self.sleep(duration).await;
        let previous = world.backups_of(volume, &bucket).pop();
        let number = previous.as_ref().map_or(1, |b| b.number + 1);
        let full = !world.replace_base(volume, &bucket, number)? || job.full;
        let corrupt = !full && previous.is_some_and(|b| b.corrupt);
        let schedule = job.task.name.clone();
        let backup = Backup {
            volume,
            bucket,
            number,
            schedule,
            at,
            created_unix_ms,
            full,
            corrupt,
            deleted: false,
        };
        world.backups.borrow_mut().push(backup.clone());
        Ok((backup, number, created_unix_ms))
    }

    async fn verify(&self, backup: &Backup) -> Result<(), RunError> {
        self.sleep(Duration::from_secs(2)).await;
        if backup.corrupt {
            return Err(RunError::new(RunResult::Corrupt, "a pack is corrupt"));
        }
        Ok(())
    }

    async fn publish(&self, backup: &Backup) -> Result<(), RunError> {
        let mut replica = self.world.s3_replica.borrow_mut();
        if let Some(view) = replica.as_mut().filter(|_| backup.volume == id(1)) {
            let newest = self.world.state.borrow().volumes[&backup.volume].head.0 - 1;
            (view.generation, view.offloaded) = (Generation(newest), Generation(newest));
            view.damaged = false;
        }
        Ok(())
    }

    fn has_found_loss(&self, _: &Backup) -> bool {
        matches!(*self.world.check_result.borrow(), BackupCheck::Damaged(_))
    }

    async fn check_s3_backups(&self, _: &Task) -> Result<BackupCheck, RunError> {
        self.sleep(Duration::from_secs(1)).await;
        self.world.checks.set(self.world.checks.get() + 1);
        Ok(self.world.check_result.replace(BackupCheck::Current))
    }

    async fn finish_backup(
        &self,
        task: &Task,
        newest: Backup,
        policy: Option<&Policy>,
    ) -> Result<(), RunError> {
        let Some(policy) = policy else { return Ok(()) };
        let mut all = self.world.backups.borrow_mut();
        let mut stored: Vec<&mut Backup> = all
            .iter_mut()
            .filter(|b| b.volume == newest.volume && b.bucket == newest.bucket && !b.deleted)
            .collect();
        let times = stored.iter().map(|b| crate::jobs::BackupTime {
            number: b.number,
            created_unix_ms: Some(b.created_unix_ms),
            schedule: b.schedule.clone(),
        });
        let kept =
            crate::schedule::kept_backups(policy, task.name.as_deref(), &times.collect::<Vec<_>>());
        stored
            .iter_mut()
            .for_each(|b| b.deleted = !kept.contains(&b.number));
        Ok(())
    }
}
