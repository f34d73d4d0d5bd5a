//! Fuzzes the target. In each case, scripted hosts hold valid conversations in which some PDUs are corrupted, and
//! stall or disconnect at random, while a real initiator checks every reply that it gets. The simulated network cuts
//! all streams at random points. Some hosts authenticate with DH-HMAC-CHAP, with the right or a wrong secret.

use super::chap_host::{self, ChapHost};
use super::client::{self, Client, any_request};
use super::fuzz::{Mutator, below, for_each_seed, pick};
use super::rig::*;
use super::sockets::Machine;
use super::wire::*;
use crate::proto::fabrics::{
    CNTLID_DYNAMIC, CONNECT_AUTH_REQUIRED, ConnectCommand, DISCOVERY_NQN, PropertyCommand,
};
use crate::proto::pdu::{Digests, Framing, Header, IcReq};
use crate::proto::sqe::{Sgl, Sqe, admin, io};
use crate::proto::vendor;
use crate::target::{ChapSecret, HostProof, TargetCounters};
use reactor::sim::Prng;
use slice::wire::opcode;

const CONNECT_CID: u16 = 1;
const WRONG_SECRET: ChapSecret = ChapSecret {
    host: [3; 32],
    ..SECRET
};
const STEP_NS: u64 = 300_000;

/// A command and its in-capsule data.
type Capsule = (Sqe, Vec<u8>);

/// Adds a data descriptor for `len_bytes` from the host, which go into the capsule or wait for an R2T.
fn with_data(prng: &mut Prng, sqe: Sqe, len_bytes: u32, in_capsule_bytes_max: u32) -> Capsule {
    if len_bytes <= in_capsule_bytes_max && prng.chance(2, 3) {
        (
            sqe.with_sgl(Sgl::in_capsule(len_bytes)),
            vec![0xee; len_bytes as usize],
        )
    } else {
        (sqe.with_sgl(Sgl::transport(len_bytes)), Vec::new())
    }
}

fn any_admin_command(prng: &mut Prng) -> Capsule {
    let len_bytes = pick(prng, &[4, 16, 512, 4096, 4096, 65536, 128 << 10]);
    let cdw10 = pick(prng, &[0, 1, 2, 3, 5, 6, 7, 0x0b, 0x0f, 0x81]);
    let cdw11 = pick(prng, &[0, 0, 1, 0x100, 0x3_0003, 5000, u32::MAX]);
    let nsid = pick(prng, &[1, 1, 1, 0, 2, u32::MAX]);
    let plain = |opcode| Sqe::new(opcode, 5, nsid).with_cdws([cdw10, cdw11, 0, 0, 0, 0]);
    let to_host = Sgl::transport(len_bytes);
    let sqe = match prng.below(24) {
        0..3 => plain(admin::IDENTIFY).with_sgl(to_host),
        3..7 => get_log(pick(prng, &[1, 2, 3, 4, 5, 0x70, 0x70]), len_bytes),
        7 => plain(admin::GET_FEATURES).with_sgl(to_host),
        8 => plain(admin::GET_FEATURES),
        9..12 => plain(admin::SET_FEATURES),
        12 => return with_data(prng, plain(admin::SET_FEATURES), len_bytes, 8192),
        13..16 => plain(admin::ASYNC_EVENT),
        16 => plain(pick(prng, &[admin::KEEP_ALIVE, admin::ABORT])),
        17 => PropertyCommand::get(5, pick(prng, &[0, 8, 0x14, 0x1c]), prng.chance(1, 2)).to_sqe(),
        18 if prng.chance(1, 3) => {
            PropertyCommand::set(5, 0x14, pick(prng, &[0, 1, 0x46_4001])).to_sqe()
        }
        18 => enable(),
        19..21 => {
            return with_data(
                prng,
                vendor::command(opcode::ADD_MARKS, 5, 1),
                len_bytes,
                8192,
            );
        }
        21..23 => vendor::command(opcode::READ_MARKS, 5, 1).with_sgl(to_host),
        _ => vendor::command(pick(prng, opcode::ALL).0, 5, nsid),
    };
    (sqe, Vec::new())
}

