//! The simulation's state and event loop: the simulated world, its machines, and the agenda of scheduled tasks.

use crate::addresses::Addresses;
use crate::clocks::Jumps;
use crate::clones::Clones;
use crate::disks::Racks;
use crate::faults::{Ease, Prey};
use crate::growth::Growths;
use crate::host::Host;
use crate::leader::Leadership;
use crate::log::Log;
use crate::losses::{LossTask, Losses};
use crate::metad::{Ask, Metad, VOLUME, Why};
use crate::moves::Moves;
use crate::neighbours::Neighbours;
use crate::plan::Plan;
use crate::rare::Counts;
use crate::recorder::Recorder;
use crate::restore::Backups;
use crate::rollbacks::Rollbacks;
use crate::rotting::Rotting;
use crate::run::Finding;
use crate::scripts::Scripts;
use crate::server::Server;
use crate::set_back::SetBacks;
use crate::snapshots::Snapshots;
use crate::timeline::Timeline;
use crate::upkeep::Upkept;
use control_state::{ClientId, Command, NewVolume, Phase, Reply, Sequence};
use host::Notice;
use reactor::sim::{Prng, SimConfig, SimWorld};
use reactor::{ArenaConfig, FileKind};
use shardmap::units::MembershipSeq;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use storaged_core::reactor_of;
use storaged_shell::News;
use ubs_verify::Oracle;
use uuid::Uuid;
use volume::VolumeEvent;

pub(crate) const CLUSTER: Uuid = Uuid::from_u128(0xc1);
const SECOND_NS: u64 = 1_000_000_000;
/// Salts that give the snapshot user, backups, scripts, quick reattaches and the choice of disks their own random
/// streams.
const USER_SEED: u64 = 0x75_7365_7220_0000;
const BACKUP_SEED: u64 = 0x62_6163_6b75_7000;
const SCRIPT_SEED: u64 = 0x73_6372_6970_7420;
const HASTE_SEED: u64 = 0x68_6173_7465_0000;
const BAY_SEED: u64 = 0x6261_7973_0000_0000;

/// The buffers of a machine, by size.
const BUFFERS: [u32; 3] = [192, 96, 40];

/// Returns the buffers of a server's reactor. As in storaged, each store adds its own.
fn buffers_for(stores: usize) -> [u32; 3] {
    let more = store::SLOTS.map(|slots| u32::try_from(slots * (stores - 1)).expect("few"));
    std::array::from_fn(|size| BUFFERS[size] + more[size])
}

fn world_of(seed: u64) -> SimWorld {
    let mut config = SimConfig::seeded(seed);
    config.arena = ArenaConfig::of(BUFFERS);
    SimWorld::new(config)
}

fn servers_of(world: &mut SimWorld, racks: &Racks) -> Vec<Server> {
    let mut servers = Vec::new();
    for (number, sizes) in racks.sizes.iter().enumerate() {
        let count = racks.reactors.min(sizes.len());
        let nodes = (0..count).map(|reactor| {
            let node = world.add_node();
            let ours = |disk: &usize| reactor_of(*disk, count) == reactor;
            let disks = (0..sizes.len()).filter(ours).count();
            world.set_arena(node, ArenaConfig::of(buffers_for(disks)));
            node
        });
        servers.push(Server::new(nodes.collect(), number, sizes));
    }
    servers
}

fn hosts_of(world: &mut SimWorld, plan: &Plan) -> Vec<Host> {
    let hosts = (0..plan.hosts).map(|n| Host::new(world.add_node(), n));
    let hosts: Vec<Host> = hosts.collect();
    if let Some(arena) = plan.host_buffers.map(ArenaConfig::of) {
        let nodes = hosts.iter().map(|host| host.node);
        nodes.for_each(|node| world.set_arena(node, arena));
    }
    hosts
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    Server(usize),
    Host(usize),
    Operator,
}

