//! Simulates a host, a machine that attaches volumes: runs the real replication client on a simulated machine, and
//! handles the events that it emits.

use crate::plan::Plan;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::admission::Admission;
use crate::sim::device::{Device, SimFrontEnd};
use crate::sim::guest::{GUEST_DISK, GuestDevice};
use crate::sim::host_reactors::REACTORS_MAX;
use crate::sim::in_flight::InFlight;
use crate::sim::inbox::InboxEvent;
use crate::sim::lost_data::DeviceOrigin;
use crate::sim::metad::{MetadRequest, Purpose, VOLUME};
use crate::sim::open_device::OpenDevice;
use crate::sim::reports::Reporting;
use crate::sim::task::{CriticalMoment, Party, Task};
use control_state::{
    CLIENTD_NQN_PREFIX, Command, DesiredAttachment, HostId, NewHost, RefusalCode, Reply,
};
use host::{
    AttachedVolumes, Cost, Gate, Notice, RateLimits, Request, TakeoverState,
    VolumeEvent as Happened,
};
use nvmf::initiator;
use reactor::sim::NodeId;
use reactor::{App, Completion, Driver};
use shardmap::generations::SnapshotReport;
use shardmap::grant::MembershipRequest;
use shardmap::map::FREE_SLOT;
use shardmap::units::{Epoch, ReplicaId, VolumeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::rc::Rc;
use uuid::Uuid;
use volume::TrustedReplicas;
use volume::{
    AttachFault, FailReason, MetadAnswer, MetadVerdict, TraceEvent, VolumeEvent, VolumeOptions,
    Volumes, VolumesConfig,
};

pub(crate) const OWNER_VOLUMES: u8 = 1;
const OWNER_INITIATOR: u8 = 2;

/// One reactor of clientd, without ublk. The workload submits the requests and receives the events.
pub(crate) struct Client {
    attached: AttachedVolumes<SimFrontEnd>,
    /// Present on the hosts of a run with rate limits.
    pub(crate) admission: Option<Admission>,
    /// Present while the gate refuses a request of the guest.
    pub(crate) wake_guest: Option<Box<dyn FnOnce()>>,
    notify: Box<dyn FnMut(Notice<VolumeEvent>)>,
}

impl Client {
    pub(crate) fn new(
        config: VolumesConfig,
        options: VolumeOptions,
        notify: impl FnMut(Notice<VolumeEvent>) + 'static,
    ) -> Self {
        Self {
            attached: AttachedVolumes::new(config, options, SimFrontEnd::default()),
            admission: None,
            wake_guest: None,
            notify: Box::new(notify),
        }
    }

    pub(crate) fn volumes(&self) -> &Volumes {
        self.attached.volumes()
    }

    pub(crate) fn volumes_mut(&mut self) -> &mut Volumes {
        self.attached.volumes_mut()
    }

    pub(crate) fn gate_mut(&mut self) -> &mut Gate {
        self.attached.gate_mut()
    }

    /// Asks the gate to admit a request to the main volume.
    pub(crate) fn offer(&mut self, io: &mut dyn Driver, id: u64, cost: Cost) {
        let admission = self.admission.as_mut().expect("this seed has limits");
        admission.offer(io, self.attached.gate_mut(), id, cost);
    }

    fn expect_limits(&mut self, volume: VolumeId, limits: RateLimits) {
        if let Some(admission) = &mut self.admission {
            admission.set_limits(volume, limits);
        }
    }

    /// Carries out a request of the host's state machine. `takeover` applies to the attach of a volume that still has a
    /// device.
    fn request(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        request: Request,
        takeover: Option<TrustedReplicas>,
    ) {
        if let Request::Limits(limits) = &request {
            self.expect_limits(volume, *limits);
        } else if matches!(request, Request::Attach(_) | Request::TakeOver(_)) {
            self.expect_limits(volume, RateLimits::default());
        }
        self.attached.front_end_mut().takeover = takeover;
        self.attached.request(io, volume, request);
        self.forward_notices();
    }

    fn forward_notices(&mut self) {
        for notice in self.attached.take_notices() {
            if let Notice::Volume(volume, Happened::Failed(_) | Happened::Detached) = &notice {
                self.expect_limits(*volume, RateLimits::default());
            }
            (self.notify)(notice);
        }
    }
}

impl App for Client {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.attached.on_completion(io, completion);
        self.forward_notices();
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        if let Some(admission) = &mut self.admission {
            admission.retry(io, self.attached.gate_mut());
        }
        self.attached.on_iteration_end(io);
        self.forward_notices();
        let gate = self.attached.gate();
        if let Some(wake) = self.wake_guest.take_if(|_| !gate.is_paused(GUEST_DISK)) {
            wake();
        }
    }

    fn is_finished(&self) -> bool {
        false
    }
}

