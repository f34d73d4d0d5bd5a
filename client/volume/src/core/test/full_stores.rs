//! Tests of stores that refuse writes for lack of space, and of the discards in a resilver (rules Y1 to Y6).

use super::resilvering::copied;
use super::script::{
    MS, Script, ask, at, command_to, config, discard, done, failed, grant, is_read, is_write,
    members, range, sends, write,
};
use crate::core::{
    Answer, Command, Config, Effect, Event, Fault, HostFault, HostOpKind, Members, Timer,
};
use slice::StoreSpace;

const GRACE_MS: u64 = 5_000;

fn attached(stores: u16, min_in_sync: u32) -> Script {
    let config = Config {
        full_grace_ms: GRACE_MS,
        ..config(min_in_sync)
    };
    Script::with(config, grant(stores, 1)).attach()
}

/// Serves all commands, except that these stores refuse every write. Returns the other effects.
fn serve_full(script: &mut Script, mut effects: Vec<Effect>, full: &[usize]) -> Vec<Effect> {
    let allocates = |what: &Command| {
        is_write(what) || matches!(what, Command::Zero { deallocate, .. } if !deallocate)
    };
    for _ in 0..100 {
        effects = script.serve_except(effects, |to, what| full.contains(&to) && allocates(what));
        let Some(&(command, ..)) = sends(&effects).first() else {
            return effects;
        };
        effects
            .retain(|it| !matches!(it, Effect::Send { command: other, .. } if *other == command));
        effects.extend(script.fault(command, Fault::NoSpace));
    }
    panic!("the client keeps writing to a full store")
}

fn write_to_full(script: &mut Script, op: u64, full: &[usize]) -> Vec<Effect> {
    for store in full {
        script.stores[*store].space = StoreSpace::Full;
    }
    let sent = script.host(op, write(5, false));
    serve_full(script, sent, full)
}

fn probe_after(script: &mut Script, ms: u64) {
    script.now += ms * MS;
    assert!(script.armed.remove(&Timer::Space).is_some());
    let pings = script.timer(Timer::Space);
    assert_eq!(script.serve(pings), []);
}

#[test]
fn a_refused_write_fails_and_is_undone_on_the_members_that_took_it() {
    let mut script = attached(3, 1);
    script.stores[2].differs = vec![0];
    let ended = write_to_full(&mut script, 1, &[2]);
    assert_eq!(ended, [failed(1, HostFault::NoSpace)]);
    assert_eq!(script.machine.membership().1, members(&[0, 1, 2]));
    let copies = [0, 1, 2].map(|store| copied(&script, store));
    assert_eq!(copies, [vec![(5, 1)], vec![(5, 1)], vec![]]);
}

#[test]
fn later_writes_go_to_the_full_store_first_and_change_nothing_if_it_refuses() {
    let mut script = attached(3, 1);
    write_to_full(&mut script, 1, &[2]);
    script.sent.clear();
    let ended = write_to_full(&mut script, 2, &[2]);
    assert_eq!(ended, [failed(2, HostFault::NoSpace)]);
    assert!(matches!(script.sent[..], [(2, Command::Write { .. })]));

    assert_eq!(script.run(3, write(9, false)), [done(3)], "an overwrite");
    assert_eq!(script.run(4, discard(0, 16)), [done(4)]);
    assert_eq!(script.run(5, HostOpKind::Read(range(5, 1))), [done(5)]);
    assert_eq!(script.run(6, HostOpKind::Flush), [done(6)]);
}

#[test]
fn a_full_store_is_removed_after_the_grace_period_if_two_with_space_remain() {
    let mut script = attached(3, 1);
    write_to_full(&mut script, 1, &[2]);
    probe_after(&mut script, GRACE_MS);
    assert_eq!(write_to_full(&mut script, 2, &[2]), [ask(0, 0, &[0, 1])]);
    let removed = script.committed(0, 1, &[0, 1]);
    assert_eq!(script.serve(removed), [done(2)]);
    assert!(!script.machine.is_full(at(2)));
    assert_eq!(
        script.machine.store_status(at(2)).1,
        1,
        "it has missed the block"
    );
}

