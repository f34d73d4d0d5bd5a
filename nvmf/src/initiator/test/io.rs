//! Tests of the initiator's data path against the mock target: reads and writes, digests, batching and vendor commands.

use super::*;
use crate::proto::sqe::{CDW12_DEALLOCATE, CDW12_FUA};
use reactor::sim::Prng;
use slice::wire::Frame;

fn with_digests(header_digest: bool, data_digest: bool) -> Config {
    Config {
        header_digest: Some(header_digest),
        data_digest: Some(data_digest),
        ..config()
    }
}

fn verify(config: Config, knobs: MockOptions) {
    let model = MockTarget::start(knobs);
    let (mut world, id) = World::ready(config, &model);
    work(&mut world, id);
    world.end(id);
}

/// Writes and reads in all sizes, many at a time, and compares every block.
fn work(world: &mut World, id: AssociationId) {
    const BLOCKS: u64 = 512;
    let mut seeds = BTreeMap::new();
    let mut random = Prng::new(1);
    for round in 1..6 {
        // Walk through the blocks in order, so that the writes of one round do not overlap.
        let mut at = 0;
        while at < BLOCKS {
            let blocks = u32::try_from((random.below(32) + 1).min(BLOCKS - at)).unwrap();
            if random.below(3) > 0 {
                let mut request = world.write(at, blocks, round);
                while let Err(back) = world.try_submit(id, at, request) {
                    request = back;
                    world.complete_one(&seeds);
                }
                seeds.extend((at..at + u64::from(blocks)).map(|lba| (lba, round)));
            }
            at += u64::from(blocks);
        }
        world.complete_all(id, &seeds);
        let mut at = 0;
        while at < BLOCKS {
            let blocks = u32::try_from((random.below(32) + 1).min(BLOCKS - at)).unwrap();
            let mut request = world.read(at, blocks);
            while let Err(back) = world.try_submit(id, at, request) {
                request = back;
                world.complete_one(&seeds);
            }
            at += u64::from(blocks);
        }
        world.complete_all(id, &seeds);
    }
}

impl World {
    fn try_submit(
        &mut self,
        to: AssociationId,
        user: u64,
        request: Request,
    ) -> Result<(), Request> {
        self.inbox.initiator.submit(&mut self.io, to, user, request)
    }

    /// Waits for one request and checks what it read.
    fn complete_one(&mut self, seeds: &BTreeMap<u64, u64>) {
        let InitiatorEvent::Done {
            request, result, ..
        } = self.next()
        else {
            panic!("lost")
        };
        result.unwrap();
        let Request::Read { slba, into, .. } = request else {
            return;
        };
        for (lba, block) in (slba..).zip(into.bytes().chunks(4096)) {
            let expected = seeds
                .get(&lba)
                .map_or([0; 4096], |seed| pattern(lba, *seed));
            assert!(block == expected, "block {lba} is wrong");
        }
    }

    fn complete_all(&mut self, id: AssociationId, seeds: &BTreeMap<u64, u64>) {
        while self.inbox.initiator.in_flight(id) > 0 || !self.inbox.events.is_empty() {
            self.complete_one(seeds);
        }
    }
}

#[test]
fn written_data_is_read_back() {
    verify(config(), MockOptions::default());
}

#[test]
fn written_data_is_read_back_without_the_success_flag() {
    verify(
        config(),
        MockOptions {
            success_flag: false,
            ..MockOptions::default()
        },
    );
}

#[test]
fn written_data_is_read_back_with_digests() {
    for (header_digest, data_digest) in [(true, false), (false, true), (true, true)] {
        verify(
            with_digests(header_digest, data_digest),
            MockOptions::default(),
        );
    }
}

#[test]
fn written_data_is_read_back_in_pdus_of_odd_sizes() {
    // All writes use R2T, both R2Ts and data PDUs are small, and headers are padded.
    let knobs = MockOptions {
        in_capsule_bytes: 0,
        cpda: 31,
        maxh2cdata: 4096,
        r2t_bytes: 12288,
        c2h_bytes: 5000,
        success_flag: false,
        ..MockOptions::default()
    };
    verify(
        config(),
        MockOptions {
            in_capsule_bytes: 131_072,
            c2h_bytes: 512,
            ..knobs.clone()
        },
    );
    verify(with_digests(true, true), knobs);
}