/// A task on the agenda, which is due at a point in virtual time.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    MetadHears(u64, Box<Ask>),
    AskerHears(u64, Box<Reply>),
    /// A request to metad has timed out.
    AskAgain(u64),
    /// A party's watch fires.
    Look(Party, u32),
    Boot(Party),
    Work(Party, u32),
    /// The deadline of a control thread's state machine is reached.
    Due(Party, u32),
    Replug(Party, u32),
    /// The kernel reissues the requests that a killed clientd had not answered.
    Reissue(Party, u32),
    /// The deadline of a storaged's offline resilver scheduler is reached.
    Upkeep(Party, u32),
    /// A storaged receives more data of an instant restore.
    Bring(Party, u32),
    /// A storaged looks up a store in metad.
    Find(Party, u32, Uuid),
    /// A daemon may send a health report.
    Report(Party, u32),
    /// metad's leader runs its duties, or one of its commands is committed.
    Leader,
    /// The operator tries again.
    Operate,
    Fault,
    /// A fault strikes at the critical moment that it was waiting for.
    Strike(Prey),
    Ease(Ease),
    /// The user plans the next action on snapshots.
    User,
    UserActs,
    /// A disk may corrupt a block.
    Rot,
    Jump,
    Die,
    /// A host overwrites a corrupt block.
    WriteOver(u64),
    /// metad answers a lookup of the volume's replicas.
    Replicas(Party, u32),
    Backup,
    Restore,
    /// The operator checks on a cluster whose metad was restored.
    AfterRestore,
    /// A disk may be reverted to an older image.
    SetBack,
    Grow,
    Move,
    /// A server loses power while its store grows.
    CutGrowing(usize),
    RollBack,
    /// The visitor's attachment of a clone ends.
    Visit(u32),
    /// An action on one of the neighbour volumes is due.
    Neighbours,
    /// A group snapshot of neighbours is taken or deleted.
    Groups,
    /// A neighbour is requested on its previous host again.
    Again(Box<Command>),
    /// A script continues, unless the step that scheduled this task has ended.
    Script(u64),
    Loss(LossTask),
    /// The health that the leader reports is compared with the truth.
    CheckHealth,
}

pub(crate) enum Item {
    /// An event from one of a server's reactors.
    Server(usize, u32, (usize, News)),
    Host(usize, u32, Notice<VolumeEvent>),
    Visitor(u32, Notice<VolumeEvent>),
}

/// The events that applications have emitted and the simulation has not handled yet.
#[derive(Default)]
pub(crate) struct Inbox(RefCell<VecDeque<Item>>);

impl Inbox {
    pub(crate) fn put(&self, item: Item) {
        self.0.borrow_mut().push_back(item);
    }

    fn take(&self) -> Option<Item> {
        self.0.borrow_mut().pop_front()
    }

    fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

#[derive(Default)]
pub(crate) struct Operator {
    /// The pending commands, in order. The first may be in flight.
    pub(crate) todo: VecDeque<Command>,
    busy: bool,
    refusals: u32,
    /// The host that should attach the volume.
    pub(crate) goal: usize,
    /// The volume should stay detached for now.
    pub(crate) idle: bool,
}

pub(crate) struct Sim {
    pub(crate) world: SimWorld,
    agenda: BTreeMap<(u64, u64), Task>,
    next_task: u64,
    pub(crate) inbox: Rc<Inbox>,
    /// The random streams of the control plane, the workload (`load`) and the faults (`fate`).
    pub(crate) control: Prng,
    pub(crate) load: Prng,
    pub(crate) fate: Prng,
    /// The random stream for quick reattaches.
    pub(crate) haste: Prng,
    /// The random stream that chooses among a server's disks.
    pub(crate) bay_chance: Prng,
    /// When the volume was last detached cleanly.
    pub(crate) detached_at_ns: Option<u64>,
    pub(crate) plan: Plan,
    pub(crate) racks: Racks,
    pub(crate) metad: Metad,
    pub(crate) leader: Leadership,
    pub(crate) servers: Vec<Server>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) operator: Operator,
    pub(crate) asks: BTreeMap<u64, Ask>,
    pub(crate) sequences: BTreeMap<ClientId, Sequence>,
    pub(crate) next_ask: u64,
    pub(crate) oracle: Oracle,
    pub(crate) log: Log,
    pub(crate) snapshots: Snapshots,
    pub(crate) upkept: Upkept,
    /// Present in runs that restore metad from backups.
    pub(crate) backups: Option<Backups>,
    pub(crate) scripts: Scripts,
    pub(crate) rotting: Rotting,
    pub(crate) jumps: Jumps,
    pub(crate) addresses: Addresses,
    pub(crate) neighbours: Neighbours,
    pub(crate) clones: Clones,
    /// Present in runs that grow stores.
    pub(crate) growths: Option<Growths>,
    pub(crate) moves: Option<Moves>,
    pub(crate) rollbacks: Option<Rollbacks>,
    /// Present in runs that revert disks to older images.
    pub(crate) set_backs: Option<SetBacks>,
    /// Present in runs that lose servers and hosts permanently.
    pub(crate) losses: Option<Losses>,
    /// The start of each era (attachment), on the oracle's clock.
    pub(crate) eras: BTreeMap<u32, u64>,
    pub(crate) next_op: u64,
    pub(crate) timeline: Timeline,
    pub(crate) rare: Counts,
    /// The critical moments for which a fault is waiting.
    pub(crate) lurking: BTreeSet<Prey>,
    pub(crate) wrote_at_ns: u64,
    pub(crate) faults_count: u64,
    pub(crate) ops_count: u64,
    /// The membership version when a store last lost its data.
    pub(crate) wiped: Option<MembershipSeq>,
    pub(crate) volume: shardmap::units::VolumeId,
    /// Faults and load have ended.
    pub(crate) calm: bool,
    /// The first finding, if there is one.
    pub(crate) found: Option<String>,
    /// The kind of that finding.
    pub(crate) kind: Finding,
    /// Present if the run is recorded for a model.
    pub(crate) recorder: Option<Box<Recorder>>,
}

