//! Tests of the target over real sockets, with this crate's initiator and with a misbehaving peer.

use super::both_ends::{BLOCKS, BothEnds, HOST, NQN, WATCHDOG};
use crate::ram::NSID;
use nvmf::initiator::{AssociationId, Failure, InitiatorEvent, Reply, Request};
use nvmf::proto::fabrics::{CNTLID_DYNAMIC, ConnectCommand, ConnectData};
use nvmf::proto::host::{LostReason, QueueId};
use nvmf::proto::pdu::{Digests, Fes, Framing, HEADER_BYTES_MAX, Header, IcReq, Role, term_req};
use nvmf::proto::sqe::{Sgl, Sqe, io as opcode};
use nvmf::proto::status::Status;
use nvmf::target::limits::BATCH_COMMANDS_FIRST;
use reactor::{App, ArenaConfig, Buf, Driver, Token, UringConfig, UringDriver};
use slice::wire;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use zerocopy::IntoBytes;

const STANDARD_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:loop";

struct World {
    host_nqn: &'static str,
    io: UringDriver,
    arena: ArenaConfig,
    inside: BothEnds,
    at: SocketAddr,
}

impl World {
    fn new(arena: [u32; 3], digests: Digests) -> Self {
        Self::with_host(HOST, arena, digests)
    }

    fn with_host(host_nqn: &'static str, arena: [u32; 3], digests: Digests) -> Self {
        let arena = ArenaConfig::of(arena);
        let mut io = UringDriver::new(UringConfig {
            arena,
            ..UringConfig::default()
        })
        .unwrap();
        let mut config = BothEnds::config();
        config.host_nqn = host_nqn.into();
        config.header_digest = Some(digests.header);
        config.data_digest = Some(digests.data);
        let mut inside = BothEnds::new(config);
        let at = inside
            .target
            .listen(&mut io, "127.0.0.1:0".parse().unwrap())
            .unwrap();
        Self {
            host_nqn,
            io,
            arena,
            inside,
            at,
        }
    }

    fn plenty() -> Self {
        Self::new([512, 64, 64], Digests::default())
    }

    /// Runs the event loop until `done` returns a value. A watchdog panics if nothing happens.
    fn until<T>(&mut self, mut done: impl FnMut(&mut Self) -> Option<T>) -> T {
        loop {
            if let Some(result) = done(self) {
                return result;
            }
            let token = Token::of(WATCHDOG);
            let at_ns = self.io.now_ns() + 30_000_000_000;
            let dog = self.io.arm(token, at_ns);
            self.io.run_once(&mut self.inside);
            self.io.disarm(dog);
        }
    }

    fn event(&mut self) -> InitiatorEvent {
        self.until(|world| {
            let events = &mut world.inside.events;
            if events.is_empty() {
                None
            } else {
                Some(events.remove(0))
            }
        })
    }

    fn connect(&mut self) -> AssociationId {
        let id = self.inside.initiator.connect(&mut self.io, self.at, NQN);
        let event = self.event();
        let InitiatorEvent::Ready { association, info } = event else {
            panic!("{event:?}")
        };
        let kib = if self.host_nqn == HOST { 128 } else { 16 };
        assert_eq!((association, info.in_capsule_bytes), (id, kib * 1024));
        id
    }

    /// Returns whether the client may allocate. It must leave half of the shared arena to the target, which needs
    /// buffers to complete the client's requests.
    fn client_may_take(&self) -> bool {
        let total_bytes = self.arena.len_bytes();
        self.io.arena().in_use_bytes() < total_bytes / 2
    }

    fn try_submit(&mut self, on: AssociationId, user: u64, request: Request) -> bool {
        self.inside
            .initiator
            .submit(&mut self.io, on, user, request)
            .is_ok()
    }

    fn call(&mut self, on: AssociationId, request: Request) -> Result<Reply, Failure> {
        assert!(self.try_submit(on, 0, request));
        // Requests submitted outside the event loop are sent only by `on_iteration_end`.
        self.inside.initiator.on_iteration_end(&mut self.io);
        let event = self.event();
        let InitiatorEvent::Done { result, .. } = event else {
            panic!("{event:?}")
        };
        result
    }

