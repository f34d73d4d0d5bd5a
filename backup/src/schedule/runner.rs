//! The loop of the scheduler: observe the cluster, start the jobs that the planner allows, and collect their results.

use super::core::{ClockReading, Planner, RunResult, Task};
use super::run::{Leases, Run};
use super::{Environment, Event, Observation, RunError};
use crate::jobs::BackupCheck;
use control_api::client::MetadError;
use futures::future::{Either, FutureExt as _, LocalBoxFuture, select};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

/// The time between two observations of the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The result of a single pass over the tasks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of tasks, whether they were due or not.
    pub tasks: usize,
    pub succeeded: usize,
    /// The tasks that another scheduler or a manual command was working on.
    pub busy: Vec<String>,
    /// One sentence for each run that failed, was not attempted, or could not apply its retention.
    pub failures: Vec<String>,
    /// Why this machine cannot perform some due tasks, such as a missing bucket file.
    pub obstacles: Vec<String>,
}

/// The result of one of the futures that the loop waits for.
enum Step {
    Observed(Result<Observation, MetadError>),
    /// A successful run may have failed to apply its retention.
    Ended(Box<Task>, Result<Option<String>, RunError>),
    Checked(Box<Task>, Result<BackupCheck, RunError>),
}

pub struct Runner<'a, E> {
    env: &'a E,
    leases: Leases,
}

impl<E> std::fmt::Debug for Runner<'_, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").finish_non_exhaustive()
    }
}

/// The state of one call of the runner.
struct Pass<'a, E> {
    runner: &'a Runner<'a, E>,
    planner: Planner,
    pending: FuturesUnordered<LocalBoxFuture<'a, Step>>,
    /// The last observation's clocks.
    now: Option<ClockReading>,
    /// The obstacles of the last observation. Each is reported once.
    obstacles: Vec<String>,
}

impl<'a, E: Environment> Runner<'a, E> {
    pub fn new(env: &'a E) -> Self {
        let leases = Leases::default();
        Self { env, leases }
    }

    /// Runs the schedules until `stop` completes.
    pub async fn run(&self, stop: impl Future<Output = ()>) {
        self.until(stop, self.pass().forever()).await;
    }

    /// Performs the runs that are due. With `force`, it instead performs every task of the schedule of that name.
    /// Returns `None` if `stop` completes first.
    pub async fn run_once(
        &self,
        force: Option<&str>,
        stop: impl Future<Output = ()>,
    ) -> Option<Result<Summary, MetadError>> {
        self.until(stop, self.pass().once(force)).await
    }

    /// Runs `work` until `stop` completes. Interrupted runs are released, so that another scheduler can start them
    /// without waiting for the lease to expire.
    async fn until<T>(
        &self,
        stop: impl Future<Output = ()>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let result = match select(pin!(stop), pin!(work)).await {
            Either::Left(((), _)) => None,
            Either::Right((result, _)) => Some(result),
        };
        self.leases.release_all(self.env).await;
        result
    }

    fn pass(&self) -> Pass<'_, E> {
        Pass {
            runner: self,
            planner: Planner::default(),
            pending: FuturesUnordered::new(),
            now: None,
            obstacles: Vec::new(),
        }
    }
}

