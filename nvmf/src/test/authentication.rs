//! Tests DH-HMAC-CHAP in the target, and the end of a host's access.

use super::chap_host::{self, CHALLENGE, ChapHost, FAILURE1, SUCCESS1};
use super::fixture::Fixture;
use super::rig::*;
use super::wire::*;
use crate::proto::chap::{Challenge, Context, Transaction};
use crate::proto::controller::limits::{ASSOCIATIONS_MAX, SETUP_NS_MAX};
use crate::proto::fabrics::{
    CNTLID_DYNAMIC, CONNECT_AUTH_REQUIRED, DISCOVERY_NQN, PropertyCommand,
};
use crate::proto::sqe::{Sgl, Sqe, admin, io};
use crate::proto::status::Status;
use crate::proto::vendor;
use crate::target::limits::UNADMITTED_MAX;
use crate::target::{Admission, ChapSecret, HostProof};
use slice::wire::opcode;

const NEW_SECRET: ChapSecret = ChapSecret {
    host: [3; 32],
    controller: [4; 32],
};

/// How an authentication has ended, as the host sees it.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Success,
    /// Failure1 with this explanation.
    Failure(u8),
    ControllerRejected,
    /// The host has proved its secret, but the queue could not be created.
    Status(Status),
}

impl Fixture {
    /// Sends Connect, and checks that the target demands authentication. Returns the socket and the controller ID.
    fn challenged(&mut self, cntlid: u16, qid: u16) -> (usize, u16) {
        let (socket, cqe) = self.connect(SUBSYSTEM, CHAP_HOST, cntlid, qid);
        assert_eq!(cqe.status(), Status::SUCCESS);
        (
            socket,
            (cqe.result.get() ^ CONNECT_AUTH_REQUIRED)
                .try_into()
                .unwrap(),
        )
    }

    fn status(&mut self, socket: usize, sqe: Sqe) -> Status {
        self.call(socket, &capsule(sqe, &[])).status()
    }

    fn send_message(&mut self, socket: usize, message: &[u8]) -> Status {
        self.call(socket, &capsule(chap_host::send(message), message))
            .status()
    }

    /// Sends a message, and returns the controller's answer.
    fn exchange(&mut self, socket: usize, message: &[u8]) -> Vec<u8> {
        assert_eq!(self.send_message(socket, message), Status::SUCCESS);
        self.send(socket, &capsule(chap_host::receive(), &[]));
        chap_host::as_message(&self.take_pdus(socket)[0])
            .unwrap()
            .to_vec()
    }

    fn authenticate(&mut self, socket: usize, secret: ChapSecret) -> Outcome {
        let host = ChapHost::new(secret);
        let challenge = self.exchange(socket, &host.negotiate());
        assert_eq!(challenge[..2], CHALLENGE);
        let answer = self.exchange(socket, &host.reply(&challenge));
        if answer[..2] == FAILURE1 {
            return Outcome::Failure(answer[7]);
        }
        if !host.accepts(&answer) {
            self.send_message(socket, &host.failure2());
            return Outcome::ControllerRejected;
        }
        match self.send_message(socket, &host.success2()) {
            Status::SUCCESS => Outcome::Success,
            status => Outcome::Status(status),
        }
    }

    /// Connects, authenticates and enables an admin queue. Returns its socket and the controller ID.
    fn admin_queue(&mut self, secret: ChapSecret) -> (usize, u16) {
        let (admin, cntlid) = self.challenged(CNTLID_DYNAMIC, 0);
        assert_eq!(self.authenticate(admin, secret), Outcome::Success);
        assert_eq!(self.status(admin, enable()), Status::SUCCESS);
        (admin, cntlid)
    }

    /// Returns the admin queue and the IO queue of a new association.
    fn both_queues(&mut self, secret: ChapSecret) -> [usize; 2] {
        let (admin, cntlid) = self.admin_queue(secret);
        let (queue, _) = self.challenged(cntlid, 1);
        assert_eq!(self.authenticate(queue, secret), Outcome::Success);
        [admin, queue]
    }

