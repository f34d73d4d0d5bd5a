//! Simulates the side of storaged's control thread that runs offline resilvers of detached volumes (ADR 0006).
//!
//! An offline resilver acknowledges no writes, so it does not change what a block may hold. But once it has reconciled
//! the marked regions, all in-sync stores must be equal.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::critical_moment_of;
use crate::sim::metad::{MetadRequest, Purpose, VOLUME, replicas_of};
use crate::sim::task::{CriticalMoment, FaultEnd, Party, Task};
use control_state::desired_state::offline_resilvers_of_server;
use control_state::{AttachGrant, Command, RefusalCode, Reply};
use reactor::sim::Prng;
use shardmap::generations::{SnapshotReport, SnapshotStep};
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, Moment, ReplicaId, ServerId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::offline_resilver::{AttachmentEnd, ResilverScheduler, Step};
use storaged_shell::{OfflineResilverEvent, ReactorRequest, offline_resilver};
use volume::{MetadAnswer, TraceEvent};

/// A salt that gives the loss of events a random stream of its own.
const EVENT_LOSS_SALT: u64 = 0x6e65_7773_0000_0000;
/// The longest delay between a transition and the host's attach that it triggers.
const SOON_NS: u64 = 20_000_000;
/// The longest time for which a storaged does not learn that a host has taken its volume.
const PARTITION_NS: u64 = 5_000_000_000;

/// The offline resilver state of one server's process.
#[derive(Debug, Default)]
pub(crate) struct OfflineResilverState {
    scheduler: ResilverScheduler,
    /// The level that metad has reported last.
    pub(crate) level: Level,
    /// The latest grant from metad, until it is passed to the reactor.
    grant: Option<Box<AttachGrant>>,
    /// The volumes that the reactor has attached, with their epochs.
    attached: BTreeMap<VolumeId, Epoch>,
    /// The epoch of the latest attachment of the main volume, if it performs a rollback.
    rollback_epoch: Option<Epoch>,
    /// The next scheduled deadline of `scheduler`.
    due_ns: Option<u64>,
}

impl OfflineResilverState {
    /// Lists the volumes that are assigned to the server for an offline resilver.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.scheduler.notes().map(|(volume, _)| volume)
    }
}

/// What the simulator tracks about offline resilvers across all servers.
#[derive(Debug, Default)]
pub(crate) struct OfflineResilverModel {
    /// The epoch of the last offline resilver that made all in-sync stores equal.
    equal_at_epoch: Option<Epoch>,
    /// In this run, control threads lose some events of offline resilvers.
    loses_events: bool,
    /// For each host's era that was still running, the time at which a storaged had opened every in-sync store.
    pub(crate) superseded: BTreeMap<u32, u64>,
}

impl OfflineResilverModel {
    pub(crate) fn draw(seed: u64) -> Self {
        Self {
            loses_events: Prng::new(seed ^ EVENT_LOSS_SALT).chance(1, 4),
            ..Self::default()
        }
    }
}

impl Sim {
    fn moment(&self) -> Moment {
        Moment(self.world.now_ns())
    }

    /// Delivers the server's current offline resilver assignments from metad.
    pub(crate) fn send_resilver_assignments(&mut self, index: usize, id: ServerId) {
        let mut desired = offline_resilvers_of_server(&self.metad.state, id);
        self.issuer(self.servers[index].uuid)
            .sign_offline_resilvers(&mut desired);
        let now = self.moment();
        let scheduler = &mut self.servers[index].offline_resilver.scheduler;
        let steps = scheduler.on_desired(now, desired);
        self.pass_desired_state(index);
        self.run_resilver_steps(index, steps);
    }