#[test]
fn a_large_preallocation_removes_no_store_that_has_ample_space() {
    let mut script = attached(3, 1);
    let preallocate = |script: &mut Script, op| {
        let (range, deallocate, fua) = (range(0, 32), false, false);
        let sent = script.host(
            op,
            HostOpKind::Zero {
                range,
                deallocate,
                fua,
            },
        );
        serve_full(script, sent, &[2])
    };
    for op in 1..10 {
        assert_eq!(
            preallocate(&mut script, op),
            [failed(op, HostFault::NoSpace)]
        );
        probe_after(&mut script, 1_000);
    }
    script.stores[2].space = StoreSpace::Full;
    probe_after(&mut script, 1_000);
    assert_eq!(preallocate(&mut script, 10), [ask(0, 0, &[0, 1])]);
}

#[test]
fn a_full_store_stays_if_the_volume_cannot_spare_it() {
    let cases = [
        (2, 1, StoreSpace::Ample),
        (3, 3, StoreSpace::Ample),
        (3, 1, StoreSpace::Low),
    ];
    for (stores, min_in_sync, other) in cases {
        let mut script = attached(stores, min_in_sync);
        script.stores[0].space = other;
        write_to_full(&mut script, 1, &[1]);
        probe_after(&mut script, GRACE_MS);
        let ended = write_to_full(&mut script, 2, &[1]);
        assert_eq!(ended, [failed(2, HostFault::NoSpace)], "{stores} {other:?}");
    }
}

#[test]
fn a_store_is_full_until_it_reports_space_and_then_needs_no_timer() {
    let mut script = attached(2, 1);
    write_to_full(&mut script, 1, &[1]);
    probe_after(&mut script, 60_000);
    assert!(script.machine.is_full(at(1)));
    script.stores[1].space = StoreSpace::Low;
    probe_after(&mut script, 1_000);
    assert!(!script.machine.is_full(at(1)));
    probe_after(&mut script, 1_000);
    assert!(!script.armed.contains_key(&Timer::Space));
    assert_eq!(sends(&script.host(2, write(5, false))).len(), 2);
}

#[test]
fn a_refused_write_does_not_cancel_the_removal_of_an_offline_member() {
    let mut script = attached(3, 1);
    let sent = script.host(1, write(5, false));
    script.answer(command_to(&sent, 0, is_write), Answer::Done);
    script.step(Event::PathLost(Members::one(at(1))));
    script.now += 300 * MS;
    let mut effects = script.timer(Timer::Grace(at(1)));
    effects.extend(script.fault(command_to(&sent, 2, is_write), Fault::NoSpace));
    let rest = script.serve(effects);
    assert!(rest.contains(&ask(0, 0, &[0, 2])), "{rest:?}");
}

#[test]
fn a_vote_after_a_crash_takes_the_copy_of_the_member_that_has_no_space_for_another() {
    let mut script = Script::with(config(1), grant(3, 1));
    script.stores[2].differs = vec![0];
    script.stores.iter_mut().for_each(|it| it.marks = vec![0]);
    script.step(Event::Start);
    let opened = (0..3).flat_map(|store| script.open(store)).collect();
    assert_eq!(serve_full(&mut script, opened, &[2]), [Effect::Attached]);
    assert_eq!(script.machine.regions_to_reconcile(), 0);
    assert_eq!(
        (copied(&script, 0), copied(&script, 1)),
        (vec![(0, 16)], vec![(0, 16)])
    );
}

/// Resilvers store 1. Returns its writes and zeroes as (is a zero, first block, blocks), and the blocks that were read.
fn resilver(script: &mut Script) -> (Vec<(bool, u64, u32)>, u32) {
    script.now += 60_000 * MS;
    script.sent.clear();
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let (mut written, mut read) = (Vec::new(), 0);
    for (_, what) in &script.sent {
        match what {
            Command::Write { range, .. } | Command::Zero { range, .. } => {
                written.push((!is_write(what), range.start().0, range.blocks().0));
            }
            Command::Read { range, .. } => read += range.blocks().0,
            _ => {}
        }
    }
    (written, read)
}

#[test]
fn a_resilver_applies_missed_discards_before_data_and_without_reading_them() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.run(1, write(5, false));
    script.run(2, discard(512, 512));
    script.stores[0].present = vec![range(5, 1)];
    let expected = vec![(true, 512, 512), (false, 5, 1)];
    assert_eq!(resilver(&mut script), (expected, 1));
}

#[test]
fn a_blank_target_gets_discarded_blocks_as_zero_ranges() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.stores[0].present = vec![range(0, 1024)];
    script.stores[0].zeroed = vec![range(16, 1008)];
    (script.stores[1].incomplete, script.stores[1].incarnation) = (true, 2);
    let expected = vec![(true, 16, 1008), (false, 0, 16)];
    assert_eq!(resilver(&mut script), (expected, 16));
}