    fn read(&mut self, socket: usize) -> Status {
        self.status(socket, transfer(io::READ, 1))
    }

    fn change_backend(&mut self, change: impl FnOnce(&mut Backend)) {
        self.rig.on_server(|server, io| {
            change(&mut server.backend);
            server.target.review_admission(io, &mut server.backend);
        });
        self.sleep(5 * MS_NS);
    }

    fn has_ended(&self, socket: usize) -> bool {
        self.machine.socket(socket).has_ended
    }

    fn proofs(&self) -> Vec<HostProof> {
        self.rig.server.borrow().backend.proofs.clone()
    }
}

/// The expected responses were computed with Python's `hmac`.
#[test]
fn the_messages_and_responses_have_known_values() {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let fresh = Challenge {
        value: [5; 32],
        sequence: 7,
    };
    let context = Context {
        host_nqn: CHAP_HOST,
        subsystem_nqn: SUBSYSTEM,
        secrets: &[SECRET],
        fresh,
    };
    let (host, mut transaction) = (ChapHost::new(SECRET), Transaction::default());
    assert_eq!(transaction.on_send(&host.negotiate(), &context), Ok(None));
    let challenge = transaction.on_receive().unwrap();
    assert_eq!(hex(&challenge[..17]), "0101000034122000010000000700000005");
    let reply = host.reply(&challenge);
    assert_eq!(
        hex(&reply[16..48]),
        "45df6861f4500f4be3327af5dff8960eeefc96dac98f68bd1a623dad559ddd69"
    );
    assert_eq!(transaction.on_send(&reply, &context), Ok(None));
    let success1 = transaction.on_receive().unwrap();
    assert_eq!(hex(&success1[..16]), "01030000341220000100000000000000");
    assert_eq!(
        hex(&success1[16..]),
        "a305332e11658762182e5e81f23bda1ef4b31f837ca357f9d0169063a1c42766"
    );
    assert_eq!(
        transaction.on_send(&host.success2(), &context),
        Ok(Some(SECRET))
    );
}

#[test]
fn each_queue_serves_nothing_until_its_host_has_authenticated() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (admin, cntlid) = fixture.challenged(CNTLID_DYNAMIC, 0);
    let commands = [
        enable(),
        PropertyCommand::get(5, 0, true).to_sqe(),
        Sqe::new(admin::IDENTIFY, 5, 1).with_sgl(Sgl::transport(4096)),
        Sqe::new(admin::KEEP_ALIVE, 5, 0),
        get_log(2, 512),
        vendor::command(opcode::READ_MARKS, 5, 1).with_sgl(Sgl::transport(4096)),
    ];
    for sqe in commands {
        assert_eq!(fixture.status(admin, sqe), Status::AUTHENTICATION_REQUIRED);
    }
    assert_eq!(fixture.proofs(), []);
    assert_eq!(fixture.authenticate(admin, SECRET), Outcome::Success);
    assert_eq!(fixture.status(admin, enable()), Status::SUCCESS);
    assert_eq!(fixture.proofs(), [HostProof::Secret]);

    let (queue, _) = fixture.challenged(cntlid, 1);
    assert_eq!(fixture.read(queue), Status::AUTHENTICATION_REQUIRED);
    assert_eq!(fixture.authenticate(queue, SECRET), Outcome::Success);
    fixture.sleep(2 * SETUP_NS_MAX);
    assert_eq!(fixture.read(queue), Status::SUCCESS);
    fixture.finish();
}

#[test]
fn a_wrong_secret_of_either_side_ends_the_only_attempt() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let wrong_controller = ChapSecret {
        host: SECRET.host,
        ..NEW_SECRET
    };
    for (secret, outcome) in [
        (NEW_SECRET, Outcome::Failure(1)),
        (wrong_controller, Outcome::ControllerRejected),
    ] {
        let (admin, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
        assert_eq!(fixture.authenticate(admin, secret), outcome);
        let again = fixture.send_message(admin, &ChapHost::new(SECRET).negotiate());
        assert_eq!(
            [again, fixture.status(admin, enable())],
            [Status::AUTHENTICATION_REQUIRED; 2]
        );
        fixture.sleep(SETUP_NS_MAX);
        assert!(fixture.has_ended(admin));
    }
    assert_eq!(fixture.proofs(), []);
    assert_eq!(fixture.rig.counters().authentications_failed, 2);
    fixture.finish();
}

