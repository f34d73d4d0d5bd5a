//! Tests that one bad sector of metadata loses neither the store nor flushed data (J4), that an outdated copy is never
//! used, and that a store gains this protection safely.

use super::checksums::snapshot;
use super::crash::stop_and_start;
use super::device::{BLOCK, Coin, coin_of};
use super::metadata_scrub::next_damage;
use super::world::{Pending, STORE, World, create, spec, write, zero};
use crate::core::checkpoint::Repair;
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::entry::Entry;
use crate::core::format::geometry::{
    ALL_SUPERBLOCK_OFFSETS, JOURNAL_OFFSET, SPARE_SUPERBLOCK_OFFSET, SUPERBLOCK_OFFSETS,
};
use crate::core::format::journal::{RecordCopy, RecordHead, encode};
use crate::core::format::open_history::{OPEN_HISTORY_OFFSETS, OpenHistory};
use crate::core::format::parity::parity_offset;
use crate::core::format::superblock::Superblock;
use crate::core::io::{Command, Event, Local, Response};
use crate::core::journal::Tail;
use crate::core::journal_reader::{JournalReader, Next};
use crate::core::mirrored::{Mirrored, Role};
use crate::core::revert_detection::RevertCheck;
use crate::limits::FULL_REWRITES_MAX;
use shardmap::units::Nsid;
use std::ops::Range;

/// Reads of a block with this content fail. As on a drive, a write repairs it.
const UNREADABLE: &[u8] = b"unreadable";
const RING: Range<u64> = JOURNAL_OFFSET / BLOCK..JOURNAL_OFFSET / BLOCK + 256;
/// The size of both copies of a record with one block of data, such as the newest record of [`upgraded_store`].
const DATA_RECORD_BLOCKS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Flipped,
    Zeroed,
    Garbage,
    Unreadable,
}

const DAMAGES: [Damage; 4] = [
    Damage::Flipped,
    Damage::Zeroed,
    Damage::Garbage,
    Damage::Unreadable,
];

/// Damages a block. Returns false if that has not changed it.
fn damage(world: &mut World, block: u64, how: Damage) -> bool {
    let mut before = world.device.read(block);
    before.resize(4096, 0);
    let mut content = before.clone();
    match how {
        Damage::Flipped => content[usize::try_from(block * 7 % 128).unwrap()] ^= 0x10,
        Damage::Zeroed => content.fill(0),
        Damage::Garbage => content = Coin(block + 1).next().to_le_bytes().repeat(512),
        Damage::Unreadable => content = UNREADABLE.to_vec(),
    }
    let is_changed = content != before;
    world.device.write(block, content, true);
    is_changed
}

/// Opens the store and waits until it is idle. Only the blocks in `bad` can be unreadable. Returns whether it opens.
fn open(world: &mut World, bad: &[u64]) -> bool {
    world.outstanding.clear();
    world.start();
    for _ in 0..10_000 {
        let bad = Vec::from_iter(
            bad.iter()
                .filter(|block| world.device.read(**block) == UNREADABLE),
        );
        let hits = |op: &Pending| match *op {
            Pending::MetaRead { first, blocks } => bad
                .iter()
                .any(|block| (first..first + blocks).contains(block)),
            Pending::Read { .. }
            | Pending::Write { .. }
            | Pending::Copy { .. }
            | Pending::Flush { .. }
            | Pending::Discard { .. } => false,
        };
        if !world.fail(hits) && !world.complete(0) {
            return world.opened.is_some();
        }
    }
    panic!("the store does not become idle")
}

fn after_power_cut(world: &World, survives: impl FnMut() -> bool) -> World {
    let mut copy = world.fork();
    copy.lose_power(survives);
    copy
}

