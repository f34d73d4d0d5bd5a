//! The state that all simulated drivers share: the nodes, their ops in flight, and the queue of scheduled events.

use super::SimConfig;
use super::disk::Disk;
use super::net::{End, Link, LinkEnd};
use super::prng::Prng;
use super::secure::{HandshakeCounts, HandshakeFaults, SimCredentials};
use crate::arena::ArenaConfig;
use crate::driver::{Done, Handle, Op, TimerId, Token, handle_of};
use crate::error::Errno;
use crate::slab::{Key, Slab};
use crate::timer::Timers;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A connection request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Syn {
    pub(super) node: usize,
    pub(super) incarnation: u32,
    pub(super) key: Key,
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    /// How often it has been resent.
    pub(super) retries: u32,
}

/// A scheduled event of the simulation.
#[derive(Debug)]
pub(super) enum Action {
    /// A node runs one iteration of its event loop.
    Iterate {
        node: usize,
        incarnation: u32,
    },
    Disk {
        node: usize,
        incarnation: u32,
        key: Key,
    },
    /// A connection request reaches its destination.
    Syn(Syn),
    /// The answer to a connection request.
    SynAnswer {
        node: usize,
        incarnation: u32,
        key: Key,
        link: Result<u64, Errno>,
    },
    Arrive {
        end: LinkEnd,
        bytes: Vec<u8>,
    },
    /// The other end has closed gracefully.
    Fin {
        end: LinkEnd,
    },
    Reset {
        end: LinkEnd,
    },
}

pub(super) struct SimOp {
    pub(super) token: Token,
    pub(super) op: Op,
    /// Whether the op is included in its handle's `in_flight` count.
    pub(super) counted: bool,
    /// Whether its result is determined and waits for delivery.
    pub(super) has_result: bool,
    /// For a flush: the position in the disk's log up to which it makes changes durable.
    pub(super) flush_position: u64,
}

pub(super) enum HandleKind {
    Listener {
        port: u16,
        backlog: VecDeque<u64>,
        accepts: VecDeque<Key>,
    },
    Socket(LinkEnd),
    File(PathBuf),
}

pub(super) struct SimHandle {
    pub(super) kind: HandleKind,
    pub(super) local: Option<SocketAddr>,
    /// The number of ops on this handle whose completions have not been delivered.
    pub(super) in_flight: u32,
    pub(super) closing: Option<Key>,
    pub(super) exclusive: bool,
}

/// A node's clock, with an offset and a drift relative to the world's time. Timer deadlines are stored in world time
/// plus `jumped_ns`, as if the jumps were elapsed time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Clock {
    pub(super) ahead_ns: u64,
    pub(super) fast_ppm: u32,
    /// The sum of all forward jumps, in world time.
    pub(super) jumped_ns: u64,
}

const MILLION: u64 = 1_000_000;

impl Clock {
    /// Converts world time to the node's local time.
    pub(super) fn local_ns(self, world_ns: u64) -> u64 {
        // Every event reads the clock, so this avoids a division of 128 bits.
        let (ns, ppm) = (world_ns + self.jumped_ns, u64::from(self.fast_ppm));
        self.ahead_ns + ns + ns / MILLION * ppm + ns % MILLION * ppm / MILLION
    }

    /// Converts local time to a timer deadline: the earliest one at which the node's clock shows `local_ns`.
    pub(super) fn timer_ns(self, local_ns: u64) -> u64 {
        let shown = u128::from(local_ns.saturating_sub(self.ahead_ns));
        let rate = u128::from(MILLION + u64::from(self.fast_ppm));
        u64::try_from((shown * u128::from(MILLION)).div_ceil(rate)).unwrap_or(u64::MAX)
    }
}

pub(super) struct Node {
    pub(super) running: bool,
    /// The node is powered off, so it does not even refuse connections.
    pub(super) powered_off: bool,
    /// Its process is suspended (`SIGSTOP`), while its kernel keeps running.
    pub(super) suspended: bool,
    pub(super) clock: Clock,
    /// The arena for its processes, if it differs from the world's default.
    pub(super) arena: Option<ArenaConfig>,
    pub(super) incarnation: u32,
    pub(super) ops: Slab<SimOp>,
    pub(super) handles: Slab<SimHandle>,
    pub(super) timers: Timers,
    pub(super) ready: VecDeque<(Key, Result<Done, Errno>)>,
    pub(super) doorbells: Vec<(Token, Arc<AtomicBool>)>,
    pub(super) iteration_scheduled: bool,
    pub(super) draining: bool,
    pub(super) next_port: u16,
    pub(super) credentials: SimCredentials,
    /// Its backing files and devices, which outlive its processes.
    pub(super) disks: BTreeMap<PathBuf, Disk>,
}