#[derive(Default)]
pub(crate) struct Host {
    /// The node of each possible reactor.
    pub(crate) nodes: [NodeId; REACTORS_MAX],
    /// The seed from which each start of clientd draws its number of reactors.
    pub(crate) reactor_seed: u64,
    pub(crate) uuid: Uuid,
    pub(crate) boot_id: u32,
    /// How much faster than the world's clock the running process's clock is.
    pub(crate) fast_ppm: u32,
    /// The time and the length of each jump of that clock.
    pub(crate) clock_jumps_ns: Vec<(u64, u64)>,
    /// The reactors of the running clientd. There are none while it is down.
    pub(crate) reactors: Vec<Rc<RefCell<Client>>>,
    pub(crate) id: Option<HostId>,
    pub(crate) seen_index: u64,
    pub(crate) update_due: bool,
    /// The state machine that decides about the volumes, as in clientd.
    pub(crate) control: host::Host,
    pub(crate) reporting: Reporting,
    /// The next scheduled deadline of `control`.
    pub(crate) due_ns: Option<u64>,
    pub(crate) origins: BTreeMap<VolumeId, DeviceOrigin>,
    pub(crate) detaching_since_ns: Option<u64>,
    /// The volumes that the state machine has asked to detach since they last began to serve.
    pub(crate) detaching: BTreeSet<VolumeId>,
    /// The kernel's block device for the volume.
    pub(crate) device: Option<Device>,
    pub(crate) open_device: OpenDevice,
    pub(crate) guest_device: Rc<RefCell<GuestDevice>>,
    /// The record that clientd keeps for its successor: which stores can be trusted, as of which attachment. `None`
    /// means that the device must not be taken over.
    pub(crate) takeover_state: Option<TakeoverState>,
    /// The in-sync set as the client last knew it.
    pub(crate) isr: BTreeSet<ReplicaId>,
    /// The oracle's era in which the host serves the volume, if it does.
    pub(crate) serving: Option<u32>,
    pub(crate) failed: bool,
    /// The tasks that wait until the suspended process resumes.
    pub(crate) deferred: Vec<Task>,
    pub(crate) ops: BTreeMap<u64, InFlight>,
    /// Some regions are waiting for reconciliation.
    pub(crate) reconciling: bool,
    /// The desired attachment of the main volume, as last received from metad.
    pub(crate) desired: Option<DesiredAttachment>,
    /// The number of snapshots that remain to be copied to a returning store.
    catching_up: u32,
    /// The store that is being resilvered. `dropped` has the stores whose resilver was aborted in this attachment.
    resilvering: Option<ReplicaId>,
    dropped: BTreeSet<ReplicaId>,
    /// What remains of the current burst; see `workload.rs`.
    pub(crate) burst_left: u32,
    /// The ranges that the host reads before it issues any other request.
    pub(crate) to_read: Vec<(u64, u64)>,
}

/// The clearing of write-intent bits is a critical moment only if a write was issued within this time.
const RECENT_WRITE_NS: u64 = 30_000_000;

