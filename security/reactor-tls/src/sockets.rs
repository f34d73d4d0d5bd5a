//! The secured sockets of one reactor: routes ops and completions to their connections, and schedules the handshakes.

use crate::budget::Budget;
use crate::connection::{Connection, Pending, Shared};
use crate::credentials::Credentials;
use crate::failure::FailureLog;
use crate::handshake::{Handshake, is_same_machine};
use crate::limits::HANDSHAKE_TIMEOUT_NS;
use crate::pool::Pool;
use crate::token::{OWNER, WAKE_UP};
use reactor::{Completion, Driver, Errno, Event, Handle, Op, OpId, Side, TimerId, Token};
use std::collections::{BTreeSet, VecDeque};

/// Marks the `OpId::index` of an op that the wrapper performs. The other bits are the connection's slot.
const OWN_OP: u32 = 1 << 31;
/// A handle that no driver issues. An op on it fails in the next iteration, without a system call of its own.
const NO_HANDLE: Handle = Handle {
    index: u32::MAX,
    generation: 0,
};

struct Entry {
    connection: Connection,
    /// Present until the handshake ends.
    deadline_ns: Option<u64>,
    is_queued: bool,
}

pub(crate) struct Sockets {
    pub(crate) shared: Shared,
    /// The connections. One may outlive its handle, whose index the driver reuses as soon as the socket is closed.
    entries: Vec<Option<Box<Entry>>>,
    free_slots: Vec<u32>,
    /// The slot of each open socket, by the index of its handle.
    slots: Vec<Option<u32>>,
    ops_total: u32,
    /// The deadlines and slots of the handshakes in progress.
    deadlines: BTreeSet<(u64, u32)>,
    /// The slots of the handshakes that wait for the CPU budget.
    queue: VecDeque<u32>,
    budget: Budget,
    timer: Option<(u64, TimerId)>,
    /// Whether the op on [`NO_HANDLE`] is in flight.
    is_waking: bool,
}