/// Returns a grown store of an earlier release, with pages of every kind and records in its journal.
fn old_store() -> World {
    let mut world = World::without_journal(32 << 20, 4096, Some(8));
    world.grow(32 << 20);
    world.ok(1, write(0, 2, true));
    snapshot(&mut world, 2);
    world.ok(1, write(1, 2, true));
    stop_and_start(&mut world);
    world.ok(1, write(16, 1, true));
    assert!(!world.core.has_checksum_journal());
    world
}

fn upgraded_store() -> World {
    let mut world = old_store();
    world.step(Event::EnableChecksumJournal);
    world.settle();
    world.ok(1, write(32, 1, true));
    world.ok(2, write(48, 1, true));
    assert!(world.core.has_redundant_metadata());
    world
}

fn start_checkpoint(world: &mut World) {
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
}

/// Returns the blocks of one copy of every structure that has a mirror.
fn copies(world: &World, role: Role) -> Vec<Range<u64>> {
    let blocks = world.core.stored_structures().map(|structure| {
        let first = world.core.copy_offset(structure, role).unwrap() / BLOCK;
        first..first + u64::from(structure.len_bytes()) / BLOCK
    });
    blocks.collect()
}

fn live_records(world: &World) -> Vec<u64> {
    let journal = &world.core.journal;
    let blocks = 0..journal.used_bytes() / BLOCK;
    blocks
        .map(|nth| RING.start + (journal.tail().offset / BLOCK + nth) % 256)
        .collect()
}

fn blocks_in_use(world: &World) -> Vec<u64> {
    let headers = ALL_SUPERBLOCK_OFFSETS
        .into_iter()
        .chain(OPEN_HISTORY_OFFSETS)
        .chain([parity_offset(world.core.sb.checkpoint)]);
    let both = [Role::Primary, Role::Mirror]
        .map(|role| copies(world, role))
        .concat();
    let all = headers
        .map(|offset| offset / BLOCK)
        .chain(both.into_iter().flatten());
    all.chain(live_records(world)).collect()
}

fn survives_every_bad_sector(world: &World) {
    let used = blocks_in_use(world);
    assert!(used.len() >= 40, "{used:?}");
    let proven = Vec::from_iter(
        live_records(world)
            .into_iter()
            .rev()
            .skip(DATA_RECORD_BLOCKS),
    );
    for block in used
        .iter()
        .copied()
        .chain(RING.filter(|b| !used.contains(b)))
    {
        for how in DAMAGES {
            let mut copy = after_power_cut(world, || false);
            if !damage(&mut copy, block, how) {
                continue;
            }
            assert!(
                open(&mut copy, &[block]),
                "{block} {how:?}: {:?}",
                copy.failed
            );
            let found = copy.core.take_metadata_damage();
            let is_noticed = used.contains(&block) || how == Damage::Unreadable;
            assert_eq!(
                found.len(),
                usize::from(is_noticed),
                "{block} {how:?}: {found:?}"
            );
            for found in found {
                assert!(block - found.offset_bytes / BLOCK < 3, "{block}: {found}");
                assert_eq!(found.unreadable, how == Damage::Unreadable);
                let is_certain = world.stopped || found.unreadable || proven.contains(&block);
                assert!(!(is_certain && found.may_be_torn), "{found}");
                let mut repaired = after_power_cut(&copy, || false);
                assert!(open(&mut repaired, &[block]));
                assert_eq!(repaired.core.take_metadata_damage(), [], "{found}");
            }
            assert!(copy.core.has_redundant_metadata());
            copy.check_after_restart();
        }
    }
}

#[test]
fn no_bad_sector_of_metadata_loses_data_after_a_crash() {
    survives_every_bad_sector(&upgraded_store());
}

#[test]
fn no_bad_sector_of_metadata_loses_data_after_a_clean_stop() {
    let mut world = upgraded_store();
    world.step(Event::Stop);
    world.settle();
    survives_every_bad_sector(&world);
}

