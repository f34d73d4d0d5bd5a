//! The timeout and the CPU budget of handshakes, in the virtual time of the simulated driver.

use super::*;
use crate::limits::{HANDSHAKE_BYTES, HANDSHAKE_TIMEOUT_NS, STEP_BURST, STEP_INTERVAL_NS};
use reactor::sim::{SimConfig, SimWorld};
use std::cell::RefCell;
use std::rc::Rc;

/// Secures every socket that it gets, and records when each handshake ends.
#[derive(Default)]
struct Handshaker {
    ended: Vec<(u64, Result<Done, Errno>)>,
    iterations: u64,
}

impl App for Handshaker {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let Event::Op { op, result } = completion.event else {
            panic!("it has no timer")
        };
        let Ok(Done::Socket { handle: socket, .. }) = result else {
            return self.ended.push((io.now_ns(), result));
        };
        let mut side = TO_SERVER;
        if matches!(op, Op::Accept { .. }) {
            side = Side::Server;
            io.submit(completion.token, op);
        }
        if io.secures() {
            io.submit(completion.token, Op::Secure { socket, side });
        }
    }

    fn on_iteration_end(&mut self, _: &mut dyn Driver) {
        self.iterations += 1;
    }

    fn is_finished(&self) -> bool {
        false
    }
}

type Node = Rc<RefCell<Secured<Handshaker>>>;

/// Boots a server, and clients that open one connection each.
fn boot([server, client]: [&Credentials; 2], clients: usize) -> (SimWorld, Vec<Node>) {
    let mut world = SimWorld::new(SimConfig::seeded(1));
    let node = world.add_node();
    let to = SocketAddr::new(world.ip(node), 4420);
    let mut nodes = vec![world.boot(node, |io| {
        let listener = io.listen(to).unwrap();
        io.submit(token(0), Op::Accept { listener });
        Secured::new(Handshaker::default(), server.clone())
    })];
    for _ in 0..clients {
        let node = world.add_node();
        nodes.push(world.boot(node, |io| {
            io.submit(token(0), Op::Connect { to });
            Secured::new(Handshaker::default(), client.clone())
        }));
    }
    (world, nodes)
}

#[test]
fn a_handshake_with_a_silent_peer_times_out() {
    let silent = Credentials::new();
    for waiting in [0, 1] {
        let credentials = credentials(SERVER, true);
        let mut ends = [&silent; 2];
        ends[waiting] = &credentials;
        let (mut world, nodes) = boot(ends, 1);
        world.run_for(HANDSHAKE_TIMEOUT_NS);
        let held_bytes = nodes[waiting].borrow().sockets.shared.pool.in_use_bytes();
        assert_eq!(held_bytes, u64::from(HANDSHAKE_BYTES));
        assert_eq!(nodes[waiting].borrow().app().ended, []);
        world.run_for(HANDSHAKE_TIMEOUT_NS / 10);
        let node = nodes[waiting].borrow();
        assert!(matches!(node.app().ended[..], [(_, Err(Errno::TIMED_OUT))]));
        assert_eq!(node.sockets.shared.pool.in_use_bytes(), 0);
        assert_eq!(credentials.counters().timeouts, 1);
    }
}

#[test]
fn a_flood_of_handshakes_is_spread_out_and_then_nothing_wakes() {
    const CLIENTS: u64 = 40;
    let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
    let (mut world, nodes) = boot(ends, usize::try_from(CLIENTS).unwrap());
    world.run_for(HANDSHAKE_TIMEOUT_NS / 10);
    assert_eq!(ends.map(|end| end.counters().encrypted), [CLIENTS; 2]);
    let (last_ns, _) = *nodes[0].borrow().app().ended.last().unwrap();
    assert!(last_ns >= (2 * CLIENTS - STEP_BURST) * STEP_INTERVAL_NS);
    let iterations = || -> u64 { nodes.iter().map(|it| it.borrow().app().iterations).sum() };
    let before = iterations();
    world.run_for(100 * HANDSHAKE_TIMEOUT_NS);
    assert_eq!(iterations(), before);
}