    /// Connects a socket, runs `talk` on it in a thread, and serves until that thread is done.
    fn with_peer<T: Send + 'static>(
        &mut self,
        talk: impl FnOnce(TcpStream) -> T + Send + 'static,
    ) -> T {
        let token = Token::of(WATCHDOG);
        let bell = self.io.doorbell(token).unwrap();
        let stream = TcpStream::connect(self.at).unwrap();
        stream
            .set_read_timeout(Some(std::time::Duration::from_secs(20)))
            .unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let peer = std::thread::spawn(move || {
            sender.send(talk(stream)).unwrap();
            bell.ring();
        });
        let result = self.until(|_| receiver.try_recv().ok());
        peer.join().unwrap();
        result
    }

    fn stop(mut self) {
        self.inside.target.stop(&mut self.io);
        self.until(|world| world.inside.is_finished().then_some(()));
        drop(self.inside);
        assert_eq!(self.io.arena().in_use_bytes(), 0, "a buffer leaked");
    }
}

fn block(lba: u64, version: u8) -> [u8; 4096] {
    let mut bytes = [version; 4096];
    bytes[..8].copy_from_slice(&lba.to_le_bytes());
    bytes
}

fn payload(world: &World, slba: u64, blocks: u32, version: u8) -> Option<Buf> {
    let mut data = world.io.arena().take(blocks * 4096)?;
    for (lba, chunk) in (slba..).zip(data.bytes_mut().as_chunks_mut::<4096>().0) {
        chunk.copy_from_slice(&block(lba, version));
    }
    Some(data.freeze())
}

/// Writes every block with requests of many sizes at a high queue depth, then reads all blocks back with different
/// request boundaries.
fn write_and_read_all(world: &mut World, on: AssociationId) {
    let sizes = [1u32, 32, 3, 8, 16, 4, 5, 31];
    for (reading, skew) in [(false, 0), (true, 3)] {
        let mut next = 0u64;
        let mut generation = skew;
        let mut outstanding = BTreeMap::new();
        while next < BLOCKS || !outstanding.is_empty() {
            while next < BLOCKS && outstanding.len() < 48 && world.client_may_take() {
                let left = u32::try_from(BLOCKS - next).unwrap();
                let blocks = sizes[generation % sizes.len()].min(left);
                let Some(request) = request(world, reading, next, blocks) else {
                    break;
                };
                if !world.try_submit(on, next, request) {
                    break;
                }
                outstanding.insert(next, blocks);
                next += u64::from(blocks);
                generation += 1;
            }
            world.inside.initiator.on_iteration_end(&mut world.io);
            let InitiatorEvent::Done {
                user,
                request,
                result,
                ..
            } = world.event()
            else {
                panic!("association lost");
            };
            assert!(result.is_ok(), "{result:?}");
            assert!(outstanding.remove(&user).is_some());
            if let Request::Read { into, .. } = request {
                for (lba, chunk) in (user..).zip(into.bytes().as_chunks::<4096>().0) {
                    assert!(chunk[..] == block(lba, 1), "block {lba}");
                }
            }
        }
    }
}

fn request(world: &World, reading: bool, slba: u64, blocks: u32) -> Option<Request> {
    Some(if reading {
        let into = world.io.arena().take(blocks * 4096)?;
        Request::Read {
            nsid: NSID,
            slba,
            blocks,
            into,
            tag: 0,
        }
    } else {
        let data = payload(world, slba, blocks, 1)?;
        Request::Write {
            nsid: NSID,
            slba,
            blocks,
            fua: false,
            data,
            tag: 0,
        }
    })
}

#[test]
fn every_byte_arrives_with_and_without_digests() {
    for (dgst, host_nqn) in (0..4).flat_map(|dgst| [(dgst, HOST), (dgst, STANDARD_HOST)]) {
        let mut world = World::with_host(host_nqn, [512, 64, 96], Digests::from_wire(dgst));
        let on = world.connect();
        write_and_read_all(&mut world, on);
        assert_eq!(world.inside.target.counters().data_digest_errors, 0);
        let counters = *world.inside.initiator.counters();
        assert_eq!((counters.failed_commands, counters.violations), (0, 0));
        assert!(counters.sends < counters.pdus_sent, "nothing was gathered");
        world.stop();
    }
}

/// Keeps `depth` small writes in flight, spread over the associations, until `writes` have completed.
fn write_at_depth(world: &mut World, on: &[AssociationId], depth: u64, writes: u64) {
    let mut begun = 0;
    let mut done = 0;
    let slots = world.inside.initiator.free_slots(on[0], QueueId::Io) as u64;
    while done < writes {
        while begun < writes && begun < done + depth {
            let request = request(world, false, begun % BLOCKS, 1).unwrap();
            let at = usize::try_from(begun).unwrap() % on.len();
            // The writes accumulate on the slowest association, which may fill its queue.
            if !world.try_submit(on[at], begun, request) {
                assert!(
                    begun - done >= slots,
                    "a queue of {slots} refused a write with {} in flight",
                    begun - done
                );
                break;
            }
            begun += 1;
        }
        world.inside.initiator.on_iteration_end(&mut world.io);
        let InitiatorEvent::Done { result, .. } = world.event() else {
            panic!("association lost");
        };
        assert!(result.is_ok(), "{result:?}");
        done += 1;
        while let Some(InitiatorEvent::Done { .. }) = world.inside.events.last() {
            world.inside.events.pop();
            done += 1;
        }
    }
}