/// Returns the critical moment that a trace event represents, if any.
pub(crate) fn critical_moment_of(what: TraceEvent) -> Option<CriticalMoment> {
    match what {
        TraceEvent::Propose { .. }
        | TraceEvent::Join { .. }
        | TraceEvent::Learn { .. }
        | TraceEvent::StartRs { .. }
        | TraceEvent::Planned { .. }
        | TraceEvent::RsFlush { .. }
        | TraceEvent::HeadBegun { .. }
        | TraceEvent::SnapshotDurable { .. }
        | TraceEvent::CatchUp { .. }
        | TraceEvent::DropCatchUp { .. }
        | TraceEvent::CaughtUp { .. }
        | TraceEvent::Resent { .. }
        | TraceEvent::ViewSource { .. } => Some(CriticalMoment::Change),
        TraceEvent::Stable => Some(CriticalMoment::Clean),
        TraceEvent::Establish { regions: 1.. } => Some(CriticalMoment::Reconcile),
        TraceEvent::Establish { regions: 0 }
        | TraceEvent::Open { .. }
        | TraceEvent::ConnBreak { .. }
        | TraceEvent::Suspect { .. }
        | TraceEvent::ResendFailed { .. }
        | TraceEvent::Verify { .. }
        | TraceEvent::Slow { .. }
        | TraceEvent::NoLongerSlow { .. }
        | TraceEvent::Full { .. }
        | TraceEvent::NoLongerFull { .. }
        | TraceEvent::Differed { .. }
        | TraceEvent::LeftUndecided { .. }
        | TraceEvent::AwaitsStore { .. }
        | TraceEvent::Repaired { .. }
        | TraceEvent::Lost { .. }
        | TraceEvent::Stamp { .. }
        | TraceEvent::Sent(_)
        | TraceEvent::Answered(_)
        | TraceEvent::Reconciled
        | TraceEvent::ReadyToExit { .. }
        | TraceEvent::Synced(_)
        | TraceEvent::DropRs { .. }
        | TraceEvent::Resilvered(_) => None,
    }
}

pub(crate) fn nqn(uuid: Uuid) -> String {
    format!("{CLIENTD_NQN_PREFIX}{uuid}")
}

/// Returns the configuration of a clientd in this cluster.
pub(crate) fn volumes_config(plan: &Plan, uuid: Uuid, seed: u64) -> VolumesConfig {
    let initiator = initiator::Config {
        kato_ms: plan.kato_ms,
        command_deadline_ms: plan.deadline_ms,
        admin_deadline_ms: plan.deadline_ms,
        connect_timeout_ms: plan.deadline_ms,
        queue_depth: plan.queue_depth,
        header_digest: Some(plan.header_digest),
        data_digest: Some(plan.data_digest),
        ..initiator::Config::new(OWNER_INITIATOR, nqn(uuid), uuid.into_bytes())
    };
    VolumesConfig {
        owner: OWNER_VOLUMES,
        initiator,
        seed,
    }
}

impl Host {
    pub(crate) fn new(nodes: [NodeId; REACTORS_MAX], number: usize, seed: u64) -> Self {
        Self {
            nodes,
            reactor_seed: seed ^ (number as u64) << 56,
            uuid: Uuid::from_u128(0xc1_0000 + number as u128),
            ..Self::default()
        }
    }

    /// Returns the state machine of a new clientd, which finds the devices of its predecessor.
    fn new_control(&self, reactors: NonZeroUsize) -> host::Host {
        let guest = self.guest_device.borrow();
        let leftovers = self
            .device
            .iter()
            .map(|_| VOLUME)
            .chain(guest.is_leftover().then_some(GUEST_DISK));
        let mut control = host::Host::new(reactors, leftovers.collect());
        control.find_released(|volume| *volume == GUEST_DISK && guest.released.is_some());
        let open = self.open_device.is_open.get().then_some(VOLUME).into_iter();
        control.keep_in_use(open.chain(guest.is_open.then_some(GUEST_DISK)).collect());
        if let Some(last) = self.open_device.last_grant.clone() {
            control.set_last_grant(VOLUME, last);
        }
        if let Some(last) = guest.last_grant.clone().filter(|_| guest.is_open) {
            control.set_last_grant(GUEST_DISK, last);
        }
        control
    }

    pub(crate) fn is_up(&self) -> bool {
        !self.reactors.is_empty()
    }

    pub(crate) fn attached(&self) -> Option<Epoch> {
        self.control.attached(VOLUME)
    }

    /// Returns whether metad has ended the attachment with this epoch, as far as the host knows.
    pub(crate) fn has_ended(&self, granted: Epoch) -> bool {
        self.desired.as_ref().is_some_and(|d| d.has_ended(granted))
    }

