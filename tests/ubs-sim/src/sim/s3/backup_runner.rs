//! Runs the real backup and prune jobs on the backup machine, one at a time.
//!
//! The jobs are started by the scheduler's rules for S3 replicas, with an interval of seconds instead of minutes.

use super::backup_cluster::SimCluster;
use super::bucket_client::{self, BucketClient};
use super::executor::{Handle, TaskGuard, VirtualClock, locked};
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::{BucketUser, S3Task, Task};
use backup::format::{Claim, Clock, LeaseClock, SizeLimits};
use backup::jobs::{self, CreateOptions, JobError, Observer, Outcome, Repository, Runtime};
use control_api::S3ReplicaState;
use reactor::sim::Prng;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

const SECOND_NS: u64 = 1_000_000_000;
/// The possible intervals between two backups of a volume that has changed.
const INTERVALS_S: [u64; 3] = [5, 15, 45];
/// The interval if the leader asks for an early backup.
const URGENT_NS: u64 = 3 * SECOND_NS;
/// How often the runner checks whether a job is due.
const POLL_NS: u64 = SECOND_NS;
/// Limits that make small backups have several packs and maps, and make them be compacted soon.
const SMALL_SIZES: SizeLimits = SizeLimits {
    pack_bytes: 256 << 10,
    map_entries: 16,
    layers: 4,
    uploads_max: 2,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackupJob {
    /// `backup create`, with `--full` or not, and with `--keep` or not.
    Create(VolumeId, bool, Option<u32>),
    /// `backup prune --keep 1`.
    Prune(VolumeId),
}

#[derive(Debug)]
pub(super) struct BackupRunner {
    prng: Prng,
    interval_ns: u64,
    sizes: SizeLimits,
    /// The process, while it runs.
    task: Option<TaskGuard>,
    starts: u32,
    /// The jobs that the operator has asked for.
    requested: VecDeque<BackupJob>,
    /// When the last backup of each volume was started.
    started_ns: BTreeMap<VolumeId, u64>,
    pub(super) is_busy: bool,
    /// The runner starts no further job.
    pub(super) is_paused: bool,
}

impl BackupRunner {
    pub(super) fn draw(mut prng: Prng) -> Self {
        Self {
            interval_ns: INTERVALS_S[index(&mut prng, INTERVALS_S.len())] * SECOND_NS,
            sizes: if prng.chance(1, 2) {
                SMALL_SIZES
            } else {
                SizeLimits::default()
            },
            prng,
            task: None,
            starts: 0,
            requested: VecDeque::new(),
            started_ns: BTreeMap::new(),
            is_busy: false,
            is_paused: false,
        }
    }

    /// Queues a job, unless the same one is queued already.
    pub(super) fn request(&mut self, job: BackupJob) {
        if !self.requested.contains(&job) {
            self.requested.push_back(job);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_busy && self.requested.is_empty()
    }
}

/// The process that runs the jobs.
#[derive(Debug)]
struct Process {
    clock: VirtualClock,
    pid: u32,
    /// The process can tell that its predecessors have exited, as on the same machine. Otherwise it waits for their
    /// leases to expire.
    sees_predecessors: bool,
    warnings: Mutex<Vec<String>>,
}

impl Observer for Process {
    fn warning(&self, text: &str) {
        locked(&self.warnings).push(text.to_owned());
    }
}

impl Clock for Process {
    fn now(&self) -> (Instant, SystemTime) {
        self.clock.now()
    }
}

impl LeaseClock for Process {
    async fn sleep_for(&self, time: Duration) {
        self.clock.sleep_for(time).await;
    }

    fn is_dead(&self, other: &Claim) -> bool {
        self.sees_predecessors && other.machine == MACHINE && other.pid < self.pid
    }

    fn report_waiting_for(&self, other: &Claim) {
        self.warning(&format!("waited for {other}"));
    }

    fn random(&self) -> u64 {
        self.clock.random()
    }
}

const MACHINE: &str = "backup-machine";

impl Runtime for Process {
    fn claim(&self, command: &str) -> Claim {
        Claim {
            command: command.to_owned(),
            machine: MACHINE.into(),
            pid: self.pid,
            process_identity: String::new(),
            began_unix_ms: self.clock.now_ns() / 1_000_000,
        }
    }
}

/// What the jobs of one process share.
struct Jobs {
    repository: Repository<BucketClient>,
    cluster: SimCluster,
    process: Process,
    sizes: SizeLimits,
}

impl Jobs {
    async fn run_forever(mut self, sim: Handle<Sim>) {
        loop {
            let Some((job, pid)) = sim.call(Sim::next_backup_job).await else {
                sim.clock.sleep_ns(POLL_NS).await;
                continue;
            };
            self.process.pid = pid;
            let result = self.run(job).await;
            let warnings = std::mem::take(&mut *locked(&self.process.warnings));
            sim.call(move |sim| sim.on_backup_job_ended(job, &result, &warnings))
                .await;
        }
    }

    /// Returns the number of backups that the job has deleted, or `None` if it did not get the lease.
    async fn run(&self, job: BackupJob) -> Result<Option<usize>, JobError> {
        let (repository, cluster, process) = (&self.repository, &self.cluster, &self.process);
        match job {
            BackupJob::Create(volume, full, keep) => {
                let retention = keep.map(jobs::keep_newest);
                let options = CreateOptions {
                    full,
                    retention: retention.as_ref().map(|keep| keep as jobs::Retention<'_>),
                    sizes: self.sizes,
                    ..CreateOptions::new(Uuid::from_bytes(volume.0))
                };
                match jobs::create(repository, cluster, process, options).await? {
                    Outcome::CreatedBackup(created) => Ok(Some(created.pruned?.numbers.len())),
                    Outcome::Busy(_) | Outcome::NotWanted => Ok(None),
                }
            }
            BackupJob::Prune(volume) => {
                let (name, keep) = (Uuid::from_bytes(volume.0).to_string(), jobs::keep_newest(1));
                let deleted = jobs::prune(repository, cluster, process, &name, &keep).await?;
                Ok(Some(deleted.numbers.len()))
            }
        }
    }
}

impl Sim {
    /// Returns whether backups may still take snapshots.
    pub(crate) fn backups_are_running(&self) -> bool {
        self.s3.as_ref().is_some_and(|s3| !s3.runner.is_paused)
    }

    /// Starts the runner, unless it is running.
    pub(super) fn start_backup_runner(&mut self) {
        let s3 = self.s3_mut();
        if s3.runner.task.is_some() {
            return;
        }
        let handle = s3.executor.handle();
        let jobs = Jobs {
            repository: Repository {
                name: bucket_client::NAME.into(),
                bucket: s3.bucket.client(BucketUser::BackupMachine),
                cipher: s3.bucket.cipher.clone(),
            },
            cluster: SimCluster::new(handle.clone()),
            process: Process {
                clock: handle.clock.clone(),
                pid: 0,
                sees_predecessors: s3.runner.prng.chance(3, 4),
                warnings: Mutex::default(),
            },
            sizes: s3.runner.sizes,
        };
        s3.runner.task = Some(s3.executor.spawn(jobs.run_forever(handle)));
    }

    /// Kills the runner wherever it is, and restarts it later.
    pub(super) fn kill_backup_runner(&mut self) {
        let runner = &mut self.s3_mut().runner;
        let pause_ns = runner.prng.within(SECOND_NS / 10, 10 * SECOND_NS);
        runner.task = None;
        let was_busy = std::mem::take(&mut runner.is_busy);
        self.rare.add(Rare::BackupKilled, was_busy.into());
        self.log_fault(format_args!("backup machine: kill -9"));
        self.schedule(pause_ns, Task::S3(S3Task::StartRunner));
    }

    /// Returns the job to run now, and a new process ID for it.
    fn next_backup_job(&mut self) -> Option<(BackupJob, u32)> {
        if self.s3().runner.is_paused || !self.metad.up {
            return None;
        }
        self.delete_abandoned_clones();
        let job = self.s3_mut().runner.requested.pop_front();
        let job = job.or_else(|| self.scheduled_backup())?;
        self.apply_overcommit_remedy();
        self.log(format_args!("backup machine: starts {job:?}"));
        let has_faults = !self.faults_ended;
        let runner = &mut self.s3_mut().runner;
        runner.is_busy = true;
        runner.starts += 1;
        let (pid, kill_ns) = (runner.starts, runner.prng.within(0, SECOND_NS));
        if runner.prng.chance(1, 16) && has_faults {
            self.schedule(kill_ns, Task::S3(S3Task::KillRunner));
        }
        Some((job, pid))
    }

    /// Returns a backup of the volume that has waited longest, if one is due.
    fn scheduled_backup(&mut self) -> Option<BackupJob> {
        let (now_ns, runner) = (self.world.now_ns(), &self.s3().runner);
        let started_ns = |id: &VolumeId| runner.started_ns.get(id).copied().unwrap_or(0);
        let is_due = |id: &VolumeId| {
            let view = self.s3_replica_view(*id);
            let Some(s3) = view.filter(|s3| s3.state != S3ReplicaState::Removing) else {
                return false;
            };
            let age_ns = now_ns - started_ns(id);
            (s3.wants_backup || s3.damaged) && age_ns >= URGENT_NS
                || s3.changed && age_ns >= runner.interval_ns
        };
        let volumes = self.metad.state.volumes.keys().copied();
        let ours =
            volumes.filter(|id| *id == VOLUME || self.clones.has(*id) || self.is_guest_disk(*id));
        let volume = ours.filter(is_due).min_by_key(started_ns)?;
        let runner = &mut self.s3_mut().runner;
        runner.started_ns.insert(volume, now_ns);
        let keep = [None, Some(1), Some(1), Some(3)][index(&mut runner.prng, 4)];
        Some(BackupJob::Create(volume, runner.prng.chance(1, 12), keep))
    }

    fn on_backup_job_ended(
        &mut self,
        job: BackupJob,
        result: &Result<Option<usize>, JobError>,
        warnings: &[String],
    ) {
        self.s3_mut().runner.is_busy = false;
        for warning in warnings {
            self.log(format_args!("backup machine: warning: {warning}"));
        }
        match result {
            Ok(Some(deleted)) => {
                self.log(format_args!(
                    "backup machine: {job:?} has deleted {deleted} backups"
                ));
                self.rare.add(Rare::BackupPruned, *deleted as u64);
                let is_gateway_off = self
                    .gateway_bays()
                    .iter()
                    .any(|bay| !self.servers[bay.server].is_up());
                self.rare.add(
                    Rare::PrunedWithoutGateway,
                    (*deleted > 0 && is_gateway_off).into(),
                );
            }
            Ok(None) => self.log(format_args!(
                "backup machine: {job:?} finds the volume busy"
            )),
            Err(reason) => {
                self.log(format_args!("backup machine: {job:?} fails: {reason}"));
                self.rare.note(Rare::BackupFailed);
                self.apply_backup_remedy(job, &reason.to_string());
            }
        }
        self.check_needed_backups_exist();
    }
}