impl Sim {
    pub(crate) fn new(seed: u64, show: bool) -> Self {
        let mut sim = Self::draw(seed, Losses::draw, show);
        if sim.losses.is_some() {
            sim.neighbours = Neighbours::mixed(seed);
            // Each of these could destroy the last copy, or assumes that every store returns.
            (sim.backups, sim.set_backs, sim.moves) = (None, None, None);
        }
        sim
    }

    /// Creates a simulation for recording. It has no permanent losses, because the models have none.
    pub(crate) fn for_models(seed: u64) -> Self {
        Self::draw(seed, |_, _| None, false)
    }

    fn draw(seed: u64, draw_losses: fn(u64, &mut Plan) -> Option<Losses>, show: bool) -> Self {
        let mut world = world_of(seed);
        let mut plan = Plan::of(seed, &mut world.fork_prng());
        let mut losses = draw_losses(seed, &mut plan);
        let racks = Racks::draw(seed, &mut plan, losses.as_mut());
        // The snapshot user has its own random stream, so that runs without snapshots are unaffected by it.
        let mut snapshots = Snapshots::new(Prng::new(seed ^ USER_SEED));
        plan.snapshot_every_ms = snapshots.draw_pause_ms();
        let neighbours = Neighbours::draw(seed);
        // Each volume needs some buffers, so a crowd gets the full number.
        plan.host_buffers.take_if(|_| neighbours.are_a_crowd());
        plan.hosts = plan.hosts.max(neighbours.hosts_needed());
        let (control, load, fate) = (world.fork_prng(), world.fork_prng(), world.fork_prng());
        let servers = servers_of(&mut world, &racks);
        let hosts = hosts_of(&mut world, &plan);
        let growths = Growths::draw(seed, &mut world);
        let clones = Clones::draw(seed, &mut world);
        let scripts = Scripts::draw(Prng::new(seed ^ SCRIPT_SEED));
        let mut sim = Self {
            world,
            agenda: BTreeMap::new(),
            next_task: 0,
            inbox: Rc::default(),
            control,
            load,
            fate,
            haste: Prng::new(seed ^ HASTE_SEED),
            bay_chance: Prng::new(seed ^ BAY_SEED),
            detached_at_ns: None,
            plan,
            racks,
            metad: Metad::new(),
            leader: Leadership::draw(seed),
            servers,
            hosts,
            operator: Operator::default(),
            asks: BTreeMap::new(),
            sequences: BTreeMap::new(),
            next_ask: 0,
            oracle: Oracle::default(),
            log: Log::default(),
            snapshots,
            rotting: Rotting::draw(seed),
            jumps: Jumps::draw(seed),
            addresses: Addresses::draw(seed),
            neighbours,
            clones,
            growths,
            moves: Moves::draw(seed),
            rollbacks: Rollbacks::draw(seed),
            set_backs: SetBacks::draw(seed),
            losses,
            upkept: Upkept::draw(seed),
            backups: Backups::draw(Prng::new(seed ^ BACKUP_SEED), scripts.restores()),
            scripts,
            eras: BTreeMap::new(),
            next_op: 1,
            timeline: Timeline::new(show),
            rare: Counts::default(),
            lurking: BTreeSet::new(),
            wrote_at_ns: 0,
            faults_count: 0,
            ops_count: 0,
            wiped: None,
            volume: VOLUME,
            calm: false,
            found: None,
            kind: Finding::Broken,
            recorder: None,
        };
        sim.say_plan(seed);
        sim
    }

