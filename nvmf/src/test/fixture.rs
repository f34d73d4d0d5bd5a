//! A simulated server with scripted hosts, for the tests of limits and of authentication.

use super::client::{self, Client};
use super::rig::*;
use super::sockets::Machine;
use super::wire::*;
use crate::proto::controller::limits::FURTHER_ASSOCIATIONS;
use crate::proto::cqe::Cqe;
use crate::proto::fabrics::{CNTLID_DYNAMIC, ConnectCommand};
use crate::proto::pdu::{Digests, Framing, Header, IcReq, R2t};
use crate::proto::sqe::{Sqe, io};
use crate::proto::status::Status;

/// A server, and a machine with scripted hosts that have no keep-alive timeout.
pub(super) struct Fixture {
    pub(super) rig: Rig,
    pub(super) machine: Machine,
}

impl Fixture {
    pub(super) fn new(slots: [u32; 3]) -> Self {
        let mut rig = Rig::new(0, slots);
        let machine = Machine::new(&mut rig.world);
        Self { rig, machine }
    }

    /// Creates a server with the limits of storaged.
    pub(super) fn with_further_associations(slots: [u32; 3]) -> Self {
        let fixture = Self::new(slots);
        let mut server = fixture.rig.server.borrow_mut();
        let raised = server
            .target
            .allow_further_associations(FURTHER_ASSOCIATIONS);
        raised.unwrap();
        drop(server);
        fixture
    }

    pub(super) fn sleep(&mut self, duration_ns: u64) {
        self.rig.world.run_for(duration_ns);
    }

    pub(super) fn dial(&mut self) -> usize {
        self.machine.connect(&mut self.rig.world, self.rig.at)
    }

    /// Sends bytes, and waits long enough for the target to handle them.
    pub(super) fn send(&mut self, socket: usize, bytes: &[u8]) {
        self.machine.send(&mut self.rig.world, socket, bytes);
        self.sleep(5 * MS_NS);
    }

    pub(super) fn take_pdus(&self, socket: usize) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| self.machine.socket(socket).take_pdu()).collect()
    }

    pub(super) fn call(&mut self, socket: usize, bytes: &[u8]) -> Cqe {
        self.send(socket, bytes);
        as_completion(self.take_pdus(socket).last().expect("a reply")).expect("a completion")
    }

    pub(super) fn connect(
        &mut self,
        subsystem_nqn: &str,
        host_nqn: &str,
        cntlid: u16,
        qid: u16,
    ) -> (usize, Cqe) {
        let socket = self.dial();
        let data = connect_data(cntlid, subsystem_nqn, host_nqn);
        let connect = capsule(ConnectCommand::new(1, qid, 127, 0, 0).to_sqe(), &data);
        (socket, self.call(socket, &[icreq(), connect].concat()))
    }

    /// Connects an association, and returns its admin queue followed by its IO queues.
    pub(super) fn associate(
        &mut self,
        subsystem_nqn: &str,
        host_nqn: &str,
        io_queues: u16,
    ) -> Vec<usize> {
        let (admin, cqe) = self.connect(subsystem_nqn, host_nqn, CNTLID_DYNAMIC, 0);
        assert_eq!(cqe.status(), Status::SUCCESS);
        assert_eq!(
            self.call(admin, &capsule(enable(), &[])).status(),
            Status::SUCCESS
        );
        let cntlid = cqe.result.get().try_into().unwrap();
        let queues =
            (1..=io_queues).map(|qid| self.connect(subsystem_nqn, host_nqn, cntlid, qid).0);
        std::iter::once(admin).chain(queues).collect()
    }

    pub(super) fn io_queue(&mut self) -> usize {
        self.associate(SUBSYSTEM, OWN_HOST, 1)[1]
    }

    /// Sends a command many times, and reads none of the replies.
    pub(super) fn flood(&mut self, socket: usize, sqe: Sqe, count: usize) {
        self.machine.socket(socket).is_stalled = true;
        self.send(socket, &capsule(sqe, &[]).repeat(count));
    }

    pub(super) fn request_r2ts(&mut self, socket: usize, count: usize) -> Vec<R2t> {
        self.send(socket, &capsule(transfer(io::WRITE, 1), &[]).repeat(count));
        self.take_pdus(socket)
            .iter()
            .map(|pdu| as_r2t(pdu).unwrap())
            .collect()
    }

    /// Checks that a new client connects and completes large and small requests without waiting for a timeout.
    pub(super) fn expect_service(&mut self) {
        let world = &mut self.rig.world;
        let client = Client::new(world, client::config(OWN_HOST));
        let association = client.connect(world, self.rig.at);
        for blocks in [1, 4, 32].repeat(10) {
            assert!(client.submit(world, association, |arena| client::read(arena, 0, blocks)));
            assert!(client.submit(world, association, |arena| client::write(arena, 0, blocks)));
        }
        client.expect_success(world, association, 100 * MS_NS);
        client.disconnect(world);
    }

    pub(super) fn stalled(&self) -> u64 {
        self.rig.counters().connections_stalled
    }

    pub(super) fn finish(self) {
        self.rig.finish(&[self.machine.node]);
    }
}

pub(super) fn icreq() -> Vec<u8> {
    pdu(
        Framing::default(),
        &Header::IcReq(IcReq::new(Digests::default())),
        &[],
    )
}
