//! Simulates the side of storaged's control thread that runs offline resilvers of detached volumes (ADR 0006).
//!
//! An offline resilver acknowledges no writes, so it does not change what a block may hold. But once it has reconciled
//! the marked regions, all in-sync stores must be equal.

use crate::faults::{Ease, Prey};
use crate::host::prey_of;
use crate::metad::{Ask, VOLUME, Why, replicas_of};
use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use control_state::desire::maintenance_of_server;
use control_state::{AttachGrant, Command, RefusalCode, Reply};
use reactor::sim::Prng;
use shardmap::generations::{SnapshotNews, SnapshotStep};
use shardmap::units::{Epoch, Generation, Moment, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::offline_resilver::{Ending, Maintenance, Step};
use storaged_shell::{MaintenanceNews, Order, offline_resilver};
use volume::{MetadAnswer, TraceEvent};

/// A salt that gives the loss of events a random stream of its own.
const NEWS_SEED: u64 = 0x6e65_7773_0000_0000;
/// The longest delay between a transition and the host's attach that it triggers.
const SOON_NS: u64 = 20_000_000;
/// The longest time for which a storaged does not learn that a host has taken its volume.
const DEAF_NS: u64 = 5_000_000_000;

/// The offline resilver state of one server's process.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    machine: Maintenance,
    /// The latest grant from metad, until it is passed to the reactor.
    grant: Option<Box<AttachGrant>>,
    /// The volumes that the reactor has attached, with their epochs.
    has: BTreeMap<VolumeId, Epoch>,
    /// The next scheduled deadline of `machine`.
    due_ns: Option<u64>,
}

impl Upkeep {
    /// Lists the volumes that are assigned to the server for an offline resilver.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.machine.notes().map(|(volume, _)| volume)
    }
}

/// What the simulator tracks about offline resilvers across all servers.
#[derive(Debug, Default)]
pub(crate) struct Upkept {
    /// The epoch of the last offline resilver that made all in-sync stores equal.
    equal: Option<Epoch>,
    /// In this run, control threads lose some events of offline resilvers.
    is_heard_in_part: bool,
    /// For each host's era that was still running, the time at which a storaged had opened every in-sync store.
    pub(crate) superseded: BTreeMap<u32, u64>,
}

impl Upkept {
    pub(crate) fn draw(seed: u64) -> Self {
        Self {
            is_heard_in_part: Prng::new(seed ^ NEWS_SEED).chance(1, 4),
            ..Self::default()
        }
    }
}

impl Sim {
    fn moment(&self) -> Moment {
        Moment(self.world.now_ns())
    }

    /// Delivers the server's current offline resilver assignments from metad.
    pub(crate) fn upkeep_looks(&mut self, index: usize, id: ServerId) {
        let desired = maintenance_of_server(&self.metad.state, id);
        let now = self.moment();
        let machine = &mut self.servers[index].upkeep.machine;
        let steps = machine.on_desire(now, desired);
        self.pass_generations(index);
        self.upkeep_does(index, steps);
    }

    fn pass_generations(&mut self, index: usize) {
        let told = self.servers[index].upkeep.machine.generations();
        let orders = told.map(|(volume, all)| Order::Generations(volume, all.clone()));
        for order in orders.collect::<Vec<_>>() {
            self.order(index, order);
        }
    }

    /// Handles the scheduler's deadline.
    pub(crate) fn on_upkeep_time(&mut self, index: usize) {
        let now = self.moment();
        let upkeep = &mut self.servers[index].upkeep;
        if upkeep.due_ns.is_some_and(|due| due > now.0) {
            return; // a later task is scheduled
        }
        upkeep.due_ns = None;
        let steps = upkeep.machine.on_time(now);
        self.upkeep_does(index, steps);
    }

    fn upkeep_does(&mut self, index: usize, steps: Vec<Step>) {
        for step in steps {
            self.upkeep_takes_step(index, step);
        }
        self.arm_upkeep(index);
    }

