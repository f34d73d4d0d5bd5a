//! Simulates an operator who enlarges disks and grows their stores (ADR 0014), while servers crash or lose power and
//! replies are lost.
//!
//! A store must keep the capacity that it has reported for the life of its disk, and metad must learn that capacity.

use crate::plan::{CLUSTER, DEVICE_BYTES, index};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::security::Machine;
use crate::sim::task::Task;
use control_state::{Role, reader_host_nqn};
use nvmf::initiator::{Config, OneShot, OneShotError, Reply, Request};
use reactor::sim::{NodeId, Prng, SimWorld};
use slice::growth;
use std::cell::RefCell;
use std::rc::Rc;
use uuid::Uuid;

/// A salt that gives store growth a random stream of its own.
const GROWTH_SALT: u64 = 0x6772_6f77_7468_0000;
/// One seed in this many grows stores.
const ONE_IN: u64 = 4;
pub(crate) const PAUSE_NS: (u64, u64) = (5_000_000_000, 60_000_000_000);
/// The delay before a request that got no answer is repeated.
const RETRY_NS: (u64, u64) = (200_000_000, 5_000_000_000);
/// The time within which a growth usually completes, and within which the power is cut.
const CUT_NS: u64 = 4_000_000;
/// The amount by which a disk is enlarged. It is sometimes too small for a growth.
const STEP_BYTES: (u64, u64) = (12 << 20, 40 << 20);
const DISK_BYTES_MAX: u64 = 8 * DEVICE_BYTES;
const OWNER: u8 = 1;
/// The UUID in the operator's certificate.
const OPERATOR: Uuid = Uuid::from_u128(0xc1_fffc);

/// The operator's machine, and the request that it is running.
pub(crate) struct Growths {
    prng: Prng,
    node: NodeId,
    /// The disk that was asked to grow, and the program that sends the request.
    pending: Option<(Bay, Rc<RefCell<OneShot>>)>,
}

impl Growths {
    /// Adds the operator's machine in the seeds that grow stores.
    pub(crate) fn draw(seed: u64, world: &mut SimWorld) -> Option<Self> {
        let mut prng = Prng::new(seed ^ GROWTH_SALT);
        prng.chance(1, ONE_IN).then(|| Self::new(prng, world))
    }

    fn new(prng: Prng, world: &mut SimWorld) -> Self {
        Self {
            prng,
            node: world.add_node(),
            pending: None,
        }
    }
}

impl Sim {
    pub(crate) fn schedule_growth(&mut self, pause_ns: (u64, u64)) {
        if let Some(growths) = &mut self.growths {
            let pause = growths.prng.within(pause_ns.0, pause_ns.1);
            self.schedule(pause, Task::Grow);
        }
    }

    /// Asks a store to grow, usually after enlarging its disk. May cut the server's power right afterwards.
    pub(crate) fn on_grow(&mut self) {
        let servers = self.servers.len();
        let Some(growths) = &mut self.growths else {
            return;
        };
        let server = index(&mut growths.prng, servers);
        let more_bytes = growths.prng.within(STEP_BYTES.0, STEP_BYTES.1) >> 12 << 12;
        let enlarges = growths.prng.chance(2, 3);
        let is_cut = growths.prng.chance(1, 2);
        let cut_ns = growths.prng.within(0, CUT_NS);
        if self.faults_ended {
            return;
        }
        let bay = self.any_bay_of(server);
        let disk_bytes = self.medium(bay).size_bytes();
        if enlarges && disk_bytes + more_bytes <= DISK_BYTES_MAX {
            self.medium_mut(bay).grow(disk_bytes + more_bytes);
        }
        self.request_growth(bay);
        if is_cut {
            self.schedule(cut_ns, Task::CutDuringGrowth(server));
        }
    }

    /// Enlarges a full disk and asks its store to grow, also in a seed that grows no other store.
    pub(crate) fn grow_full_store(&mut self, bay: Bay) {
        if self.growths.is_none() {
            self.growths = Some(Growths::new(Prng::new(GROWTH_SALT), &mut self.world));
            self.secure_growth_machine();
        }
        if self.growths.as_ref().is_some_and(|it| it.pending.is_none()) {
            let disk_bytes = self.medium(bay).size_bytes() + STEP_BYTES.1;
            self.medium_mut(bay).grow(disk_bytes.min(DISK_BYTES_MAX));
            self.request_growth(bay);
        }
    }