#[test]
fn many_small_writes_arrive_in_one_receive_and_are_answered_in_batches() {
    let mut world = World::plenty();
    let on = world.connect();
    write_at_depth(&mut world, &[on], 32, 4096);
    let counters = *world.inside.target.counters();
    assert!(
        counters.receives < 4096 / 8,
        "{} receives",
        counters.receives
    );
    let batches = 4096 / u64::from(BATCH_COMMANDS_FIRST);
    assert!(counters.sends < 2 * batches, "{} sends", counters.sends);
    world.stop();
}

#[test]
fn busy_connections_share_the_large_staging_slots() {
    // Of eight large slots two may be lent.
    let mut world = World::new([512, 96, 8], Digests::from_wire(3));
    let on: Vec<_> = (0..6).map(|_| world.connect()).collect();
    write_at_depth(&mut world, &on, 192, 8192);
    for slba in (0..BLOCKS).step_by(4) {
        let request = request(&world, true, slba, 4).unwrap();
        assert!(world.try_submit(on[0], slba, request));
        world.inside.initiator.on_iteration_end(&mut world.io);
        let InitiatorEvent::Done {
            request: Request::Read { into, .. },
            ..
        } = world.event()
        else {
            panic!("association lost");
        };
        for (lba, chunk) in (slba..).zip(into.bytes().as_chunks::<4096>().0) {
            assert!(chunk[..] == block(lba, 1), "block {lba}");
        }
    }
    world.stop();
}

#[test]
fn a_borrowed_staging_slot_is_reclaimed_when_a_busy_connection_ends() {
    // One large slot may be lent.
    let mut world = World::new([512, 64, 4], Digests::default());
    for _ in 0..3 {
        let on = world.connect();
        write_at_depth(&mut world, &[on], 32, 1024);
        let before = *world.inside.target.counters();
        write_at_depth(&mut world, &[on], 32, 4096);
        let receives = world.inside.target.counters().receives - before.receives;
        assert!(receives < 4096 / 8, "{receives} receives: nothing was lent");
        for user in 0..32 {
            let request = request(&world, false, user, 1).unwrap();
            assert!(world.try_submit(on, user, request));
        }
        world.inside.initiator.on_iteration_end(&mut world.io);
        world.inside.initiator.abort(&mut world.io, on);
        world.until(|world| {
            (world.inside.target.connection_and_association_counts() == (0, 0)).then_some(())
        });
        let is_lost = |event: &InitiatorEvent| matches!(event, InitiatorEvent::Lost { .. });
        world.until(|world| world.inside.events.iter().any(is_lost).then_some(()));
        world.inside.events.clear();
    }
    world.stop();
}

#[test]
fn a_small_arena_makes_commands_wait_and_loses_none() {
    let mut world = World::with_host(STANDARD_HOST, [48, 12, 14], Digests::default());
    let on = world.connect();
    write_and_read_all(&mut world, on);
    let waits = world.inside.target.counters().buffer_waits;
    assert!(waits > 0, "the arena was meant to be too small");
    world.stop();
}

#[test]
fn admin_commands_carry_data_both_ways() {
    let mut world = World::plenty();
    let on = world.connect();
    let vendor = |opcode, data, reply_len_bytes| Request::Vendor {
        nsid: NSID,
        frame: wire::Frame {
            opcode,
            cdw10_15: [wire::PROTOCOL_VERSION.into(), 0, 0, 0, 0, 0],
            data,
            reply_len_bytes,
        },
    };
    for len in [1, 128, 8192, 8193, 40_000, 65_536u32] {
        let marks: Vec<u8> = (0..len).map(|i| u8::try_from(i % 253).unwrap()).collect();
        let add = vendor(wire::opcode::ADD_MARKS, Some(marks.clone()), 0);
        assert!(world.call(on, add).is_ok());
        let reply = world.call(on, vendor(wire::opcode::READ_MARKS, None, 65_536));
        let reply = reply.unwrap().data;
        let (data, padding) = reply.split_at(marks.len());
        assert!(data == marks && padding.iter().all(|b| *b == 0), "{len}");
    }
    let refused = world.call(on, vendor(wire::opcode::TICK, None, 0));
    assert_eq!(refused, Err(Failure::Status(Status::NOT_OPEN)));
    world.stop();
}