#[test]
fn a_growth_mirrors_the_segment_table_and_new_directory_pages() {
    let mut world = upgraded_store();
    world.can_trim = false;
    world.grow(128 << 30);
    world.settle();
    assert_eq!(world.core.sb.geometry.directory_pages(), 2);
    let mut copy = after_power_cut(&world, || false);
    for blocks in copies(&world, Role::Primary) {
        damage(&mut copy, blocks.start, Damage::Zeroed);
    }
    assert!(open(&mut copy, &[]), "{:?}", copy.failed);
    copy.check_after_restart();
    // The parity also covers the new directory page.
    let mut copy = after_power_cut(&world, || false);
    for nth in 0..2 {
        let offset = world.core.sb.geometry.directory_page_offset(1, nth);
        damage(&mut copy, offset / BLOCK, Damage::Zeroed);
    }
    assert!(open(&mut copy, &[]), "{:?}", copy.failed);
    copy.check_after_restart();
}

#[test]
fn the_scrub_repairs_both_copies_and_a_power_cut_meanwhile_loses_nothing() {
    for block in blocks_in_use(&upgraded_store()) {
        let mut world = upgraded_store();
        damage(&mut world, block, Damage::Flipped);
        let found = next_damage(&mut world, None).expect("the scrub reads the block");
        let mut coin = Coin(block + 1);
        while !world.pending.is_empty() {
            let mut copy = after_power_cut(&world, coin_of(coin.next()));
            assert!(open(&mut copy, &[]), "{found}: {:?}", copy.failed);
            copy.check_after_restart();
            world.complete(0);
        }
        let mut repaired = after_power_cut(&world, || false);
        assert!(open(&mut repaired, &[]));
        assert_eq!(repaired.core.take_metadata_damage(), [], "{found}");
    }
}

/// Cuts the power, and leaves garbage in all metadata that was being written, except checksum blocks.
fn after_torn_writes(world: &World, seed: u64) -> World {
    let mut copy = after_power_cut(world, coin_of(seed));
    for op in world.pending.values() {
        if let Pending::Write {
            blocks,
            data: false,
            ..
        } = op
        {
            for (block, _) in blocks.iter().filter(|(_, bytes)| bytes[4..8] != *b"UBSC") {
                damage(&mut copy, *block, Damage::Garbage);
            }
        }
    }
    copy
}

/// Checks that a crashed store survives a bad sector in any copy of any structure.
fn survives_one_bad_sector(crashed: &World, coin: &mut Coin) {
    let mut intact = crashed.fork();
    assert!(open(&mut intact, &[]), "{:?}", intact.failed);
    assert!(intact.core.has_redundant_metadata());
    let found = intact.core.take_metadata_damage();
    // Once one superblock records a clean stop, a torn copy cannot be told from a corrupt one.
    assert!(
        intact.core.was_clean || found.iter().all(|it| it.may_be_torn),
        "{found:?}"
    );
    let both = [Role::Primary, Role::Mirror]
        .map(|role| copies(&intact, role))
        .concat();
    let mut blocks = Vec::from_iter(
        both.iter()
            .map(|it| it.start + coin.next() % (it.end - it.start)),
    );
    let is_written = |block: &u64| !crashed.device.read(*block).is_empty();
    blocks.extend((0..RING.start).step_by(8).filter(is_written));
    blocks.extend(RING.rev().filter(is_written).take(DATA_RECORD_BLOCKS));
    for block in blocks {
        let (mut copy, how) = (crashed.fork(), DAMAGES[(coin.next() >> 62) as usize]);
        damage(&mut copy, block, how);
        assert!(
            open(&mut copy, &[block]),
            "{block} {how:?}: {:?}",
            copy.failed
        );
        assert!(copy.core.has_redundant_metadata(), "{block} {how:?}");
        assert_ne!(
            copy.core.open_id().0,
            0,
            "{block} {how:?}: the open history is lost"
        );
        copy.check_after_restart();
    }
}