#[test]
fn written_data_is_read_back_at_the_minimum_queue_depth() {
    verify(
        Config {
            queue_depth: 2,
            ..config()
        },
        MockOptions::default(),
    );
}

#[test]
fn a_batch_of_commands_is_one_send() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    let before = world.inbox.initiator.counters().sends;
    for user in 0..30 {
        let request = world.read(user, 1);
        world.try_submit(id, user, request).unwrap();
    }
    for _ in 0..30 {
        assert!(matches!(
            world.next(),
            InitiatorEvent::Done { result: Ok(_), .. }
        ));
    }
    let sends = world.inbox.initiator.counters().sends - before;
    assert_eq!(sends, 1);
    world.end(id);
}

#[test]
fn written_data_is_read_back_a_few_bytes_at_a_time() {
    for (piece_bytes, blocks) in [(1, 1), (3, 3), (29, 20)] {
        let model = MockTarget::start(MockOptions {
            piece_bytes,
            c2h_bytes: 3000,
            ..MockOptions::default()
        });
        let (mut world, id) = World::ready(with_digests(true, true), &model);
        let write = world.write(5, blocks, 1);
        world.call(id, write).1.unwrap();
        let read = world.read(5, blocks);
        let (Request::Read { into, .. }, Ok(_)) = world.call(id, read) else {
            panic!()
        };
        for (lba, block) in (5..).zip(into.bytes().chunks(4096)) {
            assert!(block == pattern(lba, 1), "block {lba}");
        }
        drop(into);
        world.end(id);
    }
}

#[test]
fn large_payload_does_not_pass_through_staging() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    let before = *world.inbox.initiator.counters();
    for _ in 0..50 {
        let request = world.read(0, 32);
        world.call(id, request).1.unwrap();
    }
    let after = *world.inbox.initiator.counters();
    assert_eq!(after.received_bytes - before.received_bytes, 50 * 131_072);
    // At most one staging buffer per read is copied: the bytes that arrived with its header.
    let staged = after.staged_bytes - before.staged_bytes;
    assert!(
        staged <= 50 * u64::from(limits::STAGING_BYTES),
        "{staged} bytes copied"
    );
    world.end(id);
}

#[test]
fn commands_without_payload_are_encoded_as_specified() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    // An admin round trip ensures that the event request sent after Ready has reached the target.
    let identify = Request::Identify { nsid: 0, cns: 1 };
    world.call(id, identify).1.unwrap();
    let before = model.opcodes().len();
    let write = world.write(10, 4, 1);
    world.call(id, write).1.unwrap();
    let (nsid, fua) = (1, true);
    world.call(id, Request::Flush { nsid }).1.unwrap();
    let zeroes = Request::WriteZeroes {
        nsid,
        slba: 10,
        blocks: 1,
        deallocate: true,
        fua,
        tag: 9,
    };
    world.call(id, zeroes).1.unwrap();
    let ranges = vec![(11, 1), (13, 1)];
    world
        .call(id, Request::Deallocate { nsid, ranges })
        .1
        .unwrap();
    let expected = [
        (0x00, [0; 6]),
        (0x08, [10, 0, CDW12_DEALLOCATE | CDW12_FUA, 9, 0, 0]),
        (0x09, [1, 4, 0, 0, 0, 0]),
    ];
    assert_eq!(model.opcodes()[before..], expected);
    let read = world.read(10, 4);
    let (Request::Read { into, .. }, Ok(_)) = world.call(id, read) else {
        panic!()
    };
    for (lba, block) in (10..).zip(into.bytes().chunks(4096)) {
        let expected = if lba == 12 { pattern(12, 1) } else { [0; 4096] };
        assert!(block == expected, "block {lba}");
    }
    drop(into);
    world.end(id);
}

