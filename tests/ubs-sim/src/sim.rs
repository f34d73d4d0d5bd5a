//! Holds the state of a simulation and runs its event loop: the simulated world, its machines, and the queue of events
//! that are scheduled in virtual time (the *agenda*).

mod accept_reverted;
mod accept_stale;
mod addresses;
mod admission;
mod ballast;
mod bay;
mod blocked_moves;
mod clocks;
mod clones;
mod corruption;
pub(crate) mod cost;
mod device;
mod disasters;
mod disk_failures;
mod disks;
mod failure_domains;
mod faults;
mod growth;
mod guest;
mod health;
mod held_slices;
mod host;
mod host_control;
mod host_reactors;
mod host_stop;
mod in_flight;
mod inbox;
mod leader;
mod log_cost;
mod losses;
mod lost_data;
pub(crate) mod metad;
mod metad_restore;
mod moves;
mod neighbours;
mod offline_resilver;
mod open_device;
mod pools;
mod probe;
mod rate_limits;
mod recent_image;
pub(crate) mod recorder;
mod recovery_host;
mod reports;
mod request_errors;
mod requests;
mod reverted_disks;
mod rollbacks;
pub(crate) mod run;
pub(crate) mod s3;
mod scripts;
mod sector_requests;
pub(crate) mod security;
mod server;
mod server_control;
mod snapshots;
mod task;
mod trash;
mod visitor;
mod workload;

use self::addresses::Addresses;
use self::ballast::Ballast;
use self::clocks::ClockJumps;
use self::clones::Clones;
use self::corruption::{Corruption, Guesses};
use self::disks::DiskLayout;
use self::growth::Growths;
use self::guest::Guest;
use self::host::Host;
use self::inbox::{Inbox, InboxEvent};
use self::leader::Leadership;
use self::losses::Losses;
use self::metad::{Metad, MetadRequest, Purpose, VOLUME};
use self::metad_restore::Backups;
use self::moves::Moves;
use self::neighbours::Neighbours;
use self::offline_resilver::OfflineResilverModel;
use self::pools::Pools;
use self::rate_limits::LimitedLoad;
use self::recorder::Recorder;
use self::reverted_disks::Reverts;
use self::rollbacks::Rollbacks;
use self::run::FindingKind;
use self::s3::{S3Plan, S3Replicas};
use self::scripts::Scripts;
use self::security::Security;
use self::server::Server;
use self::snapshots::Snapshots;
use self::task::{CriticalMoment, Party, Task};
use crate::cost_plan::is_cost_seed;
use crate::plan::{DamagePlan, Plan, WriteThrough};
use crate::rare_paths::Counts;
use crate::timeline::Timeline;
use crate::write_log::WriteLog;
use control_state::{ClientId, Command, NewVolume, Phase, Reply, Sequence};
use nvmf::initiator::limits::BUFFERS_PER_ASSOCIATION;
use reactor::sim::{Prng, SimConfig, SimWorld};
use reactor::{ArenaConfig, FileKind};
use shardmap::units::MembershipSeq;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use storaged_core::reactor_of;
use ubs_verify::Oracle;

const SECOND_NS: u64 = 1_000_000_000;
/// Salts that give the snapshot user, backups, scripts, quick reattaches and the choice of disks their own random
/// streams.
const USER_SALT: u64 = 0x75_7365_7220_0000;
const BACKUP_SALT: u64 = 0x62_6163_6b75_7000;
const SCRIPT_SALT: u64 = 0x73_6372_6970_7420;
const REATTACH_SALT: u64 = 0x68_6173_7465_0000;
const BAY_SALT: u64 = 0x6261_7973_0000_0000;

/// The buffers of a machine, by size.
const BUFFERS: [u32; 3] = [192, 96, 40];

/// The buffers of a server's reactor that no store holds.
const SERVER_BUFFERS: [u32; 3] = [167, 89, 33];

/// Returns the buffers of a server's reactor. As in storaged, each store adds its own.
fn buffers_for(stores: usize) -> [u32; 3] {
    let more = store::SLOTS.map(|slots| u32::try_from(slots * stores).expect("few"));
    std::array::from_fn(|size| SERVER_BUFFERS[size] + more[size])
}