#[test]
fn a_host_is_notified_of_changed_namespaces() {
    let mut world = World::plenty();
    let on = world.connect();
    for _ in 0..3 {
        // The host sends an event request after setup and after each change. A round trip on the same queue ensures
        // that it has arrived.
        assert!(
            world
                .call(on, Request::Identify { nsid: 0, cns: 1 })
                .is_ok()
        );
        let World { io, inside, .. } = &mut world;
        inside.target.namespaces_changed(io);
        inside.target.on_iteration_end(io, &mut inside.ram);
        let event = world.event();
        assert!(matches!(event, InitiatorEvent::NamespacesChanged { .. }));
    }
    world.stop();
}

#[test]
fn replies_to_an_ended_association_are_dropped() {
    let mut world = World::plenty();
    let on = world.connect();
    world.inside.hold = true;
    for user in 0..8 {
        let request = request(&world, user % 2 == 0, user, 1).unwrap();
        assert!(world.try_submit(on, user, request));
    }
    world.inside.initiator.on_iteration_end(&mut world.io);
    world.until(|world| (world.inside.ram.replies.len() == 8).then_some(()));
    world.inside.initiator.abort(&mut world.io, on);
    world.until(|world| world.inside.ram.associations.is_empty().then_some(()));
    world.until(|world| {
        (world.inside.target.connection_and_association_counts() == (0, 0)).then_some(())
    });
    world.inside.hold = false;
    // The connection numbers are reused before the old replies are delivered.
    world.inside.events.clear();
    let again = world.inside.initiator.connect(&mut world.io, world.at, NQN);
    let ready = world.until(|world| {
        let is_ready = |e: &InitiatorEvent| matches!(e, InitiatorEvent::Ready { .. });
        world.inside.events.iter().position(is_ready)
    });
    world.inside.events.drain(..=ready);
    assert_eq!(world.inside.target.counters().replies_dropped, 8);
    write_and_read_all(&mut world, again);
    world.stop();
}

#[test]
fn stopping_the_target_during_io_returns_every_request_once() {
    for admitted in [0, 1, 5, 20] {
        let mut world = World::plenty();
        let on = world.connect();
        world.inside.hold = true;
        for user in 0..32 {
            let blocks = if user % 3 == 0 { 2 } else { 32 };
            let request = request(&world, user % 3 == 1, user * 32, blocks).unwrap();
            assert!(world.try_submit(on, user, request));
        }
        world.inside.initiator.on_iteration_end(&mut world.io);
        world.until(|world| (world.inside.ram.replies.len() > admitted).then_some(()));
        world.inside.target.stop(&mut world.io);
        let mut left: BTreeSet<u64> = (0..32).collect();
        let reason = loop {
            let event = world.event();
            if let InitiatorEvent::Lost { reason, .. } = event {
                break reason;
            }
            let InitiatorEvent::Done { user, result, .. } = event else {
                panic!("{event:?}")
            };
            assert_eq!(result, Err(Failure::ConnectionLost));
            assert!(left.remove(&user), "request {user} came back twice");
        };
        assert_eq!(left, [].into());
        let closed = matches!(
            reason,
            LostReason::PeerClosed { .. } | LostReason::Socket { .. }
        );
        assert!(closed, "{reason:?}");
        // Late replies are dropped.
        world.inside.hold = false;
        world.stop();
    }
}

#[test]
fn a_queue_is_used_at_its_full_depth() {
    let mut world = World::plenty();
    let on = world.connect();
    for round in 0..20 {
        for user in 0..64 {
            let request = request(&world, (user + round) % 2 == 0, user * 32, 1).unwrap();
            assert!(world.try_submit(on, user, request));
        }
        world.inside.initiator.on_iteration_end(&mut world.io);
        for _ in 0..64 {
            let event = world.event();
            assert!(matches!(event, InitiatorEvent::Done { result: Ok(_), .. }));
        }
    }
    world.stop();
}

fn pdu(header: &Header, data: &[u8]) -> Vec<u8> {
    let mut out = vec![0; HEADER_BYTES_MAX];
    let len_bytes = u32::try_from(data.len()).unwrap();
    let len = Framing::default().encode(header, len_bytes, &mut out);
    out.truncate(len);
    out.extend_from_slice(data);
    out
}