fn any_io_command(prng: &mut Prng, in_capsule_bytes_max: u32) -> Capsule {
    let blocks = pick(prng, &[1, 1, 1, 2, 4, 5, 32]);
    let sqe = match prng.below(10) {
        0 => Sqe::new(io::FLUSH, 3, 1),
        1 => Sqe::new(io::WRITE_ZEROES, 3, 1).with_range(pick(prng, &[0, u64::MAX]), 65536, 0),
        2 => {
            let cdws = [pick(prng, &[0, 1, 255]), pick(prng, &[0, 4]), 0, 0, 0, 0];
            let len_bytes = pick(prng, &[16, 32, 4096]);
            return with_data(
                prng,
                Sqe::new(io::DATASET_MANAGEMENT, 3, 1).with_cdws(cdws),
                len_bytes,
                4096,
            );
        }
        3..7 => {
            return with_data(
                prng,
                transfer(io::WRITE, blocks),
                blocks * 4096,
                in_capsule_bytes_max,
            );
        }
        _ => Sqe {
            nsid: pick(prng, &[1, 1, 1, 2]).into(),
            ..transfer(io::READ, blocks)
        },
    };
    (sqe, Vec::new())
}

/// The parameters of a Connect.
#[derive(Clone, Copy, Debug)]
struct QueueName {
    subsystem_nqn: &'static str,
    host_nqn: &'static str,
    cntlid: u16,
    qid: u16,
    secret: ChapSecret,
}

/// One connection of a scripted host.
struct Queue {
    name: QueueName,
    socket: usize,
    framing: Framing,
    mutator: Mutator,
    is_connected: bool,
    ignores_r2ts: bool,
    /// The authentication in progress.
    chap: Option<ChapHost>,
    /// The controller ID that Connect has returned.
    cntlid: Option<u16>,
}

impl Queue {
    fn open(rig: &mut Rig, machine: &Machine, prng: &mut Prng, name: QueueName) -> Self {
        let digests = Digests::from_wire(pick(prng, &[0, 0, 1, 2, 3]));
        let fixes_digests = prng.chance(3, 4);
        let mut queue = Self {
            name,
            socket: machine.connect(&mut rig.world, rig.at),
            framing: Framing { digests, pda: 0 },
            mutator: Mutator::new(prng, fixes_digests),
            is_connected: false,
            ignores_r2ts: prng.chance(1, 8),
            chap: None,
            cntlid: None,
        };
        let icreq = IcReq {
            hpda: pick(prng, &[0, 0, 3, 17, 31]),
            ..IcReq::new(digests)
        };
        queue.send(machine, pdu(queue.framing, &Header::IcReq(icreq), &[]));
        let (sqsize, kato_ms) = (
            pick(prng, &[1, 31, 127, 127, 127]),
            pick(prng, &[0, 0, 5000, 600_000]),
        );
        let connect =
            ConnectCommand::new(CONNECT_CID, name.qid, sqsize, pick(prng, &[0, 4]), kato_ms)
                .to_sqe();
        for _ in 0..pick(prng, &[1, 1, 1, 1, 2]) {
            let (sqe, data) = with_data(prng, connect, 1024, 1024);
            let data = if data.is_empty() {
                data
            } else {
                queue.connect_data()
            };
            queue.send_command(machine, (sqe, data));
        }
        queue
    }

    fn connect_data(&self) -> Vec<u8> {
        connect_data(
            self.name.cntlid,
            self.name.subsystem_nqn,
            self.name.host_nqn,
        )
    }

    fn send(&mut self, machine: &Machine, pdu: Vec<u8>) {
        machine
            .socket(self.socket)
            .unsent
            .extend(self.mutator.mutate(pdu));
    }

    fn send_command(&mut self, machine: &Machine, (sqe, data): Capsule) {
        self.send(machine, pdu(self.framing, &Header::CapsuleCmd(sqe), &data));
    }

    fn begin_authentication(&mut self, machine: &Machine, prng: &mut Prng) {
        let chap = ChapHost {
            is_bidirectional: prng.chance(3, 4),
            ..ChapHost::new(self.name.secret)
        };
        self.send_message(machine, prng, chap.negotiate());
        self.send_command(machine, (chap_host::receive(), Vec::new()));
        self.chap = Some(chap);
    }

    /// Sends a message of DH-HMAC-CHAP. Some are corrupted here, because most mutations of a PDU hit its header.
    fn send_message(&mut self, machine: &Machine, prng: &mut Prng, mut message: Vec<u8>) {
        match prng.below(24) {
            0 => message.truncate(1 + below(prng, message.len())),
            1..3 => message[below(prng, 16)] = pick(prng, &[0, 1, 2, 4, 31, 32, 0xf0, 0xff]),
            _ => {}
        }
        self.send_command(machine, (chap_host::send(&message), message));
    }