/// Runs the store until it is idle. Crashes a copy of it, with one bad sector, whenever it writes or flushes.
fn survives_a_crash_at_each_step(world: &mut World) {
    let mut coin = Coin(3);
    assert!(!world.pending.is_empty());
    while !world.pending.is_empty() {
        if !world.pending.values().all(is_read) {
            survives_one_bad_sector(&after_torn_writes(world, coin.next()), &mut coin);
        }
        world.complete(coin.flip().into());
    }
}

const fn is_read(op: &Pending) -> bool {
    matches!(op, Pending::MetaRead { .. })
}

/// Returns a store with an open ID, whose next checkpoint rewrites some pages, leaves others alone, and reuses those of
/// a deleted slice.
fn changed_store() -> World {
    let mut world = upgraded_store();
    for command in [Command::Flush, Command::Local(Local::Remove)] {
        world.ok(2, command);
        start_checkpoint(&mut world);
        world.settle();
    }
    world.start_with_revert_check(RevertCheck {
        random: [1, 2],
        ..RevertCheck::default()
    });
    world.settle();
    world.check_after_restart();
    world.ok(3, create(spec(3, 4096)));
    world.open_session(3);
    world.ok(3, write(80, 1, true));
    world.ok(1, write(64, 1, true));
    world
}

#[test]
fn a_crash_during_a_checkpoint_and_one_bad_sector_lose_nothing() {
    let mut world = changed_store();
    start_checkpoint(&mut world);
    survives_a_crash_at_each_step(&mut world);
    world.step(Event::Stop);
    survives_a_crash_at_each_step(&mut world);
}

#[test]
fn a_checkpoint_that_cannot_read_the_old_versions_survives_a_crash_and_one_bad_sector() {
    let mut world = changed_store();
    start_checkpoint(&mut world);
    assert!((0..100).any(|_| !world.fail(is_read)));
    survives_a_crash_at_each_step(&mut world);
}

#[test]
fn a_checkpoint_repairs_primary_copies_before_it_overwrites_their_mirrors() {
    let mut world = changed_store();
    for blocks in copies(&world, Role::Primary) {
        damage(&mut world, blocks.start, Damage::Garbage);
    }
    start_checkpoint(&mut world);
    let mut coin = Coin(7);
    while world.complete(coin.flip().into()) {
        let mut copy = after_torn_writes(&world, coin.next());
        assert!(open(&mut copy, &[]), "{:?}", copy.failed);
        copy.check_after_restart();
    }
    assert!(world.core.take_metadata_damage().len() >= 2);
}

#[test]
fn a_second_crash_during_the_open_and_one_bad_sector_lose_nothing() {
    let mut world = changed_store();
    // The first crash has torn one copy of the superblock, of the open history and of an unacknowledged record.
    world
        .core
        .journal
        .append(&Entry::Incomplete(Nsid(1), false));
    world.step(Event::Timer);
    let record = *live_records(&world).last().unwrap();
    world.lose_power(|| true);
    for block in [
        record,
        SPARE_SUPERBLOCK_OFFSET / BLOCK,
        OPEN_HISTORY_OFFSETS[1] / BLOCK,
    ] {
        damage(&mut world, block, Damage::Garbage);
    }
    world.start();
    survives_a_crash_at_each_step(&mut world);
}