#[test]
fn a_discard_is_not_applied_where_the_source_has_data_by_now() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.run(1, discard(0, 64));
    script.stores[0].present = vec![range(20, 2)];
    let expected = vec![(true, 0, 20), (true, 22, 42), (false, 20, 2)];
    assert_eq!(resilver(&mut script), (expected, 2));
}

#[test]
fn discarded_blocks_are_not_listed_as_allocated() {
    let mut script = Script::attached(1);
    script.stores[0].present = vec![range(0, 64)];
    script.stores[0].zeroed = vec![range(3, 61)];
    let query = HostOpKind::Changes {
        from: shardmap::units::RegionIndex(0),
        after: shardmap::units::Generation(0),
    };
    let effects = script.run(1, query);
    assert!(
        matches!(&effects[0], Effect::Found { found, .. } if found.blocks.len_blocks() == 3),
        "{effects:?}"
    );
}

#[test]
fn a_refused_write_ends_although_metad_does_not_answer_the_removal() {
    let mut script = attached(3, 1);
    write_to_full(&mut script, 1, &[2]);
    probe_after(&mut script, GRACE_MS);
    assert_eq!(write_to_full(&mut script, 2, &[2]), [ask(0, 0, &[0, 1])]);
    script.now += crate::limits::FULL_REMOVAL_WAIT_MS * MS;
    let pings = script.timer(Timer::Space);
    assert_eq!(script.serve(pings), [failed(2, HostFault::NoSpace)]);
}

#[test]
fn a_refused_piece_ends_a_write_whose_other_piece_waits_for_the_minimum() {
    let mut script = Script::with(config(2), grant(2, 2)).attach();
    script.lose(1, (0, 1), &[0]);
    let shard_blocks = u64::from(grant(2, 2).map.shape.shard_blocks);
    let (range, fua) = (range(shard_blocks - 1, 2), false);
    let sent = script.host(1, HostOpKind::Write { range, fua });
    let [(refused, ..), (taken, ..)] = sends(&sent)[..] else {
        panic!("{sent:?}")
    };
    assert_eq!(script.answer(taken, Answer::Done), []);
    let ended = script.fault(refused, Fault::NoSpace);
    assert_eq!(script.serve(ended), [failed(1, HostFault::NoSpace)]);
}

#[test]
fn a_member_without_space_for_a_read_repair_stays_in_sync() {
    let mut script = attached(2, 1);
    let sent = script.host(1, HostOpKind::Read(range(5, 1)));
    let (read, bad, _) = sends(&sent)[0];
    let retried = script.fault(read, Fault::Medium);
    assert_eq!(serve_full(&mut script, retried, &[bad]), [done(1)]);
    assert_eq!(copied(&script, bad), [(5, 1)], "the repair was tried");
}

#[test]
fn an_s3_slice_that_can_neither_take_a_write_nor_undo_it_is_removed() {
    let mut script = super::s3_reads::attached();
    script.stores[1].differs = vec![0];
    let sent = script.host(1, write(5, false));
    script.answer(command_to(&sent, 0, is_write), Answer::Done);
    let refused = script.fault(command_to(&sent, 1, is_write), Fault::NoSpace);
    let held = script.serve_except(refused, |_, what| is_read(what));
    let ended = script.fault(command_to(&held, 1, is_read), Fault::NotRestoredYet);
    assert_eq!(script.serve(ended), [ask(0, 0, &[0])]);
}

/// Returns a volume whose store 1 is full and has missed a discard, with the unanswered start of its resilver.
fn with_full_target(min_in_sync: u8) -> (Script, Vec<Effect>) {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.run(1, discard(512, 512));
    script.machine.membership.set_min_in_sync(min_in_sync);
    script.stores[1].space = StoreSpace::Full;
    script.now += 60_000 * MS;
    script.sent.clear();
    let opened = script.open(1);
    (script, opened)
}

fn zeroed_on_target(script: &Script) -> u32 {
    let blocks = |sent: &(usize, Command)| match sent {
        (1, Command::Zero { range, .. }) => range.blocks().0,
        _ => 0,
    };
    script.sent.iter().map(blocks).sum()
}