    /// Sends the latest tickets and generations of the attached volumes to the reactor.
    fn pass_desired_state(&mut self, index: usize) {
        let tickets = self.servers[index].offline_resilver.scheduler.tickets();
        let tickets = tickets.map(|(volume, ticket)| ReactorRequest::Ticket(volume, ticket.into()));
        let generations = self.servers[index].offline_resilver.scheduler.generations();
        let requests =
            generations.map(|(volume, all)| ReactorRequest::Generations(volume, all.clone()));
        for request in tickets.chain(requests).collect::<Vec<_>>() {
            self.send_to_reactors(index, request);
        }
    }

    /// Handles the scheduler's deadline.
    pub(crate) fn on_resilver_due(&mut self, index: usize) {
        let now = self.moment();
        let state = &mut self.servers[index].offline_resilver;
        if state.due_ns.is_some_and(|due| due > now.0) {
            return; // a later task is scheduled
        }
        state.due_ns = None;
        let steps = state.scheduler.on_time(now);
        self.run_resilver_steps(index, steps);
    }

    fn run_resilver_steps(&mut self, index: usize, steps: Vec<Step>) {
        for step in steps {
            self.run_resilver_step(index, step);
        }
        self.schedule_resilver_deadline(index);
    }

    fn run_resilver_step(&mut self, index: usize, step: Step) {
        let party = Party::Server(index);
        match step {
            Step::Request(volume) => {
                let server = self.servers[index]
                    .id
                    .expect("a server with assignments is registered");
                let command = Command::BeginOfflineResilver {
                    volume,
                    server,
                    without: BTreeSet::new(),
                };
                self.send_to_metad(party, Purpose::OfflineResilver, command);
            }
            Step::Attach(_) => self.attach_for_resilver(index),
            Step::Poll(volume) => self.poll_resilver(index, volume),
            Step::Detach(volume) => self.send_to_reactors(index, ReactorRequest::Detach(volume)),
            Step::Abandon(volume) => self.send_to_reactors(index, ReactorRequest::Abandon(volume)),
            Step::ReportDetached(volume, epoch) => {
                self.servers[index]
                    .offline_resilver
                    .attached
                    .remove(&volume); // the end event may have been lost
                let command = Command::Detach { volume, epoch };
                self.send_to_metad(party, Purpose::Detach(epoch), command);
            }
        }
    }

    fn schedule_resilver_deadline(&mut self, index: usize) {
        let now_ns = self.world.now_ns();
        let server = &mut self.servers[index];
        let Some(at) = server.offline_resilver.scheduler.next_deadline() else {
            return;
        };
        let due_ns = at.0.max(now_ns + 1);
        if server
            .offline_resilver
            .due_ns
            .is_none_or(|due| due > due_ns)
        {
            server.offline_resilver.due_ns = Some(due_ns);
            let boot_id = server.boot_id;
            self.schedule(
                due_ns - now_ns,
                Task::ResilverDue(Party::Server(index), boot_id),
            );
        }
    }

    fn attach_for_resilver(&mut self, index: usize) {
        let state = &mut self.servers[index].offline_resilver;
        let grant = state.grant.take().expect("it was just granted");
        let (volume, epoch, rollback) = (grant.volume, grant.epoch, grant.rollback);
        state.attached.insert(volume, epoch);
        if volume == VOLUME {
            state.rollback_epoch = rollback.map(|_| epoch);
        }
        let limit = self.plan.options.resilver_bytes_per_s_max;
        let options = offline_resilver::options(limit, &grant);
        let grant = volume::AttachGrant::new(*grant, options);
        let request = ReactorRequest::Attach(Box::new(grant), rollback, state.level);
        self.send_to_reactors(index, request);
        self.pass_desired_state(index);
        if volume == VOLUME {
            self.on_moment(CriticalMoment::Attach);
        }
    }

    /// Polls the status of a volume, as the control thread does.
    fn poll_resilver(&mut self, index: usize, volume: VolumeId) {
        let Some(app) = self.servers[index].apps().next() else {
            return;
        };
        let status = app.borrow().offline_volumes().status(volume);
        let now = self.moment();
        let scheduler = &mut self.servers[index].offline_resilver.scheduler;
        let steps = scheduler.on_status(now, volume, status.as_ref());
        self.run_resilver_steps(index, steps);
    }