    fn say_plan(&mut self, seed: u64) {
        let (plan, racks) = (format!("{:?}", self.plan), format!("{:?}", self.racks));
        self.say(format_args!("seed {seed}: {plan}"));
        if self.racks.has_several() {
            self.say(format_args!("{racks}"));
        }
        if let Some(losses) = self.losses.as_ref().map(|losses| format!("{losses:?}")) {
            self.say(format_args!("{losses}"));
        }
    }

    /// Starts all machines and creates the volume. Returns false if that fails or times out.
    pub(crate) fn establish(&mut self) -> bool {
        let init = Command::InitCluster {
            uuid: CLUSTER,
            name: "sim".into(),
        };
        self.metad.init(init);
        self.begin_term();
        for index in 0..self.servers.len() {
            for bay in self.bays_of(index) {
                let (node, path) = self.device(bay);
                self.world.add_disk(node, path, FileKind::File, 0);
                self.give_blank_store(bay);
            }
            self.boot_server(index);
        }
        (0..self.hosts.len()).for_each(|host| self.boot_host(host));
        if !self.run_to(60, Self::all_are_registered) {
            return false;
        }
        self.allow_clones();
        let new = self.new_volume();
        let made = self.metad.init(Command::CreateVolume(new));
        if made != Reply::Volume(VOLUME) {
            self.find(format!("cannot create the volume: {made:?}"));
            return false;
        }
        self.check_failure_domains(0);
        self.make_neighbours();
        (0..self.servers.len()).for_each(|s| self.look_soon(Party::Server(s)));
        if !self.run_to(60, |s| s.recorded().phase == Phase::Ready) {
            return false;
        }
        self.prove_log_cost_of_a_batch();
        self.give_volume_to(0, false);
        self.found.is_none()
    }

    pub(crate) fn all_are_registered(&self) -> bool {
        let mut disks = self.servers.iter().flat_map(|server| &server.disks);
        disks.all(|disk| disk.store.is_some()) && self.hosts.iter().all(|h| h.id.is_some())
    }

    /// Returns the options of the main volume.
    pub(crate) fn new_volume(&self) -> NewVolume {
        let plan = &self.plan;
        NewVolume {
            replicas: plan.replicas,
            shard_bytes: plan.shard_bytes,
            layout: plan.layout,
            stride: Some(plan.stride),
            min_in_sync: plan.options.min_in_sync,
            domain: self.racks.domain.clone(),
            ..NewVolume::new(VOLUME, "v", plan.size_bytes)
        }
    }

    pub(crate) fn say(&mut self, what: std::fmt::Arguments<'_>) {
        self.timeline.say(self.world.now_ns(), what);
    }

    /// Reports a violated guarantee. The run ends, and only the first finding counts.
    pub(crate) fn find(&mut self, what: String) {
        self.find_kind(Finding::Broken, what);
    }

    pub(crate) fn find_kind(&mut self, kind: Finding, what: String) {
        self.say(format_args!("FOUND {what}"));
        if self.found.is_none() {
            (self.found, self.kind) = (Some(what), kind);
        }
    }

    pub(crate) fn schedule(&mut self, after_ns: u64, task: Task) {
        let at_ns = self.world.now_ns() + after_ns;
        let number = self.next_task;
        self.next_task += 1;
        self.agenda.insert((at_ns, number), task);
    }

    /// Lists the requests in flight to metad, including those of processes that have died.
    pub(crate) fn messages_to_metad(&self) -> impl Iterator<Item = &Ask> {
        self.agenda.values().filter_map(|task| {
            if let Task::MetadHears(_, ask) = task {
                Some(&**ask)
            } else {
                None
            }
        })
    }