#[test]
fn a_host_need_not_authenticate_the_controller() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let host = ChapHost {
        is_bidirectional: false,
        secret: SECRET,
    };
    let (admin, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
    let challenge = fixture.exchange(admin, &host.negotiate());
    let answer = fixture.exchange(admin, &host.reply(&challenge));
    assert!(answer[..2] == SUCCESS1 && answer[8..] == [0; 40]);
    assert_eq!(fixture.status(admin, enable()), Status::SUCCESS);
}

#[test]
fn an_unusable_offer_is_explained() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    // The offset and the new value of a byte of Negotiate, and the explanation.
    let cases = [
        (8, 2, 2),
        (6, 2, 3),
        (12, 2, 4),
        (42, 1, 5),
        (7, 2, 6),
        (10, 31, 6),
        (11, 31, 6),
    ];
    for (offset, value, explanation) in cases {
        let mut offer = ChapHost::new(SECRET).negotiate();
        offer[offset] = value;
        let (admin, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
        let answer = fixture.exchange(admin, &offer);
        assert_eq!(
            answer[..8],
            [0, 0xf1, 0, 0, 0x34, 0x12, 1, explanation],
            "{offset}"
        );
    }
}

#[test]
fn a_reply_that_is_replayed_altered_or_skipped_fails() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let host = ChapHost::new(SECRET);
    let (first, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
    let recorded = host.reply(&fixture.exchange(first, &host.negotiate()));
    for (case, explanation) in [1, 7, 6, 6, 6, 6].into_iter().enumerate() {
        let (admin, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
        let challenge = fixture.exchange(admin, &host.negotiate());
        let mut reply = host.reply(&challenge);
        match case {
            0 => reply.clone_from(&recorded),
            1 => reply = host.success2(),
            2 => reply[48..].copy_from_slice(&challenge[16..]),
            3 => reply.truncate(79),
            4 => reply[4] ^= 1,
            _ => reply[6] = 0,
        }
        let answer = fixture.exchange(admin, &reply);
        assert_eq!(
            (&answer[..2], answer[7]),
            (&FAILURE1[..], explanation),
            "{case}"
        );
    }
    assert_eq!(fixture.proofs(), []);
}

#[test]
fn an_unauthenticated_io_queue_occupies_no_queue_id_and_learns_nothing() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (_, cntlid) = fixture.admin_queue(SECRET);
    let [(idle, _), (queue, _)] = [(); 2].map(|()| fixture.challenged(cntlid, 1));
    assert_eq!(fixture.authenticate(queue, SECRET), Outcome::Success);
    assert_eq!(
        fixture.authenticate(idle, SECRET),
        Outcome::Status(Status::COMMAND_SEQUENCE)
    );
    assert_eq!(fixture.read(idle), Status::AUTHENTICATION_REQUIRED);

    let (absent, _) = fixture.challenged(cntlid + 1, 1);
    let invalid = Status::CONNECT_INVALID_PARAMETERS.retryable();
    assert_eq!(
        fixture.authenticate(absent, SECRET),
        Outcome::Status(invalid)
    );
    fixture.sleep(SETUP_NS_MAX);
    assert_eq!(
        [idle, absent, queue].map(|socket| fixture.has_ended(socket)),
        [true, true, false]
    );
    fixture.finish();
}

#[test]
fn an_io_queue_without_the_proof_of_its_association_is_refused() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (_, cntlid) = fixture.admin_queue(SECRET);
    fixture.change_backend(|backend| backend.plaintext = Some(Admission::Admit));
    let (_, cqe) = fixture.connect(SUBSYSTEM, CHAP_HOST, cntlid, 1);
    assert_eq!(cqe.status(), Status::CONNECT_INVALID_HOST.retryable());
}

