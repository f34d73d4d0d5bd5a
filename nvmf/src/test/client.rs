//! A simulated client with the real initiator. It checks that each request is returned exactly once.

use super::fuzz::pick;
use super::rig::{SECOND_NS, SUBSYSTEM, fill, is_intact};
use crate::initiator::{AssociationId, Config, Initiator, InitiatorEvent, Request};
use crate::proto::host::LostReason;
use reactor::sim::{NodeId, Prng, SimWorld};
use reactor::{App, Arena, ArenaConfig, Completion, Driver};
use slice::wire::{Frame, PROTOCOL_VERSION, opcode};
use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

/// What has happened on one association.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) was_ready: bool,
    pub(super) lost: Option<LostReason>,
    pub(super) pending: BTreeSet<u64>,
    pub(super) failures: u32,
    /// The number of reads that succeeded with wrong data.
    pub(super) corrupt_reads: u32,
}

struct ClientApp {
    initiator: Initiator,
    histories: BTreeMap<AssociationId, History>,
    next_user: u64,
}

impl ClientApp {
    fn history(&mut self, association: AssociationId) -> &mut History {
        let history = self.histories.get_mut(&association).unwrap();
        assert_eq!(history.lost, None, "an event after the loss");
        history
    }

    fn record(&mut self, event: InitiatorEvent) {
        match event {
            InitiatorEvent::Ready { association, .. } => {
                assert!(!std::mem::replace(
                    &mut self.history(association).was_ready,
                    true
                ));
            }
            InitiatorEvent::Done {
                association,
                user,
                request,
                result,
            } => {
                let history = self.history(association);
                assert!(
                    history.pending.remove(&user),
                    "request {user} was returned twice"
                );
                history.failures += u32::from(result.is_err());
                if let Request::Read {
                    slba, blocks, into, ..
                } = request
                {
                    assert_eq!(
                        into.len_bytes(),
                        blocks * 4096,
                        "the whole buffer is returned"
                    );
                    history.corrupt_reads +=
                        u32::from(result.is_ok() && !is_intact(slba, into.bytes()));
                }
            }
            InitiatorEvent::Lost {
                association,
                reason,
            } => {
                let history = self.history(association);
                assert!(
                    history.pending.is_empty(),
                    "requests are returned before the loss"
                );
                history.lost = Some(reason);
            }
            InitiatorEvent::NamespacesChanged { association }
            | InitiatorEvent::Stopping { association } => _ = self.history(association),
        }
    }
}

impl App for ClientApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let mut events = Vec::new();
        self.initiator.on_completion(io, completion, &mut events);
        events.into_iter().for_each(|event| self.record(event));
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        false
    }
}

pub(super) fn read(arena: &Arena, slba: u64, blocks: u32) -> Request {
    let mut into = arena.take(blocks * 4096).unwrap();
    into.bytes_mut().fill(0);
    Request::Read {
        nsid: 1,
        slba,
        blocks,
        into,
        tag: 0,
    }
}

pub(super) fn write(arena: &Arena, slba: u64, blocks: u32) -> Request {
    let mut data = arena.take(blocks * 4096).unwrap();
    fill(slba, data.bytes_mut());
    Request::Write {
        nsid: 1,
        slba,
        blocks,
        fua: false,
        data: data.freeze(),
        tag: 0,
    }
}

pub(super) fn any_request(prng: &mut Prng, arena: &Arena) -> Request {
    let (slba, blocks) = (prng.below(1 << 19), pick(prng, &[1, 1, 1, 2, 4, 5, 32]));
    let vendor = |opcode, data, reply_len_bytes| {
        let cdw10_15 = [PROTOCOL_VERSION.into(), 0, 0, 0, 0, 0];
        let frame = Frame {
            opcode,
            cdw10_15,
            data,
            reply_len_bytes,
        };
        Request::Vendor { nsid: 1, frame }
    };
    match prng.below(12) {
        0 => Request::Flush { nsid: 1 },
        1 => Request::Deallocate {
            nsid: 1,
            ranges: vec![(slba, blocks); blocks as usize],
        },
        2 => Request::Identify {
            nsid: 1,
            cns: pick(prng, &[0, 1, 2, 3]),
        },
        3 => vendor(opcode::READ_MARKS, None, pick(prng, &[8, 4096, 65536])),
        4 => vendor(
            opcode::ADD_MARKS,
            Some(vec![1; pick(prng, &[8, 8192, 20_000])]),
            0,
        ),
        5..8 => write(arena, slba, blocks),
        _ => read(arena, slba, blocks),
    }
}