    fn upkeep_takes_step(&mut self, index: usize, step: Step) {
        let party = Party::Server(index);
        match step {
            Step::Ask(volume) => {
                let server = self.servers[index]
                    .id
                    .expect("a server with assignments is registered");
                let command = Command::Maintain {
                    volume,
                    server,
                    without: BTreeSet::new(),
                };
                self.ask(party, Why::Maintain, command);
            }
            Step::Host(_) => self.upkeep_begins(index),
            Step::Look(volume) => self.upkeep_sees(index, volume),
            Step::LetGo(volume) => self.order(index, Order::LetGo(volume)),
            Step::Abandon(volume) => self.order(index, Order::Abandon(volume)),
            Step::TellGone(volume, epoch) => {
                self.servers[index].upkeep.has.remove(&volume); // the end event may have been lost
                let command = Command::Detach { volume, epoch };
                self.ask(party, Why::Detach(epoch), command);
            }
        }
    }

    fn arm_upkeep(&mut self, index: usize) {
        let now_ns = self.world.now_ns();
        let server = &mut self.servers[index];
        let Some(at) = server.upkeep.machine.next_deadline() else {
            return;
        };
        let due_ns = at.0.max(now_ns + 1);
        if server.upkeep.due_ns.is_none_or(|due| due > due_ns) {
            server.upkeep.due_ns = Some(due_ns);
            let life = server.life;
            self.schedule(due_ns - now_ns, Task::Upkeep(Party::Server(index), life));
        }
    }

    fn upkeep_begins(&mut self, index: usize) {
        let upkeep = &mut self.servers[index].upkeep;
        let grant = upkeep.grant.take().expect("it was just granted");
        let (volume, epoch, rollback) = (grant.volume, grant.epoch, grant.rollback);
        upkeep.has.insert(volume, epoch);
        let limit = self.plan.options.resilver_bytes_per_s_max;
        let options = offline_resilver::options(limit, &grant);
        let grant = volume::AttachGrant::new(*grant, options);
        self.order(index, Order::Maintain(Box::new(grant), rollback));
        self.pass_generations(index);
        if volume == VOLUME {
            self.pass(Prey::Attach);
        }
    }

    /// Polls the status of a volume, as the control thread does.
    fn upkeep_sees(&mut self, index: usize, volume: VolumeId) {
        let Some(app) = self.servers[index].apps().next() else {
            return;
        };
        let status = app.borrow().hosting().status(volume);
        let now = self.moment();
        let machine = &mut self.servers[index].upkeep.machine;
        let steps = machine.on_status(now, volume, status.as_ref());
        self.upkeep_does(index, steps);
    }

    /// Handles metad's reply to a storaged about an offline resilver.
    pub(crate) fn on_upkeep_reply(&mut self, index: usize, ask: &Ask, reply: Reply) {
        let now = self.moment();
        let upkeep = &mut self.servers[index].upkeep;
        let steps = match (&ask.command, reply) {
            (Command::Maintain { volume, .. }, Reply::Granted(grant)) => {
                let (epoch, rollback) = (grant.epoch, grant.rollback);
                upkeep.grant = Some(grant);
                let steps = upkeep.machine.on_granted(now, *volume, (epoch, rollback));
                self.rare.note(Rare::Maintained);
                if *volume == VOLUME {
                    self.record_upkeep();
                }
                self.say(format_args!(
                    "server {index}: offline resilver under {epoch:?}"
                ));
                steps
            }
            (Command::Maintain { volume, .. }, Reply::Refused(refusal)) => {
                let why = refusal.to_string();
                let steps = upkeep.machine.on_refused(now, *volume, &why);
                self.say(format_args!("server {index}: {why}"));
                steps
            }
            (Command::Detach { volume, .. }, _) => upkeep.machine.on_told(now, *volume),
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
                let Why::Isr(request) = ask.why else {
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
            ) => upkeep.machine.on_recorded(*volume, *generation),
            // The step was recorded, or this server no longer holds the volume.
            (_, Reply::Done | Reply::Fenced { .. })
                if matches!(ask.why, Why::Snapshot | Why::RolledBack) =>
            {
                Vec::new()
            }
            // The volume or the snapshot was deleted in the meantime.
            (_, Reply::Refused(refusal))
                if ask.why == Why::Snapshot && refusal.code == RefusalCode::NotFound =>
            {
                Vec::new()
            }
            (_, reply) => {
                let why = ask.why;
                self.find(format!("server {index}: {why:?} answered by {reply:?}"));
                Vec::new()
            }
        };
        self.upkeep_does(index, steps);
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
        self.order(index, Order::Metad(answer));
    }