#[test]
fn unauthenticated_hosts_are_unadmitted_and_occupy_no_association() {
    const _: () = assert!(UNADMITTED_MAX > ASSOCIATIONS_MAX);
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    (0..UNADMITTED_MAX + 10).for_each(|_| _ = fixture.challenged(CNTLID_DYNAMIC, 0));
    assert_eq!(fixture.rig.counters().connections_evicted, 10);
    fixture.both_queues(SECRET);
    fixture.expect_service();
    fixture.finish();
}

#[test]
fn discovery_needs_no_secret_and_a_host_without_one_may_retry() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let admin = fixture.associate(DISCOVERY_NQN, CHAP_HOST, 0)[0];
    fixture.change_backend(|backend| backend.secrets.clear());
    assert_eq!(fixture.status(admin, get_log(0x70, 1024)), Status::SUCCESS);
    let (_, cqe) = fixture.connect(SUBSYSTEM, CHAP_HOST, CNTLID_DYNAMIC, 0);
    assert_eq!(cqe.status(), Status::CONNECT_INVALID_HOST.retryable());
    assert_eq!(fixture.proofs(), []);
}

#[test]
fn a_rotation_closes_the_associations_that_have_a_queue_with_the_old_secret() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let [old, half, renewed] = [(); 3].map(|()| fixture.both_queues(SECRET));
    fixture.change_backend(|backend| backend.secrets.push(NEW_SECRET));
    let new = fixture.both_queues(NEW_SECRET);
    // Linux authenticates again after each of its two secrets has changed.
    let mixed = ChapSecret {
        host: NEW_SECRET.host,
        ..SECRET
    };
    assert_eq!(
        fixture.authenticate(renewed[0], mixed),
        Outcome::ControllerRejected
    );
    for socket in [renewed[0], renewed[1], half[0]] {
        assert_eq!(fixture.authenticate(socket, NEW_SECRET), Outcome::Success);
    }
    assert_eq!(fixture.read(old[1]), Status::SUCCESS);

    fixture.change_backend(|backend| backend.secrets = vec![NEW_SECRET]);
    assert!(
        [old, half]
            .concat()
            .iter()
            .all(|socket| fixture.has_ended(*socket))
    );
    assert_eq!(fixture.authenticate(new[1], SECRET), Outcome::Failure(1));
    assert_eq!(
        [renewed, new].map(|queues| fixture.read(queues[1])),
        [Status::SUCCESS; 2]
    );
    fixture.finish();
}

#[test]
fn a_secret_that_is_withdrawn_during_the_authentication_admits_no_queue() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let host = ChapHost::new(SECRET);
    let (admin, _) = fixture.challenged(CNTLID_DYNAMIC, 0);
    let challenge = fixture.exchange(admin, &host.negotiate());
    assert!(host.accepts(&fixture.exchange(admin, &host.reply(&challenge))));
    fixture.change_backend(|backend| backend.secrets.clear());
    fixture.send_message(admin, &host.success2());
    assert_eq!(
        fixture.status(admin, enable()),
        Status::AUTHENTICATION_REQUIRED
    );
}

#[test]
fn the_program_can_end_the_access_of_a_connected_host() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let [first, second] = [(); 2].map(|()| fixture.associate(SUBSYSTEM, STANDARD_HOST, 1));
    fixture.rig.on_server(|server, io| {
        let association = *server.backend.associations.first().unwrap();
        for _ in 0..2 {
            server
                .target
                .close_association(io, &mut server.backend, association);
        }
    });
    fixture.change_backend(|_| ());
    assert!(first.iter().all(|socket| fixture.has_ended(*socket)));
    assert_eq!(fixture.read(second[1]), Status::SUCCESS);

    fixture.change_backend(|backend| backend.plaintext = Some(Admission::Challenge(vec![SECRET])));
    assert!(second.iter().all(|socket| fixture.has_ended(*socket)));
    fixture.finish();
}