    /// Handles metad's reply to a storaged about an offline resilver.
    pub(crate) fn on_resilver_reply(&mut self, index: usize, sent: &MetadRequest, reply: Reply) {
        let now = self.moment();
        let state = &mut self.servers[index].offline_resilver;
        let steps = match (&sent.command, reply) {
            (Command::BeginOfflineResilver { volume, .. }, Reply::Granted(grant)) => {
                let (epoch, rollback) = (grant.epoch, grant.rollback);
                state.grant = Some(grant);
                let steps = state.scheduler.on_granted(now, *volume, (epoch, rollback));
                self.rare.note(Rare::OfflineBegan);
                if *volume == VOLUME {
                    self.record_offline_resilver();
                }
                self.log(format_args!(
                    "server {index}: offline resilver under {epoch:?}"
                ));
                steps
            }
            (Command::BeginOfflineResilver { volume, .. }, Reply::Refused(refusal)) => {
                let reason = refusal.to_string();
                let steps = state.scheduler.on_refused(now, *volume, &reason);
                self.log(format_args!("server {index}: {reason}"));
                steps
            }
            (Command::Detach { volume, .. }, _) => state.scheduler.on_detach_recorded(now, *volume),
            (
                Command::SetIsr {
                    volume,
                    epoch,
                    new_isr,
                    ..
                }
                | Command::VerifyMembership {
                    volume,
                    epoch,
                    isr: new_isr,
                    ..
                },
                reply,
            ) => {
                let Purpose::Isr(request) = sent.purpose else {
                    unreachable!("the request changes an in-sync set")
                };
                if let Some(verdict) = self.verdict(reply, new_isr.clone()) {
                    self.answer_storaged(index, *volume, *epoch, request, verdict);
                }
                Vec::new()
            }
            (
                Command::CompleteSnapshot {
                    volume, generation, ..
                },
                Reply::Done,
            ) => state.scheduler.on_recorded(*volume, *generation),
            // The step was recorded, or this server no longer holds the volume.
            (_, Reply::Done | Reply::Fenced { .. })
                if matches!(sent.purpose, Purpose::Snapshot | Purpose::RolledBack) =>
            {
                Vec::new()
            }
            // The volume or the snapshot was deleted in the meantime.
            (_, Reply::Refused(refusal))
                if sent.purpose == Purpose::Snapshot && refusal.code == RefusalCode::NotFound =>
            {
                Vec::new()
            }
            (_, reply) => {
                let reason = sent.purpose;
                self.fail(format!("server {index}: {reason:?} answered by {reply:?}"));
                Vec::new()
            }
        };
        self.run_resilver_steps(index, steps);
    }

    pub(crate) fn answer_storaged(
        &mut self,
        index: usize,
        volume: VolumeId,
        epoch: Epoch,
        request: u64,
        verdict: volume::MetadVerdict,
    ) {
        let answer = MetadAnswer {
            volume,
            epoch,
            request,
            verdict,
        };
        self.send_to_reactors(index, ReactorRequest::Metad(answer));
    }