impl<E: Environment> Pass<'_, E> {
    async fn forever(mut self) {
        let env = self.runner.env;
        // Observing is one of the pending futures, so that a slow metad does not stall the running jobs.
        let observe = |delay| {
            async move {
                env.sleep(delay).await;
                Step::Observed(env.observe(None).await)
            }
            .boxed_local()
        };
        self.pending.push(observe(Duration::ZERO));
        while let Some(step) = self.pending.next().await {
            match step {
                Step::Observed(observation) => {
                    match observation {
                        Ok(observation) => self.plan(&observation),
                        Err(reason) => env.report(Event::Warning(&format!(
                            "cannot read the schedules: {reason}"
                        ))),
                    }
                    self.pending.push(observe(POLL_INTERVAL));
                }
                Step::Ended(task, result) => {
                    if let Some(failure) = self.finish(&task, result) {
                        env.report(Event::Warning(&failure));
                    }
                }
                Step::Checked(task, result) => {
                    if let Some(failure) = self.finish_check(&task, result) {
                        env.report(Event::Warning(&failure));
                    }
                }
            }
            self.start_jobs();
        }
    }

    async fn once(mut self, force: Option<&str>) -> Result<Summary, MetadError> {
        let mut observation = self.runner.env.observe(None).await?;
        let mut summary = Summary::default();
        if force.is_some() {
            observation
                .tasks
                .retain(|task| task.name.as_deref() == force);
            let now = self.read_clocks(&observation);
            self.planner.force(&observation.tasks, now);
        } else {
            self.plan(&observation);
        }
        summary.tasks = observation.tasks.len();
        self.start_jobs();
        while let Some(step) = self.pending.next().await {
            let failure = match step {
                Step::Observed(_) => unreachable!("a single pass observes only at its start"),
                Step::Checked(task, result) => self.finish_check(&task, result),
                Step::Ended(task, result) => {
                    match &result {
                        Ok(_) => summary.succeeded += 1,
                        Err(error) if error.run_result == RunResult::Skipped => {
                            summary.busy.push(format!("{task}: {error}"))
                        }
                        Err(_) => {}
                    }
                    self.finish(&task, result)
                }
            };
            summary.failures.extend(failure);
            self.start_jobs();
        }
        let waiting = self.planner.waiting().iter();
        summary.failures.extend(
            waiting.map(|job| format!("{} was not attempted, because the bucket failed", job.task)),
        );
        summary.obstacles = self.obstacles;
        Ok(summary)
    }

    fn read_clocks(&mut self, observation: &Observation) -> ClockReading {
        let env = self.runner.env;
        *self.now.insert(ClockReading {
            leader_unix_ms: observation.leader_unix_ms,
            local_unix_ms: env.local_unix_ms(),
            elapsed: env.elapsed(),
        })
    }

    fn plan(&mut self, observation: &Observation) {
        let (env, now) = (self.runner.env, self.read_clocks(observation));
        let distrusted = self.planner.distrusts_leader_clock();
        let mut buckets: BTreeMap<String, Option<String>> = BTreeMap::new();
        let mut obstacles = Vec::new();
        self.planner.observe(&observation.tasks, now, |task| {
            let obstacle = task.zone_error().or_else(|| {
                let bucket = task.bucket()?;
                let checked = buckets.entry(bucket.to_owned());
                checked
                    .or_insert_with(|| env.check_bucket(bucket).err())
                    .clone()
            })?;
            if !obstacles.contains(&obstacle) {
                obstacles.push(obstacle.clone());
            }
            Some(obstacle)
        });
        for new in obstacles
            .iter()
            .filter(|reason| !self.obstacles.contains(reason))
        {
            env.report(Event::Warning(&format!(
                "this machine leaves some runs to other machines: {new}"
            )));
        }
        self.obstacles = obstacles;
        if self.planner.distrusts_leader_clock() && !distrusted {
            env.report(Event::Warning(
                "the clock of metad's leader has jumped forward, or is more than an hour ahead of this machine's; \
                 calendar retention keeps all new backups and snapshots until the clocks agree",
            ));
        }
    }

    fn start_jobs(&mut self) {
        let (env, Some(now)) = (self.runner.env, self.now) else {
            return;
        };
        while let Some(job) = self.planner.start(env.elapsed()) {
            let passed = env.elapsed().saturating_sub(now.elapsed);
            let passed_ms = u64::try_from(passed.as_millis()).unwrap_or_default();
            let run = Run {
                env,
                leases: &self.runner.leases,
                leader_unix_ms: now.leader_unix_ms.saturating_add(passed_ms),
                trusted_unix_ms: self.planner.trusted_unix_ms().saturating_add(passed_ms),
                job,
            };
            let ended = async move {
                if run.job.is_check {
                    let result = run.check().await;
                    return Step::Checked(Box::new(run.job.task), result);
                }
                let result = run.perform().await;
                Step::Ended(Box::new(run.job.task), result)
            };
            self.pending.push(ended.boxed_local());
        }
    }

    /// Reports the end of a check to the planner. Returns the failure message, if there is one.
    fn finish_check(
        &mut self,
        task: &Task,
        result: Result<BackupCheck, RunError>,
    ) -> Option<String> {
        let elapsed = self.runner.env.elapsed();
        self.planner
            .finish_check(task, result.as_ref().ok(), elapsed);
        let name = &task.volume_name;
        result.err().map(|error| {
            format!("cannot check the backups of the S3 replica of volume {name}: {error}")
        })
    }

    /// Reports the end of a run to the planner. Returns the failure message, if there is one.
    fn finish(&mut self, task: &Task, result: Result<Option<String>, RunError>) -> Option<String> {
        let run_result = result
            .as_ref()
            .map_or_else(|error| error.run_result, |_| RunResult::Succeeded);
        self.planner
            .finish(task, run_result, self.runner.env.elapsed());
        match result {
            Ok(retention_failure) => retention_failure,
            Err(_) if run_result == RunResult::Skipped => None,
            Err(error) => Some(format!("{task} failed: {error}")),
        }
    }
}