#[test]
fn a_crash_at_any_step_of_the_activation_loses_nothing() {
    for has_crashed in [false, true] {
        let mut world = old_store();
        if has_crashed {
            world.lose_power(|| true);
            assert!(open(&mut world, &[]));
            world.open_session(1);
        }
        world.step(Event::EnableChecksumJournal);
        let mut coin = Coin(5);
        for step in 0..1000 {
            if step % 4 == 0 && step < 40 {
                world.submit(1, write(64 + 4 * step, 1, true));
            }
            let mut copy = after_power_cut(&world, coin_of(coin.next()));
            let has_feature = |at: &u64| {
                Superblock::decode(&copy.device.read(at / BLOCK))
                    .unwrap()
                    .checksum_journal
            };
            // An earlier release opens the store if it knows either superblock, and would misread a second copy.
            let mut records = RING.map(|block| copy.device.read(block));
            let has_copies = records.any(|block| block.get(18).is_some_and(|copy| *copy != 0));
            assert!(!has_copies || SUPERBLOCK_OFFSETS.iter().all(has_feature));
            assert!(open(&mut copy, &[]), "step {step}: {:?}", copy.failed);
            copy.step(Event::EnableChecksumJournal);
            copy.settle();
            assert!(copy.core.has_redundant_metadata());
            copy.check_after_restart();
            if !world.complete(coin.flip().into()) {
                break;
            }
        }
        assert!(world.core.has_redundant_metadata());
        for block in live_records(&world) {
            let bytes = world.device.read(block);
            assert!(bytes[4..8] != *b"UBSJ" || bytes[18] != RecordCopy::Only as u8);
        }
    }
}

#[test]
fn an_empty_store_gains_the_feature_before_its_first_slice() {
    let mut world = World::without_journal(32 << 20, 4096, None);
    for nsid in [1, 2] {
        world.ok(nsid, Command::Local(Local::Remove));
    }
    world.step(Event::EnableChecksumJournal);
    let id = world.submit(3, create(spec(3, 4096)));
    while !world.core.has_checksum_journal() {
        assert!(world.core.slices.is_empty() && world.complete(0));
    }
    world.settle();
    assert_eq!(world.take_response(id), Ok(Response::Done));
    assert!(!world.core.sb.s3_slices);
}

#[test]
fn a_newest_record_without_a_readable_copy_does_not_pass_as_torn() {
    for (world, blocks) in [(old_store(), 1), (upgraded_store(), DATA_RECORD_BLOCKS)] {
        let bad = Vec::from_iter(live_records(&world).into_iter().rev().take(blocks));
        let mut copy = after_power_cut(&world, || false);
        for block in &bad {
            damage(&mut copy, *block, Damage::Unreadable);
        }
        assert!(!open(&mut copy, &bad));
        assert!(matches!(
            copy.failed,
            Some(StoreFault::Open(OpenFault::Device { errno: 5, .. }))
        ));
    }
}

#[test]
fn a_device_that_fails_every_read_does_not_cause_endless_checkpoints() {
    let mut world = upgraded_store();
    world.ok(1, zero(32, 1, true));
    start_checkpoint(&mut world);
    assert!((0..1000).any(|_| !world.fail(is_read) && !world.complete(0)));
    assert!(!world.core.has_redundant_metadata());
}

/// Runs a checkpoint that writes a new version of the structure, and stops before that version is read back.
fn commit_new_version(world: &mut World, structure: Mirrored) {
    let before = world.core.counts().checkpoints;
    world.core.rewrite_from_memory(structure);
    world.step(Event::Timer);
    while world.core.counts().checkpoints == before {
        assert!(world.complete(0));
    }
}

fn first_block(world: &World, structure: Mirrored, role: Role) -> u64 {
    world.core.copy_offset(structure, role).unwrap() / BLOCK
}

/// Runs the store until it is idle, while all reads that begin at a bad block fail. Counts the full rewrites.
fn count_full_rewrites(world: &mut World, is_bad: impl Fn(u64) -> bool) -> u32 {
    let hits = |op: &Pending| matches!(op, Pending::MetaRead { first, .. } if is_bad(*first));
    let mut count = 0;
    for _ in 0..5000 {
        if !world.fail(hits) && !world.complete(0) {
            return count;
        }
        count += u32::from(world.core.take_full_rewrite());
    }
    panic!("the store does not become idle")
}