fn icreq() -> Vec<u8> {
    pdu(&Header::IcReq(IcReq::new(Digests::default())), &[])
}

fn connect_admin() -> Vec<u8> {
    let command = ConnectCommand::new(1, 0, 31, 0, 0).to_sqe();
    let data = ConnectData::new([9; 16], CNTLID_DYNAMIC, NQN, HOST);
    pdu(&Header::CapsuleCmd(command), data.as_bytes())
}

#[test]
fn a_protocol_violation_gets_a_terminate_request_and_ends_only_its_connection() {
    let mut world = World::plenty();
    let on = world.connect();
    let flush = pdu(&Header::CapsuleCmd(Sqe::new(opcode::FLUSH, 1, 1)), &[]);
    let mut wrong_hlen = connect_admin();
    wrong_hlen[2] = 255;
    // (bytes after ICReq, FES, FEI)
    let cases = [(icreq(), 2, 0), (wrong_hlen, 1, 2), (vec![0x0a; 8], 1, 0)];
    for (bytes, fes, fei) in cases {
        let answer = world.with_peer(move |mut stream| {
            stream.write_all(&icreq()).unwrap();
            stream.read_exact(&mut [0; 128]).unwrap();
            stream.write_all(&bytes).unwrap();
            let mut answer = Vec::new();
            let mut head = [0; 8];
            stream.read_exact(&mut head).unwrap();
            let plen = usize::from(head[4]);
            answer.extend_from_slice(&head);
            answer.resize(plen, 0);
            stream.read_exact(&mut answer[8..]).unwrap();
            answer
        });
        assert_eq!((answer[0], answer[8], answer[10]), (3, fes, fei));
    }
    // The first PDU is not an ICReq.
    let answer = world.with_peer(move |mut stream| {
        stream.write_all(&flush).unwrap();
        let mut head = [0; 24];
        stream.read_exact(&mut head).unwrap();
        head
    });
    assert_eq!((answer[0], answer[8]), (3, 2));
    assert_eq!(
        world
            .inside
            .target
            .counters()
            .violations_of(Fes::SequenceError),
        2
    );
    assert!(world.call(on, Request::Flush { nsid: NSID }).is_ok());
    world.stop();
}

#[test]
fn connections_closed_at_any_point_leak_nothing() {
    let mut world = World::plenty();
    let on = world.connect();
    let bytes = [
        icreq(),
        connect_admin(),
        term_req(Role::Host, nothing(), &[]),
    ]
    .concat();
    for end in (0..=bytes.len()).step_by(61) {
        let bytes = bytes[..end].to_vec();
        world.with_peer(move |mut stream| stream.write_all(&bytes).unwrap());
    }
    world.until(|world| {
        (world.inside.target.connection_and_association_counts() == (2, 1)).then_some(())
    });
    assert!(world.call(on, Request::Flush { nsid: NSID }).is_ok());
    world.stop();
}

fn nothing() -> nvmf::proto::pdu::FatalError {
    nvmf::proto::pdu::FatalError::field(0)
}

#[test]
fn a_host_that_does_not_read_is_backpressured_and_blocks_no_other_host() {
    let mut world = World::plenty();
    let on = world.connect();
    // Send thousands of Identify commands and read none of the replies.
    let identify = pdu(
        &Header::CapsuleCmd(
            Sqe::new(6, 3, 0)
                .with_cdws([1, 0, 0, 0, 0, 0])
                .with_sgl(Sgl::transport(4096)),
        ),
        &[],
    );
    let enable = nvmf::proto::fabrics::PropertyCommand::set(
        2,
        nvmf::proto::fabrics::property::CC,
        nvmf::proto::fabrics::CC_ENABLE,
    );
    let enable = pdu(&Header::CapsuleCmd(enable.to_sqe()), &[]);
    let stream = world.with_peer(move |mut stream| {
        stream.write_all(&icreq()).unwrap();
        stream.write_all(&connect_admin()).unwrap();
        stream.write_all(&enable).unwrap();
        stream
            .set_write_timeout(Some(std::time::Duration::from_millis(300)))
            .unwrap();
        let mut written = 0;
        for _ in 0..200_000 {
            match stream.write_all(&identify) {
                Ok(()) => written += 1,
                Err(_) => break,
            }
        }
        assert!(written < 200_000, "the target never stopped listening");
        stream
    });
    assert!(world.call(on, Request::Flush { nsid: NSID }).is_ok());
    write_and_read_all(&mut world, on);
    drop(stream);
    world.stop();
}