    pub(crate) fn on_resilver_event(&mut self, index: usize, event: OfflineResilverEvent) {
        // Drop some events, as storaged does when its control thread falls behind.
        if !self.faults_ended
            && self.offline_resilvers.loses_events
            && self.control_prng.chance(1, 8)
        {
            self.log(format_args!(
                "server {index}: the control thread loses {event:?}"
            ));
            if let OfflineResilverEvent::Snapshot(SnapshotReport {
                volume: VOLUME,
                generation,
                step: SnapshotStep::Complete { .. },
                ..
            }) = event
            {
                self.rollback_may_write(generation);
            }
            return self.rare.note(Rare::OfflineEventLost);
        }
        self.log_resilver_of_server(index, &event);
        match event {
            OfflineResilverEvent::Changed { volume, what } => {
                if let Some(what) = what {
                    self.log(format_args!("server {index}: offline resilver: {what:?}"));
                    // The checks of other volumes do not depend on their transitions.
                    if volume == VOLUME {
                        self.on_resilver_transition(index, what);
                    }
                }
                self.poll_resilver(index, volume);
            }
            OfflineResilverEvent::AskMetad(request) => {
                if request.found.is_some() {
                    self.rare.note(Rare::OfflineVerified);
                }
                self.request_membership(Party::Server(index), request);
            }
            OfflineResilverEvent::Snapshot(event) => {
                self.report_snapshot(Party::Server(index), event)
            }
            OfflineResilverEvent::Progress { .. } => {}
            OfflineResilverEvent::RollbackProgress { volume, progress } => {
                let now = self.moment();
                let scheduler = &mut self.servers[index].offline_resilver.scheduler;
                scheduler.on_rollback_progress(now, volume, progress);
            }
            OfflineResilverEvent::RolledBack {
                epoch,
                rollback,
                lost,
                ..
            } => self.report_rolled_back(index, epoch, rollback, &lost),
            OfflineResilverEvent::Resilvered { .. } => self.rare.note(Rare::OfflineResilvered),
            OfflineResilverEvent::Ended { volume, how } => {
                self.on_resilver_ended(index, volume, &how)
            }
        }
    }

    fn on_resilver_transition(&mut self, index: usize, what: TraceEvent) {
        if let TraceEvent::Establish { .. } = what {
            // The previous holder is superseded from now on.
            let (era, now) = (self.oracle.era(), self.oracle.tick());
            self.offline_resilvers.superseded.entry(era).or_insert(now);
            let rollback_epoch = self.servers[index].offline_resilver.rollback_epoch;
            if rollback_epoch == Some(self.main_volume().epoch) {
                self.check_unfinished_stamps(true);
            }
        }
        if let TraceEvent::Reconciled = what {
            self.rare.note(Rare::OfflineReconciled);
        }
        if let TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled = what {
            self.on_resilver_reconciled(index);
        }
        if let TraceEvent::Propose { .. } = what {
            self.rare.note(Rare::OfflineRemovedBlank);
            let volume = self.main_volume();
            let is_offline = |store: &ReplicaId| !self.is_online(*store);
            let for_snapshot = volume.has_unfinished_snapshot() && volume.rollback.is_none();
            if for_snapshot && volume.isr.iter().any(is_offline) {
                self.rare.note(Rare::OfflineDegraded);
            }
        }
        // There are no host writes, so the clearing of write-intent bits is not a critical moment.
        if let Some(moment) =
            critical_moment_of(what).filter(|moment| *moment != CriticalMoment::Clean)
        {
            self.on_moment(moment);
            if self.operator.idle && self.fault_prng.chance(1, 10) {
                self.interrupt_resilver(index);
            }
        }
    }

    /// Requests the volume on a host now. The storaged may not learn of this until the stores fence it.
    fn interrupt_resilver(&mut self, index: usize) {
        let soon = self.fault_prng.within(0, SOON_NS);
        self.schedule(soon, Task::EndFault(FaultEnd::Detached));
        let partition_ns = self.fault_prng.within(0, PARTITION_NS);
        if self.fault_prng.chance(1, 2) && !self.faults_ended {
            self.metad.unreachable_from.insert(Party::Server(index));
            let party = Party::Server(index);
            self.schedule(
                partition_ns,
                Task::EndFault(FaultEnd::MetadPartition(party)),
            );
        }
    }

    fn on_resilver_reconciled(&mut self, index: usize) {
        let attached = &self.servers[index].offline_resilver.attached;
        self.offline_resilvers.equal_at_epoch = attached.get(&VOLUME).copied();
        if !self.is_rolling_back() {
            self.check_members_equal("compared");
        }
    }

    /// Notes that the members may differ until a storaged has reconciled them again.
    pub(crate) fn members_may_differ(&mut self) {
        self.offline_resilvers.equal_at_epoch = None;
    }