    /// Answers a message of the controller. Returns true if that completes the authentication.
    fn continue_authentication(
        &mut self,
        machine: &Machine,
        prng: &mut Prng,
        message: &[u8],
    ) -> bool {
        let Some(chap) = self.chap else { return false };
        if message.starts_with(&chap_host::CHALLENGE) {
            self.send_message(machine, prng, chap.reply(message));
            self.send_command(machine, (chap_host::receive(), Vec::new()));
        } else if message.starts_with(&chap_host::SUCCESS1) {
            self.chap = None;
            if chap.is_bidirectional {
                self.send_message(machine, prng, chap.success2());
            }
        }
        self.chap.is_none()
    }

    /// Answers the R2Ts and challenges that have arrived. Returns the controller ID if the queue has just connected.
    fn receive(&mut self, machine: &Machine, prng: &mut Prng) -> Option<u16> {
        let was_connected = self.is_connected;
        let pdus: Vec<_> = std::iter::from_fn(|| machine.socket(self.socket).take_pdu()).collect();
        for pdu in pdus {
            if let Some(r2t) = as_r2t(&pdu).filter(|_| !self.ignores_r2ts) {
                let mut data = self.connect_data();
                data.resize(r2t.r2tl.get() as usize, 0xee);
                let len = pick(prng, &[data.len(), data.len().div_ceil(3)]);
                for (chunk, offset) in data.chunks(len).zip((0..).step_by(len)) {
                    self.send(machine, h2c_data(self.framing, &r2t, offset, chunk));
                }
            } else if let Some(message) = chap_host::as_message(&pdu) {
                self.is_connected |= self.continue_authentication(machine, prng, message);
            } else if let Some(cqe) = as_completion(&pdu)
                && cqe.cid.get() == CONNECT_CID
                && cqe.status().is_success()
                && self.cntlid.is_none()
            {
                self.cntlid = u16::try_from(cqe.result.get() & 0xffff).ok();
                if cqe.result.get() & CONNECT_AUTH_REQUIRED == 0 {
                    self.is_connected = true;
                } else {
                    self.begin_authentication(machine, prng);
                }
            }
        }
        self.cntlid.filter(|_| self.is_connected && !was_connected)
    }

    fn act(&mut self, machine: &Machine, prng: &mut Prng, may_flood: bool) {
        let in_capsule_bytes_max = if self.name.host_nqn == OWN_HOST {
            128 << 10
        } else {
            16 << 10
        };
        let command = |prng: &mut Prng| match self.name.qid {
            0 => any_admin_command(prng),
            _ => any_io_command(prng, in_capsule_bytes_max),
        };
        let commands = match prng.below(300) {
            0 => return machine.socket(self.socket).must_close = true,
            1..6 => return machine.socket(self.socket).is_stalled ^= true,
            _ if !self.is_connected && prng.chance(9, 10) => return,
            290.. => return self.begin_authentication(machine, prng),
            6..10 if may_flood => {
                machine.socket(self.socket).is_stalled = prng.chance(1, 2);
                let capsule = command(prng);
                vec![capsule.clone(); if capsule.1.is_empty() { 200 } else { 8 }]
            }
            10..120 => (0..=prng.below(3)).map(|_| command(prng)).collect(),
            _ => return,
        };
        commands
            .into_iter()
            .for_each(|capsule| self.send_command(machine, capsule));
    }
}

fn any_admin_queue(prng: &mut Prng, secret: ChapSecret) -> QueueName {
    QueueName {
        subsystem_nqn: pick(prng, &[SUBSYSTEM, SUBSYSTEM, SUBSYSTEM, DISCOVERY_NQN]),
        host_nqn: pick(
            prng,
            &[
                OWN_HOST,
                OWN_HOST,
                STANDARD_HOST,
                STANDARD_HOST,
                UNKNOWN_HOST,
                CHAP_HOST,
                CHAP_HOST,
                CHAP_HOST,
            ],
        ),
        cntlid: CNTLID_DYNAMIC,
        qid: 0,
        secret,
    }
}

/// Lets every scripted queue act once. A host opens its IO queues when its admin queue has connected.
fn step_hosts(
    rig: &mut Rig,
    machine: &Machine,
    prng: &mut Prng,
    queues: &mut Vec<Queue>,
    may_flood: bool,
) {
    for index in 0..queues.len() {
        let name = queues[index].name;
        if let Some(cntlid) = queues[index]
            .receive(machine, prng)
            .filter(|_| name.qid == 0)
        {
            queues[index].send_command(machine, (enable(), Vec::new()));
            for qid in [1, pick(prng, &[1, 2, 2, 16, 17])] {
                queues.push(Queue::open(
                    rig,
                    machine,
                    prng,
                    QueueName {
                        cntlid,
                        qid,
                        ..name
                    },
                ));
            }
        }
        queues[index].act(machine, prng, may_flood);
    }
    machine.flush(&mut rig.world);
}