    /// Resets the state that belongs to one attachment.
    pub(crate) fn forget_attachment(&mut self) {
        (self.serving, self.failed, self.reconciling) = (None, false, false);
        self.detaching_since_ns = None;
        self.resilvering = None;
        self.catching_up = 0;
        self.dropped.clear();
        self.to_read.clear();
    }
}

pub(crate) fn volume_of(event: &VolumeEvent) -> VolumeId {
    match event {
        VolumeEvent::HostDone { volume, .. }
        | VolumeEvent::Attached { volume }
        | VolumeEvent::AttachFailed { volume, .. }
        | VolumeEvent::Detached { volume }
        | VolumeEvent::Failed { volume, .. }
        | VolumeEvent::AskMetad(MembershipRequest { volume, .. })
        | VolumeEvent::SaveTakeoverState { volume, .. }
        | VolumeEvent::Progress { volume, .. }
        | VolumeEvent::Released { volume, .. }
        | VolumeEvent::Reachability { volume, .. }
        | VolumeEvent::WaitsForSpace { volume, .. }
        | VolumeEvent::Resilvered { volume, .. }
        | VolumeEvent::Snapshot(SnapshotReport { volume, .. })
        | VolumeEvent::Transition { volume, .. } => *volume,
    }
}

impl Sim {
    pub(crate) fn boot_host(&mut self, index: usize) {
        if self.hosts[index].is_up() || self.host_is_lost(index) {
            return;
        }
        let (ahead_ns, fast_ppm) = self.draw_clock();
        let nodes = self.hosts[index].nodes;
        self.reset_credentials(Party::Host(index), &nodes);
        let host = &mut self.hosts[index];
        host.boot_id += 1;
        (host.fast_ppm, host.clock_jumps_ns) = (fast_ppm, Vec::new());
        let reactors = host.draw_reactor_count();
        (host.update_due, host.seen_index, host.id) = (false, 0, None);
        host.control = host.new_control(reactors);
        (host.due_ns, host.reporting) = (None, Reporting::default());
        host.forget_attachment();
        host.desired = None;
        host.deferred.clear();
        let (boot_id, uuid) = (host.boot_id, host.uuid);
        for (reactor, node) in (0_u64..).zip(nodes).take(reactors.get()) {
            let seed = reactor << 48 | u64::from(boot_id) << 8 | index as u64;
            let (config, options) = (volumes_config(&self.plan, uuid, seed), self.plan.options);
            let inbox = self.inbox.clone();
            self.world.set_clock(node, ahead_ns, fast_ppm);
            let app = self.world.boot(node, |_| {
                Client::new(config, options, move |notice| {
                    inbox.put(InboxEvent::Host(index, boot_id, notice))
                })
            });
            let guest_device = Rc::clone(&self.hosts[index].guest_device);
            app.borrow_mut().attached.front_end_mut().guest_device = guest_device;
            let is_open = Rc::clone(&self.hosts[index].open_device.is_open);
            app.borrow_mut().attached.front_end_mut().is_open = is_open;
            if self.recorder.is_some() {
                app.borrow_mut().volumes_mut().record_commands();
            }
            if let Some(admission) = self.new_admission(index) {
                let mut client = app.borrow_mut();
                client.admission = Some(admission);
                client.attached.report_rates_every(self.leader.heartbeat_ms);
            }
            self.hosts[index].reactors.push(app);
        }
        self.log(format_args!("host {index}: boots, reactors: {reactors}"));
        let new = NewHost {
            uuid,
            name: format!("c{index}"),
            host_nqn: nqn(uuid),
        };
        let command = Command::RegisterHost(new);
        self.send_to_metad(Party::Host(index), Purpose::RegisterHost, command);
    }

    /// Kills clientd, whose device survives, or cuts the host's power. Other machines cannot tell the two apart.
    pub(crate) fn crash_host(&mut self, index: usize, power: bool) {
        if !self.hosts[index].is_up() {
            return;
        }
        if self.hosts[index].serving.is_some() {
            self.rare.note(Rare::ClientKilled);
        }
        self.note_attachment_over(index);
        self.record_client_gone(index);
        self.end_neighbours_on(index);
        self.interrupt_guest_on(index, power);
        let host = &mut self.hosts[index];
        let nodes = host.running_nodes().to_vec();
        host.reactors.clear();
        host.forget_attachment();
        if power {
            self.remove_device(index);
        }
        for node in nodes {
            if power {
                self.world.power_cut(node);
            } else {
                self.world.crash(node);
            }
        }
        self.drop_requests(Party::Host(index));
    }