    fn on_resilver_ended(&mut self, index: usize, volume: VolumeId, how: &AttachmentEnd) {
        self.log(format_args!(
            "server {index}: offline resilver ended: {how:?}"
        ));
        match how {
            AttachmentEnd::Detached => {
                self.rare.note(Rare::OfflineDetached);
                // Another storaged may be rolling the volume back by now, if this one had a clone or was too slow.
                let attached = self.servers[index]
                    .offline_resilver
                    .attached
                    .get(&VOLUME)
                    .copied();
                let is_newest = volume == VOLUME && attached == Some(self.main_volume().epoch);
                if is_newest || !self.is_rolling_back() {
                    self.check_members_equal("after the offline resilver");
                }
            }
            AttachmentEnd::Fenced => self.on_resilver_fenced(index, volume),
            AttachmentEnd::Failed(error) => {
                self.rare.note(Rare::OfflineFailed);
                self.apply_rollback_remedy(error);
            }
        }
        let now = self.moment();
        let state = &mut self.servers[index].offline_resilver;
        state.attached.remove(&volume);
        let steps = state.scheduler.on_ended(now, volume, how);
        self.run_resilver_steps(index, steps);
    }

    fn on_resilver_fenced(&mut self, index: usize, volume: VolumeId) {
        self.rare.note(Rare::OfflineFenced);
        let epoch = self.servers[index].offline_resilver.attached.get(&volume);
        let recorded = self.metad.state.volumes.get(&volume);
        if epoch.is_some() && recorded.and_then(|it| it.offline_resilver?.epoch).as_ref() == epoch {
            self.fail(format!(
                "server {index}: fenced although it still holds {volume}"
            ));
        }
    }

    /// Checks that all in-sync stores are equal and hold permitted values, provided that the volume has had no other
    /// holder since a storaged reconciled it. Stores that are offline or have lost their data are skipped.
    pub(crate) fn check_members_equal(&mut self, when: &str) {
        let volume = self.main_volume().clone();
        if self.offline_resilvers.equal_at_epoch != Some(volume.epoch) || self.finding.is_some() {
            return;
        }
        for block in self.oracle.touched() {
            let mut first: Option<(ReplicaId, u64)> = None;
            for (store, nsid) in replicas_of(&volume, block) {
                let is_complete = self.slice_is_incomplete(store, nsid) == Some(false);
                let failed = self.has_failed(store, nsid, block, Generation(0));
                let is_reverted = self.is_revert_undetected(&volume, store);
                if !volume.isr.contains(&store) || !is_complete || failed || is_reverted {
                    continue;
                }
                let value = match self.peek(store, nsid, block, Generation(0)) {
                    Ok(Some(value)) => value,
                    Ok(None) => continue,
                    Err(reason) => return self.fail(format!("detached volume, {when}: {reason}")),
                };
                let (other, same) = *first.get_or_insert((store, value));
                if value != same {
                    return self.fail(format!(
                        "detached volume, {when}: block {block} is {same} on {other}, {value} on {store}"
                    ));
                }
                if let Err(lost) = self.oracle.may_survive(block, value) {
                    return self.fail(format!("detached volume, {when}: on {store} {lost}"));
                }
            }
        }
    }

    /// Returns whether the volume is fully replicated and detached.
    pub(crate) fn is_replicated_and_detached(&self) -> bool {
        let volume = self.main_volume();
        let idle = volume.desired.is_none() && volume.attachment.is_none();
        let is_complete =
            volume.out_of_sync().next().is_none() && volume.pending_snapshot().is_none();
        idle && is_complete && volume.offline_resilver.is_none() && self.no_slice_is_incomplete()
    }

    /// Returns the server whose storaged has attached the main volume.
    pub(crate) fn resilvering_server(&self) -> Option<usize> {
        self.servers
            .iter()
            .position(|s| s.is_up() && s.offline_resilver.attached.contains_key(&VOLUME))
    }
}
