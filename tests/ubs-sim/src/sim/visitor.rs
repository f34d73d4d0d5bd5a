//! Simulates the *visitor*, a separate machine that occasionally attaches a clone with the real client. It reads the
//! clone, overwrites part of it, and detaches cleanly or dies on the way. Its requests are checked against the clone's
//! oracle.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::{Client, nqn, volumes_config};
use crate::sim::in_flight::{InFlight, Issuer, Kind, Target};
use crate::sim::inbox::InboxEvent;
use crate::sim::lost_data::DeviceOrigin;
use crate::sim::security::Machine;
use crate::sim::task::Task;
use crate::sim::workload::runs_of;
use control_api::{Report, ReportContents, Reporter};
use control_leader::{Connection, Program};
use control_state::desired_state::attachments_of_host;
use control_state::{Command, HostId, NewHost, Reply, Role};
use host::Notice;
use reactor::sim::{NodeId, Prng, SimWorld};
use shardmap::grant::MembershipRequest;
use shardmap::level::Level;
use shardmap::units::{Epoch, VolumeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use uuid::Uuid;
use volume::{AttachGrant, FailReason, HostBuffer, HostFault, MetadAnswer, VolumeEvent};

const VISIT_SALT: u64 = 0x7669_7369_7400_0000;
const VISITOR: Uuid = Uuid::from_u128(0xc1_ffff);
/// The timeout of a visit. `DEATH_NS` is the range of the time until a visitor that is to die does so.
const VISIT_NS: u64 = 60_000_000_000;
const DEATH_NS: (u64, u64) = (1_000_000, 2_000_000_000);
/// The interval at which the end of a visit is reported again while metad is offline.
const RETRY_NS: u64 = 500_000_000;
/// The interval at which a visit that outlasts the faults learns of new replicas.
const SLICES_NS: u64 = 5_000_000_000;
/// The number of requests in one visit, after the initial reads. `DEPTH` limits those that are outstanding.
const REQUESTS: (u64, u64) = (4, 60);
const DEPTH: usize = 4;
const BLOCKS_MAX: u64 = 8;

/// The visitor's machine, and the current visit.
pub(crate) struct Visits {
    prng: Prng,
    pub(crate) node: NodeId,
    host: Option<HostId>,
    begun: u32,
    /// The number of visits that ended with a clean detach.
    pub(crate) clean_detaches: u32,
    visit: Option<Visit>,
}

/// One attachment of a clone, which lasts until metad has recorded its end.
struct Visit {
    clone: VolumeId,
    epoch: Epoch,
    origin: DeviceOrigin,
    app: Rc<RefCell<Client>>,
    /// The era of the clone's oracle, once the clone is served.
    era: Option<u32>,
    to_read: Vec<(u64, u64)>,
    /// The blocks that a script writes after those reads.
    to_write: Vec<u64>,
    changes_left: u64,
    ops: BTreeMap<u64, InFlight>,
    /// The commands to send to metad, once the visitor's process has ended.
    final_commands: Option<Vec<Command>>,
}

impl Visits {
    pub(crate) fn new(seed: u64, world: &mut SimWorld) -> Self {
        Self {
            prng: Prng::new(seed ^ VISIT_SALT),
            node: world.add_node(),
            host: None,
            begun: 0,
            clean_detaches: 0,
            visit: None,
        }
    }

    /// Returns the clone that is attached, if any.
    pub(crate) fn attached(&self) -> Option<VolumeId> {
        self.visit.as_ref().map(|visit| visit.clone)
    }

    /// Makes the visit that has just begun write these blocks.
    pub(crate) fn write_blocks(&mut self, blocks: &[u64]) {
        self.visit
            .as_mut()
            .expect("a visit is in progress")
            .to_write = blocks.to_vec();
    }

    fn current(&mut self, number: u32) -> Option<&mut Visit> {
        self.visit.as_mut().filter(|_| self.begun == number)
    }
}

impl Sim {
    pub(crate) fn visits(&mut self) -> &mut Visits {
        self.clones.visits.as_mut().expect("there are clones")
    }

    /// Registers the visitor as a host. This precedes all volumes, so that every storaged admits it in time.
    pub(crate) fn register_visitor(&mut self) {
        let reply = self.metad.init(Command::RegisterHost(NewHost {
            uuid: VISITOR,
            name: "visitor".into(),
            host_nqn: nqn(VISITOR),
        }));
        let Reply::Host(host) = reply else {
            return self.fail(format!("the visitor is not registered: {reply:?}"));
        };
        self.visits().host = Some(host);
    }

    /// Reports that the visitor uses no volume. A restored metad verifies a detached volume only after every host has
    /// done so.
    pub(crate) fn report_for_visitor(&mut self) {
        if let Some(host) = self.clones.visits.as_ref().and_then(|visits| visits.host) {
            self.report_idle_host(host, VISITOR);
        }
    }

    /// Sends the report of a host that runs no clientd and uses no volume.
    pub(crate) fn report_idle_host(&mut self, host: HostId, uuid: Uuid) {
        let report = Report {
            from: Reporter::Host(host),
            history: control_api::SeenHistory::default(),
            run: uuid,
            client: None,
            boot_id: Uuid::nil(),
            unix_ms: 0,
            version: 1,
            contents: Some(ReportContents::default()),
        };
        let program = &Rc::new(Program::new("clientd/sim".into(), Level::NEWEST.0));
        let connection = Connection { id: 1, program };
        let answer = self.with_leader(|leader, state, time| {
            leader.on_report(state, time.now, connection, report)
        });
        if let Err(refusal) = answer {
            self.fail(format!("the report of {host} is refused: {refusal}"));
        }
    }

    /// Updates the visitor's certificates and policy, and the ticket of its clone.
    pub(crate) fn secure_visitor(&mut self) {
        let Some(&Visits {
            node,
            host: Some(host),
            ..
        }) = self.clones.visits.as_ref()
        else {
            return;
        };
        let machine = Machine {
            role: Role::Client,
            uuid: VISITOR,
            name: "visitor".into(),
        };
        let Some(policy) = self.secure_tool(&machine, node) else {
            return;
        };
        if self.world.is_running(node) {
            let mut desired = attachments_of_host(&self.metad.state, host);
            self.issuer(VISITOR).sign_attachments(&mut desired);
            self.as_visitor(|io, client| {
                for it in desired.into_iter().filter(|it| !it.ticket.is_empty()) {
                    client.volumes_mut().set_ticket(io, it.volume, it.ticket);
                }
                client.volumes_mut().set_path_policy(io, policy);
            });
        }
    }

    /// Attaches a clone to write to it. The visitor may be scheduled to die during the visit.
    pub(crate) fn visit_a_clone(&mut self, clone: VolumeId) {
        if !self.metad.state.volumes[&clone].verified {
            return; // the visitor leaves the verification to a storaged
        }
        let prng = &mut self.visits().prng;
        let changes = prng.within(REQUESTS.0, REQUESTS.1);
        let dies_ns = prng.within(DEATH_NS.0, DEATH_NS.1);
        let dies = prng.chance(1, 3);
        if self.attach_clone(clone, changes) && dies {
            let number = self.visits().begun;
            self.schedule(dies_ns, Task::EndVisit(number));
        }
    }

    /// Attaches a clone to the visitor. Returns false if metad does not grant it now.
    pub(crate) fn attach_clone(&mut self, volume: VolumeId, changes_left: u64) -> bool {
        let host = self.visits().host.expect("registered at the start");
        self.execute(Command::SetDesiredAttachment { volume, host });
        let reply = self.execute(Command::Attach { volume, host });
        let Reply::Granted(mut grant) = reply else {
            self.log(format_args!("visitor: {reply:?}"));
            self.execute(Command::ClearDesiredAttachment { volume });
            return false;
        };
        self.secure_visitor();
        self.issuer(VISITOR).sign_grant(&mut grant);
        let (ahead_ns, fast_ppm) = self.draw_clock();
        let visits = self.visits();
        visits.begun += 1;
        let (node, number) = (visits.node, visits.begun);
        let config = volumes_config(&self.plan, VISITOR, u64::from(number));
        let options = self.plan.options;
        let inbox = self.inbox.clone();
        self.world.set_clock(node, ahead_ns, fast_ppm);
        let app = self.world.boot(node, |_| {
            Client::new(config, options, move |notice| {
                inbox.put(InboxEvent::Visitor(number, notice));
            })
        });
        let epoch = grant.epoch;
        let grant = AttachGrant::new(*grant, self.plan.options);
        let begun = self
            .world
            .on(node, |io| app.borrow_mut().volumes_mut().attach(io, &grant));
        if let Err(fault) = begun {
            self.fail(format!("visitor: {fault}"));
        }
        let origin = DeviceOrigin {
            since_ns: self.world.now_ns(),
            is_takeover: false,
        };
        self.visits().visit = Some(Visit {
            clone: volume,
            epoch,
            origin,
            app,
            era: None,
            to_read: Vec::new(),
            to_write: Vec::new(),
            changes_left,
            ops: BTreeMap::new(),
            final_commands: None,
        });
        self.log(format_args!("visitor: attaches {volume} under {epoch:?}"));
        self.schedule(VISIT_NS, Task::EndVisit(number));
        true
    }

    fn check_visitor_failure(&mut self, reason: FailReason) {
        if reason != FailReason::DataLost {
            return self.fail(format!(
                "visitor: {reason}, although no newer epoch was granted"
            ));
        }
        let visit = self.visits().visit.as_ref().expect("it has failed");
        let (clone, origin) = (visit.clone, visit.origin);
        self.check_cause_of_loss("visitor", clone, origin, self.visitor_status());
    }

    /// Kills the visitor, or reports the end of its visit again after an outage of metad. Once the faults have ended, a
    /// visit must end by itself.
    pub(crate) fn on_visit_time(&mut self, number: u32) {
        let is_over = self.faults_ended;
        let Some(visit) = self.visits().current(number) else {
            return;
        };
        if !is_over || visit.final_commands.is_some() {
            return self.end_visit();
        }
        self.pass_slices_to_visitor();
        self.schedule(SLICES_NS, Task::EndVisit(number));
    }

    /// Tells the visitor of new replicas, as clientd does. A write below the in-sync minimum waits for one of them.
    fn pass_slices_to_visitor(&mut self) {
        let host = self.visits().host.expect("registered at the start");
        let desired = attachments_of_host(&self.metad.state, host);
        self.as_visitor(|io, client| {
            for it in desired {
                client.volumes_mut().set_slices(io, it.volume, it.slices);
            }
        });
    }

    /// Kills the visitor if it is still running, and reports the end of the visit to metad.
    pub(crate) fn end_visit(&mut self) {
        let Some(visit) = &self.visits().visit else {
            return;
        };
        if visit.final_commands.is_some() {
            return self.send_final_commands();
        }
        let (volume, died_serving) = (visit.clone, visit.era.is_some());
        self.rare
            .add(Rare::CloneWriterDied, u64::from(died_serving));
        self.stop_visitor(vec![Command::ForceDetach { volume }]);
    }

    fn stop_visitor(&mut self, final_commands: Vec<Command>) {
        let visits = self.visits();
        let node = visits.node;
        visits
            .visit
            .as_mut()
            .expect("a visit is in progress")
            .final_commands = Some(final_commands);
        self.world.crash(node);
        self.log(format_args!("visitor: has exited"));
        self.send_final_commands();
    }

    fn send_final_commands(&mut self) {
        if !self.metad.up {
            let number = self.visits().begun;
            return self.schedule(RETRY_NS, Task::EndVisit(number));
        }
        let visit = self.visits().visit.take();
        let commands = visit.and_then(|visit| visit.final_commands);
        for command in commands.expect("the visitor has exited") {
            self.execute(command);
        }
    }

    pub(crate) fn on_visitor_notice(&mut self, number: u32, notice: Notice<VolumeEvent>) {
        let Some(visit) = self.visits().current(number) else {
            return;
        };
        if visit.final_commands.is_some() {
            return;
        }
        let (volume, epoch) = (visit.clone, visit.epoch);
        let event = match notice {
            Notice::Membership(request) => return self.on_visitor_membership(request),
            Notice::Observed(event) => event,
            // The visitor has no host state machine that would need these.
            Notice::Volume(..)
            | Notice::Snapshot(_)
            | Notice::Progress(..)
            | Notice::ResilverAborted(_)
            | Notice::Rates(_)
            | Notice::GuessesOverwritten(..)
            | Notice::Resilvered(..) => return,
        };
        match event {
            VolumeEvent::Attached { .. } => {
                let oracle = self.clones.oracle_of(volume);
                let (era, touched) = (oracle.begin_era(), oracle.touched());
                let visit = self.visits().visit.as_mut().expect("checked above");
                (visit.era, visit.to_read) = (Some(era), runs_of(&touched));
                self.run_visitor();
            }
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => {
                self.on_visitor_done(id, result, &buffer);
                self.run_visitor();
            }
            VolumeEvent::Detached { .. } => {
                self.clones.oracle_of(volume).end_era();
                self.visits().clean_detaches += 1;
                let wanted = Command::ClearDesiredAttachment { volume };
                self.stop_visitor(vec![wanted, Command::Detach { volume, epoch }]);
            }
            VolumeEvent::AttachFailed { reason, .. } => {
                self.log(format_args!("visitor: {reason}"));
                self.end_visit();
            }
            VolumeEvent::Failed { reason, .. } => {
                self.log(format_args!("visitor: {reason}"));
                self.check_visitor_failure(reason);
                self.end_visit();
            }
            VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. }
            | VolumeEvent::Transition { .. } => {}
            VolumeEvent::Snapshot(report) if self.metad.up => {
                self.execute(Command::from(report));
            }
            // The client repeats the report at the next `send_visitor_generations`.
            VolumeEvent::Snapshot(_) => {}
        }
    }

    /// Passes the clone's current generations to the visitor.
    pub(crate) fn send_visitor_generations(&mut self) {
        let visit = self.visits().visit.as_ref();
        let Some(clone) = visit
            .filter(|v| v.final_commands.is_none())
            .map(|v| v.clone)
        else {
            return;
        };
        let generations = self.metad.state.volumes[&clone].generations();
        self.as_visitor(|io, client| client.volumes_mut().set_generations(io, clone, generations));
    }

    fn on_visitor_membership(&mut self, request: MembershipRequest) {
        let (volume, epoch, isr) = (request.volume, request.epoch, request.new_isr);
        let verdict = if self.metad.up {
            let reply = self.execute(Command::SetIsr {
                volume,
                epoch,
                seq: request.seq,
                new_isr: isr.clone(),
            });
            self.verdict(reply, isr)
        } else {
            Some(volume::MetadVerdict::Unknown)
        };
        let Some(verdict) = verdict else { return };
        let answer = MetadAnswer {
            volume,
            epoch,
            request: request.request,
            verdict,
        };
        self.as_visitor(|io, client| client.volumes_mut().on_metad(io, answer));
    }

    pub(crate) fn visitor_status(&self) -> Option<volume::VolumeStatus> {
        let visit = self.clones.visits.as_ref()?.visit.as_ref()?;
        visit.app.borrow().volumes().status(visit.clone)
    }

    pub(crate) fn as_visitor<R>(
        &mut self,
        act: impl FnOnce(&mut dyn reactor::Driver, &mut Client) -> R,
    ) -> R {
        let visits = self.visits();
        let app = visits
            .visit
            .as_ref()
            .expect("a visit is in progress")
            .app
            .clone();
        let node = visits.node;
        self.world.on(node, |io| act(io, &mut app.borrow_mut()))
    }

    /// Keeps a few requests outstanding, and detaches when all are done.
    fn run_visitor(&mut self) {
        loop {
            let visits = self.visits();
            let Some(visit) = &mut visits.visit else {
                return;
            };
            let volume = visit.clone;
            if visit.ops.len() >= DEPTH {
                return;
            }
            if let Some(range) = visit.to_read.pop() {
                self.start_visitor_io(Kind::Read, range);
            } else if let Some(block) = visit.to_write.pop() {
                self.start_visitor_io(Kind::Write { fua: true }, (block, block + 1));
            } else if visit.changes_left > 0 {
                visit.changes_left -= 1;
                let (kind, range) = self.draw_change();
                self.start_visitor_io(kind, range);
            } else {
                if visit.ops.is_empty() {
                    self.as_visitor(|io, client| client.volumes_mut().detach(io, volume));
                }
                return;
            }
        }
    }

    /// Draws a request near the hosts' hot spots, where the snapshot has data.
    fn draw_change(&mut self) -> (Kind, (u64, u64)) {
        let size = self.plan.size_blocks();
        let visits = self.clones.visits.as_mut().expect("there are clones");
        let prng = &mut visits.prng;
        let spot = self.plan.hot[index(prng, self.plan.hot.len())];
        let start = (spot + prng.below(self.plan.spread_blocks)).min(size - 1);
        let end = (start + prng.within(1, BLOCKS_MAX)).min(size);
        let kind = match prng.below(12) {
            0 => return (Kind::Flush, (0, 0)),
            1 => Kind::Read,
            2 => Kind::Discard,
            3 => Kind::Zero { fua: false },
            4 => Kind::Write { fua: true },
            _ => Kind::Write { fua: false },
        };
        (kind, (start, end))
    }

    fn visit(&mut self) -> (&mut Visit, Target) {
        let visit = self
            .visits()
            .visit
            .as_mut()
            .expect("a visit is in progress");
        let (volume, issuer) = (visit.clone, Issuer::Visitor);
        (visit, Target { volume, issuer })
    }

    fn start_visitor_io(&mut self, kind: Kind, range: (u64, u64)) {
        let (visit, target) = self.visit();
        let era = visit.era.expect("the clone is attached");
        let (id, op) = self.new_request(target.volume, era, kind, range);
        if self.submit(target, id, &op) != Some(Ok(())) {
            return;
        }
        self.visit().0.ops.insert(id, op);
        if let Some((_, value)) = self.begin_request(target.volume, id, &op) {
            let data = (value != 0).then_some(value);
            let log = self.clones.write_log_of(target.volume);
            log.issued(id, data, range, op.issued);
            self.rare.note(Rare::CloneWritten);
        }
    }

    fn on_visitor_done(&mut self, id: u64, result: Result<(), HostFault>, buffer: &HostBuffer) {
        let (visit, target) = self.visit();
        match visit.ops.remove(&id) {
            Some(op) => _ = self.complete_request(target, (id, &op), result, buffer),
            None => self.fail(format!("visitor: #{id} completed twice")),
        }
    }
}