    pub(crate) fn on_maintenance_news(&mut self, index: usize, news: MaintenanceNews) {
        // Drop some events, as storaged does when its control thread falls behind.
        if !self.calm && self.upkept.is_heard_in_part && self.control.chance(1, 8) {
            self.say(format_args!(
                "server {index}: the control thread loses {news:?}"
            ));
            if let MaintenanceNews::Snapshot(SnapshotNews {
                volume: VOLUME,
                generation,
                step: SnapshotStep::Complete { .. },
                ..
            }) = news
            {
                self.rollback_may_write(generation);
            }
            return self.rare.note(Rare::MaintenanceNewsLost);
        }
        self.log_resilver_of_server(index, &news);
        match news {
            MaintenanceNews::Changed { volume, what } => {
                if let Some(what) = what {
                    self.say(format_args!("server {index}: offline resilver: {what:?}"));
                    // The checks of other volumes do not depend on their transitions.
                    if volume == VOLUME {
                        self.on_upkeep_transition(index, what);
                    }
                }
                self.upkeep_sees(index, volume);
            }
            MaintenanceNews::AskMetad(request) => {
                if request.found.is_some() {
                    self.rare.note(Rare::MaintenanceVerified);
                }
                self.ask_about_membership(Party::Server(index), request);
            }
            MaintenanceNews::Snapshot(news) => self.tell_of_snapshot(Party::Server(index), news),
            MaintenanceNews::Progress { .. } => {}
            MaintenanceNews::Rolling { volume, percent } => {
                let now = self.moment();
                let machine = &mut self.servers[index].upkeep.machine;
                machine.on_rolling(now, volume, percent);
            }
            MaintenanceNews::RolledBack {
                epoch, rollback, ..
            } => self.tell_rolled_back(index, epoch, rollback),
            MaintenanceNews::Resilvered { .. } => self.rare.note(Rare::MaintenanceResilvered),
            MaintenanceNews::Ended { volume, how } => self.on_upkeep_ended(index, volume, &how),
        }
    }

    fn on_upkeep_transition(&mut self, index: usize, what: TraceEvent) {
        if let TraceEvent::Establish { .. } = what {
            // The previous holder is superseded from now on.
            let (era, now) = (self.oracle.era(), self.oracle.stamp());
            self.upkept.superseded.entry(era).or_insert(now);
        }
        if let TraceEvent::Reconciled = what {
            self.rare.note(Rare::MaintenanceReconciled);
        }
        if let TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled = what {
            self.upkeep_has_compared(index);
        }
        if let TraceEvent::Propose { .. } = what {
            self.rare.note(Rare::MaintenanceRemovedBlank);
            let volume = self.recorded();
            let is_offline = |store: &StoreId| !self.is_there(*store);
            let for_snapshot = volume.has_unfinished_snapshot() && volume.rollback.is_none();
            if for_snapshot && volume.isr.iter().any(is_offline) {
                self.rare.note(Rare::MaintenanceDegraded);
            }
        }
        // There are no host writes, so the clearing of write-intent bits is not a critical moment.
        if let Some(prey) = prey_of(what).filter(|prey| *prey != Prey::Clean) {
            self.pass(prey);
            if self.operator.idle && self.fate.chance(1, 10) {
                self.take_it_over(index);
            }
        }
    }

