//! Tests of the wire format: the exact bytes of commands and responses, the errors for malformed commands, and that the
//! manual lists the same opcodes and statuses.

use super::*;
use crate::inspect_replica::{self, ReplicaBlock, ReplicaReport};
use crate::recovery::{
    BlockReport, BlockState, Confirmation, INSPECT_BLOCKS_MAX, PeerBlocks, UNFLUSHED_RUNS_MAX,
    UnflushedBlocks, WrittenSet,
};
use crate::{Fault, Members, Presence, Response, RollbackCost, SliceSpace, SliceStatus, Stamp};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    Blocks, Epoch, Generation, Incarnation, Lba, MembershipSeq, RegionIndex, WriteTick,
};

type TestCommand = Command<(), ()>;
type TestResponse = Response<Presence>;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn presence(after: u32, with_parents: bool) -> TestCommand {
    Command::ReadPresence {
        from: RegionIndex(3),
        regions: 16,
        after: Generation(after),
        upto: Generation(6),
        with_parents,
    }
}

fn confirm(checksum: u32, blocks: u32) -> TestCommand {
    let block = Confirmation {
        lba: Lba(2 << 32 | 1),
        checksum,
        is_guess: true,
    };
    Command::Confirm(Generation(3), vec![block; blocks as usize])
}

const fn read_written(set: WrittenSet) -> TestCommand {
    let from = RegionIndex(3);
    Command::ReadWritten { from, set }
}

const DOUBTFUL: BlockReport = BlockReport {
    state: BlockState::Doubtful,
    checksum: 5,
    digest: 6 << 56,
};
const DOUBTFUL_BYTES: &str = "04000000050000000000000000000006";