/// Returns a configuration whose commands outlast any number of the target's timeouts.
pub(super) fn config(host_nqn: &str) -> Config {
    Config {
        command_deadline_ms: 3_600_000,
        admin_deadline_ms: 3_600_000,
        ..Config::new(0, host_nqn.into(), [7; 16])
    }
}

pub(super) struct Client {
    pub(super) node: NodeId,
    app: Rc<RefCell<ClientApp>>,
}

impl Client {
    pub(super) fn new(world: &mut SimWorld, config: Config) -> Self {
        let node = world.add_node();
        world.set_arena(node, ArenaConfig::of([512, 1536, 512]));
        let app = world.boot(node, |_| ClientApp {
            initiator: Initiator::new(config),
            histories: BTreeMap::new(),
            next_user: 0,
        });
        Self { node, app }
    }

    pub(super) fn history(&self, association: AssociationId) -> Ref<'_, History> {
        Ref::map(self.app.borrow(), |app| &app.histories[&association])
    }

    pub(super) fn start(&self, world: &mut SimWorld, to: SocketAddr) -> AssociationId {
        world.on(self.node, |io| {
            let app = &mut *self.app.borrow_mut();
            let association = app.initiator.connect(io, to, SUBSYSTEM);
            app.histories.insert(association, History::default());
            association
        })
    }

    /// Starts an association, and checks that it is ready within a second.
    pub(super) fn connect(&self, world: &mut SimWorld, to: SocketAddr) -> AssociationId {
        let association = self.start(world, to);
        let is_ready = world.run_to(SECOND_NS, |_| self.history(association).was_ready);
        assert!(is_ready, "{:?}", self.history(association));
        association
    }

    pub(super) fn add_io_queue(&self, world: &mut SimWorld, association: AssociationId) {
        world.on(self.node, |io| {
            self.app
                .borrow_mut()
                .initiator
                .add_io_queue(io, association);
        });
    }

    pub(super) fn cancel_reads(&self, world: &mut SimWorld, association: AssociationId) {
        world.on(self.node, |io| {
            let app = &mut *self.app.borrow_mut();
            let mut events = Vec::new();
            for user in &app.histories[&association].pending {
                app.initiator
                    .cancel_read(io, association, *user, &mut events);
            }
            events.into_iter().for_each(|event| app.record(event));
        });
    }

    /// Submits a request, unless the association has no capacity for it. Returns whether it did.
    pub(super) fn submit(
        &self,
        world: &mut SimWorld,
        association: AssociationId,
        request: impl FnOnce(&Arena) -> Request,
    ) -> bool {
        world.on(self.node, |io| {
            let app = &mut *self.app.borrow_mut();
            app.next_user += 1;
            let (user, request) = (app.next_user, request(io.arena()));
            let is_accepted = app.initiator.submit(io, association, user, request).is_ok();
            is_accepted && app.history(association).pending.insert(user)
        })
    }

    /// Checks that all requests so far succeed in time, with the right data.
    pub(super) fn expect_success(
        &self,
        world: &mut SimWorld,
        association: AssociationId,
        within_ns: u64,
    ) {
        world.run_to(within_ns, |_| self.history(association).pending.is_empty());
        let history = self.history(association);
        assert!(
            history.pending.is_empty() && history.lost.is_none(),
            "{history:?}"
        );
        assert_eq!((history.failures, history.corrupt_reads), (0, 0));
    }

    /// Aborts all associations, and checks that the initiator keeps nothing.
    pub(super) fn disconnect(&self, world: &mut SimWorld) {
        world.on(self.node, |io| {
            let app = &mut *self.app.borrow_mut();
            app.histories
                .keys()
                .for_each(|association| app.initiator.abort(io, *association));
        });
        world.run_for(2 * SECOND_NS);
        assert!(self.app.borrow().initiator.is_idle());
        assert!(
            self.app
                .borrow()
                .histories
                .values()
                .all(|history| history.lost.is_some())
        );
        assert_eq!(world.on(self.node, |io| io.arena().in_use_bytes()), 0);
    }
}