    /// Draws a clock offset and drift for a new process.
    pub(crate) fn draw_clock(&mut self) -> (u64, u32) {
        let ahead_ns = self.control.below(100_000 * SECOND_NS);
        let fast_ppm = if self.control.chance(1, 4) {
            300_000
        } else {
            200
        };
        (
            ahead_ns,
            u32::try_from(self.control.below(fast_ppm)).expect("small"),
        )
    }

    pub(crate) fn life_of(&self, party: Party) -> u32 {
        match party {
            Party::Server(index) => self.servers[index].life,
            Party::Host(index) => self.hosts[index].life,
            Party::Operator => 0,
        }
    }

    /// Runs for this many virtual seconds, or until there is a finding.
    pub(crate) fn run_for(&mut self, seconds: u64) {
        self.run_to(seconds, |_| false);
    }

    /// Runs until `done` holds. Returns false if `seconds` virtual seconds pass first, or if there is a finding.
    pub(crate) fn run_to(&mut self, seconds: u64, mut done: impl FnMut(&Self) -> bool) -> bool {
        let until_ns = self.world.now_ns() + seconds * SECOND_NS;
        while self.found.is_none() {
            while let Some(item) = self.inbox.take() {
                self.on_item(item);
            }
            self.reap_servers();
            self.reap_growth();
            if done(self) {
                return true;
            }
            let next = self.agenda.first_key_value().map(|((at, _), _)| *at);
            let due_ns = next.map_or(until_ns, |at| at.min(until_ns));
            let now_ns = self.world.now_ns();
            if due_ns > now_ns {
                let inbox = self.inbox.clone();
                self.world.run_to(due_ns - now_ns, |_| !inbox.is_empty());
            } else if next.is_some_and(|at| at <= now_ns) {
                let (_, task) = self.agenda.pop_first().expect("checked above");
                self.act(task);
            } else {
                return false;
            }
        }
        false
    }

    fn on_item(&mut self, item: Item) {
        match item {
            Item::Server(index, life, news) if self.servers[index].life == life => {
                if self.servers[index].is_up() {
                    let (reactor, news) = news;
                    self.on_server_news(index, reactor, news);
                }
            }
            Item::Host(index, life, notice) if self.hosts[index].life == life => {
                if self.hosts[index].is_up() {
                    self.on_notice(index, notice);
                }
            }
            Item::Server(..) | Item::Host(..) => {}
            Item::Visitor(number, notice) => self.on_visitor_notice(number, notice),
        }
    }

    fn act(&mut self, task: Task) {
        let task = match self.stopped_host_of(&task) {
            Some(host) => return self.hosts[host].deferred.push(task),
            None => task,
        };
        match task {
            Task::MetadHears(id, ask) => self.on_metad_hears(id, *ask),
            Task::AskerHears(id, reply) => self.on_asker_hears(id, *reply),
            Task::AskAgain(id) => self.on_ask_again(id),
            Task::Boot(Party::Server(index)) => self.boot_server(index),
            Task::Boot(Party::Host(index)) => self.boot_host(index),
            Task::Look(party, life)
            | Task::Report(party, life)
            | Task::Upkeep(party, life)
            | Task::Bring(party, life)
            | Task::Find(party, life, _)
            | Task::Work(party, life)
            | Task::Due(party, life)
            | Task::Replicas(party, life)
            | Task::Reissue(party, life)
            | Task::Replug(party, life) => {
                let up = match party {
                    Party::Server(index) => self.servers[index].is_up(),
                    Party::Host(index) => self.hosts[index].is_up(),
                    Party::Operator => true,
                };
                if up && self.life_of(party) == life {
                    self.act_for(party, &task);
                }
            }
            Task::Leader => self.on_leader_due(),
            Task::Operate => self.operate(),
            Task::Fault => self.on_fault(),
            Task::Strike(prey) => self.on_strike(prey),
            Task::Ease(ease) => self.on_ease(ease),
            Task::User => self.on_user(),
            Task::Backup => self.on_backup(),
            Task::Restore => self.on_restore(),
            Task::AfterRestore => self.after_restore(),
            Task::UserActs => self.use_snapshots(),
            Task::Rot => self.on_rot(),
            Task::Jump => self.on_jump(),
            Task::Die => self.on_die(),
            Task::WriteOver(block) => self.write_over(block),
            Task::SetBack => self.on_set_back(),
            Task::Grow => self.on_grow(),
            Task::Move => self.on_move(),
            Task::CutGrowing(server) => self.cut_while_it_grows(server),
            Task::RollBack => self.on_roll_back(),
            Task::Visit(number) => self.on_visit_time(number),
            Task::Neighbours => self.on_neighbours_time(),
            Task::Groups => self.on_groups_time(),
            Task::Again(command) => self.want_again(*command),
            Task::Loss(task) => self.on_loss_task(task),
            Task::CheckHealth => self.check_health(),
            Task::Script(of) => self.on_script(of),
            Task::Boot(Party::Operator) => unreachable!("the operator is not a process"),
        }
    }