/// Checks the opcode, CDW11 to CDW14, the data and the maximum response length of every command.
#[test]
#[allow(clippy::too_many_lines, reason = "one case per command")]
fn commands_encode_to_the_expected_bytes() {
    let range = BlockRange::new(Lba(1 << 33 | 16), Blocks(1024)).unwrap();
    let stamp = Stamp {
        seq: MembershipSeq(0x0102_0304_0506),
        isr: Members(5),
        members: Members(7),
        unfinished: Unfinished::Nothing,
    };
    let stamp_bytes = "0200000000000000060504030201000005000000000000000700000000000000";
    let clear_marks = Command::ClearMarks {
        tick: WriteTick(7 << 32 | 8),
        idle_ticks: 9,
        keep_max: 10,
    };
    let from = RegionIndex(12);
    let regions = [RegionIndex(4), RegionIndex(70_000)];
    let epoch = Epoch(0x0a0b);
    let all: [(TestCommand, u8, [u32; 4], &str, u32); _] = [
        (
            Command::OpenSlice { epoch },
            0xc1,
            [0; 4],
            "02000000000000000b0a000000000000",
            0,
        ),
        (Command::SliceState, 0xc2, [0; 4], "", 128),
        (Command::CloseSlice, 0xc4, [0; 4], "", 0),
        (Command::Stamp(stamp), 0xc5, [0; 4], stamp_bytes, 0),
        (Command::ReadMarks { from }, 0xc6, [12, 0, 0, 0], "", 65536),
        (Command::Tick, 0xc8, [0; 4], "", 0),
        (
            Command::AddMarks(regions.into_iter().collect()),
            0xc9,
            [0; 4],
            "3a300000020000000000000001000000180000001a00000004007011",
            0,
        ),
        (presence(5, false), 0xca, [3, 16, 5, 6], "", 65536),
        (presence(0, false), 0xca, [3, 16, 0, 6], "", 65536),
        (presence(0, true), 0xd6, [3, 16, 0, 6], "", 65536),
        (clear_marks, 0xcc, [8, 7, 9, 10], "", 0),
        (Command::CompleteSlice(stamp), 0xcd, [0; 4], stamp_bytes, 0),
        (
            Command::Hash(range, Generation(2)),
            0xce,
            [16, 2, 1024, 2],
            "",
            512,
        ),
        (Command::SetIncomplete, 0xd0, [0; 4], "", 0),
        (
            Command::ReadHistory {
                with_lists: false,
                is_urgent: true,
            },
            0xfa,
            [0, 1, 0, 0],
            "",
            56,
        ),
        (Command::ReadGenerations, 0xd2, [0; 4], "", 8200),
        (
            Command::BeginGeneration(Generation(8)),
            0xd4,
            [8, 0, 0, 0],
            "",
            0,
        ),
        (
            Command::CompleteGeneration(Generation(7)),
            0xd8,
            [7, 0, 0, 0],
            "",
            0,
        ),
        (
            Command::ReadReplica(Lba(2 << 32 | 1), Generation(3)),
            0xda,
            [1, 2, 3, 0],
            "",
            4096,
        ),
        (
            Command::MarkLost(Lba(2 << 32 | 1), Generation(3)),
            0xdc,
            [1, 2, 3, 0],
            "",
            0,
        ),
        (
            Command::ReadSpace { from: 5 << 32 | 6 },
            0xde,
            [6, 5, 0, 0],
            "",
            65536,
        ),
        (
            Command::ReadCost {
                from: 5 << 32 | 6,
                to: Generation(7),
            },
            0xe6,
            [6, 5, 7, 0],
            "",
            40,
        ),
        (
            Command::Settle { all_in_sync: true },
            0xe8,
            [1, 0, 0, 0],
            "",
            0,
        ),
        (
            confirm(9, 1),
            0xe9,
            [0; 4],
            "0200000000000000030000000100000001000000020000000900000001000000",
            0,
        ),
        (
            Command::Inspect(range, Generation(2)),
            0xea,
            [16, 2, 1024, 2],
            "",
            16384,
        ),
        (
            read_written(WrittenSet::Recent),
            0xee,
            [3, 0, 0, 0],
            "",
            65536,
        ),
        (
            read_written(WrittenSet::Changed),
            0xee,
            [3, 1, 0, 0],
            "",
            65536,
        ),
        (
            Command::SetUnflushed(UnflushedBlocks(vec![1..2, 4..7])),
            0xf5,
            [0; 4],
            "0200000000000000020000000100000000000000020000000000000004000000000000000700000000000000",
            0,
        ),
        (Command::ReadUnflushed, 0xf6, [0; 4], "", 32772),
    ];
    for (command, opcode, [a, b, c, d], data, reply_len_bytes) in all {
        let frame = command.frame().unwrap();
        let sent = hex(frame.data.as_deref().unwrap_or_default());
        assert_eq!(
            (frame.opcode, frame.cdw10_15),
            (opcode, [2, a, b, c, d, 0]),
            "{command:?}"
        );
        assert_eq!(
            (sent.as_str(), frame.reply_len_bytes),
            (data, reply_len_bytes),
            "{command:?}"
        );
        assert_eq!(frame.data.is_none(), data.is_empty(), "{command:?}");
        // NVMe requires bits 1:0 to be 1 for data sent to the store, and 2 for data received from it.
        let direction = u8::from(!data.is_empty()) | u8::from(reply_len_bytes > 0) << 1;
        assert_eq!(opcode & 3, direction, "{command:?}");
        let data = frame.data.unwrap_or_default();
        assert_eq!(
            TestCommand::read(opcode, frame.cdw10_15, &data),
            Ok(command)
        );
    }
    // A clone's parents cannot be included when `after` is set.
    assert_eq!(presence(5, true).frame(), presence(5, false).frame());
    assert_eq!(
        TestCommand::read(0xd6, [2, 3, 16, 5, 6, 0], &[]),
        Ok(presence(0, true))
    );
}

#[test]
fn open_slice_carries_the_volume_the_ticket_and_the_known_open_ids() {
    let command: TestCommand = Command::OpenSlice { epoch: Epoch(3) };
    let mut opener = Opener {
        volume: VolumeId([7; 16]),
        ticket: [9; 32],
        known: None,
    };
    let sent = |opener: &Opener| {
        let mut frame = command.frame().unwrap();
        opener.add_to(&mut frame);
        frame.data.unwrap()
    };
    let old = "02000000000000000300000000000000".to_owned() + &"07".repeat(16) + &"09".repeat(32);
    assert_eq!(hex(&sent(&opener)), old);
    assert_eq!(Opener::read(&sent(&opener)), Ok(opener));
    assert_eq!(Opener::read(&sent(&opener)[..63]), Err(Malformed::Length));
    let [from_store, from_metad] = [0x0102, 0x0304].map(OpenId);
    opener.known = Some(KnownOpenIds {
        from_store,
        from_metad,
        proof: 0x0506,
    });
    assert_eq!(
        hex(&sent(&opener)),
        old + "020100000000000004030000000000000605000000000000"
    );
    assert_eq!(Opener::read(&sent(&opener)), Ok(opener));
    let unproved = opener.known.map(|known| KnownOpenIds { proof: 0, ..known });
    assert_eq!(Opener::read(&sent(&opener)[..80]).unwrap().known, unproved);
}