impl Sockets {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self {
            shared: Shared {
                credentials,
                pool: Pool::default(),
                log: FailureLog::default(),
                offload: None,
                sealing: Vec::new(),
                ready: VecDeque::new(),
            },
            entries: Vec::new(),
            free_slots: Vec::new(),
            slots: Vec::new(),
            ops_total: 0,
            deadlines: BTreeSet::new(),
            queue: VecDeque::new(),
            budget: Budget::default(),
            timer: None,
            is_waking: false,
        }
    }

    /// Returns the slot and the connection of a socket, or `None` if its ops go directly to the inner driver.
    #[inline]
    pub(crate) fn find(&self, socket: Handle) -> Option<(u32, &Connection)> {
        let slot = (*self.slots.get(socket.index as usize)?)?;
        let connection = &self.entries[slot as usize].as_ref()?.connection;
        (connection.socket == socket).then_some((slot, connection))
    }

    #[inline]
    pub(crate) fn submit(&mut self, io: &mut dyn Driver, token: Token, op: Op) -> OpId {
        assert_ne!(
            token.owner, OWNER,
            "reactor-tls: the token owner is reserved"
        );
        match op {
            Op::Secure { socket, side } => return self.secure(io, token, socket, side),
            Op::Recv { socket, .. } => {
                if let Some((slot, _)) = self.find(socket) {
                    let id = self.next_id(slot);
                    let receive = Pending::new(id, token, op);
                    self.update(slot, |it, shared| it.receive(io, shared, receive));
                    return id;
                }
            }
            Op::Send { socket, .. } => {
                if let Some((slot, _)) = self.find(socket).filter(|(_, it)| !it.is_unencrypted()) {
                    let id = self.next_id(slot);
                    let send = Pending::new(id, token, op);
                    self.update(slot, |it, shared| it.send(io, shared, send));
                    return id;
                }
            }
            Op::Close { handle, .. } => {
                if let Some((slot, _)) = self.find(handle) {
                    self.slots[handle.index as usize] = None;
                    self.update(slot, Connection::close);
                }
            }
            Op::Accept { .. }
            | Op::Connect { .. }
            | Op::Read { .. }
            | Op::Write { .. }
            | Op::Flush { .. }
            | Op::Discard { .. }
            | Op::Command { .. } => {}
        }
        io.submit(token, op)
    }

    fn next_id(&mut self, slot: u32) -> OpId {
        self.ops_total = self.ops_total.wrapping_add(1);
        OpId {
            index: OWN_OP | slot,
            generation: self.ops_total,
        }
    }

    fn secure(&mut self, io: &mut dyn Driver, token: Token, socket: Handle, side: Side) -> OpId {
        let op = Op::Secure { socket, side };
        let settings = self.shared.credentials.settings();
        let Some((settings, local)) = settings.zip(io.local_addr(socket)) else {
            // There is no identity, or the handle is not an open TCP socket. The inner driver refuses the op.
            return io.submit(token, op);
        };
        assert!(
            self.find(socket).is_none(),
            "reactor-tls: a socket is secured twice"
        );
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.entries.push(None);
            u32::try_from(self.entries.len() - 1).expect("bounded by the driver's handles")
        });
        let index = socket.index as usize;
        if self.slots.len() <= index {
            self.slots.resize(index + 1, None);
        }
        if let Some(stale) = self.slots[index].replace(slot) {
            // The app has submitted `Secure` after `Close` on the previous socket with this index.
            self.update(stale, Connection::close);
        }
        let (id, peer) = (self.next_id(slot), io.peer_addr(socket));
        let same_machine = peer.is_some_and(|peer| is_same_machine(local, peer));
        let handshake = Handshake::new(side, settings, same_machine);
        let deadline_ns = io.now_ns() + HANDSHAKE_TIMEOUT_NS;
        self.deadlines.insert((deadline_ns, slot));
        self.entries[slot as usize] = Some(Box::new(Entry {
            connection: Connection::new(slot, socket, peer, handshake, Pending::new(id, token, op)),
            deadline_ns: Some(deadline_ns),
            is_queued: false,
        }));
        self.update(slot, |it, shared| it.advance(io, shared, false));
        id
    }

    pub(crate) fn cancel(&mut self, io: &mut dyn Driver, id: OpId) {
        let slot = id.index & !OWN_OP;
        if id.index & OWN_OP == 0 {
            io.cancel(id);
        } else if let Some(Some(_)) = self.entries.get(slot as usize) {
            self.update(slot, |it, shared| it.cancel(io, shared, id));
        }
    }

    /// Calls `change` on a connection, and brings the tables in line with its new state.
    fn update(&mut self, slot: u32, change: impl FnOnce(&mut Connection, &mut Shared)) {
        let entry = self.entries[slot as usize].as_mut();
        let entry = entry.expect("a connection outlives its ops");
        let connection = &mut entry.connection;
        change(connection, &mut self.shared);
        if let Some(deadline_ns) = entry.deadline_ns.take_if(|_| !connection.is_securing()) {
            self.deadlines.remove(&(deadline_ns, slot));
        }
        if entry.is_queued != connection.needs_step() {
            entry.is_queued = connection.needs_step();
            if entry.is_queued {
                self.queue.push_back(slot);
            } else if let Some(at) = self.queue.iter().position(|queued| *queued == slot) {
                self.queue.remove(at);
            }
        }
        if connection.is_done() {
            self.slots[connection.socket.index as usize].take_if(|current| *current == slot);
            self.entries[slot as usize] = None;
            self.free_slots.push(slot);
            self.shared.pool.trim();
        }
    }

    /// Handles a completion whose token has the wrapper's owner.
    pub(crate) fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        match completion.event {
            Event::Op { .. } if completion.token == WAKE_UP => self.is_waking = false,
            Event::Op { op, result } => {
                let slot = completion.token.index;
                self.update(slot, |it, shared| it.on_op(io, shared, op, result));
            }
            Event::Timer(_) => self.timer = None,
            Event::Rung => self.shared.sealing.retain(|slot| {
                let entry = self.entries[*slot as usize].as_mut();
                let entry = entry.expect("a connection outlives its ops");
                entry.connection.poll_sealing(io)
            }),
        }
    }

    /// Ends the handshakes that have timed out, and performs as many steps as the budget allows.
    pub(crate) fn run_handshakes(&mut self, io: &mut dyn Driver) {
        while let Some(&(deadline_ns, slot)) = self.deadlines.first()
            && deadline_ns <= io.now_ns()
        {
            self.deadlines.pop_first();
            self.update(slot, |it, shared| it.time_out(io, shared));
        }
        while let Some(&slot) = self.queue.front()
            && self.budget.take(io.now_ns())
        {
            self.update(slot, |it, shared| it.advance(io, shared, true));
        }
    }

    /// Returns whether a handshake waits for the budget, or a send for a worker. They have no inner op that a shutdown
    /// would cancel.
    pub(crate) fn has_waiting_ops(&self) -> bool {
        !self.queue.is_empty() || !self.shared.sealing.is_empty()
    }

    pub(crate) fn cancel_waiting_ops(&mut self, io: &mut dyn Driver) {
        while let Some(&slot) = self.shared.sealing.last() {
            self.update(slot, Connection::cancel_sealing);
        }
        while let Some(&slot) = self.queue.front() {
            self.update(slot, |it, shared| {
                it.stop_reader(io, shared, Errno::CANCELED)
            });
        }
    }

    /// Makes sure that the event loop runs again when the wrapper has work, and only then.
    pub(crate) fn prepare_to_sleep(&mut self, io: &mut dyn Driver) {
        if !self.shared.ready.is_empty() && !self.is_waking {
            // Unlike a timer, an op is also waited for when the driver shuts down.
            self.is_waking = true;
            io.submit(WAKE_UP, Op::Flush { file: NO_HANDLE });
        }
        let step_ns = self.queue.front().map(|_| self.budget.next_step_ns());
        let deadline_ns = self.deadlines.first().map(|(at_ns, _)| *at_ns);
        let wanted_ns = step_ns.into_iter().chain(deadline_ns).min();
        if wanted_ns != self.timer.map(|(at_ns, _)| at_ns) {
            if let Some((_, timer)) = self.timer {
                io.disarm(timer);
            }
            self.timer = wanted_ns.map(|at_ns| (at_ns, io.arm(WAKE_UP, at_ns)));
        }
    }

    /// Returns the number of connections, and whether a timer is armed.
    #[cfg(test)]
    pub(crate) fn connections_and_timer(&self) -> (usize, bool) {
        (self.entries.iter().flatten().count(), self.timer.is_some())
    }
}