    fn act_for(&mut self, party: Party, task: &Task) {
        match (task, party) {
            (Task::Look(..), party) => self.on_look(party),
            (Task::Report(..), party) => self.on_report_due(party),
            (Task::Upkeep(..), Party::Server(index)) => self.on_upkeep_time(index),
            (Task::Bring(..), Party::Server(index)) => self.on_bring_time(index),
            (Task::Find(_, _, store), Party::Server(index)) => self.on_find_store(index, *store),
            (Task::Work(..), Party::Host(index)) => self.on_work(index),
            (Task::Replicas(..), Party::Server(index)) => self.tell_replicas(index),
            (Task::Due(..), Party::Host(index)) => self.on_host_due(index),
            (Task::Due(..), Party::Server(index)) => self.on_server_due(index),
            (Task::Replug(..), Party::Host(index)) => self.on_replug(index),
            (Task::Reissue(..), Party::Host(index)) => self.reissue(index),
            (task, party) => unreachable!("{task:?} for {party:?}"),
        }
    }

    /// Returns the host that would have to run a task, if its process is suspended.
    fn stopped_host_of(&self, task: &Task) -> Option<usize> {
        let party = match task {
            Task::AskerHears(id, _) | Task::AskAgain(id) => self.asks.get(id)?.party,
            Task::Look(party, _)
            | Task::Report(party, _)
            | Task::Upkeep(party, _)
            | Task::Bring(party, _)
            | Task::Find(party, ..)
            | Task::Work(party, _)
            | Task::Due(party, _)
            | Task::Reissue(party, _)
            | Task::Replug(party, _) => *party,
            Task::MetadHears(..)
            | Task::Boot(_)
            | Task::Leader
            | Task::Operate
            | Task::Fault
            | Task::Strike(_)
            | Task::Ease(_)
            | Task::User
            | Task::UserActs
            | Task::Rot
            | Task::Jump
            | Task::Die
            | Task::WriteOver(_)
            | Task::Replicas(..)
            | Task::Backup
            | Task::Restore
            | Task::AfterRestore
            | Task::SetBack
            | Task::Grow
            | Task::Move
            | Task::CutGrowing(_)
            | Task::RollBack
            | Task::Visit(_)
            | Task::Neighbours
            | Task::Groups
            | Task::Again(_)
            | Task::Loss(_)
            | Task::CheckHealth
            | Task::Script(_) => {
                return None;
            }
        };
        let Party::Host(index) = party else {
            return None;
        };
        let host = &self.hosts[index];
        (host.is_up() && self.world.is_stopped(host.node)).then_some(index)
    }

    pub(crate) fn operate(&mut self) {
        if self.operator.busy {
            return;
        }
        if let Some(command) = self.operator.todo.front().cloned() {
            self.operator.busy = true;
            self.ask(Party::Operator, Why::Operate, command);
        }
    }

    pub(crate) fn on_operator_reply(&mut self, reply: &Reply) {
        self.operator.busy = false;
        if let Reply::Refused(refusal) = reply {
            self.say(format_args!("operator: {refusal}"));
            self.operator.refusals += 1;
            if self.operator.refusals > 30 {
                // The holder does not release the volume, so detach it by force.
                self.operator.refusals = 0;
                let volume = VOLUME;
                self.operator
                    .todo
                    .push_front(Command::ForceDetach { volume });
            }
            return self.schedule(SECOND_NS / 2, Task::Operate);
        }
        self.operator.refusals = 0;
        self.operator.todo.pop_front();
        self.operate();
    }
}