    /// Cuts the power of a server that was just asked to grow a store.
    pub(crate) fn cut_during_growth(&mut self, server: usize) {
        if !self.faults_ended && self.servers[server].is_up() {
            self.log_fault(format_args!("server {server}: power cut while it may grow"));
            self.cut_server(server);
            self.restart_server(server, RETRY_NS);
        }
    }

    /// Updates the certificates and the policy of the operator's machine.
    pub(crate) fn secure_growth_machine(&mut self) {
        if let Some(node) = self.growths.as_ref().map(|growths| growths.node) {
            let operator = Machine {
                role: Role::Admin,
                uuid: OPERATOR,
                name: "operator".into(),
            };
            self.secure_tool(&operator, node);
        }
    }

    fn request_growth(&mut self, bay: Bay) {
        let store = self.disk(bay).uuid;
        let (address, uuid) = self.target_of(bay);
        let growths = self.growths.as_mut().expect("this seed grows stores");
        let config = Config::new(OWNER, reader_host_nqn(CLUSTER), *Uuid::nil().as_bytes());
        let request = Request::Vendor {
            nsid: 0,
            frame: growth::encode_request(*store.as_bytes()),
        };
        let nqn = storaged_shell::subsystem_nqn(uuid);
        let begin =
            |io: &mut dyn reactor::Driver| OneShot::begin(io, config, (address, &nqn), request);
        let one_shot = self.world.boot(growths.node, begin);
        growths.pending = Some((bay, one_shot));
        self.log(format_args!(
            "operator: asks the store of server {bay} to grow"
        ));
    }

    /// Collects the result if the operator's program has exited.
    pub(crate) fn reap_growth(&mut self) {
        let Some(growths) = &mut self.growths else {
            return;
        };
        if growths.pending.is_none() || self.world.is_running(growths.node) {
            return;
        }
        let (bay, one_shot) = growths.pending.take().expect("checked above");
        let one_shot = Rc::into_inner(one_shot).expect("its process has ended");
        let answer = one_shot.into_inner().result();
        let pause_ns = if answer.is_ok() { PAUSE_NS } else { RETRY_NS };
        self.log(format_args!(
            "operator: server {bay}: {}",
            describe_reply(&answer)
        ));
        self.schedule_growth(pause_ns);
    }

    /// Records that a store has reported its growth.
    pub(crate) fn on_grown(&mut self, bay: Bay, capacity_bytes: u64) {
        self.log(format_args!(
            "server {bay}: has grown to {capacity_bytes} bytes"
        ));
        self.rare.note(Rare::StoreGrown);
        self.disk_mut(bay).capacity_bytes = capacity_bytes;
    }

    /// Checks that a store that has opened has at least its previous capacity.
    pub(crate) fn check_capacity(&mut self, bay: Bay, capacity_bytes: u64) {
        let had = std::mem::replace(&mut self.disk_mut(bay).capacity_bytes, capacity_bytes);
        if capacity_bytes < had {
            self.fail(format!(
                "server {bay}: its store had {had} bytes and has {capacity_bytes}"
            ));
        }
        if capacity_bytes > had && had > 0 {
            self.rare.note(Rare::GrowthUnreported);
        }
    }

    /// Checks that metad learns the capacity of every store.
    pub(crate) fn check_reported_capacities(&mut self) {
        self.wait_briefly("metad knows the capacity of every store", |sim| {
            let mut disks = sim.servers.iter().flat_map(|server| &server.disks);
            disks.all(|disk| {
                let known = disk.store.and_then(|id| sim.metad.state.stores.get(&id));
                known.is_some_and(|store| store.size_bytes == disk.capacity_bytes)
            })
        });
    }
}

fn describe_reply(answer: &Result<Reply, OneShotError>) -> String {
    match answer {
        Ok(reply) => match growth::decode_response(&reply.data) {
            Ok(Ok(_)) => "has grown".into(),
            Ok(Err(fault)) => format!("did not grow: {fault}"),
            Err(malformed) => malformed.to_string(),
        },
        Err(fault) => fault.to_string(),
    }
}