    fn note_attachment_over(&mut self, index: usize) {
        if self.hosts[index].reconciling {
            self.rare.note(Rare::ReconcileInterrupted);
        }
        if self.hosts[index].catching_up > 0 {
            self.rare.note(Rare::CatchUpInterrupted);
        }
    }

    /// Suspends the process, like `SIGSTOP`.
    pub(crate) fn suspend_host(&mut self, index: usize) {
        for node in self.hosts[index].running_nodes() {
            self.world.suspend(*node);
        }
    }

    /// Resumes a suspended process.
    pub(crate) fn resume_host(&mut self, index: usize) {
        if !self.hosts[index].is_up() || !self.is_host_suspended(index) {
            return;
        }
        let host = &mut self.hosts[index];
        let deferred = std::mem::take(&mut host.deferred);
        let old = host.serving.is_some_and(|era| era < self.oracle.era());
        for node in host.running_nodes() {
            self.world.resume(*node);
        }
        if old {
            self.rare.note(Rare::SupersededResumed);
        }
        for task in deferred {
            // A process that resumes after a long suspension does not learn everything at once.
            let is_update = matches!(&task, Task::DesiredState(..));
            let most_ns = if is_update { 8_000_000_000 } else { 1_000_000 };
            let delay = self.control_prng.within(0, most_ns);
            self.schedule(delay, task);
        }
    }

    /// Passes a request to the reactor of a volume, if clientd is running.
    pub(crate) fn submit_to_client(
        &mut self,
        index: usize,
        volume: VolumeId,
        request: Request,
        takeover: Option<TrustedReplicas>,
    ) {
        if matches!(request, Request::Detach) {
            self.hosts[index].detaching.insert(volume);
        }
        let submitted = self.on_reactor_of(index, volume, |io, client| {
            client.request(io, volume, request, takeover);
        });
        if submitted.is_none() && self.hosts[index].is_up() {
            self.fail(format!(
                "host {index}: a request for {volume} has no reactor"
            ));
        }
    }

    pub(crate) fn on_host_reply(&mut self, index: usize, sent: MetadRequest, reply: Reply) {
        match (sent.purpose, reply) {
            (Purpose::RegisterHost, Reply::Host(id)) => {
                self.hosts[index].id = Some(id);
                self.announce_host_certificate(index);
                self.send_desired_soon(Party::Host(index));
                self.report_soon(Party::Host(index));
            }
            (Purpose::Attach | Purpose::Detach(_), reply) => {
                self.on_attachment_reply(index, &sent, reply)
            }
            (Purpose::Reclaim, reply) => self.on_reclaim_reply(index, reply),
            (Purpose::Pair(call), reply) => self.on_pair_reply(index, call, reply),
            // The step was recorded, or this host no longer holds the volume.
            (Purpose::Snapshot, Reply::Done | Reply::Fenced { .. }) => {}
            // The volume or the snapshot was deleted in the meantime.
            (Purpose::Snapshot, Reply::Refused(refusal))
                if refusal.code == RefusalCode::NotFound => {}
            // Only the holder may repeat a deletion, and the volume may have left this host meanwhile.
            (Purpose::Snapshot, Reply::Refused(refusal))
                if matches!(refusal.code, RefusalCode::Forbidden | RefusalCode::NotReady)
                    && self.is_late_deletion(index, &sent.command) => {}
            (Purpose::Isr(request), reply) => {
                let (Command::SetIsr {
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
                }) = sent.command
                else {
                    unreachable!("the request changes an in-sync set")
                };
                if let Some(verdict) = self.verdict(reply, new_isr) {
                    self.answer_isr(index, volume, epoch, request, verdict);
                }
            }
            (purpose, reply) => {
                self.fail(format!("host {index}: {purpose:?} answered by {reply:?}"))
            }
        }
    }

