//! Tests of the space queries against a mock storaged on a loopback socket.

use super::query::query_space;
use super::*;
use backup::snapshot_reader::Connector;
use nvmf::proto::status::Status;
use nvmf::target::{
    AssociationId, Command, CommandKind, Identity, NamespaceInfo, Namespaces, Reply, ReplyData,
    Target, TargetConfig,
};
use reactor::{App, Completion, Driver};
use shardmap::units::Nsid;
use std::net::SocketAddr;
use std::time::Duration;
use transfer::storaged_pool::{SliceCommand, Storaged};

const NQN: &str = "nqn.2026-01.io.ublkstor:storaged:mock";

/// The mock's answers. Each maps a slice and a first extent to the three totals, the usage of one snapshot, and the
/// next extent.
type Script = BTreeMap<(u32, u64), ([u64; 3], Option<(u32, u64)>, u64)>;

struct Slices {
    script: Script,
    replies: Vec<Reply>,
    associations_gone: usize,
}

impl Slices {
    fn answer(&self, nsid: u32, from: u64) -> Option<(u64, Vec<u8>)> {
        let ([live, snapshots, reclaimable], exclusive, next) = self.script.get(&(nsid, from))?;
        let exclusive = exclusive.map(|(generation, bytes)| (Generation(generation), bytes));
        let space = SliceSpace {
            live_bytes: *live,
            snapshots_bytes: *snapshots,
            reclaimable_bytes: *reclaimable,
            written_bytes: (nsid != 4).then_some(live * 4),
            exclusive: exclusive.into_iter().collect(),
            next: Some(*next).filter(|next| *next > 0),
        };
        Some(slice::Response::<slice::Presence>::Space(space).encode())
    }
}

impl Namespaces for Slices {
    fn list(&self, _: &str) -> Vec<u32> {
        Vec::new()
    }

    fn identify(&self, _: u32) -> Option<NamespaceInfo> {
        None
    }

    fn admit(&mut self, _: &mut dyn Driver, command: Command) {
        let CommandKind::Vendor {
            opcode, cdw10_15, ..
        } = command.kind
        else {
            panic!("{:?}", command.kind)
        };
        let Ok(SliceCommand::ReadSpace { from }) = SliceCommand::read(opcode, cdw10_15, &[]) else {
            panic!("opcode {opcode:x}")
        };
        let found = self.answer(command.nsid, from);
        self.replies.push(match found {
            Some((result, data)) => Reply {
                id: command.id,
                status: Status::SUCCESS,
                result,
                data: ReplyData::Bytes(data),
            },
            None => Reply {
                id: command.id,
                status: Status::INVALID_NAMESPACE,
                result: 0,
                data: ReplyData::None,
            },
        });
    }

    fn on_association_ended(&mut self, _: &mut dyn Driver, _: AssociationId) {
        self.associations_gone += 1;
    }
}

struct Program {
    target: Target,
    slices: Slices,
}

impl Program {
    fn answer(&mut self, io: &mut dyn Driver) {
        for reply in self.slices.replies.drain(..) {
            self.target.reply(io, reply);
        }
    }
}

impl App for Program {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.target.on_completion(io, &mut self.slices, completion);
        self.answer(io);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.target.on_iteration_end(io, &mut self.slices);
        if !self.slices.replies.is_empty() {
            self.answer(io);
            self.target.on_iteration_end(io, &mut self.slices);
        }
    }

    fn is_finished(&self) -> bool {
        self.slices.associations_gone > 0
    }
}

/// Runs a mock storaged until its first client disconnects.
fn start_mock(script: Script) -> (SocketAddr, std::thread::JoinHandle<()>) {
    let (sender, receiver) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        let mut driver = backup::snapshot_reader::ring::driver([64, 32, 48]).unwrap();
        let identity = Identity {
            subnqn: NQN.into(),
            serial: "mock".into(),
            firmware: "0.1".into(),
        };
        let mut program = Program {
            target: Target::new(TargetConfig::new(0, identity)),
            slices: Slices {
                script,
                replies: Vec::new(),
                associations_gone: 0,
            },
        };
        let bound = program
            .target
            .listen(&mut driver, ([127, 0, 0, 1], 0).into());
        sender.send(bound.unwrap()).unwrap();
        driver.run(&mut program);
    });
    (receiver.recv().unwrap(), thread)
}

fn run_queries(questions: &[(u32, SocketAddr)], timeout: Duration) -> Vec<query::Answer> {
    let slice = |(nsid, address): &(u32, SocketAddr)| {
        let storaged = Storaged {
            address: *address,
            subsystem_nqn: NQN.into(),
        };
        (storaged, Nsid(*nsid))
    };
    let slices = questions.iter().map(slice).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let nqn = "nqn.2026-01.io.ublkstor:reader:test".to_owned();
    runtime
        .block_on(query_space(Connector::plaintext(nqn), slices, timeout))
        .unwrap()
}

#[test]
fn parts_are_summed_and_errors_are_reported_for_each_slice() {
    let script = Script::from([
        ((1, 0), ([1, 2, 3], Some((4, 20)), (1 << 32) + 7)),
        ((1, (1 << 32) + 7), ([10, 20, 30], Some((4, 2)), 0)),
        // This slice's answers do not advance, so following them would never end.
        ((3, 0), ([1, 1, 1], None, 5)),
        ((3, 5), ([1, 1, 1], None, 5)),
        ((4, 0), ([0, 0, 9], None, 0)),
    ]);
    let (address, thread) = start_mock(script);
    let closed_address = testcluster::free_address().parse().unwrap();
    let slices = [1, 2, 3, 4].map(|nsid| (nsid, address));
    let questions: Vec<_> = slices.into_iter().chain([(9, closed_address)]).collect();
    let answers = run_queries(&questions, Duration::from_secs(60));
    let [whole, refused, invalid, last, lost] = &answers[..] else {
        panic!("{answers:?}")
    };
    let expected = Space {
        live_bytes: 11,
        snapshots_bytes: 22,
        reclaimable_bytes: 33,
        written_bytes: Some(44),
        exclusive: [(Generation(4), 22)].into(),
    };
    assert_eq!(whole, &Ok(expected));
    assert_eq!(last.as_ref().unwrap().allocated_bytes(), 9);
    assert_eq!(last.as_ref().unwrap().written_bytes, None);
    assert!(
        refused.as_ref().unwrap_err().contains("status"),
        "{refused:?}"
    );
    assert!(
        invalid.as_ref().unwrap_err().contains("invalid answer"),
        "{invalid:?}"
    );
    assert!(
        lost.as_ref()
            .unwrap_err()
            .contains(&closed_address.to_string()),
        "{lost:?}"
    );
    thread.join().unwrap();
}

#[test]
fn a_server_that_never_answers_times_out() {
    // The listener accepts the connection and never answers.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let answers = run_queries(&[(1, at)], Duration::from_millis(300));
    let reason = answers[0].as_ref().unwrap_err();
    assert!(reason.contains("in time"), "{reason}");
}