#[test]
fn the_proof_of_an_open_id_leaves_the_data_of_a_status_unchanged() {
    let status = |open_id_proof| {
        TestResponse::Status(SliceStatus {
            open_id_proof,
            ..SliceStatus::default()
        })
    };
    let (_, data) = status(0).encode();
    for proof in [0, u64::MAX] {
        assert_eq!(status(proof).encode(), (proof, data.clone()));
        let decoded = TestCommand::SliceState.decode_response(proof, &data);
        assert_eq!(decoded, Ok(status(proof)));
    }
}

#[test]
fn each_kind_of_malformed_command_has_its_own_error() {
    let read =
        |opcode, version, data: &[u8]| TestCommand::read(opcode, [version, 0, 0, 0, 0, 0], data);
    assert_eq!(read(opcode::TICK, 1, &[]), Err(Malformed::Version));
    assert_eq!(read(0xc3, 2, &[]), Err(Malformed::Opcode));
    assert_eq!(read(opcode::GROW_STORE, 2, &[]), Err(Malformed::Opcode));
    assert_eq!(
        read(opcode::STAMP_SLICE, 2, &[0; 31]),
        Err(Malformed::Length)
    );
    assert_eq!(
        read(opcode::ADD_MARKS, 2, &[1, 2, 3]),
        Err(Malformed::Field)
    );
    assert_eq!(read(opcode::HASH_RANGE, 2, &[]), Err(Malformed::Field));
    for command in [confirm(0, 1), confirm(9, INSPECT_BLOCKS_MAX + 1)] {
        let data = command.frame().unwrap().data.unwrap();
        assert_eq!(read(opcode::CONFIRM, 2, &data), Err(Malformed::Field));
    }
    let unknown_set = TestCommand::read(opcode::READ_WRITTEN, [2, 0, 2, 0, 0, 0], &[]);
    assert_eq!(unknown_set, Err(Malformed::Field));
}

#[test]
fn unflushed_blocks_beyond_the_limit_are_covered_by_the_last_run() {
    let last = 2 * u64::from(UNFLUSHED_RUNS_MAX - 1);
    let mut set = BlockSet::new();
    for lba in (0..2 * last).step_by(2) {
        set.insert(BlockRange::new(Lba(lba), Blocks(1)).unwrap());
    }
    let blocks = UnflushedBlocks::covering(&set);
    for lba in 0..2 * last {
        assert_eq!(blocks.contains(Lba(lba)), lba % 2 == 0 || lba > last);
    }
    let blocks = PeerBlocks {
        unflushed: blocks,
        undecided: Vec::new(),
    };
    let (command, response) = (TestCommand::ReadUnflushed, TestResponse::Unflushed(blocks));
    let (result, data) = response.encode();
    assert_eq!(
        data.len(),
        command.frame().unwrap().reply_len_bytes as usize
    );
    assert_eq!(command.decode_response(result, &data), Ok(response));
}

#[test]
fn undecided_runs_use_only_the_padding_after_the_unflushed_ones() {
    let blocks = |unflushed: u32, undecided: u32| {
        let runs = |count| (0..u64::from(count)).map(|n| 2 * n..2 * n + 1).collect();
        TestResponse::Unflushed(PeerBlocks {
            unflushed: UnflushedBlocks(runs(unflushed)),
            undecided: runs(undecided),
        })
    };
    for (unflushed, kept) in [(0, 3), (2046, 1), (2047, 0), (2048, 0)] {
        let (result, mut data) = blocks(unflushed, 3).encode();
        data.resize(32772, 0);
        let decoded = TestCommand::ReadUnflushed.decode_response(result, &data);
        assert_eq!(decoded, Ok(blocks(unflushed, kept)));
    }
}