#[test]
fn vendor_commands_carry_data_both_ways() {
    for len in [1usize, 4096, 8192, 8193, 65536] {
        let model = MockTarget::start(MockOptions {
            r2t_bytes: 10_000,
            ..MockOptions::default()
        });
        let (mut world, id) = World::ready(config(), &model);
        let data: Vec<u8> = (0..len).map(|i| i.to_le_bytes()[0]).collect();
        let vendor = |opcode, cdw10_15, data, reply_len_bytes| Request::Vendor {
            nsid: 1,
            frame: Frame {
                opcode,
                cdw10_15,
                data,
                reply_len_bytes,
            },
        };
        let open = vendor(0xc1, [1, 2, 3, 4, 5, 6], Some(data.clone()), 0);
        assert_eq!(
            world.call(id, open).1.unwrap().result,
            0x1122_3344_5566_7788
        );
        assert_eq!(model.opcodes().last(), Some(&(0xc1, [1, 2, 3, 4, 5, 6])));
        let state = vendor(0xc2, [0; 6], None, 65536);
        assert!(world.call(id, state).1.unwrap().data == data);
        let close = vendor(0xc4, [0; 6], None, 0);
        let refused = Err(Failure::Status(Status::NOT_OPEN));
        assert_eq!(world.call(id, close).1, refused);
        world.end(id);
    }
}

#[test]
fn identify_returns_its_data() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    let (_, reply) = world.call(id, Request::Identify { nsid: 0, cns: 1 });
    let data = reply.unwrap().data;
    assert_eq!((data.len(), &data[4..9]), (4096, &b"model"[..]));
    world.end(id);
}

#[test]
fn a_full_queue_returns_the_request_and_accepts_it_later() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(
        Config {
            queue_depth: 4,
            ..config()
        },
        &model,
    );
    for user in 0..4 {
        let request = world.read(0, 1);
        world.try_submit(id, user, request).unwrap();
    }
    let request = world.read(5, 1);
    let Err(Request::Read { slba: 5, into, .. }) = world.try_submit(id, 9, request) else {
        panic!("taken");
    };
    assert_eq!(world.inbox.initiator.counters().refused_commands, 1);
    assert!(matches!(world.next(), InitiatorEvent::Done { .. }));
    world.submit(
        id,
        9,
        Request::Read {
            nsid: 1,
            slba: 5,
            blocks: 1,
            into,
            tag: 0,
        },
    );
    for _ in 0..4 {
        assert!(matches!(
            world.next(),
            InitiatorEvent::Done { result: Ok(_), .. }
        ));
    }
    world.end(id);
}

#[test]
fn every_namespace_change_is_reported() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    for _ in 0..3 {
        // An event request is sent after Ready and after each notification. A completed admin
        // command proves that it has reached the target.
        world
            .call(id, Request::Identify { nsid: 0, cns: 1 })
            .1
            .unwrap();
        model.announce_change();
        let event = world.next();
        assert!(
            matches!(event, InitiatorEvent::NamespacesChanged { .. }),
            "{event:?}"
        );
    }
    world.end(id);
}

#[test]
fn with_header_digests_a_wrong_data_digest_fails_only_its_read() {
    let knobs = MockOptions {
        corrupt_at: 1,
        ..MockOptions::default()
    };
    let model = MockTarget::start(knobs);
    let (mut world, id) = World::ready(with_digests(true, true), &model);
    let read = world.read(0, 4);
    let (_, result) = world.call(id, read);
    assert_eq!(result, Err(Failure::Status(Status::TRANSIENT_TRANSPORT)));
    let read = world.read(0, 4);
    assert!(world.call(id, read).1.is_ok());
    assert_eq!(world.inbox.initiator.counters().wrong_digests, 1);
    world.end(id);
}

#[test]
fn associations_to_several_targets_are_independent() {
    let models: Vec<_> = (0..3)
        .map(|_| MockTarget::start(MockOptions::default()))
        .collect();
    let mut world = World::new(config());
    let ids: Vec<_> = models.iter().map(|model| world.connect(model)).collect();
    for _ in &ids {
        assert!(matches!(world.next(), InitiatorEvent::Ready { .. }));
    }
    models[1].kill();
    let LostReason::PeerClosed { .. } = world.lost() else {
        panic!()
    };
    for id in [ids[0], ids[2]] {
        let read = world.read(0, 2);
        assert!(world.call(id, read).1.is_ok());
    }
    let read = world.read(0, 2);
    assert!(world.try_submit(ids[1], 0, read).is_err());
    // The slot is reused with the next generation.
    let again = world.connect(&models[1]);
    assert_eq!(
        (again.index, again.generation),
        (ids[1].index, ids[1].generation + 1)
    );
    assert!(matches!(world.next(), InitiatorEvent::Ready { .. }));
    let read = world.read(0, 2);
    assert!(world.try_submit(ids[1], 0, read).is_err());
}