    /// Returns whether a command deletes a snapshot that is gone, or whose volume is unverified or has left this host.
    fn is_late_deletion(&self, index: usize, command: &Command) -> bool {
        let Command::DeleteSnapshot { volume, generation } = command else {
            return false;
        };
        self.metad.state.volumes.get(volume).is_none_or(|volume| {
            !volume.snapshots.contains_key(generation)
                || !volume.verified
                || volume.attachment.map(|held| held.host) != self.hosts[index].id
        })
    }

    pub(crate) fn verdict(
        &mut self,
        reply: Reply,
        isr: BTreeSet<ReplicaId>,
    ) -> Option<MetadVerdict> {
        match reply {
            Reply::IsrSet(seq) => Some(MetadVerdict::Committed { seq, isr }),
            Reply::Stale { seq, isr } => Some(MetadVerdict::Stale { seq, isr }),
            Reply::Fenced { .. } => Some(MetadVerdict::Fenced),
            // As in clientd, a refusal counts as an unknown outcome.
            Reply::Refused(refusal) => {
                self.log(format_args!("metad refuses: {refusal}"));
                Some(MetadVerdict::Unknown)
            }
            other @ (Reply::Done
            | Reply::Server(_)
            | Reply::Store(_)
            | Reply::Host(_)
            | Reply::Volume(_)
            | Reply::Granted(_)
            | Reply::Kept(_)
            | Reply::GuessesRecorded(_)) => {
                self.fail(format!("SetIsr answered by {other:?}"));
                None
            }
        }
    }

    pub(crate) fn answer_isr(
        &mut self,
        index: usize,
        volume: VolumeId,
        epoch: Epoch,
        request: u64,
        verdict: MetadVerdict,
    ) {
        let answer = MetadAnswer {
            volume,
            epoch,
            request,
            verdict,
        };
        self.on_reactor_of(index, volume, |io, client| {
            client.attached.on_metad(io, answer)
        });
    }

    /// Handles a notice that clientd's control thread would receive.
    pub(crate) fn on_notice(&mut self, index: usize, notice: Notice<VolumeEvent>) {
        self.log_resilver_of_host(index, &notice);
        match notice {
            Notice::Observed(event) => match volume_of(&event) {
                VOLUME => self.on_volume_event(index, event),
                GUEST_DISK => self.on_guest_event(index, event),
                other => self.on_neighbour_event(index, other, event),
            },
            Notice::Volume(volume, event) => {
                if matches!(event, Happened::Live(_)) {
                    self.note_busy_reactors(index);
                    self.hosts[index].detaching.remove(&volume);
                }
                if volume == VOLUME {
                    self.on_device_notice(index, &event);
                }
                match (&event, volume) {
                    (Happened::Live(_), VOLUME) => self.on_live(index),
                    (_, GUEST_DISK) => self.on_guest_notice(index, &event),
                    (Happened::Live(_), other) => self.on_neighbour_live(index, other),
                    _ => {}
                }
                self.step_host_volume(index, volume, event);
            }
            Notice::Membership(request) => self.request_membership(Party::Host(index), request),
            Notice::Snapshot(report) => self.report_snapshot(Party::Host(index), report),
            Notice::GuessesOverwritten(volume, change) => {
                self.report_overwrites(index, volume, *change)
            }
            Notice::Rates(rates) => self.step_host(index, host::Event::Rates(rates)),
            Notice::Progress(..) | Notice::ResilverAborted(_) | Notice::Resilvered(..) => {}
        }
    }