#[test]
fn unflushed_runs_must_be_ascending_and_within_the_limit() {
    let too_many = (0..=u64::from(UNFLUSHED_RUNS_MAX)).map(|lba| lba..lba + 1);
    for runs in [vec![4..7, 1..2], too_many.collect()] {
        let frame = TestCommand::SetUnflushed(UnflushedBlocks(runs))
            .frame()
            .unwrap();
        let read = TestCommand::read(frame.opcode, frame.cdw10_15, &frame.data.unwrap());
        assert_eq!(read, Err(Malformed::Field));
    }
}

#[test]
fn inspect_replica_encodes_to_the_expected_bytes() {
    let range = BlockRange::new(Lba(2 << 32 | 9), Blocks(1)).unwrap();
    let frame = inspect_replica::encode_request(range, Generation(3));
    assert_eq!((frame.opcode, frame.cdw10_15), (0xf2, [2, 9, 2, 1, 3, 0]));
    let decode = inspect_replica::decode_request;
    assert_eq!(decode(frame.cdw10_15), Ok((range, Generation(3))));
    assert_eq!(decode([2, 9, 2, 257, 3, 0]), Err(Malformed::Field));
    let report = ReplicaReport {
        generation: Generation(3),
        is_snapshot: true,
        incomplete: false,
        unchecked: true,
        stamp_seq: MembershipSeq(4),
        stamp_isr: Members(5),
        blocks: vec![ReplicaBlock {
            content: DOUBTFUL,
            is_recent: false,
            is_changed: true,
        }],
    };
    let bytes = report.encode();
    let head = "020005000300000004000000000000000500000000000000";
    assert_eq!(hex(&bytes), format!("{head}{DOUBTFUL_BYTES}02000000"));
    assert_eq!(bytes.len(), frame.reply_len_bytes as usize);
    assert_eq!(ReplicaReport::decode(range, &bytes), Ok(report));
    assert_eq!(
        ReplicaReport::decode(range, &bytes[..43]),
        Err(Malformed::Length)
    );
}