#[test]
fn a_target_that_refuses_host_writes_gets_its_discards_and_joins_only_with_those_writes() {
    let (mut script, opened) = with_full_target(1);
    assert_eq!(write_to_full(&mut script, 2, &[1]), [done(2)]);
    assert_eq!(script.serve(opened), [], "it must not join");
    assert_eq!(zeroed_on_target(&script), 512);

    script.step(Event::PathLost(Members::one(at(1))));
    assert_eq!(resilver(&mut script), (vec![(false, 5, 1)], 1));
}

#[test]
fn a_write_that_waits_for_a_full_target_does_not_block_its_discards() {
    let (mut script, opened) = with_full_target(2);
    let sent = script.host(2, write(600, false));
    assert_eq!(serve_full(&mut script, sent, &[1]), []);
    assert_eq!(script.serve(opened), []);
    assert_eq!(zeroed_on_target(&script), 511);

    script.step(Event::PathLost(Members::one(at(1))));
    assert_eq!(resilver(&mut script), (vec![(false, 600, 1)], 0));
}

#[test]
fn a_full_target_first_gets_the_scattered_discards_of_an_earlier_client() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    let mut changed = shardmap::dirty::BlockSet::new();
    changed.insert(range(5, 1));
    changed.insert(range(512, 64));
    let machine = &mut script.machine;
    let missed = &mut machine.replicas[at(1)].missed;
    missed.insert_changed(at(1), changed, &machine.layout);
    script.stores[0].present = vec![range(5, 1)];
    script.stores[1].present = vec![range(512, 64)];
    script.stores[1].space = StoreSpace::Full;
    let expected = vec![(true, 512, 64), (false, 5, 1)];
    assert_eq!(resilver(&mut script), (expected, 1));
}

#[test]
fn a_target_does_not_join_without_the_blocks_of_a_vote_that_undoes_a_write() {
    let mut script = attached(3, 1);
    script.lose(2, (0, 1), &[0, 1]);
    script.stores[1].differs = vec![0];
    script.now += 60_000 * MS;
    let mut effects = script.open(2);
    let sent = script.host(1, write(5, false));
    let sent = script.serve_except(sent, |to, _| to == 1);
    let refused = script.fault(command_to(&sent, 1, is_write), Fault::NoSpace);
    let is_complete = |what: &Command| matches!(what, Command::CompleteSlice(_));
    effects = script.serve_except(effects, |_, what| is_complete(what));
    let vote = script.serve_except(refused, |_, what| is_read(what));
    let complete = command_to(&effects, 2, is_complete);
    assert_eq!(script.answer(complete, Answer::Done), []);

    assert!(script.serve(vote).contains(&ask(1, 1, &[0, 1, 2])));
    script.committed(1, 2, &[0, 1, 2]);
}

#[test]
fn a_target_copies_a_refused_block_again_if_its_source_is_removed_before_the_vote() {
    let mut script = attached(3, 1);
    script.lose(2, (0, 1), &[0, 1]);
    script.stores[1].differs = vec![0];
    script.now += 60_000 * MS;
    let opened = script.open(2);
    let is_complete = |what: &Command| matches!(what, Command::CompleteSlice(_));
    let completing = script.serve_except(opened, |_, what| is_complete(what));
    let sent = script.host(1, write(5, false));
    let sent = script.serve_except(sent, |to, _| to == 1);
    let refused = script.fault(command_to(&sent, 1, is_write), Fault::NoSpace);

    // The vote waits for its flush, so the resilver copies the block while the members differ.
    let is_flush = |_, what: &Command| matches!(what, Command::Flush);
    let mut flushes = script.serve_except(refused, is_flush);
    let of_target = script.serve_except(completing, is_flush);
    assert_eq!(sends(&of_target).len(), of_target.len(), "no join yet");
    flushes.extend(of_target);
    assert_eq!(copied(&script, 2), [(5, 1)]);
    let read = script.sent.iter().find(|(_, what)| is_read(what));
    let source = read.expect("the block was copied").0;
    let other = 1 - source;
    script.lose(source, (1, 2), &[other]);
    let join = ask(2, 2, &[other, 2]);
    let rest = script.serve_except(flushes, |to, _| to == source);
    assert!(!rest.contains(&join), "it has the removed member's copy");

    script.step(Event::PathLost(Members::one(at(2))));
    script.now += 60_000 * MS;
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [join]);
    assert_eq!(copied(&script, 2), [(5, 1), (5, 1)]);
}