    fn on_volume_event(&mut self, index: usize, event: VolumeEvent) {
        self.record_event(index, &event);
        match event {
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => self.on_done(index, id, result, &buffer),
            VolumeEvent::AttachFailed {
                reason,
                stores_needed,
                ..
            } => {
                self.log(format_args!("host {index}: {reason} {stores_needed:?}"));
                self.rare.note(Rare::AttachFailed);
                self.note_attachment_over(index);
                if reason == AttachFault::DataLost {
                    self.on_takeover_failed(index);
                }
            }
            VolumeEvent::Detached { .. } => self.on_detached(index),
            VolumeEvent::Failed { reason, .. } => self.on_failed(index, reason),
            VolumeEvent::AskMetad(_) => unreachable!("this event arrives as a notice"),
            VolumeEvent::SaveTakeoverState { epoch, stores, .. } => {
                self.hosts[index].takeover_state = Some(TakeoverState { epoch, stores });
            }
            VolumeEvent::WaitsForSpace { id, .. } => self.on_wait_for_space(index, id),
            // These arrive separately as notices, or need no handling.
            VolumeEvent::Attached { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::Resilvered { .. } => {}
            VolumeEvent::Transition {
                what: TraceEvent::Sent(_) | TraceEvent::Answered(_),
                ..
            } => {} // for the recorder
            VolumeEvent::Transition { what, .. } => self.on_transition(index, what),
        }
    }

    pub(crate) fn request_membership(&mut self, party: Party, request: MembershipRequest) {
        let MembershipRequest {
            volume,
            request,
            epoch,
            seq,
            new_isr,
            found,
        } = request;
        let command = if let Some(found) = found {
            self.log(format_args!(
                "{party:?}: has found {new_isr:?} and {found:?}"
            ));
            self.note_found(&new_isr);
            Command::VerifyMembership {
                volume,
                epoch,
                seq,
                found,
                isr: new_isr,
            }
        } else {
            self.log(format_args!(
                "{party:?}: proposes {new_isr:?} after {seq:?}"
            ));
            Command::SetIsr {
                volume,
                epoch,
                seq,
                new_isr,
            }
        };
        self.send_to_metad(party, Purpose::Isr(request), command);
    }

    fn on_live(&mut self, index: usize) {
        let era = self.on_device_serving(index);
        let host = &mut self.hosts[index];
        host.serving = Some(era);
        self.log(format_args!("host {index}: attached, era {era}"));
        self.plan_reading(index);
        self.work_soon(index);
    }

    fn on_detached(&mut self, index: usize) {
        self.note_attachment_over(index);
        let host = &mut self.hosts[index];
        let clean = !host.failed && host.serving == Some(self.oracle.era());
        if host.failed && host.open_device.is_releasing {
            return;
        }
        if host.detaching_since_ns.is_none() {
            return self.fail(format!("host {index}: detached without being asked to"));
        }
        host.forget_attachment();
        self.log(format_args!("host {index}: detached, clean {clean}"));
        if clean {
            self.oracle.end_era();
            self.rare.note(Rare::Detached);
        }
        self.remove_device(index);
    }

    fn on_failed(&mut self, index: usize, reason: FailReason) {
        self.log(format_args!("host {index}: device failed: {reason}"));
        let host = &mut self.hosts[index];
        host.failed = true;
        host.takeover_state = None;
        let Some(epoch) = host.attached() else {
            return self.fail(format!("host {index}: failed without a volume"));
        };
        match reason {
            FailReason::Fenced => {
                self.rare.note(Rare::Fenced);
                let has_timed_out = self.has_detach_timed_out(index);
                self.rare.add(Rare::DetachTimedOut, has_timed_out.into());
                // With security, the servers also fence a host whose attachment has ended.
                let volume = self.main_volume();
                let is_secure = !self.metad.state.security().keys.is_empty();
                let may_be_fenced = volume.attachment.is_none() && (is_secure || has_timed_out);
                if volume.epoch == epoch && !may_be_fenced {
                    self.fail(format!(
                        "host {index}: fenced although no newer epoch was granted"
                    ));
                }
            }
            FailReason::DataLost => {
                self.rare.note(Rare::DataLost);
                self.check_data_was_lost(index, VOLUME);
            }
            FailReason::Membership => {
                self.fail(format!(
                    "host {index}: the membership changed without its request"
                ));
            }
        }
        let pause = self.control_prng.within(500_000_000, 3_000_000_000);
        let boot_id = self.hosts[index].boot_id;
        self.schedule(pause, Task::Reattach(Party::Host(index), boot_id));
    }

    fn on_transition(&mut self, index: usize, what: TraceEvent) {
        self.log(format_args!("host {index}: {what:?}"));
        self.script_on_event(what);
        if let Some(moment) = critical_moment_of(what) {
            let quiet_ns = self.world.now_ns() - self.wrote_at_ns;
            if moment != CriticalMoment::Clean || quiet_ns < RECENT_WRITE_NS {
                self.on_moment(moment);
            }
        }
        self.track_transition(index, what);
    }

    /// Updates what the simulator knows about the host's volume, and counts rare paths.
    fn track_transition(&mut self, index: usize, what: TraceEvent) {
        let stores = self.main_volume().map.stores.clone();
        let host = &mut self.hosts[index];
        let rare = &mut self.rare;
        match what {
            TraceEvent::Propose { .. } => {
                rare.note(Rare::Degraded);
                if !self.metad.up {
                    rare.note(Rare::DegradedWithoutMetad);
                }
                if host.resilvering.is_some() {
                    rare.note(Rare::SecondFailure);
                }
            }
            TraceEvent::Learn { isr, .. } | TraceEvent::Verify { isr, .. } => {
                let members = isr.iter().filter_map(|at| stores.get(at.index()).copied());
                host.isr = members.filter(|store| *store != FREE_SLOT).collect();
            }
            TraceEvent::Suspect { .. } => rare.note(Rare::Suspect),
            TraceEvent::Resent { blocks, .. } => rare.add(Rare::Resent, (blocks > 0).into()),
            TraceEvent::ResendFailed { .. } => rare.note(Rare::ResendFailed),
            TraceEvent::Slow { .. } => rare.note(Rare::FoundSlow),
            TraceEvent::NoLongerSlow { .. } => rare.note(Rare::FastAgain),
            TraceEvent::Full { .. } => rare.note(Rare::MemberFull),
            TraceEvent::NoLongerFull { .. } => rare.note(Rare::MemberHasSpace),
            TraceEvent::Join { .. } => rare.note(Rare::Joined),
            TraceEvent::Establish { regions } => {
                host.reconciling = regions > 0;
                rare.add(Rare::Reconciling, u64::from(regions > 0));
            }
            TraceEvent::Reconciled => {
                host.reconciling = false;
                rare.note(Rare::Reconciled);
            }
            TraceEvent::StartRs { store } => {
                host.resilvering = Some(store);
                if host.dropped.contains(&store) {
                    rare.note(Rare::ResilverRestarted);
                }
            }
            TraceEvent::DropRs { store } => {
                host.resilvering = None;
                host.dropped.insert(store);
                rare.note(Rare::ResilverAborted);
            }
            TraceEvent::Resilvered(_) => {
                host.resilvering = None;
                rare.note(Rare::Resilvered);
            }
            TraceEvent::Stable => rare.note(Rare::MarksCleared),
            TraceEvent::ReadyToExit { cleared } => rare.add(Rare::StopCleared, cleared.into()),
            TraceEvent::Lost { .. } => rare.note(Rare::LostCopied),
            TraceEvent::Open { .. }
            | TraceEvent::ConnBreak { .. }
            | TraceEvent::Sent(_)
            | TraceEvent::Answered(_)
            | TraceEvent::Stamp { .. }
            | TraceEvent::Planned { .. }
            | TraceEvent::RsFlush { .. }
            | TraceEvent::HeadBegun { .. }
            | TraceEvent::SnapshotDurable { .. }
            | TraceEvent::CatchUp { .. }
            | TraceEvent::DropCatchUp { .. }
            | TraceEvent::CaughtUp { .. }
            | TraceEvent::ViewSource { .. }
            | TraceEvent::Differed { .. }
            | TraceEvent::LeftUndecided { .. }
            | TraceEvent::Synced(_)
            | TraceEvent::AwaitsStore { .. }
            | TraceEvent::Repaired { .. } => self.note_catch_up(index, what),
        }
    }

    /// Tracks the copying of missed snapshots to a returning store.
    fn note_catch_up(&mut self, index: usize, what: TraceEvent) {
        let host = &mut self.hosts[index];
        if let TraceEvent::CatchUp { snapshots, .. } = what {
            if host.catching_up > 0 {
                self.rare.note(Rare::CatchUpInterrupted);
            }
            host.catching_up = snapshots;
        } else if let TraceEvent::CaughtUp { .. } = what {
            host.catching_up = host.catching_up.saturating_sub(1);
            self.rare.note(Rare::SnapshotCaughtUp);
        }
    }
}