/// Opens the admin queues of the scripted hosts.
fn open_hosts(
    rig: &mut Rig,
    machine: &Machine,
    prng: &mut Prng,
    count: u64,
    secret: ChapSecret,
) -> Vec<Queue> {
    let open = |_| {
        let name = any_admin_queue(prng, secret);
        Queue::open(rig, machine, prng, name)
    };
    (0..count).map(open).collect()
}

/// Returns the target's counters, and whether a host has proved its secret.
fn run_case(seed: u64) -> (TargetCounters, bool) {
    let prng = &mut Prng::new(seed);
    let slots = pick(
        prng,
        &[DEFAULT_SLOTS, DEFAULT_SLOTS, [256, 64, 32], [64, 16, 16]],
    );
    let mut rig = Rig::new(prng.next_u64(), slots);
    let (hosts, may_flood) = (prng.within(1, 3), prng.chance(1, 2));
    // With the default arena, hosts that do not flood cannot even delay another one, and a single flooding host can
    // delay only its R2Ts. Otherwise they can take all buffers until they time out, which outlasts a keep-alive.
    let is_isolated = slots == DEFAULT_SLOTS && !may_flood;
    let mut config = client::config(OWN_HOST);
    if slots != DEFAULT_SLOTS || may_flood && hosts > 1 {
        config.kato_ms = 0;
    }
    let client = Client::new(&mut rig.world, config);
    let good = client.connect(&mut rig.world, rig.at);
    let good_at_target = *rig.server.borrow().backend.associations.first().unwrap();
    let machine = Machine::new(&mut rig.world);
    let secret = pick(prng, &[SECRET, SECRET, SECRET, WRONG_SECRET]);
    let mut queues = open_hosts(&mut rig, &machine, prng, hosts, secret);
    for _ in 0..prng.within(10, 60) {
        step_hosts(&mut rig, &machine, prng, &mut queues, may_flood);
        if prng.chance(1, 3) {
            client.submit(&mut rig.world, good, |arena| any_request(prng, arena));
        }
        match prng.below(60) {
            0 => rig.on_server(|server, io| server.target.namespaces_changed(io)),
            1 => rig.on_server(|server, _| server.backend.is_hung ^= true),
            2 if prng.chance(1, 4) => rig.world.run_for(prng.below(35 * SECOND_NS)),
            _ => {}
        }
        rig.world.run_for(STEP_NS);
    }
    rig.on_server(|server, _| server.backend.is_hung = false);

    let within_s = if is_isolated { 1 } else { 400 };
    client.expect_success(&mut rig.world, good, within_s * SECOND_NS);
    let server = rig.server.borrow();
    assert!(!server.backend.corrupt_writers.contains(&good_at_target));
    let has_proved = server.backend.proofs.contains(&HostProof::Secret);
    assert!(secret == SECRET || !has_proved, "a wrong secret has passed");
    drop(server);
    rig.world.run_for(400 * SECOND_NS);
    if slots == DEFAULT_SLOTS {
        assert_eq!(
            rig.payload_bytes(),
            0,
            "open connections keep no buffer indefinitely"
        );
    }
    client.expect_success(&mut rig.world, good, 0);
    let counters = rig.counters();
    rig.finish(&[client.node, machine.node]);
    (counters, has_proved)
}

#[test]
fn fuzzed_hosts_cause_no_panic_no_leak_and_no_wrong_reply_to_others() {
    let (mut all, mut any_has_proved) = (Vec::new(), false);
    let is_default = for_each_seed("fuzz_target", |seed| {
        let (counters, has_proved) = run_case(seed);
        any_has_proved |= has_proved;
        all.extend((all.len() < 1000).then_some(counters));
    });
    if is_default {
        let occurs =
            |count: &dyn Fn(&TargetCounters) -> u64| all.iter().any(|counters| count(counters) > 0);
        // The statuses 1 to 5 are all that the target sends.
        assert!((1..=5).all(|fes| occurs(&|c| c.violations[fes])), "{all:?}");
        assert!(occurs(&|c| c.data_digest_errors) && occurs(&|c| c.connections_stalled));
        assert!(any_has_proved && occurs(&|c| c.authentications_failed));
        assert!(occurs(&|c| c.buffer_waits) && occurs(&|c| c.replies_dropped));
    }
}
