//! The `sim` driver: a deterministic simulation of many nodes, their network and their disks, in one thread and in
//! virtual time.
//!
//! A seed determines the whole run. Every delay, every split of a TCP stream and every loss at a power cut comes from
//! one random number generator, and simultaneous events run in the order in which they were scheduled. The simulation
//! never reads a real clock. Nodes run the same apps as under `uring`.

mod config;
mod connect;
mod disk;
mod driver;
mod net;
mod pages;
mod prng;
mod secure;
mod state;
#[cfg(test)]
mod test;

use crate::app::App;
use crate::arena::{Arena, ArenaConfig};
use crate::driver::{Completion, Driver, Event, FileKind, Op, Token};
use net::{End, LinkEnd, pair};
use state::{Action, Clock, State};
use std::cell::{Ref, RefCell, RefMut};
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;

pub use config::SimConfig;
pub use disk::{Disk, DiskCounters, Fault, FaultKind, Image, SECTOR_BYTES};
pub use driver::SimDriver;
pub use pages::PageHistory;
pub use prng::Prng;
pub use secure::{HandshakeCounts, HandshakeFaults, SimCredentials, SimIdentity};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub usize);

struct Process {
    driver: SimDriver,
    app: Rc<RefCell<dyn App>>,
}

pub struct SimWorld {
    state: Rc<RefCell<State>>,
    processes: Vec<Option<Process>>,
    transcript: Option<Vec<String>>,
}

impl std::fmt::Debug for SimWorld {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimWorld")
            .field("now_ns", &self.now_ns())
            .field("nodes", &self.processes.len())
            .finish_non_exhaustive()
    }
}

impl SimWorld {
    pub fn new(config: SimConfig) -> Self {
        let state = Rc::new(RefCell::new(State::new(config)));
        Self {
            state,
            processes: Vec::new(),
            transcript: None,
        }
    }

    /// Adds a machine with no running process.
    pub fn add_node(&mut self) -> NodeId {
        self.processes.push(None);
        NodeId(self.state.borrow_mut().add_node())
    }

    /// Returns the IP address of a machine. A loopback address reaches the sender's own machine.
    pub fn ip(&self, node: NodeId) -> IpAddr {
        assert!(node.0 < self.processes.len());
        State::ip(node.0)
    }

    /// Returns the virtual time since the start of the simulation, in nanoseconds.
    pub fn now_ns(&self) -> u64 {
        self.state.borrow().now_ns
    }

    /// Forks a random number generator for the test harness from the world's generator.
    pub fn fork_prng(&mut self) -> Prng {
        self.state.borrow_mut().prng.fork()
    }

