//! Volumes that nobody has attached (ADR 0006): what the control thread of a storaged does about them.
//!
//! Whatever a storaged does to a volume is acknowledged to nobody: what a block may hold does not change
//! by it. But once it has compared what was marked, all in-sync stores hold the same.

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
use storaged::{Ending, Maintenance, MaintenanceNews, Order, Step, hosting};
use volume::{MetadAnswer, TraceEvent};

/// Makes the chance of who is heard another one than the world's.
const NEWS_SEED: u64 = 0x6e65_7773_0000_0000;
/// Longest moment between what a transition shows and what is done about it.
const SOON_NS: u64 = 20_000_000;
/// Longest time for which a storaged does not hear that a host has its volume.
const DEAF_NS: u64 = 5_000_000_000;

/// A server's side of it, while its process runs.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    machine: Maintenance,
    /// From metad, on its way to the reactor.
    grant: Option<Box<AttachGrant>>,
    /// Which volumes the reactor has, under which epochs.
    has: BTreeMap<VolumeId, Epoch>,
    /// When the machine is told the time next.
    due_ns: Option<u64>,
}

impl Upkeep {
    /// The volumes that the server is assigned to repair.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.machine.notes().map(|(volume, _)| volume)
    }
}

/// What is known of storageds at work.
#[derive(Debug, Default)]
pub(crate) struct Upkept {
    /// Epoch of the last one that has made all in-sync stores equal.
    equal: Option<Epoch>,
    /// Control misses some of what they tell.
    is_heard_in_part: bool,
    /// When a storaged had opened every in-sync store while a host's era went on.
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

    /// metad's wishes have changed.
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

    /// Time has passed.
    pub(crate) fn on_upkeep_time(&mut self, index: usize) {
        let now = self.moment();
        let upkeep = &mut self.servers[index].upkeep;
        if upkeep.due_ns.is_some_and(|due| due > now.0) {
            return; // another one is on its way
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
                    .expect("it asks for what it was told");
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
                self.servers[index].upkeep.has.remove(&volume); // its end may not have been heard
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
        let options = hosting::options(limit, &grant);
        let grant = volume::AttachGrant::new(*grant, options);
        self.order(index, Order::Maintain(Box::new(grant), rollback));
        self.pass_generations(index);
        if volume == VOLUME {
            self.pass(Prey::Attach);
        }
    }

    /// Control looks at the volume.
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

    /// metad has answered a storaged about a volume that it brings up to date.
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
                self.say(format_args!("server {index}: maintains under {epoch:?}"));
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
                    unreachable!("asked for an in-sync set")
                };
                if let Some(verdict) = self.verdict(reply, new_isr.clone()) {
                    self.answer_storaged((index, *volume, *epoch, request), verdict);
                }
                Vec::new()
            }
            (
                Command::CompleteSnapshot {
                    volume, generation, ..
                },
                Reply::Done,
            ) => upkeep.machine.on_recorded(*volume, *generation),
            // Recorded, or no longer ours to tell.
            (_, Reply::Done | Reply::Fenced { .. })
                if matches!(ask.why, Why::Snapshot | Why::RolledBack) =>
            {
                Vec::new()
            }
            // The volume was deleted meanwhile, or the snapshot.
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
        (index, volume, epoch, request): (usize, VolumeId, Epoch, u64),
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
        // As in storaged, whose control thread may be behind.
        if !self.calm && self.upkept.is_heard_in_part && self.control.chance(1, 8) {
            self.say(format_args!("server {index}: control misses {news:?}"));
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
                    self.say(format_args!("server {index}: maintenance: {what:?}"));
                    // What a clone must show does not depend on its transitions.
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
            // Whoever had the volume is superseded from here on.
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
        // Nobody writes: that a pass has cleaned marks is no special moment.
        if let Some(prey) = prey_of(what).filter(|prey| *prey != Prey::Clean) {
            self.pass(prey);
            if self.operator.idle && self.fate.chance(1, 10) {
                self.take_it_over(index);
            }
        }
    }

    /// A host is to have the volume now; the storaged may not hear of it before the stores say so.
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

    /// Until a storaged has compared them again.
    pub(crate) fn members_may_differ(&mut self) {
        self.upkept.equal = None;
    }

    fn on_upkeep_ended(&mut self, index: usize, volume: VolumeId, how: &Ending) {
        self.say(format_args!("server {index}: maintenance ended: {how:?}"));
        match how {
            Ending::LetGo => {
                self.rare.note(Rare::MaintenanceLetGo);
                // Another storaged may roll the volume back meanwhile, if this one had a clone, or was too slow.
                let has = self.servers[index].upkeep.has.get(&VOLUME).copied();
                let is_newest = volume == VOLUME && has == Some(self.recorded().epoch);
                if is_newest || !self.is_rolling() {
                    self.prove_members_equal("let go");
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

    /// While nobody else has been granted the volume since a storaged made all in-sync stores equal, they
    /// are, and hold what may be there. A store that is down, or has lost its medium, cannot be asked.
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
                    Err(why) => return self.find(format!("{when} with nobody: {why}")),
                };
                let (other, same) = *first.get_or_insert((store, value));
                if value != same {
                    return self.find(format!(
                        "{when} with nobody: block {block} is {same} on {other}, {value} on {store}"
                    ));
                }
                if let Err(lost) = self.oracle.may_survive(block, value) {
                    return self.find(format!("{when} with nobody: on {store} {lost}"));
                }
            }
        }
    }

    /// Whether the volume is whole, and nobody has it.
    pub(crate) fn is_whole_with_nobody(&self) -> bool {
        let volume = self.recorded();
        let idle = volume.desired.is_none() && volume.attachment.is_none();
        let whole = volume.out_of_sync().next().is_none() && volume.pending_snapshot().is_none();
        idle && whole && volume.maintenance.is_none() && self.no_slice_is_incomplete()
    }

    /// The server whose storaged has the volume.
    pub(crate) fn the_upkeeper(&self) -> Option<usize> {
        self.servers
            .iter()
            .position(|s| s.is_up() && s.upkeep.has.contains_key(&VOLUME))
    }
}