/// Returns the buffers of a host's reactor. Each server beyond the tenth adds those of a shared association and of two
/// isolated stores, because clientd refuses an attach if it cannot reserve them.
fn host_buffers_for(servers: usize) -> [u32; 3] {
    let associations = u32::try_from(3 * servers.saturating_sub(10)).expect("few");
    let [small, medium] = BUFFERS_PER_ASSOCIATION.map(|buffers| buffers * associations);
    [BUFFERS[0] + small, BUFFERS[1] + medium, BUFFERS[2]]
}

fn world_of(seed: u64) -> SimWorld {
    let mut config = SimConfig::seeded(seed);
    config.arena = ArenaConfig::of(BUFFERS);
    SimWorld::new(config)
}

fn servers_of(world: &mut SimWorld, disk_layout: &DiskLayout) -> Vec<Server> {
    let mut servers = Vec::new();
    for (number, sizes) in disk_layout.sizes.iter().enumerate() {
        let count = disk_layout.reactors.min(sizes.len());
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

fn hosts_of(world: &mut SimWorld, plan: &Plan, seed: u64) -> Vec<Host> {
    let hosts =
        (0..plan.hosts).map(|n| Host::new(std::array::from_fn(|_| world.add_node()), n, seed));
    let hosts: Vec<Host> = hosts.collect();
    let buffers = plan.host_buffers.unwrap_or(host_buffers_for(plan.servers));
    let nodes = hosts.iter().flat_map(|host| host.nodes);
    nodes.for_each(|node| world.set_arena(node, ArenaConfig::of(buffers)));
    hosts
}

/// Draws the disks and their pools. A cluster with a small gateway store has one pool.
fn disk_layout_of(
    seed: u64,
    plan: &mut Plan,
    losses: Option<&mut Losses>,
    s3: Option<&S3Plan>,
) -> (DiskLayout, Option<Pools>) {
    if let Some(small) = s3.and_then(S3Plan::small_disk_layout) {
        return (small, None);
    }
    let mut layout = DiskLayout::draw(seed, plan, losses);
    let pools = Pools::draw(seed, plan);
    if pools.is_some() {
        layout.add_second_pool();
    }
    (layout, pools)
}

/// Draws the snapshot user. It has its own random stream, so that runs without snapshots are unaffected by it.
fn snapshots_of(seed: u64, plan: &mut Plan) -> Snapshots {
    let mut snapshots = Snapshots::new(Prng::new(seed ^ USER_SALT));
    plan.snapshot_every_ms = snapshots.draw_pause_ms();
    snapshots
}

/// Draws the other volumes, and gives the plan enough hosts and buffers for them.
fn neighbours_of(seed: u64, plan: &mut Plan) -> Neighbours {
    if plan.cost.is_some() {
        return Neighbours::none();
    }
    let neighbours = Neighbours::draw(seed);
    // Each volume needs some buffers, so a crowd gets the full number.
    plan.host_buffers.take_if(|_| neighbours.are_a_crowd());
    plan.hosts = plan.hosts.max(neighbours.hosts_needed());
    neighbours
}

/// Decides whether a seed has a scenario, and adapts the plan to it.
type Draw<T> = fn(u64, &mut Plan) -> Option<T>;

#[derive(Default)]
pub(crate) struct Operator {
    /// The pending commands, in order. The first may be in flight.
    pub(crate) todo: VecDeque<Command>,
    busy: bool,
    refusals: u32,
    /// The host that should attach the volume.
    pub(crate) target_host: usize,
    /// The volume should stay detached for now.
    pub(crate) idle: bool,
}

pub(crate) struct Sim {
    pub(crate) world: SimWorld,
    agenda: BTreeMap<(u64, u64), Task>,
    next_task: u64,
    pub(crate) inbox: Rc<Inbox>,
    /// The random streams of the control plane, the workload (`load_prng`) and the faults (`fault_prng`).
    pub(crate) control_prng: Prng,
    pub(crate) load_prng: Prng,
    pub(crate) fault_prng: Prng,
    /// The random stream for quick reattaches.
    pub(crate) reattach_prng: Prng,
    /// The random stream that chooses among a server's disks.
    pub(crate) bay_prng: Prng,
    /// When the volume was last detached cleanly.
    pub(crate) detached_at_ns: Option<u64>,
    pub(crate) plan: Plan,
    pub(crate) disk_layout: DiskLayout,
    pub(crate) metad: Metad,
    pub(crate) leader: Leadership,
    pub(crate) servers: Vec<Server>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) operator: Operator,
    pub(crate) requests: BTreeMap<u64, MetadRequest>,
    pub(crate) sequences: BTreeMap<ClientId, Sequence>,
    pub(crate) next_request: u64,
    pub(crate) oracle: Oracle,
    pub(crate) write_log: WriteLog,
    pub(crate) snapshots: Snapshots,
    pub(crate) offline_resilvers: OfflineResilverModel,
    /// Present in runs that restore metad from backups.
    pub(crate) backups: Option<Backups>,
    pub(crate) scripts: Scripts,
    pub(crate) corruption: Corruption,
    pub(crate) guesses: Guesses,
    pub(crate) jumps: ClockJumps,
    pub(crate) addresses: Addresses,
    pub(crate) neighbours: Neighbours,
    pub(crate) clones: Clones,
    /// Present in runs that migrate a virtual machine.
    pub(crate) guest: Option<Guest>,
    /// Present in runs that grow stores.
    pub(crate) growths: Option<Growths>,
    pub(crate) moves: Option<Moves>,
    pub(crate) ballast: Option<Ballast>,
    /// Present in runs with two pools.
    pub(crate) pools: Option<Pools>,
    /// Present in runs with rate limits.
    pub(crate) limited: Option<LimitedLoad>,
    pub(crate) rollbacks: Option<Rollbacks>,
    /// Present in runs that revert disks to older images.
    pub(crate) reverts: Option<Reverts>,
    /// Present in runs that lose servers and hosts permanently.
    pub(crate) losses: Option<Losses>,
    /// Present in runs with S3 replicas.
    pub(crate) s3: Option<S3Replicas>,
    /// Present in runs with security.
    pub(crate) security: Option<Security>,
    /// The start of each era (attachment), on the oracle's clock.
    pub(crate) eras: BTreeMap<u32, u64>,
    pub(crate) next_op: u64,
    pub(crate) timeline: Timeline,
    pub(crate) rare: Counts,
    /// The critical moments for which a fault is waiting.
    pub(crate) waiting_faults: BTreeSet<CriticalMoment>,
    pub(crate) wrote_at_ns: u64,
    pub(crate) faults_count: u64,
    pub(crate) ops_count: u64,
    /// The number of requests to the main volume that have returned an error.
    pub(crate) failed_requests: u64,
    /// The unaligned requests of several blocks that are in flight, by their IDs.
    pub(crate) split_reads: BTreeMap<u64, request_errors::SplitRead>,
    /// The first block of each of those requests that has failed for lack of space, by its ID.
    pub(crate) without_space: BTreeMap<u64, u64>,
    /// The membership version when a store last lost its data.
    pub(crate) wiped_at_seq: Option<MembershipSeq>,
    pub(crate) volume: shardmap::units::VolumeId,
    /// Faults and load have ended.
    pub(crate) faults_ended: bool,
    /// The first finding, if there is one.
    pub(crate) finding: Option<String>,
    /// The kind of that finding.
    pub(crate) kind: FindingKind,
    /// Present if the run is recorded for a model.
    pub(crate) recorder: Option<Box<Recorder>>,
}

impl Sim {
    pub(crate) fn new(seed: u64, show: bool) -> Self {
        if cfg!(test) {
            panic!(
                "a unit test that runs a cluster compiles the simulator twice; use tests/clusters.rs"
            );
        }
        if is_cost_seed(seed) {
            return Self::for_cost(seed, show);
        }
        let mut sim = Self::draw(seed, Losses::draw, S3Plan::draw, show);
        if sim.losses.is_some() {
            sim.neighbours = Neighbours::mixed(seed);
            // Each of these could destroy the last copy, or assumes that every store returns.
            (sim.backups, sim.reverts, sim.moves) = (None, None, None);
        }
        if sim.has_small_gateway() {
            // The small store cannot take a full replica.
            (sim.neighbours, sim.moves) = (Neighbours::none(), None);
        } else {
            sim.guest = Guest::draw(seed, sim.hosts.len());
        }
        sim
    }

    /// Creates the simulation of a cost seed, in which the random faults and the random load never begin.
    fn for_cost(seed: u64, show: bool) -> Self {
        let mut sim = Self::draw(seed, |_, _| None, |_, _| None, show);
        (sim.faults_ended, sim.leader.has_batch) = (true, false);
        (sim.backups, sim.reverts) = (None, None);
        sim
    }

    /// Creates a simulation for recording. The models have no permanent losses, S3 replicas or corruption, so it has none,
    /// and no write-through disks, because the recorders do not see which writes a store reports as durable. Its
    /// hosts retain no writes, because only the model `ResendWrites` has that.
    pub(crate) fn for_models(seed: u64) -> Self {
        let mut sim = Self::draw(seed, |_, _| None, |_, _| None, false);
        sim.plan.write_through = WriteThrough::None;
        sim.plan.damage = DamagePlan::default();
        sim.plan.options.resend_bytes_max = 0;
        sim
    }

    fn draw(seed: u64, draw_losses: Draw<Losses>, draw_s3: Draw<S3Plan>, show: bool) -> Self {
        let mut world = world_of(seed);
        let mut plan = Plan::of(seed, &mut world.fork_prng());
        let mut losses = draw_losses(seed, &mut plan);
        let s3 = draw_s3(seed, &mut plan);
        let (disk_layout, pools) = disk_layout_of(seed, &mut plan, losses.as_mut(), s3.as_ref());
        let [control_prng, load_prng, fault_prng] = std::array::from_fn(|_| world.fork_prng());
        let scripts = Scripts::draw(Prng::new(seed ^ SCRIPT_SALT));
        Self {
            neighbours: neighbours_of(seed, &mut plan),
            servers: servers_of(&mut world, &disk_layout),
            hosts: hosts_of(&mut world, &plan, seed),
            growths: Growths::draw(seed, &mut world),
            clones: Clones::draw(seed, &mut world),
            s3: s3.map(|plan| S3Replicas::new(plan, &mut world)),
            security: Security::draw(seed, &mut world),
            world,
            agenda: BTreeMap::new(),
            next_task: 0,
            inbox: Rc::default(),
            control_prng,
            load_prng,
            fault_prng,
            reattach_prng: Prng::new(seed ^ REATTACH_SALT),
            bay_prng: Prng::new(seed ^ BAY_SALT),
            detached_at_ns: None,
            snapshots: snapshots_of(seed, &mut plan),
            plan,
            disk_layout,
            metad: Metad::new(),
            leader: Leadership::draw(seed),
            operator: Operator::default(),
            requests: BTreeMap::new(),
            sequences: BTreeMap::new(),
            next_request: 0,
            oracle: Oracle::default(),
            write_log: WriteLog::default(),
            corruption: Corruption::new(seed),
            guesses: Guesses::default(),
            jumps: ClockJumps::draw(seed),
            addresses: Addresses::draw(seed),
            guest: None,
            moves: Moves::draw(seed, pools.is_some()),
            ballast: Ballast::draw(seed),
            pools,
            limited: LimitedLoad::draw(seed),
            rollbacks: Rollbacks::draw(seed),
            reverts: Reverts::draw(seed),
            losses,
            offline_resilvers: OfflineResilverModel::draw(seed),
            backups: Backups::draw(Prng::new(seed ^ BACKUP_SALT), scripts.restores()),
            scripts,
            eras: BTreeMap::new(),
            next_op: 1,
            timeline: Timeline::new(show),
            rare: Counts::default(),
            waiting_faults: BTreeSet::new(),
            wrote_at_ns: 0,
            faults_count: 0,
            ops_count: 0,
            failed_requests: 0,
            split_reads: BTreeMap::new(),
            without_space: BTreeMap::new(),
            wiped_at_seq: None,
            volume: VOLUME,
            faults_ended: false,
            finding: None,
            kind: FindingKind::Violation,
            recorder: None,
        }
        .with_plan_logged(seed)
    }

    fn with_plan_logged(mut self, seed: u64) -> Self {
        let (plan, disk_layout) = (
            format!("{:?}", self.plan),
            format!("{:?}", self.disk_layout),
        );
        self.log(format_args!("seed {seed}: {plan}"));
        if self.disk_layout.has_several() {
            self.log(format_args!("{disk_layout}"));
        }
        if let Some(losses) = self.losses.as_ref().map(|losses| format!("{losses:?}")) {
            self.log(format_args!("{losses}"));
        }
        self
    }

    /// Returns false unless all machines register in time.
    fn start_machines(&mut self) -> bool {
        self.init_cluster();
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
        self.run_to(60, Self::all_are_registered)
    }

    /// Starts all machines and creates the volume. Returns false if that fails or times out.
    pub(crate) fn set_up(&mut self) -> bool {
        if !self.start_machines() {
            return false;
        }
        self.allow_clones();
        self.allow_sparse();
        let reply = self.create_main_volume();
        if reply != Reply::Volume(VOLUME) {
            self.fail(format!("cannot create the volume: {reply:?}"));
            return false;
        }
        self.create_guest_disk();
        self.check_failure_domains(0, &[]);
        self.check_pools(0);
        self.create_neighbours();
        (0..self.servers.len()).for_each(|s| self.send_desired_soon(Party::Server(s)));
        if !self.run_to(60, |s| s.main_volume().phase == Phase::Ready) {
            return false;
        }
        self.check_log_cost_of_a_batch();
        self.move_volume_to(0, false);
        self.finding.is_none()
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
            domain: self.disk_layout.domain.clone(),
            ..NewVolume::new(VOLUME, "v", plan.size_bytes)
        }
    }

    pub(crate) fn log(&mut self, what: std::fmt::Arguments<'_>) {
        self.timeline.log(self.world.now_ns(), what);
    }

    /// Reports a violated guarantee. The run ends, and only the first finding counts.
    pub(crate) fn fail(&mut self, what: String) {
        self.fail_as(FindingKind::Violation, what);
    }

    pub(crate) fn fail_as(&mut self, kind: FindingKind, what: String) {
        self.log(format_args!("FOUND {what}"));
        if self.finding.is_none() {
            (self.finding, self.kind) = (Some(what), kind);
        }
    }

    pub(crate) fn schedule(&mut self, after_ns: u64, task: Task) {
        let at_ns = self.world.now_ns() + after_ns;
        let number = self.next_task;
        self.next_task += 1;
        self.agenda.insert((at_ns, number), task);
    }

    /// Lists the requests in flight to metad, including those of processes that have died.
    pub(crate) fn messages_to_metad(&self) -> impl Iterator<Item = &MetadRequest> {
        self.agenda.values().filter_map(|task| {
            if let Task::RequestArrives(_, request) = task {
                Some(&**request)
            } else {
                None
            }
        })
    }

    /// Draws a clock offset and drift for a new process.
    pub(crate) fn draw_clock(&mut self) -> (u64, u32) {
        let ahead_ns = self.control_prng.below(100_000 * SECOND_NS);
        let fast_ppm = if self.control_prng.chance(1, 4) && self.plan.cost.is_none() {
            300_000
        } else {
            200
        };
        (
            ahead_ns,
            u32::try_from(self.control_prng.below(fast_ppm)).expect("small"),
        )
    }

    pub(crate) fn boot_id_of(&self, party: Party) -> u32 {
        match party {
            Party::Server(index) => self.servers[index].boot_id,
            Party::Host(index) => self.hosts[index].boot_id,
            Party::Operator => 0,
        }
    }

    /// Runs for this many virtual seconds, or until there is a finding.
    pub(crate) fn run_for(&mut self, seconds: u64) {
        self.run_to(seconds, |_| false);
    }

    /// Runs until `done` holds. Returns false if `seconds` virtual seconds pass first, or if there is a finding.
    pub(crate) fn run_to(&mut self, seconds: u64, done: impl FnMut(&Self) -> bool) -> bool {
        self.run_until_ns(self.world.now_ns() + seconds * SECOND_NS, done)
    }

    /// Like `run_to`, with a point in virtual time as the limit.
    pub(crate) fn run_until_ns(
        &mut self,
        until_ns: u64,
        mut done: impl FnMut(&Self) -> bool,
    ) -> bool {
        while self.finding.is_none() {
            while let Some(item) = self.inbox.take() {
                self.on_inbox_event(item);
            }
            if self.run_async_tasks() {
                continue;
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
                self.run_task(task);
            } else {
                return false;
            }
        }
        false
    }

    fn on_inbox_event(&mut self, item: InboxEvent) {
        match item {
            InboxEvent::Server(index, boot_id, event) if self.servers[index].boot_id == boot_id => {
                if self.servers[index].is_up() {
                    let (reactor, event) = event;
                    self.on_server_event(index, reactor, event);
                }
            }
            InboxEvent::Host(index, boot_id, notice) if self.hosts[index].boot_id == boot_id => {
                if self.hosts[index].is_up() {
                    self.on_notice(index, notice);
                }
            }
            InboxEvent::Server(..) | InboxEvent::Host(..) => {}
            InboxEvent::Admitted(host, admitted) => self.on_admitted(host, &admitted),
            InboxEvent::GuestResumed(host) => self.send_guest_requests(host),
            InboxEvent::Visitor(number, notice) => self.on_visitor_notice(number, notice),
            InboxEvent::SnapshotView(event) => self.on_snapshot_view_event(event),
        }
    }

    fn run_task(&mut self, task: Task) {
        let task = match self.stopped_host_of(&task) {
            Some(host) => return self.hosts[host].deferred.push(task),
            None => task,
        };
        match task {
            Task::RequestArrives(id, request) => self.on_request_arrives(id, *request),
            Task::ReplyArrives(id, reply) => self.on_reply_arrives(id, *reply),
            Task::RequestTimeout(id) => self.on_request_timeout(id),
            Task::Boot(Party::Server(index)) => self.boot_server(index),
            Task::Boot(Party::Host(index)) => self.boot_host(index),
            Task::DesiredState(party, boot_id)
            | Task::Report(party, boot_id)
            | Task::ResilverDue(party, boot_id)
            | Task::RestoreData(party, boot_id)
            | Task::FillMailbox(party, boot_id, _)
            | Task::FindStore(party, boot_id, _)
            | Task::Work(party, boot_id)
            | Task::Due(party, boot_id)
            | Task::Replicas(party, boot_id, _)
            | Task::Reissue(party, boot_id)
            | Task::Exit(party, boot_id)
            | Task::Reattach(party, boot_id) => {
                let up = match party {
                    Party::Server(index) => self.servers[index].is_up(),
                    Party::Host(index) => self.hosts[index].is_up(),
                    Party::Operator => true,
                };
                if up && self.boot_id_of(party) == boot_id {
                    self.run_party_task(party, &task);
                }
            }
            Task::Leader => self.on_leader_due(),
            Task::Operate => self.operate(),
            Task::Fault => self.on_fault(),
            Task::TimedFault(moment) => self.on_timed_fault(moment),
            Task::EndFault(end) => self.end_fault(end),
            Task::User => self.on_user(),
            Task::Backup => self.on_backup(),
            Task::Restore => self.on_restore(),
            Task::AfterRestore => self.after_restore(),
            Task::UserActs => self.use_snapshots(),
            Task::Corrupt => self.on_corruption_due(),
            Task::ChangeChecksums => self.on_checksum_change_due(),
            Task::ClockJump => self.on_clock_jump(),
            Task::FailDisk => self.on_disk_failure_due(),
            Task::Overwrite(block) => self.overwrite(block),
            Task::RevertDisk => self.on_revert_due(),
            Task::TakeImage => self.on_image_due(),
            Task::Grow => self.on_grow(),
            Task::Move => self.on_move(),
            Task::ChangePool => self.on_pool_change_due(),
            Task::ChangeLimits => self.on_limit_change_due(),
            Task::CutDuringGrowth(server) => self.cut_during_growth(server),
            Task::RollBack => self.on_roll_back(),
            Task::EndVisit(number) => self.on_visit_time(number),
            Task::Neighbours => self.on_neighbours_time(),
            Task::Groups => self.on_groups_time(),
            Task::Guest => self.operate_guest(),
            Task::GuestFault(host, fault) => self.inject_guest_fault(host, fault),
            Task::ReattachNeighbour(command) => self.reattach_neighbour(*command),
            Task::Loss(task) => self.on_loss_task(task),
            Task::S3(task) => self.on_s3_task(task),
            Task::Security(task) => self.on_security_task(task),
            Task::CheckHealth => self.check_health(),
            Task::Script(of) => self.on_script(of),
            Task::Boot(Party::Operator) => unreachable!("the operator is not a process"),
        }
    }

    fn run_party_task(&mut self, party: Party, task: &Task) {
        match (task, party) {
            (Task::DesiredState(..), party) => self.on_desired_state(party),
            (Task::Report(..), party) => self.on_report_due(party),
            (Task::ResilverDue(..), Party::Server(index)) => self.on_resilver_due(index),
            (Task::RestoreData(..), Party::Server(index)) => self.on_restore_data_due(index),
            (Task::FillMailbox(.., reactor), Party::Server(index)) => {
                self.fill_mailbox(index, *reactor)
            }
            (Task::FindStore(_, _, store), Party::Server(index)) => {
                self.on_find_store(index, *store)
            }
            (Task::Work(..), Party::Host(index)) => self.on_work(index),
            (Task::Replicas(.., volume), Party::Server(index)) => {
                self.answer_replica_lookup(index, *volume)
            }
            (Task::Due(..), Party::Host(index)) => self.on_host_due(index),
            (Task::Due(..), Party::Server(index)) => self.on_server_due(index),
            (Task::Reattach(..), Party::Host(index)) => self.on_reattach(index),
            (Task::Exit(..), Party::Host(index)) => self.on_host_exit(index),
            (Task::Reissue(..), Party::Host(index)) => self.reissue(index),
            (task, party) => unreachable!("{task:?} for {party:?}"),
        }
    }

    /// Returns the host that would have to run a task, if its process is suspended.
    fn stopped_host_of(&self, task: &Task) -> Option<usize> {
        let party = match task {
            Task::ReplyArrives(id, _) | Task::RequestTimeout(id) => self.requests.get(id)?.party,
            Task::DesiredState(party, _)
            | Task::Report(party, _)
            | Task::ResilverDue(party, _)
            | Task::RestoreData(party, _)
            | Task::FillMailbox(party, ..)
            | Task::FindStore(party, ..)
            | Task::Work(party, _)
            | Task::Due(party, _)
            | Task::Reissue(party, _)
            | Task::Exit(party, _)
            | Task::Reattach(party, _) => *party,
            Task::RequestArrives(..)
            | Task::Boot(_)
            | Task::Leader
            | Task::Operate
            | Task::Fault
            | Task::TimedFault(_)
            | Task::EndFault(_)
            | Task::User
            | Task::UserActs
            | Task::Corrupt
            | Task::ChangeChecksums
            | Task::ClockJump
            | Task::FailDisk
            | Task::Overwrite(_)
            | Task::Replicas(..)
            | Task::Backup
            | Task::Restore
            | Task::AfterRestore
            | Task::RevertDisk
            | Task::TakeImage
            | Task::Grow
            | Task::Move
            | Task::ChangePool
            | Task::ChangeLimits
            | Task::CutDuringGrowth(_)
            | Task::RollBack
            | Task::EndVisit(_)
            | Task::Neighbours
            | Task::Groups
            | Task::Guest
            | Task::GuestFault(..)
            | Task::ReattachNeighbour(_)
            | Task::Loss(_)
            | Task::S3(_)
            | Task::Security(_)
            | Task::CheckHealth
            | Task::Script(_) => {
                return None;
            }
        };
        let Party::Host(index) = party else {
            return None;
        };
        let host = &self.hosts[index];
        (host.is_up() && self.is_host_suspended(index)).then_some(index)
    }

    pub(crate) fn operate(&mut self) {
        if self.operator.busy {
            return;
        }
        if let Some(command) = self.operator.todo.front().cloned() {
            self.operator.busy = true;
            self.send_to_metad(Party::Operator, Purpose::Operator, command);
        }
    }

    fn is_holder_dead(&self) -> bool {
        let held = self.main_volume().attachment;
        let holder = held.and_then(|held| self.metad.state.hosts.get(&held.host));
        self.hosts.iter().enumerate().any(|(index, host)| {
            holder.is_some_and(|it| it.uuid == host.uuid)
                && (!host.is_up() || self.host_is_lost(index))
        })
    }

    pub(crate) fn on_operator_reply(&mut self, reply: &Reply) {
        self.operator.busy = false;
        if let Reply::Refused(refusal) = reply {
            self.log(format_args!("operator: {refusal}"));
            self.operator.refusals += 1;
            if self.operator.refusals > 30 && self.is_holder_dead() {
                self.operator.refusals = 0;
                let volume = VOLUME;
                self.operator
                    .todo
                    .push_front(Command::ForceDetach { volume });
            }
            self.repeat_undone_detach();
            return self.schedule(SECOND_NS / 2, Task::Operate);
        }
        self.operator.refusals = 0;
        self.operator.todo.pop_front();
        self.operate();
    }
}