    /// Starts a process on a node, and powers the node on if necessary. `make` builds the app, which the world then
    /// drives. Panics if the node already runs a process.
    pub fn boot<A: App + 'static>(
        &mut self,
        node: NodeId,
        make: impl FnOnce(&mut dyn Driver) -> A,
    ) -> Rc<RefCell<A>> {
        assert!(!self.is_running(node), "sim: node {} is running", node.0);
        let config = {
            let mut state = self.state.borrow_mut();
            let it = &mut state.nodes[node.0];
            it.running = true;
            it.powered_off = false;
            state.reset_lost_connections(node.0);
            state.nodes[node.0].arena.unwrap_or(state.config.arena)
        };
        let arena = Arena::on_demand(&config).expect("memory for a small arena");
        let mut driver = SimDriver {
            state: self.state.clone(),
            node: node.0,
            arena,
            ops_total: 0,
        };
        let app = Rc::new(RefCell::new(make(&mut driver)));
        self.processes[node.0] = Some(Process {
            driver,
            app: app.clone(),
        });
        self.run_iteration(node);
        app
    }

    /// Sets the arena for processes that start on this node from now on.
    pub fn set_arena(&mut self, node: NodeId, arena: ArenaConfig) {
        self.state.borrow_mut().nodes[node.0].arena = Some(arena);
    }

    pub fn is_running(&self, node: NodeId) -> bool {
        self.processes[node.0].is_some()
    }

    /// Runs `act` with the node's driver, as if it were part of the node's program, and then calls the app's
    /// `on_iteration_end`. Panics if the node runs no process.
    pub fn on<R>(&mut self, node: NodeId, act: impl FnOnce(&mut dyn Driver) -> R) -> R {
        let process = self.processes[node.0]
            .as_mut()
            .expect("sim: the node runs no process");
        let result = act(&mut process.driver);
        process
            .app
            .borrow_mut()
            .on_iteration_end(&mut process.driver);
        self.end_if_finished(node);
        result
    }

    /// Kills the process (`kill -9`). The kernel closes its sockets, its completed writes stay in the volatile caches,
    /// and each write in flight may or may not be applied.
    pub fn crash(&mut self, node: NodeId) {
        self.processes[node.0] = None;
        self.state.borrow_mut().end_process(node.0, false);
    }

    /// Cuts the power. Peers get no notification, and writes in volatile caches may be lost or torn.
    pub fn power_cut(&mut self, node: NodeId) {
        self.processes[node.0] = None;
        let mut state = self.state.borrow_mut();
        state.end_process(node.0, true);
        let State { nodes, prng, .. } = &mut *state;
        nodes[node.0].powered_off = true;
        for disk in nodes[node.0].disks.values_mut() {
            disk.power_cut(prng);
        }
    }

    /// Adds a disk to a machine. Panics if the path is already in use.
    pub fn add_disk(&mut self, node: NodeId, path: &Path, kind: FileKind, size_bytes: u64) {
        let disk = Disk::new(kind, size_bytes, true);
        let mut state = self.state.borrow_mut();
        let old = state.nodes[node.0].disks.insert(path.to_owned(), disk);
        assert!(old.is_none(), "sim: {} already exists", path.display());
    }

    /// Returns a disk or file of a machine, for inspection or fault injection. Panics if it does not exist.
    pub fn disk(&self, node: NodeId, path: &Path) -> RefMut<'_, Disk> {
        RefMut::map(self.state.borrow_mut(), |state| {
            let disk = state.nodes[node.0].disks.get_mut(path);
            disk.unwrap_or_else(|| panic!("sim: no {} on node {}", path.display(), node.0))
        })
    }

    /// Returns a disk or file of a machine, read-only. Panics if it does not exist.
    pub fn disk_ref(&self, node: NodeId, path: &Path) -> Ref<'_, Disk> {
        Ref::map(self.state.borrow(), |state| {
            let disk = state.nodes[node.0].disks.get(path);
            disk.unwrap_or_else(|| panic!("sim: no {} on node {}", path.display(), node.0))
        })
    }

    /// Makes a disk hang or resume. Ops on a stuck disk do not complete.
    pub fn set_stuck(&mut self, node: NodeId, path: &Path, stuck: bool) {
        let mut disk = self.disk(node, path);
        disk.stuck = stuck;
        if stuck {
            return;
        }
        let waiting = std::mem::take(&mut disk.waiting);
        drop(disk);
        let mut state = self.state.borrow_mut();
        let disk_ns = state.config.disk_ns;
        for (incarnation, key) in waiting {
            let at_ns = state.now_ns + state.draw(disk_ns);
            let node = node.0;
            state.schedule(
                at_ns,
                Action::Disk {
                    node,
                    incarnation,
                    key,
                },
            );
        }
    }

    /// Sets the latency range of ops on the disk, in nanoseconds. `None` restores the default.
    pub fn set_disk_delay(&mut self, node: NodeId, path: &Path, delay_ns: Option<(u64, u64)>) {
        self.disk(node, path).delay_ns = delay_ns;
    }

    /// Simulates a device that retries internally. With `(one_in, delay_ns)`, one op in `one_in` takes `delay_ns`
    /// nanoseconds, and later ops overtake it. `None` turns this off.
    pub fn set_disk_latency_outliers(
        &mut self,
        node: NodeId,
        path: &Path,
        latency_outliers: Option<(u64, (u64, u64))>,
    ) {
        assert!(latency_outliers.is_none_or(|(one_in, _)| one_in > 0));
        self.disk(node, path).latency_outliers = latency_outliers;
    }

    /// Sets the latency range of writes to the disk, in nanoseconds. Other ops that are submitted later overtake them.
    /// `None` restores the default.
    pub fn set_slow_writes(&mut self, node: NodeId, path: &Path, delay_ns: Option<(u64, u64)>) {
        self.disk(node, path).slow_writes_ns = delay_ns;
    }

    /// Sets the range of the one-way network latency, in nanoseconds.
    pub fn set_net_delay(&mut self, net_ns: (u64, u64)) {
        self.state.borrow_mut().config.net_ns = net_ns;
    }

    /// Returns a node's identity and policy, which outlive its processes. A change applies to later handshakes.
    pub fn credentials(&self, node: NodeId) -> RefMut<'_, SimCredentials> {
        RefMut::map(self.state.borrow_mut(), |state| {
            &mut state.nodes[node.0].credentials
        })
    }

    pub fn set_handshake_faults(&mut self, faults: HandshakeFaults) {
        assert!(faults.fail_one_in != Some(0));
        self.state.borrow_mut().handshake_faults = faults;
    }

    pub fn handshake_counts(&self) -> HandshakeCounts {
        self.state.borrow().handshake_counts
    }

    /// Suspends the process on a node (`SIGSTOP`). It does not run and its timers do not fire, but the kernel keeps
    /// receiving data and performing the ops already submitted.
    pub fn suspend(&mut self, node: NodeId) {
        assert!(self.is_running(node));
        self.state.borrow_mut().nodes[node.0].suspended = true;
    }

    pub fn is_suspended(&self, node: NodeId) -> bool {
        self.state.borrow().nodes[node.0].suspended
    }

    /// Resumes a suspended process (`SIGCONT`), which then handles the events that arrived in the meantime.
    pub fn resume(&mut self, node: NodeId) {
        let mut state = self.state.borrow_mut();
        state.nodes[node.0].suspended = false;
        state.wake(node.0);
    }

    /// Sets a node's clock to be `ahead_ns` ahead of the world's and to run `fast_ppm` parts per million faster. Panics
    /// if the node runs a process, because its timers would be wrong.
    pub fn set_clock(&mut self, node: NodeId, ahead_ns: u64, fast_ppm: u32) {
        assert!(
            !self.is_running(node),
            "sim: cannot set the clock while node {} is running",
            node.0
        );
        self.state.borrow_mut().nodes[node.0].clock = Clock {
            ahead_ns,
            fast_ppm,
            jumped_ns: 0,
        };
    }

    /// Moves a node's clock forward, as when a virtual machine was paused or migrated. Timers that are due by the new
    /// time fire.
    pub fn jump_clock(&mut self, node: NodeId, by_ns: u64) {
        self.state.borrow_mut().nodes[node.0].clock.jumped_ns += by_ns;
    }

    /// Blocks all traffic between two nodes until [`SimWorld::heal_partition`], which delivers the held traffic.
    pub fn partition(&mut self, a: NodeId, b: NodeId) {
        self.partition_one_way(a, b);
        self.partition_one_way(b, a);
    }

    /// Blocks traffic from `from` to `to` until [`SimWorld::heal_partition`]. The opposite direction still works.
    pub fn partition_one_way(&mut self, from: NodeId, to: NodeId) {
        self.state.borrow_mut().partitions.insert((from.0, to.0));
    }

    pub fn heal_partition(&mut self, a: NodeId, b: NodeId) {
        let mut state = self.state.borrow_mut();
        for direction in [(a.0, b.0), (b.0, a.0)] {
            state.partitions.remove(&direction);
        }
        let held = std::mem::take(&mut state.held);
        let (free, held) = held
            .into_iter()
            .partition(|((from, to), _)| pair(*from, *to) == pair(a.0, b.0));
        state.held = held;
        // Deliver immediately and in order, so that the held traffic arrives before anything sent later.
        let free: Vec<(_, Action)> = free;
        for (_, action) in free {
            Self::apply(&mut state, action);
        }
    }

    /// Resets every connection between two nodes.
    pub fn reset_between(&mut self, a: NodeId, b: NodeId) {
        self.state.borrow_mut().reset_between(pair(a.0, b.0));
    }

    /// Flips one bit in the next segment of at least 2 KiB that one node sends to another without TLS.
    pub fn corrupt_next_payload(&mut self, from: NodeId, to: NodeId) {
        self.state.borrow_mut().to_corrupt.insert((from.0, to.0));
    }

    /// Cancels the corruption that still waits for a payload, and returns the number of corrupted payloads.
    pub fn stop_corrupting_payloads(&mut self) -> u64 {
        let mut state = self.state.borrow_mut();
        state.to_corrupt.clear();
        state.corrupted_payloads
    }

    /// Returns the tokens of a node's armed timers.
    pub fn timers(&self, node: NodeId) -> Vec<Token> {
        self.state.borrow().nodes[node.0].timers.tokens().collect()
    }

    /// Starts recording a transcript with one line per delivered completion.
    pub fn record(&mut self) {
        self.transcript.get_or_insert_default();
    }

    pub fn transcript(&self) -> &[String] {
        self.transcript.as_deref().unwrap_or_default()
    }

    /// Runs the next event. Returns false if no event is scheduled.
    pub fn step(&mut self) -> bool {
        self.step_until(u64::MAX)
    }

    /// Runs all events up to `at_ns` and advances the time to it.
    pub fn run_until(&mut self, at_ns: u64) {
        while self.step_until(at_ns) {}
        let mut state = self.state.borrow_mut();
        state.now_ns = state.now_ns.max(at_ns);
    }

    pub fn run_for(&mut self, ns: u64) {
        self.run_until(self.now_ns().saturating_add(ns));
    }

    /// Runs events until `done` returns true. Returns false if `within_ns` passes first.
    pub fn run_to(&mut self, within_ns: u64, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let limit_ns = self.now_ns().saturating_add(within_ns);
        loop {
            if done(self) {
                return true;
            }
            if !self.step_until(limit_ns) {
                self.run_until(limit_ns);
                return false;
            }
        }
    }

    fn step_until(&mut self, limit_ns: u64) -> bool {
        let node_to_run = {
            let mut state = self.state.borrow_mut();
            state.poll_doorbells();
            let Some((at_ns, timer)) = state.next().filter(|(at_ns, _)| *at_ns <= limit_ns) else {
                return false;
            };
            state.now_ns = state.now_ns.max(at_ns);
            match timer {
                Some(node) => Some(node),
                None => {
                    let (_, action) = state.event_queue.pop_first().expect("just seen");
                    Self::apply(&mut state, action)
                }
            }
        };
        if let Some(node) = node_to_run {
            self.run_iteration(NodeId(node));
        }
        true
    }

    /// Performs an action. For `Action::Iterate`, returns the node that must run next.
    fn apply(state: &mut State, action: Action) -> Option<usize> {
        let action = match action {
            Action::Arrive { end, .. } | Action::Fin { end } | Action::Reset { end } => {
                state.hold(end, action)?
            }
            Action::SynAnswer { link: Ok(link), .. } => state.hold(
                LinkEnd {
                    link,
                    end: End::Client,
                },
                action,
            )?,
            other @ (Action::Iterate { .. }
            | Action::Disk { .. }
            | Action::Syn(_)
            | Action::SynAnswer { link: Err(_), .. }) => other,
        };
        match action {
            Action::Iterate { node, incarnation } => {
                if !state.is_alive(node, incarnation) {
                    return None;
                }
                if state.nodes[node].suspended {
                    state.nodes[node].iteration_scheduled = false;
                    return None;
                }
                return Some(node);
            }
            Action::Disk {
                node,
                incarnation,
                key,
            } => state.on_disk(node, incarnation, key),
            Action::Syn(syn) => state.on_syn(syn),
            Action::SynAnswer {
                node,
                incarnation,
                key,
                link,
            } => {
                state.on_syn_answer(node, incarnation, key, link);
            }
            Action::Arrive { end, bytes } => state.on_arrive(end, bytes),
            Action::Fin { end } => state.on_fin(end),
            Action::Reset { end } => state.on_reset(end),
        }
        None
    }

    /// Runs one event loop iteration of a node: delivers completed ops, then doorbells, then timers.
    fn run_iteration(&mut self, node: NodeId) {
        let ready = {
            let mut state = self.state.borrow_mut();
            state.nodes[node.0].iteration_scheduled = false;
            state.nodes[node.0].ready.len()
        };
        for _ in 0..ready {
            let popped = self.state.borrow_mut().pop_ready(node.0);
            let Some((op, result)) = popped else { break };
            self.deliver(node, op.token, Event::Op { op: op.op, result });
        }
        loop {
            let rung = self.state.borrow_mut().take_doorbell(node.0);
            let Some(token) = rung else { break };
            self.deliver(node, token, Event::Rung);
        }
        loop {
            let fired = self.state.borrow_mut().pop_timer(node.0);
            let Some((timer, token)) = fired else { break };
            self.deliver(node, token, Event::Timer(timer));
        }
        let Some(process) = &mut self.processes[node.0] else {
            return;
        };
        process
            .app
            .borrow_mut()
            .on_iteration_end(&mut process.driver);
        if !self.state.borrow().nodes[node.0].ready.is_empty() {
            self.state.borrow_mut().wake(node.0);
        }
        self.end_if_finished(node);
    }

    fn deliver(&mut self, node: NodeId, token: Token, event: Event) {
        if let Some(transcript) = &mut self.transcript {
            let now_ns = self.state.borrow().now_ns;
            transcript.push(format!(
                "{now_ns} node {} {}",
                node.0,
                summary(token, &event)
            ));
        }
        let Some(process) = &mut self.processes[node.0] else {
            return;
        };
        let mut app = process.app.borrow_mut();
        app.on_completion(&mut process.driver, Completion { token, event });
    }

    /// Drains the ops of a finished app, and ends its process once all have completed.
    fn end_if_finished(&mut self, node: NodeId) {
        let Some(process) = &self.processes[node.0] else {
            return;
        };
        let mut state = self.state.borrow_mut();
        if !state.nodes[node.0].draining {
            if !process.app.borrow().is_finished() {
                return;
            }
            state.drain(node.0);
        }
        if state.nodes[node.0].ops.len() == 0 {
            self.processes[node.0] = None;
            state.end_process(node.0, false);
        }
    }
}

/// Formats a completion for the transcript, without buffer contents.
fn summary(token: Token, event: &Event) -> String {
    let Token {
        owner,
        index,
        value,
    } = token;
    let what = match event {
        Event::Op { op, result } => format!("{} {result:?}", name(op)),
        Event::Timer(_) => "Timer".to_owned(),
        Event::Rung => "Rung".to_owned(),
    };
    format!("{owner}/{index}/{value} {what}")
}

fn name(op: &Op) -> &'static str {
    match op {
        Op::Accept { .. } => "Accept",
        Op::Connect { .. } => "Connect",
        Op::Secure { .. } => "Secure",
        Op::Recv { .. } => "Recv",
        Op::Send { .. } => "Send",
        Op::Read { .. } => "Read",
        Op::Write { .. } => "Write",
        Op::Flush { .. } => "Flush",
        Op::Discard { .. } => "Discard",
        Op::Command { .. } => "Command",
        Op::Close { .. } => "Close",
    }
}