/// Checks the result value and the data of every response.
#[test]
#[allow(clippy::too_many_lines, reason = "one case per response")]
fn responses_encode_to_the_expected_bytes() {
    let status = SliceStatus {
        clean: true,
        incomplete: true,
        has_parent: None,
        incarnation: Incarnation(0x0102),
        lost_at: Incarnation(0x0203),
        epoch: Epoch(0x0304),
        stamp_seq: MembershipSeq(0x0405),
        stamp_isr: Members(5),
        stamp_members: Members(7),
        head: Generation(9),
        mark_count: u32::MAX,
        tick: WriteTick(0x0708_090a_0b0c),
        snapshot_count: 2,
        open_id: OpenId(0x0809),
        open_id_proof: 0,
        size_blocks: 0x090a,
        offloaded: Generation(0x0b0c),
        tracks_blocks: true,
        reports_history: false,
        durable_checksums: false,
        unchecked: true,
        crash_peers: Members(6),
        earlier_peers: Members(8),
        unfinished: Unfinished::Nothing,
        space: crate::StoreSpace::Ample,
    };
    let status_bytes = "0200330000000000020100000000000003020000000000000403000000000000\
        0504000000000000050000000000000007000000000000000900000\
        0ffffffff0c0b0a0908070000020000000908000000000000"
        .to_owned()
        + "0a09000000000000"
        + "0c0b0000"
        + "0600000000000000"
        + &"00".repeat(12)
        + "0800000000000000"
        + "00000000";
    let regions = || [4, 70_000].map(RegionIndex).into_iter().collect();
    let regions_bytes = "3a300000020000000000000001000000180000001a00000004007011";
    let found = Presence {
        from: RegionIndex(3),
        blocks: [0, 1, 2, 3, 9000].into_iter().collect(),
        next: Some(RegionIndex(16)),
        zeroed: roaring::RoaringBitmap::new(),
    };
    let snapshots = [(2, SnapshotState::Complete), (3, SnapshotState::Pending)];
    let generations = VolumeGenerations::of(4, snapshots);
    let space = SliceSpace {
        live_bytes: 1,
        snapshots_bytes: 2,
        reclaimable_bytes: 3,
        written_bytes: None,
        exclusive: vec![(Generation(4), 65536), (Generation(5), 131_072)],
        next: Some(77 << 32),
    };
    let cost = RollbackCost {
        needed_bytes: 1,
        needed_pages: 2,
        free_bytes: 3,
        free_pages: 4,
        next: Some(9),
    };
    let clear_marks = Command::ClearMarks {
        tick: WriteTick(1),
        idle_ticks: 0,
        keep_max: 0,
    };
    let marks = || Command::ReadMarks {
        from: RegionIndex(0),
    };
    let two_chunks = BlockRange::new(Lba(16), Blocks(32)).unwrap();
    let write = || Command::Write {
        range: two_chunks,
        from: (),
        fua: false,
        generation: Generation(0),
    };
    let all: [(TestCommand, TestResponse, u64, &str); _] = [
        (Command::CloseSlice, Response::Done, 0, ""),
        (write(), Response::Done, 0, ""),
        (write(), Response::Durable, 1, ""),
        (
            Command::OpenSlice { epoch: Epoch(1) },
            Response::Opened(Incarnation(0x102)),
            0x102,
            "",
        ),
        (
            Command::SliceState,
            Response::Status(status),
            0,
            &status_bytes,
        ),
        (
            Command::Tick,
            Response::Tick(WriteTick(1 << 40)),
            1 << 40,
            "",
        ),
        (clear_marks, Response::MarksLeft(12), 12, ""),
        (marks(), Response::Marks(regions(), None), 0, regions_bytes),
        (
            marks(),
            Response::Marks(regions(), Some(RegionIndex(0))),
            1,
            regions_bytes,
        ),
        (
            Command::Inspect(BlockRange::new(Lba(7), Blocks(1)).unwrap(), Generation(0)),
            Response::Inspected(vec![DOUBTFUL]),
            0,
            DOUBTFUL_BYTES,
        ),
        (
            read_written(WrittenSet::Recent),
            Response::Presence(found.clone()),
            17,
            "3a30000001000000000004001000000000000100020003002823",
        ),
        (
            presence(5, false),
            Response::Presence(found),
            17,
            "3a30000001000000000004001000000000000100020003002823",
        ),
        (
            Command::Hash(two_chunks, Generation(0)),
            Response::Hashes(vec![1, 2 << 56]),
            0,
            "01000000000000000000000000000002",
        ),
        (
            Command::ReadGenerations,
            Response::Generations(generations),
            0,
            "020000000000000003000000010000000400000000000000",
        ),
        (
            Command::ReadSpace { from: 0 },
            Response::Space(SliceSpace {
                written_bytes: Some(6),
                ..space.clone()
            }),
            77 << 32,
            "0200010002000000010000000000000002000000000000000300000000000000\
             04000000000000000000010000000000050000000000000000000200000000000600000000000000",
        ),
        (
            Command::ReadSpace { from: 0 },
            Response::Space(space),
            77 << 32,
            "0200000002000000010000000000000002000000000000000300000000000000\
             0400000000000000000001000000000005000000000000000000020000000000",
        ),
        (
            Command::ReadCost {
                from: 0,
                to: Generation(7),
            },
            Response::Cost(cost),
            9,
            "02000000000000000100000000000000020000000000000003000000000000000400000000000000",
        ),
    ];
    for (command, response, result, bytes) in all {
        let (encoded_result, mut data) = response.encode();
        assert_eq!(
            (encoded_result, hex(&data).as_str()),
            (result, bytes),
            "{response:?}"
        );
        let has_data = !data.is_empty();
        data.resize(data.len() + 64, 0);
        assert_eq!(
            command.decode_response(result, &data).as_ref(),
            Ok(&response),
            "padded"
        );
        if has_data {
            let cut =
                command.decode_response::<Presence, std::convert::Infallible>(result, &data[..3]);
            assert!(cut.is_err(), "{response:?}");
        }
    }
    assert!(
        marks()
            .decode_response::<Presence, ()>(1 << 33, &[])
            .is_err()
    );
}