#[test]
fn sectors_that_stay_bad_cause_a_limited_number_of_full_rewrites() {
    for all_are_bad in [false, true] {
        let mut world = upgraded_store();
        for nsid in 3..30 {
            world.ok(nsid, create(spec(nsid, 4096)));
        }
        let (p, q) = (Mirrored::Page(0), Mirrored::Page(1));
        commit_new_version(&mut world, p);
        let bad = [
            first_block(&world, p, Role::Primary),
            first_block(&world, q, Role::Mirror),
        ];
        let count = count_full_rewrites(&mut world, |block| all_are_bad || bad.contains(&block));
        assert_eq!(count, FULL_REWRITES_MAX);
        assert!(!world.core.has_redundant_metadata());
        // The device has recovered.
        while next_damage(&mut world, None).is_some() {
            world.settle();
        }
        assert!(world.core.has_redundant_metadata());
        commit_new_version(&mut world, p);
        let bad = first_block(&world, p, Role::Primary);
        assert_eq!(count_full_rewrites(&mut world, |block| block == bad), 1);
    }
}

const BOTH_KINDS: [Mirrored; 2] = [Mirrored::Directory(0), Mirrored::Page(0)];

/// Returns a store in which the primary copy of the structure is valid but outdated. It differs from the current
/// version only in its checkpoint number, so no other validation can reject it.
fn after_lost_write(structure: Mirrored, is_mirrored: bool) -> World {
    let mut world = upgraded_store();
    start_checkpoint(&mut world);
    world.settle();
    let old = world
        .device
        .read(first_block(&world, structure, Role::Primary));
    commit_new_version(&mut world, structure);
    if is_mirrored {
        world.settle();
    }
    let block = first_block(&world, structure, Role::Primary);
    world.device.write(block, old, true);
    world
}

#[test]
fn a_page_is_not_reconstructed_from_an_outdated_page() {
    let world = after_lost_write(Mirrored::Page(0), true);
    let mut copy = after_power_cut(&world, || false);
    for role in [Role::Primary, Role::Mirror] {
        damage(
            &mut copy,
            first_block(&world, Mirrored::Page(1), role),
            Damage::Zeroed,
        );
    }
    assert!(!open(&mut copy, &[]));
    let fault = copy.failed.unwrap().to_string();
    assert!(fault.contains("metadata page 1 is corrupt"), "{fault}");
}

#[test]
fn an_open_replaces_an_outdated_page_by_its_mirror() {
    for structure in BOTH_KINDS {
        let world = after_lost_write(structure, true);
        let block = first_block(&world, structure, Role::Primary);
        let mut copy = after_power_cut(&world, || false);
        for expected in [vec![block], vec![]] {
            assert!(open(&mut copy, &[]), "{:?}", copy.failed);
            let found = copy.core.take_metadata_damage();
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| it.offset_bytes / BLOCK)),
                expected
            );
            assert_eq!(copy.core.parity, world.core.parity);
        }
        copy.check_after_restart();
    }
}

#[test]
fn an_outdated_page_without_a_mirror_fails_every_open() {
    for structure in BOTH_KINDS {
        let mut copy = after_power_cut(&after_lost_write(structure, false), || false);
        for _ in 0..2 {
            assert!(!open(&mut copy, &[]));
            let fault = copy.failed.clone().unwrap().to_string();
            assert!(fault.contains("the disk has lost a write"), "{fault}");
        }
    }
}

#[test]
fn a_running_store_neither_mirrors_an_outdated_page_nor_removes_it_from_the_parity() {
    for structure in BOTH_KINDS {
        for is_mirrored in [false, true] {
            let mut world = after_lost_write(structure, is_mirrored);
            if is_mirrored {
                commit_new_version(&mut world, structure);
            }
            world.settle();
            assert_eq!(world.core.take_metadata_damage().len(), 1);
            let mut copy = after_power_cut(&world, || false);
            assert!(open(&mut copy, &[]), "{:?}", copy.failed);
            assert_eq!(copy.core.take_metadata_damage(), []);
            copy.check_after_restart();
        }
    }
}