pub(super) struct State {
    pub(super) config: SimConfig,
    pub(super) now_ns: u64,
    next_sequence: u64,
    pub(super) event_queue: BTreeMap<(u64, u64), Action>,
    pub(super) prng: Prng,
    pub(super) nodes: Vec<Node>,
    pub(super) links: BTreeMap<u64, Link>,
    pub(super) next_link: u64,
    /// The blocked directions `(from, to)`. `held` has the traffic that waits on them.
    pub(super) partitions: BTreeSet<(usize, usize)>,
    pub(super) held: Vec<((usize, usize), Action)>,
    /// The directions in which the next payload is corrupted, and the number of payloads that were.
    pub(super) to_corrupt: BTreeSet<(usize, usize)>,
    pub(super) corrupted_payloads: u64,
    pub(super) handshake_faults: HandshakeFaults,
    pub(super) handshake_counts: HandshakeCounts,
}

impl State {
    pub(super) fn new(config: SimConfig) -> Self {
        Self {
            prng: Prng::new(config.seed),
            config,
            now_ns: 0,
            next_sequence: 0,
            event_queue: BTreeMap::new(),
            nodes: Vec::new(),
            links: BTreeMap::new(),
            next_link: 0,
            partitions: BTreeSet::new(),
            held: Vec::new(),
            to_corrupt: BTreeSet::new(),
            corrupted_payloads: 0,
            handshake_faults: HandshakeFaults::default(),
            handshake_counts: HandshakeCounts::default(),
        }
    }

    pub(super) fn add_node(&mut self) -> usize {
        self.nodes.push(Node {
            running: false,
            powered_off: false,
            suspended: false,
            clock: Clock::default(),
            arena: None,
            incarnation: 0,
            ops: Slab::new(self.config.ops_max),
            handles: Slab::new(self.config.handles_max),
            timers: Timers::new(self.config.timers_max),
            ready: VecDeque::new(),
            doorbells: Vec::new(),
            iteration_scheduled: false,
            draining: false,
            next_port: 40_000,
            credentials: SimCredentials::default(),
            disks: BTreeMap::new(),
        });
        self.nodes.len() - 1
    }

    pub(super) fn ip(node: usize) -> IpAddr {
        let number = u32::try_from(node + 1).expect("few nodes");
        IpAddr::V4(Ipv4Addr::from_bits(
            u32::from_be_bytes([10, 0, 0, 0]) + number,
        ))
    }

    /// Returns the node that `ip` refers to when the node `from` uses it.
    pub(super) fn node_at(&self, from: usize, ip: IpAddr) -> Option<usize> {
        if ip.is_loopback() {
            return Some(from);
        }
        (0..self.nodes.len()).find(|node| Self::ip(*node) == ip)
    }