/// Parses a hexadecimal number in the manual's notation at the start of a table cell.
fn parse_hex(cell: &str, digits: usize) -> Option<u16> {
    let code = cell.split(' ').next()?.strip_suffix('h')?;
    let number = u16::from_str_radix(code, 16).ok();
    number.filter(|_| code.len() == digits)
}

#[test]
fn the_manual_has_the_same_opcodes_and_statuses() {
    let manual = include_str!("../../../../docs/internals/protocol.md");
    let (mut opcodes, mut statuses) = (Vec::new(), 0);
    for row in manual.lines() {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        match cells[..] {
            ["", code, name, _, _, _, _, ""] => {
                opcodes.extend(parse_hex(code, 2).map(|opcode| (opcode, name.to_lowercase())));
            }
            ["", status, dnr, _, meaning, ""] => {
                let Some(code) = parse_hex(status, 3) else {
                    continue;
                };
                let fault = Fault::of_status(code, dnr == "yes");
                let words = match fault {
                    Fault::Fenced => "fenced",
                    Fault::NotOpen => "open again",
                    Fault::Medium | Fault::Lost => "medium",
                    Fault::NoSpace => "no space",
                    Fault::Incomplete => "incomplete",
                    Fault::Refused => "refused",
                    Fault::Transient => "transient",
                    Fault::NotRestoredYet => "awaited",
                };
                assert!(meaning.starts_with(words), "{status}: {fault:?}");
                statuses += 1;
            }
            _ => {}
        }
    }
    let name = |name: &str| name.replace('_', "").to_lowercase();
    let known = opcode::ALL.iter();
    let mut known: Vec<_> = known.map(|(code, n)| (u16::from(*code), name(n))).collect();
    known.sort();
    opcodes.sort();
    assert_eq!(opcodes, known);
    assert!(statuses > 10, "{statuses} statuses");
}

#[test]
fn a_stamp_ends_with_its_unfinished_operation() {
    let (to, before) = (Generation(4), Generation(5));
    for (unfinished, bytes) in [
        (Unfinished::Import, "010000000000000000000000"),
        (Unfinished::Restore, "020000000000000000000000"),
        (Unfinished::Resilver, "040000000000000000000000"),
        (
            Unfinished::Rollback { to, before },
            "030000000400000005000000",
        ),
    ] {
        let command = TestCommand::Stamp(Stamp {
            unfinished,
            ..Stamp::default()
        });
        let frame = command.frame().unwrap();
        let mut data = frame.data.unwrap();
        let read = |data: &[u8]| TestCommand::read(frame.opcode, frame.cdw10_15, data);
        assert_eq!(hex(&data[32..]), bytes);
        assert_eq!(read(&data), Ok(command));
        assert_eq!(read(&data[..40]), Err(Malformed::Length));
        data[32] = 5;
        assert_eq!(read(&data), Err(Malformed::Field));
    }
}

#[test]
fn zeroed_blocks_follow_the_bitmap_that_earlier_releases_read() {
    let command: Command<(), ()> = Command::ReadPresence {
        from: RegionIndex(3),
        regions: 1,
        after: Generation(0),
        upto: Generation(0),
        with_parents: false,
    };
    let encode = |zeroed: &[u32]| {
        let response: Response<Presence> = Response::Presence(Presence {
            from: RegionIndex(3),
            blocks: [1, 2, 3].into_iter().collect(),
            zeroed: zeroed.iter().collect(),
            next: None,
        });
        let (_, mut data) = response.encode();
        let len = data.len();
        data.resize(len + 64, 0);
        (response, data, len)
    };
    let (plain, plain_data, plain_len) = encode(&[]);
    let (with_zeroes, data, _) = encode(&[2]);
    assert_eq!(data[..plain_len], plain_data[..plain_len]);
    assert_eq!(command.decode_response(0, &plain_data), Ok(plain));
    assert_eq!(command.decode_response(0, &data), Ok(with_zeroes));

    let (_, outside, _) = encode(&[4]);
    let decoded: Result<Response<Presence>, _> = command.decode_response(0, &outside);
    assert_eq!(decoded, Err(Malformed::Field));
}
