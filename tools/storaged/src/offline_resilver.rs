//! The control thread's side of offline resilvers. It carries out the steps that [`Maintenance`] decides, with metad
//! and the reactor, and reports their progress.

use crate::channels::{MaintenanceReceiver, Reactors};
use control_api::client::{MembershipRequest, MetadClient, MetadError, ResilverLog};
use control_api::wall_clock::unix_ms;
use control_api::{ResilverReport, VolumeHealth, VolumeReport};
use control_state::{AttachGrant, DesiredMaintenance, Rollback};
use shardmap::generations::{SnapshotNews, SnapshotStep};
use shardmap::units::{Epoch, Generation, Moment, ServerId, VolumeId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use storaged_core::offline_resilver::{Ending, Maintenance, Step};
use storaged_shell::{Look, MaintenanceNews, Order, offline_resilver};
use tokio::sync::{mpsc, oneshot};
use volume::{MetadAnswer, TraceEvent, VolumeStatus};

/// The capacity of the queue of task results. Only a few tasks run at a time.
const OUTCOMES_MAX: usize = 64;
/// The maximum number of volumes in a report. What blocks the first volumes usually blocks all of them.
const REPORTED_MAX: usize = 64;
/// Failed verifications that are reported in addition. Each one makes its volume unavailable.
const FAILURES_MAX: usize = 1024;

/// The result of a task, or an event from the reactor.
#[derive(Debug)]
pub(crate) enum Outcome {
    News(MaintenanceNews),
    Granted(VolumeId, Result<Box<AttachGrant>, MetadError>),
    Status(VolumeId, Option<Box<VolumeStatus>>),
    /// metad has recorded the snapshot as complete for this volume.
    Recorded(VolumeId, Generation),
    Told(VolumeId),
}

pub(crate) struct Upkeep {
    server: ServerId,
    bytes_per_s_max: u64,
    client: MetadClient,
    reactors: Reactors,
    machine: Maintenance,
    /// The latest grant from metad, until it is passed to the reactor.
    grant: Option<Box<AttachGrant>>,
    resilvers: ResilverLog,
    news: MaintenanceReceiver,
    outcomes: mpsc::Sender<Outcome>,
    outcomes_in: mpsc::Receiver<Outcome>,
    began: Instant,
}

impl Upkeep {
    pub(crate) fn new(
        server: ServerId,
        bytes_per_s_max: u64,
        client: MetadClient,
        reactors: Reactors,
        news: MaintenanceReceiver,
    ) -> Self {
        let (outcomes, outcomes_in) = mpsc::channel(OUTCOMES_MAX);
        Self {
            server,
            bytes_per_s_max,
            client,
            reactors,
            machine: Maintenance::default(),
            grant: None,
            resilvers: ResilverLog::default(),
            news,
            outcomes,
            outcomes_in,
            began: Instant::now(),
        }
    }

    fn now(&self) -> Moment {
        Moment(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Waits for a task's result or a reactor's event. Returns `None` when the next deadline is reached.
    pub(crate) async fn wait(&mut self) -> Option<Outcome> {
        let due = self.machine.next_deadline().map(|at| {
            let at = self.began + Duration::from_nanos(at.0);
            tokio::time::sleep_until(at.into())
        });
        let due = async {
            match due {
                Some(due) => due.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            outcome = self.outcomes_in.recv() => outcome,
            Some(news) = self.news.recv() => Some(Outcome::News(news)),
            () = due => None,
        }
    }

    pub(crate) async fn on_wait(&mut self, outcome: Option<Outcome>) {
        let now = self.now();
        let steps = match outcome {
            None => self.machine.on_time(now),
            Some(Outcome::News(news)) => return self.on_news(news).await,
            Some(Outcome::Granted(volume, Ok(grant))) => {
                let of = (grant.epoch, grant.rollback);
                self.grant = Some(grant);
                self.machine.on_granted(now, volume, of)
            }
            Some(Outcome::Granted(volume, Err(error))) => {
                let why = error.to_string();
                tracing::debug!(%volume, why = why, "not resilvered now");
                self.machine.on_refused(now, volume, &why)
            }
            Some(Outcome::Status(volume, status)) => {
                self.machine.on_status(now, volume, status.as_deref())
            }
            Some(Outcome::Recorded(volume, snapshot)) => self.machine.on_recorded(volume, snapshot),
            Some(Outcome::Told(volume)) => self.machine.on_told(now, volume),
        };
        self.carry_out(steps).await;
    }

    pub(crate) async fn on_desire(&mut self, desired: Vec<DesiredMaintenance>) {
        let steps = self.machine.on_desire(self.now(), desired);
        self.pass_generations().await;
        self.carry_out(steps).await;
    }

    async fn pass_generations(&self) {
        for (volume, generations) in self.machine.generations() {
            let order = Order::Generations(volume, generations.clone());
            self.reactors.order(order).await;
        }
    }

    async fn on_news(&mut self, news: MaintenanceNews) {
        match news {
            MaintenanceNews::Changed { volume, what } => {
                tracing::trace!(%volume, ?what, "a detached volume has changed");
                if let Some(TraceEvent::DropRs { .. } | TraceEvent::DropCatchUp { .. }) = what {
                    self.resilvers.give_up(volume, unix_ms());
                }
                self.look(volume).await;
            }
            MaintenanceNews::AskMetad(request) => self.ask_metad(request),
            MaintenanceNews::Snapshot(news) => self.tell_of_snapshot(news),
            MaintenanceNews::Progress { volume, progress } => {
                let moved = (progress.bytes_done, progress.bytes_total);
                let (of, rate) = ((volume, progress.store), progress.bytes_per_s);
                self.resilvers
                    .given(of, progress.generation, (moved, rate), unix_ms());
            }
            MaintenanceNews::Resilvered { volume, record } => {
                tracing::info!(%volume, store = %record.store, missed = record.bytes_missed,
                    moved = record.bytes_moved, ms = record.duration_ms, "resilvered");
                let moved = (record.bytes_moved, record.bytes_missed);
                self.resilvers
                    .complete((volume, record.store), moved, unix_ms());
            }
            MaintenanceNews::Rolling { volume, percent } => {
                self.machine.on_rolling(self.now(), volume, percent);
            }
            MaintenanceNews::RolledBack {
                volume,
                epoch,
                rollback,
            } => {
                self.machine.on_rolling(self.now(), volume, 100);
                self.tell_rolled_back(volume, epoch, rollback);
            }
            MaintenanceNews::Ended { volume, how } => {
                self.resilvers.give_up(volume, unix_ms());
                match &how {
                    Ending::LetGo | Ending::Fenced => {
                        tracing::info!(%volume, ?how, "released the volume")
                    }
                    Ending::Failed(why) => {
                        tracing::warn!(%volume, why = why, "not resilvered; trying again");
                    }
                }
                let steps = self.machine.on_ended(self.now(), volume, &how);
                self.carry_out(steps).await;
            }
        }
    }

    async fn carry_out(&mut self, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::Ask(volume) => self.ask(volume),
                Step::Host(volume) => self.host(volume).await,
                Step::Look(volume) => self.look(volume).await,
                Step::LetGo(volume) => self.reactors.order(Order::LetGo(volume)).await,
                Step::Abandon(volume) => self.reactors.order(Order::Abandon(volume)).await,
                Step::TellGone(volume, epoch) => self.tell_gone(volume, epoch),
            }
        }
    }

    async fn host(&mut self, volume: VolumeId) {
        let grant = self.grant.take().expect("it was just granted");
        let rollback = grant.rollback;
        let name = self.machine.name(volume).unwrap_or_default();
        tracing::info!(%volume, name, epoch = grant.epoch.0, ?rollback, "resilvering a detached volume");
        let options = offline_resilver::options(self.bytes_per_s_max, &grant);
        let grant = volume::AttachGrant::new(*grant, options);
        self.reactors
            .order(Order::Maintain(Box::new(grant), rollback))
            .await;
        self.pass_generations().await;
    }

    fn ask(&self, volume: VolumeId) {
        let (client, outcomes, server) = (self.client.clone(), self.outcomes.clone(), self.server);
        tokio::task::spawn_local(async move {
            let granted = client.maintain(volume, server).await.map(Box::new);
            // The receiver is gone only when the program exits.
            drop(outcomes.send(Outcome::Granted(volume, granted)).await);
        });
    }

    async fn look(&self, volume: VolumeId) {
        let (answer, answered) = oneshot::channel();
        let look = Look(Box::new(move |figures| {
            drop(answer.send(figures.hosting.status(volume)));
        }));
        self.reactors.order(Order::Look(look)).await;
        let outcomes = self.outcomes.clone();
        tokio::task::spawn_local(async move {
            if let Ok(status) = answered.await {
                let status = status.map(Box::new);
                drop(outcomes.send(Outcome::Status(volume, status)).await);
            }
        });
    }

    fn tell_of_snapshot(&self, news: SnapshotNews) {
        let (client, outcomes) = (self.client.clone(), self.outcomes.clone());
        let (volume, snapshot) = (news.volume, news.generation);
        let completes = matches!(news.step, SnapshotStep::Complete { .. });
        tokio::task::spawn_local(async move {
            if client.record_snapshot(news).await && completes {
                drop(outcomes.send(Outcome::Recorded(volume, snapshot)).await);
            }
        });
    }

    fn tell_gone(&self, volume: VolumeId, epoch: Epoch) {
        let (client, outcomes) = (self.client.clone(), self.outcomes.clone());
        tokio::task::spawn_local(async move {
            // One attempt is enough: metad can give the volume to another server or a host without this call.
            if let Err(error) = client.detach(volume, epoch).await {
                tracing::warn!(%volume, %error, "cannot tell metad that the volume is detached");
            }
            drop(outcomes.send(Outcome::Told(volume)).await);
        });
    }

    /// Reports a finished rollback to metad. If the report is lost, the next holder repeats the rollback.
    fn tell_rolled_back(&self, volume: VolumeId, epoch: Epoch, rollback: Rollback) {
        let client = self.client.clone();
        tokio::task::spawn_local(async move {
            loop {
                match client.complete_rollback(volume, epoch, rollback).await {
                    Err(error @ MetadError::Unreachable { .. }) => {
                        tracing::warn!(%volume, %error, "cannot report the finished rollback to metad yet");
                    }
                    Err(error) => {
                        return tracing::warn!(%volume, %error, "metad did not record the rollback");
                    }
                    Ok(ours) => return tracing::info!(%volume, ours, "rolled back"),
                }
            }
        });
    }

    /// Forwards a change of the in-sync set to metad, and returns the answer to the reactor.
    fn ask_metad(&self, request: MembershipRequest) {
        let (client, reactors) = (self.client.clone(), self.reactors.clone());
        tokio::task::spawn_local(async move {
            let answer = client.change_membership(&request).await;
            if let Err(error) = &answer {
                tracing::warn!(%error, "metad did not change the in-sync set");
            }
            let answer = MetadAnswer::of(request, answer.ok());
            reactors.order(Order::Metad(answer)).await;
        });
    }

    /// Returns the volume and resilver entries for the report to metad.
    pub(crate) fn report(&self) -> (Vec<VolumeReport>, Vec<ResilverReport>) {
        let mut volumes = BTreeMap::new();
        for (volume, note) in self.machine.notes().take(REPORTED_MAX) {
            volumes.insert(volume, (VolumeHealth::Degraded, note));
        }
        for (volume, why) in self.machine.verification_failures().take(FAILURES_MAX) {
            volumes.insert(volume, (VolumeHealth::Failed, why));
        }
        let volumes = volumes
            .into_iter()
            .map(|(volume, (health, note))| VolumeReport {
                volume,
                health,
                device: String::new(),
                note: crate::report::note(note),
            });
        (volumes.collect(), self.resilvers.reports())
    }
}