#[test]
fn two_unreadable_headers_need_a_valid_third_copy_and_the_checksum_journal() {
    for world in [changed_store(), old_store()] {
        for offsets in [ALL_SUPERBLOCK_OFFSETS, OPEN_HISTORY_OFFSETS] {
            for is_third_valid in [true, false] {
                let [a, b, third] = offsets.map(|offset| offset / BLOCK);
                let mut copy = after_power_cut(&world, || false);
                damage(&mut copy, a, Damage::Unreadable);
                damage(&mut copy, b, Damage::Unreadable);
                if !is_third_valid {
                    damage(&mut copy, third, Damage::Garbage);
                }
                let opens = is_third_valid && world.core.has_checksum_journal();
                assert_eq!(open(&mut copy, &[a, b]), opens, "{:?}", copy.failed);
                if opens {
                    assert_eq!(copy.core.open_id(), world.core.open_id());
                    assert_eq!(copy.core.take_metadata_damage().len(), 2);
                    copy.check_after_restart();
                } else {
                    assert!(matches!(
                        copy.failed,
                        Some(StoreFault::Open(OpenFault::Device { .. }))
                    ));
                }
            }
        }
    }
}

#[test]
fn a_repaired_third_history_does_not_hide_an_open_by_an_earlier_release() {
    let mut world = old_store();
    let blocks = OPEN_HISTORY_OFFSETS.map(|offset| offset / BLOCK);
    damage(&mut world, blocks[2], Damage::Garbage);
    next_damage(&mut world, None).unwrap();
    world.settle();
    let mut copies = blocks.map(|block| world.device.read(block));
    assert!(OpenHistory::is_valid(&copies[2], STORE));
    let mut history = OpenHistory::choose(&copies[..2], STORE);
    history.begin(7, &[]);
    copies[..2].fill(history.encode(STORE));
    assert_eq!(OpenHistory::choose(&copies, STORE), history);
}

/// Returns both copies of record 7, of `blocks` blocks each, whose entries consist of that number.
fn record_of(blocks: u8) -> Vec<u8> {
    let entries = vec![blocks; usize::from(blocks) * 4096 - 100];
    let copies = [RecordCopy::First, RecordCopy::Second].map(|copy| {
        let (sequence, proven, incarnation) = (7, 6, 1);
        encode(
            STORE,
            RecordHead {
                copy,
                sequence,
                proven,
                incarnation,
            },
            &entries,
        )
    });
    copies.concat()
}

#[test]
fn a_torn_record_is_replayed_exactly_if_one_copy_is_whole() {
    let (record, ring_bytes) = (record_of(3), 40 * 4096);
    for written in 0..64 {
        // The record wraps at each of its blocks in turn, and overwrites a longer, torn one with the same number.
        for tail in (34..40).map(|block| block * 4096) {
            let mut ring = record_of(6);
            ring[..4096].fill(0);
            let is_whole = written & 7 == 7 || written >> 3 == 7;
            ring.truncate(if is_whole { 12 * 4096 } else { 11 * 4096 });
            ring.resize(ring_bytes, 0);
            for block in (0..6).filter(|block| written >> block & 1 == 1) {
                ring[block * 4096..][..4096].copy_from_slice(&record[block * 4096..][..4096]);
            }
            ring.rotate_right(tail);
            let (sequence, offset) = (7, tail as u64);
            let mut reader =
                JournalReader::new(ring_bytes as u64, Tail { sequence, offset }, STORE);
            let mut found = Vec::new();
            while let Some((at, len)) = reader.wanted(8192) {
                reader.feed(&ring[usize::try_from(at).unwrap()..][..len as usize]);
                while let Next::Record(record) = reader.next_record() {
                    found.push((record.entries[0], record.bad_copy.is_none()));
                }
            }
            assert_eq!(
                found,
                Vec::from_iter(is_whole.then_some((3, written == 63)))
            );
            assert_eq!(reader.log_bytes(), u64::from(is_whole) * 6 * BLOCK);
        }
    }
}
