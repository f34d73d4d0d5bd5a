//! A simulated machine whose sockets a test reads and writes as plain byte queues.

use reactor::sim::{NodeId, SimWorld};
use reactor::{App, ArenaConfig, Completion, Done, Driver, Event, Handle, Op, Token};
use std::cell::{RefCell, RefMut};
use std::net::SocketAddr;
use std::rc::Rc;

const CHUNK_BYTES: u32 = 16 * 1024;

#[derive(Debug, Default)]
pub(super) struct Socket {
    pub(super) received: Vec<u8>,
    pub(super) unsent: Vec<u8>,
    /// While this is set, no receive is started, so the other end's sends block once the network's window is full.
    pub(super) is_stalled: bool,
    /// Set this to close the socket.
    pub(super) must_close: bool,
    /// Whether an operation has found the connection closed.
    pub(super) has_ended: bool,
    handle: Option<Handle>,
    is_receiving: bool,
    is_sending: bool,
}

impl Socket {
    /// Removes the first PDU from the received bytes, if it is complete.
    pub(super) fn take_pdu(&mut self) -> Option<Vec<u8>> {
        let len = u32::from_le_bytes(self.received.get(4..8)?.try_into().unwrap()) as usize;
        (len <= self.received.len()).then(|| self.received.drain(..len).collect())
    }

    fn submit(&mut self, io: &mut dyn Driver, token: Token) {
        let Some(socket) = self.handle else { return };
        if self.must_close || self.has_ended {
            io.submit(token, Op::close(socket));
            self.handle = None;
            return;
        }
        if !self.is_receiving && !self.is_stalled {
            self.is_receiving = true;
            let into = (io.arena().take(CHUNK_BYTES).unwrap(), None);
            io.submit(token, Op::Recv { socket, into });
        }
        if !self.is_sending && !self.unsent.is_empty() {
            self.is_sending = true;
            let len = self.unsent.len().min(8 * CHUNK_BYTES as usize);
            let parts = self.unsent[..len]
                .chunks(CHUNK_BYTES as usize)
                .map(|chunk| {
                    let mut part = io.arena().take(chunk.len().try_into().unwrap()).unwrap();
                    part.bytes_mut().copy_from_slice(chunk);
                    part.freeze()
                });
            let parts = parts.collect();
            self.unsent.drain(..len);
            io.submit(token, Op::Send { socket, parts });
        }
    }
}

#[derive(Debug, Default)]
struct Sockets(Vec<Socket>);

fn token(index: usize) -> Token {
    Token {
        index: index.try_into().unwrap(),
        ..Token::of(0)
    }
}

impl App for Sockets {
    fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
        let socket = &mut self.0[completion.token.index as usize];
        let Event::Op { op, result } = completion.event else {
            unreachable!("no timers")
        };
        match (op, result) {
            (_, Ok(Done::Socket { handle, .. })) => socket.handle = Some(handle),
            (Op::Recv { into, .. }, Ok(Done::Bytes(len @ 1..))) => {
                socket.is_receiving = false;
                socket.received.extend(&into.0.bytes()[..len as usize]);
            }
            (Op::Send { .. }, Ok(_)) => socket.is_sending = false,
            _ => socket.has_ended = true,
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        for (index, socket) in self.0.iter_mut().enumerate() {
            socket.submit(io, token(index));
        }
    }

    fn is_finished(&self) -> bool {
        false
    }
}

/// A machine with its own address. Its sockets are numbered from zero.
pub(super) struct Machine {
    pub(super) node: NodeId,
    sockets: Rc<RefCell<Sockets>>,
}

impl Machine {
    pub(super) fn new(world: &mut SimWorld) -> Self {
        let node = world.add_node();
        world.set_arena(node, ArenaConfig::of([0, 3072, 0]));
        let sockets = world.boot(node, |_| Sockets::default());
        Self { node, sockets }
    }

    /// Adds a socket that `op`, a connect or an accept, will open.
    fn add(&self, world: &mut SimWorld, op: Op) -> usize {
        let index = self.sockets.borrow().0.len();
        self.sockets.borrow_mut().0.push(Socket::default());
        world.on(self.node, |io| io.submit(token(index), op));
        index
    }

    pub(super) fn connect(&self, world: &mut SimWorld, to: SocketAddr) -> usize {
        self.add(world, Op::Connect { to })
    }

    pub(super) fn accept(&self, world: &mut SimWorld, listener: Handle) -> usize {
        self.add(world, Op::Accept { listener })
    }

    /// Changes to the socket take effect at the next [`Self::flush`].
    pub(super) fn socket(&self, index: usize) -> RefMut<'_, Socket> {
        RefMut::map(self.sockets.borrow_mut(), |sockets| &mut sockets.0[index])
    }

    pub(super) fn flush(&self, world: &mut SimWorld) {
        world.on(self.node, |_| ());
    }

    pub(super) fn send(&self, world: &mut SimWorld, index: usize, bytes: &[u8]) {
        self.socket(index).unsent.extend(bytes);
        self.flush(world);
    }
}