    /// Requests the volume on a host now. The storaged may not learn of this until the stores fence it.
    fn take_it_over(&mut self, index: usize) {
        let soon = self.fate.within(0, SOON_NS);
        self.schedule(soon, Task::Ease(Ease::Wanted));
        let deaf_ns = self.fate.within(0, DEAF_NS);
        if self.fate.chance(1, 2) && !self.calm {
            self.metad.cut.insert(Party::Server(index));
            let party = Party::Server(index);
            self.schedule(deaf_ns, Task::Ease(Ease::Uncut(party)));
        }
    }

    fn upkeep_has_compared(&mut self, index: usize) {
        let has = &self.servers[index].upkeep.has;
        self.upkept.equal = has.get(&VOLUME).copied();
        if !self.is_rolling() {
            self.prove_members_equal("compared");
        }
    }

    /// Notes that the members may differ until a storaged has reconciled them again.
    pub(crate) fn members_may_differ(&mut self) {
        self.upkept.equal = None;
    }

    fn on_upkeep_ended(&mut self, index: usize, volume: VolumeId, how: &Ending) {
        self.say(format_args!(
            "server {index}: offline resilver ended: {how:?}"
        ));
        match how {
            Ending::LetGo => {
                self.rare.note(Rare::MaintenanceLetGo);
                // Another storaged may be rolling the volume back by now, if this one had a clone or was too slow.
                let has = self.servers[index].upkeep.has.get(&VOLUME).copied();
                let is_newest = volume == VOLUME && has == Some(self.recorded().epoch);
                if is_newest || !self.is_rolling() {
                    self.prove_members_equal("after the offline resilver");
                }
            }
            Ending::Fenced => self.rare.note(Rare::MaintenanceFenced),
            Ending::Failed(_) => self.rare.note(Rare::MaintenanceFailed),
        }
        let now = self.moment();
        let upkeep = &mut self.servers[index].upkeep;
        upkeep.has.remove(&volume);
        let steps = upkeep.machine.on_ended(now, volume, how);
        self.upkeep_does(index, steps);
    }

    /// Checks that all in-sync stores are equal and hold permitted values, provided that the volume has had no other
    /// holder since a storaged reconciled it. Stores that are offline or have lost their data are skipped.
    pub(crate) fn prove_members_equal(&mut self, when: &str) {
        let volume = self.recorded().clone();
        if self.upkept.equal != Some(volume.epoch) || self.found.is_some() {
            return;
        }
        for block in self.oracle.touched() {
            let mut first: Option<(StoreId, u64)> = None;
            for (store, nsid) in replicas_of(&volume, block) {
                let whole = self.slice_facts(store, nsid) == Some(false);
                let failed = self.has_failed(store, nsid, block, Generation(0));
                let set_back = self.is_set_back_unnoticed(&volume, store);
                if !volume.isr.contains(&store) || !whole || failed || set_back {
                    continue;
                }
                let value = match self.peek(store, nsid, block, Generation(0)) {
                    Ok(value) => value,
                    Err(why) => return self.find(format!("detached volume, {when}: {why}")),
                };
                let (other, same) = *first.get_or_insert((store, value));
                if value != same {
                    return self.find(format!(
                        "detached volume, {when}: block {block} is {same} on {other}, {value} on {store}"
                    ));
                }
                if let Err(lost) = self.oracle.may_survive(block, value) {
                    return self.find(format!("detached volume, {when}: on {store} {lost}"));
                }
            }
        }
    }

    /// Returns whether the volume is fully replicated and detached.
    pub(crate) fn is_whole_with_nobody(&self) -> bool {
        let volume = self.recorded();
        let idle = volume.desired.is_none() && volume.attachment.is_none();
        let whole = volume.out_of_sync().next().is_none() && volume.pending_snapshot().is_none();
        idle && whole && volume.maintenance.is_none() && self.no_slice_is_incomplete()
    }

    /// Returns the server whose storaged has attached the main volume.
    pub(crate) fn the_upkeeper(&self) -> Option<usize> {
        self.servers
            .iter()
            .position(|s| s.is_up() && s.upkeep.has.contains_key(&VOLUME))
    }
}