    pub(super) fn schedule(&mut self, at_ns: u64, action: Action) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        assert!(at_ns >= self.now_ns, "sim: an action in the past");
        assert!(self.event_queue.insert((at_ns, sequence), action).is_none());
    }

    pub(super) fn draw(&mut self, range: (u64, u64)) -> u64 {
        self.prng.within(range.0, range.1)
    }

    /// Schedules an event loop iteration for the node, unless it is not running or has one scheduled.
    pub(super) fn wake(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        if it.running && !it.iteration_scheduled && !it.suspended {
            it.iteration_scheduled = true;
            let incarnation = it.incarnation;
            let at_ns = self.now_ns + self.draw(self.config.iteration_ns);
            self.schedule(at_ns, Action::Iterate { node, incarnation });
        }
    }

    /// Sets an op's result. The node's next event loop iteration delivers it.
    pub(super) fn set_result(&mut self, node: usize, key: Key, result: Result<Done, Errno>) {
        let it = &mut self.nodes[node];
        let op = it
            .ops
            .get_mut(key)
            .expect("sim: pending ops are in the slab");
        assert!(!op.has_result, "sim: an op gets only one result");
        op.has_result = true;
        it.ready.push_back((key, result));
        self.wake(node);
    }

    pub(super) fn is_alive(&self, node: usize, incarnation: u32) -> bool {
        self.nodes[node].running && self.nodes[node].incarnation == incarnation
    }

    /// Returns the op if it still exists and has no result yet.
    pub(super) fn pending_op(&mut self, node: usize, key: Key) -> Option<&mut SimOp> {
        self.nodes[node]
            .ops
            .get_mut(key)
            .filter(|op| !op.has_result)
    }

    /// Removes the next completed op, and finishes a close that was waiting for it.
    pub(super) fn pop_ready(&mut self, node: usize) -> Option<(SimOp, Result<Done, Errno>)> {
        let it = &mut self.nodes[node];
        let (key, result) = it.ready.pop_front()?;
        let op = it.ops.remove(key).expect("sim: ready ops are in the slab");
        if op.counted {
            let handle = handle_of(&op.op).expect("counted ops have a handle");
            let open = it
                .handles
                .get_mut(slot(handle))
                .expect("sim: open while ops are on it");
            open.in_flight -= 1;
            if open.in_flight == 0 && open.closing.is_some() {
                self.finish_close(node, handle);
            }
        }
        Some((op, result))
    }

    pub(super) fn begin_close(&mut self, node: usize, key: Key, handle: Handle, reset: bool) {
        let open = self.nodes[node].handles.get_mut(slot(handle));
        let Some(open) = open.filter(|open| open.closing.is_none()) else {
            return self.set_result(node, key, Err(Errno::BAD_HANDLE));
        };
        open.closing = Some(key);
        let idle = open.in_flight == 0;
        self.cancel_all_on(node, handle);
        if let HandleKind::Socket(end) = self.handle_kind(node, handle) {
            let end = *end;
            self.close_end(end, reset);
        }
        if idle {
            self.finish_close(node, handle);
        }
    }

    pub(super) fn handle_kind(&self, node: usize, handle: Handle) -> &HandleKind {
        &self.nodes[node]
            .handles
            .get(slot(handle))
            .expect("sim: an open handle")
            .kind
    }

    fn cancel_all_on(&mut self, node: usize, handle: Handle) {
        for key in self.nodes[node].ops.keys() {
            let op = self.nodes[node].ops.get(key).expect("listed");
            if handle_of(&op.op) == Some(handle) {
                self.cancel(node, key);
            }
        }
    }

    fn finish_close(&mut self, node: usize, handle: Handle) {
        let open = self.nodes[node]
            .handles
            .remove(slot(handle))
            .expect("sim: open until now");
        let key = open.closing.expect("sim: only closing handles are closed");
        self.release(node, open);
        self.set_result(node, key, Ok(Done::Nothing));
    }

    /// Releases a closed descriptor's resources, as the kernel would.
    fn release(&mut self, node: usize, open: SimHandle) {
        match open.kind {
            HandleKind::Listener { backlog, .. } => {
                for link in backlog {
                    self.close_end(
                        LinkEnd {
                            link,
                            end: End::Server,
                        },
                        true,
                    );
                }
            }
            HandleKind::Socket(end) => self.close_end(end, false),
            HandleKind::File(path) => {
                let disk = self.nodes[node]
                    .disks
                    .get_mut(&path)
                    .expect("sim: disks are never removed");
                disk.locked &= !open.exclusive;
            }
        }
    }

    /// Cancels a network op. File ops cannot be cancelled and run to completion.
    pub(super) fn cancel(&mut self, node: usize, key: Key) {
        let Some(op) = self.pending_op(node, key) else {
            return;
        };
        match &op.op {
            Op::Accept { listener } => {
                let listener = *listener;
                let open = self.nodes[node].handles.get_mut(slot(listener));
                let HandleKind::Listener { accepts, .. } = &mut open.expect("sim: open").kind
                else {
                    unreachable!("accepts are on listeners")
                };
                accepts.retain(|waiting| *waiting != key);
            }
            Op::Secure { socket, .. } | Op::Recv { socket, .. } | Op::Send { socket, .. } => {
                let socket = *socket;
                let HandleKind::Socket(end) = self.handle_kind(node, socket) else {
                    unreachable!("checked at submission")
                };
                let end = *end;
                self.forget_on_link(end, key);
            }
            Op::Connect { .. } => {}
            Op::Read { .. }
            | Op::Write { .. }
            | Op::Flush { .. }
            | Op::Discard { .. }
            | Op::Command { .. }
            | Op::Close { .. } => return,
        }
        self.set_result(node, key, Err(Errno::CANCELED));
    }

    /// Cancels every op that can be cancelled. The others complete normally.
    pub(super) fn drain(&mut self, node: usize) {
        self.nodes[node].draining = true;
        for key in self.nodes[node].ops.keys() {
            self.cancel(node, key);
        }
    }

    /// Cleans up after a process has ended, as the kernel would. With `power_cut` (a power cut), peers are not
    /// notified.
    pub(super) fn end_process(&mut self, node: usize, power_cut: bool) {
        let it = &mut self.nodes[node];
        it.running = false;
        it.suspended = false;
        it.iteration_scheduled = false;
        it.draining = false;
        it.incarnation += 1;
        it.ready.clear();
        it.doorbells.clear();
        it.timers = Timers::new(self.config.timers_max);
        let ops = std::mem::replace(&mut it.ops, Slab::new(self.config.ops_max));
        let handles = std::mem::replace(&mut it.handles, Slab::new(self.config.handles_max));
        for (_, op) in ops.iter() {
            let Op::Write {
                file,
                offset_bytes,
                from,
                ..
            } = &op.op
            else {
                continue;
            };
            let Some(HandleKind::File(path)) = handles.get(slot(*file)).map(|h| &h.kind) else {
                continue;
            };
            let disk = it
                .disks
                .get_mut(path)
                .expect("sim: disks are never removed");
            if !op.has_result {
                disk.apply_orphaned_write(*offset_bytes, from.bytes(), &mut self.prng);
            }
        }
        let mut handles = handles;
        for key in handles.keys() {
            let open = handles.remove(key).expect("listed");
            match (&open.kind, power_cut) {
                (HandleKind::Socket(end), true) => self.lose_end(*end),
                (HandleKind::Listener { backlog, .. }, true) => {
                    for link in backlog.clone() {
                        self.lose_end(LinkEnd {
                            link,
                            end: End::Server,
                        });
                    }
                }
                (HandleKind::File(_), _) | (_, false) => self.release(node, open),
            }
        }
    }

    /// Wakes the nodes whose doorbells were rung by other threads or by the harness.
    pub(super) fn poll_doorbells(&mut self) {
        for node in 0..self.nodes.len() {
            if self.nodes[node]
                .doorbells
                .iter()
                .any(|(_, rung)| rung.load(SeqCst))
            {
                self.wake(node);
            }
        }
    }

    pub(super) fn take_doorbell(&mut self, node: usize) -> Option<Token> {
        let mut doorbells = self.nodes[node].doorbells.iter();
        doorbells
            .find(|(_, rung)| rung.swap(false, SeqCst))
            .map(|(token, _)| *token)
    }

    pub(super) fn pop_timer(&mut self, node: usize) -> Option<(TimerId, Token)> {
        let node = &mut self.nodes[node];
        node.timers.pop_due(self.now_ns + node.clock.jumped_ns)
    }

    /// Returns the time of the next event and, if it is a timer, the node that owns it.
    pub(super) fn next(&self) -> Option<(u64, Option<usize>)> {
        let event_queue = self
            .event_queue
            .first_key_value()
            .map(|((at_ns, _), _)| (*at_ns, None));
        let timers = self.nodes.iter().enumerate();
        let timer = timers
            .filter(|(_, node)| !node.suspended)
            .filter_map(|(n, node)| {
                let at_ns = node.timers.next_ns()?;
                Some((at_ns.saturating_sub(node.clock.jumped_ns), Some(n)))
            })
            .min();
        match (event_queue, timer) {
            (Some(action), Some(timer)) => Some(if timer.0 < action.0 { timer } else { action }),
            (some, None) | (None, some) => some,
        }
    }

    pub(super) fn on_disk(&mut self, node: usize, incarnation: u32, key: Key) {
        if !self.is_alive(node, incarnation) || self.pending_op(node, key).is_none() {
            return;
        }
        let it = &mut self.nodes[node];
        let op = it.ops.get_mut(key).expect("just seen");
        let file = handle_of(&op.op).expect("file ops have a file");
        let HandleKind::File(path) = &it.handles.get(slot(file)).expect("sim: open").kind else {
            unreachable!("checked at submission")
        };
        let disk = it
            .disks
            .get_mut(path)
            .expect("sim: disks are never removed");
        if disk.stuck {
            return disk.waiting.push((incarnation, key));
        }
        disk.now_ns = self.now_ns;
        if let (Op::Write { from, .. }, Some(observer)) = (&op.op, &mut disk.write_observer) {
            observer(self.now_ns, from.bytes());
        }
        let result = match &mut op.op {
            Op::Read {
                offset_bytes, into, ..
            } => disk.read(*offset_bytes, into.bytes_mut()).map(Done::Bytes),
            Op::Write {
                offset_bytes,
                from,
                durable,
                ..
            } => disk
                .write(*offset_bytes, from.bytes(), *durable, &mut self.prng)
                .map(|()| Done::Bytes(from.len_bytes())),
            Op::Flush { .. } => disk.flush(op.flush_position).map(|()| Done::Nothing),
            Op::Discard {
                offset_bytes,
                len_bytes,
                ..
            } => disk
                .discard(*offset_bytes, *len_bytes, &mut self.prng)
                .map(|()| Done::Nothing),
            Op::Accept { .. }
            | Op::Connect { .. }
            | Op::Secure { .. }
            | Op::Recv { .. }
            | Op::Send { .. }
            | Op::Command { .. }
            | Op::Close { .. } => unreachable!("not a file op"),
        };
        self.set_result(node, key, result);
    }
}

pub(super) const fn slot(handle: Handle) -> Key {
    Key {
        index: handle.index,
        generation: handle.generation,
    }
}
