//! Tests of what a resilver costs: the bytes that it copies, the space that they take, and the time of the host.

use super::resilvering::{copied, resilvered_bytes};
use super::script::{
    MS, Script, ask, command_to, config, discard, grant, is_read, members, range, sends,
};
use crate::core::{Answer, Command, Event, HostOpKind, Timer};
use shardmap::units::BlockRange;

/// Returns a client that has only write-intent bits to tell what store 1 has missed. Both stores hold these blocks.
pub(super) fn attached_without_store_1(present: &[BlockRange]) -> Script {
    let mut granted = grant(2, 4);
    granted.isr = members(&[0]);
    let mut script = Script::with(config(1), granted);
    script.stores[0].marks = vec![0, 1, 2];
    for store in &mut script.stores {
        store.present = present.to_vec();
    }
    script.step(Event::Start);
    let opened = script.open(0);
    script.serve(opened);
    script.sent.clear();
    script
}

fn compared_blocks(script: &Script) -> u32 {
    let compared = script.sent.iter().map(|(to, what)| match what {
        Command::Inspect(range, _) if *to == 1 => range.blocks().0,
        _ => 0,
    });
    compared.sum()
}

#[test]
fn marked_regions_are_compared_and_only_the_differences_are_copied() {
    let mut script = attached_without_store_1(&[range(0, 4096)]);
    script.stores[1].differs = vec![3, 130];
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1])]);
    assert_eq!(copied(&script, 1), [(48, 16), (2080, 16)]);
    assert_eq!(compared_blocks(&script), 3 * 1024);
    script.committed(0, 1, &[0, 1]);
    assert_eq!(resilvered_bytes(&script), (128 << 10, 128 << 10));
}

#[test]
fn the_holes_of_marked_regions_are_neither_compared_nor_copied() {
    let mut script = attached_without_store_1(&[range(50, 1), range(900, 1)]);
    script.stores[0].present.push(range(2000, 2));
    script.stores[1].differs = vec![3];
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1])]);
    assert_eq!(copied(&script, 1), [(2000, 2), (50, 1)]);
    assert_eq!(compared_blocks(&script), 2 * 16);
}

/// The previous client's last write was only in the target's cache when it was found equal.
#[test]
fn a_target_that_loses_its_cache_is_compared_again() {
    for (incarnation, expected) in [(1, vec![]), (2, vec![(0, 16)])] {
        let mut script = attached_without_store_1(&[range(0, 16)]);
        let opened = script.open(1);
        script.serve_except(opened, |_, what| *what == Command::Flush);
        script.step(Event::PathLost(members(&[1])));
        (script.stores[1].incarnation, script.stores[1].differs) = (incarnation, vec![0]);
        script.now += 60_000 * MS;
        let opened = script.open(1);
        assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1])]);
        assert_eq!(copied(&script, 1), expected);
    }
}

#[test]
fn an_extent_of_zeroes_within_a_copy_is_not_written() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    let written = HostOpKind::Write {
        range: range(12, 32),
        fua: false,
    };
    script.run(1, written);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    let read = script.serve_except(opened, |_, what| is_read(what));
    let zero_blocks = !(1 | 1 << 31);
    let sent = script.answer(
        command_to(&read, 0, is_read),
        Answer::Copied { zero_blocks },
    );
    assert_eq!(script.serve(sent), [ask(1, 1, &[0, 1])]);
    assert_eq!(copied(&script, 1), [(12, 4), (32, 12)]);
    let hole = range(16, 16);
    let is_hole =
        |what: &_| matches!(what, Command::Zero { range, deallocate: true, .. } if *range == hole);
    assert!(
        script
            .sent
            .iter()
            .any(|(to, what)| *to == 1 && is_hole(what))
    );
}

/// Lets copies run for 90 ms beside a host request, and returns how many milliseconds they pause afterwards.
fn pause_ms(stores: u16, min_in_sync: u32, request: HostOpKind) -> u64 {
    let mut script = Script::with(config(min_in_sync), grant(stores, 2)).attach();
    script.run(1, discard(0, 1));
    script.lose(1, (0, 1), &[0, 2][..usize::from(stores) - 1]);
    script.stores[0].present = vec![range(0, 1024)];
    script.stores.last_mut().unwrap().present = vec![range(0, 1024)];
    (script.stores[1].incomplete, script.stores[1].present) = (true, Vec::new());
    script.now += 60_000 * MS;
    script.host(2, request);
    let opened = script.open(1);
    let reads = script.serve_except(opened, |_, what| is_read(what));
    script.now += 90 * MS;
    let began = script.now;
    let answer = |(id, _, _)| script.answer(id, Answer::Copied { zero_blocks: 0 });
    let writes = sends(&reads).into_iter().flat_map(answer).collect();
    let mut next = script.serve_except(writes, |_, what| is_read(what));
    while sends(&next).is_empty() {
        script.now = script.armed.remove(&Timer::Resilver).unwrap().0;
        next = script.timer(Timer::Resilver);
    }
    (script.now - began) / MS / 5 * 5
}

#[test]
fn copies_take_turns_with_the_reads_and_flushes_of_the_host() {
    assert_eq!(pause_ms(3, 1, HostOpKind::Read(range(2000, 1))), 210);
    assert_eq!(pause_ms(3, 1, HostOpKind::Flush), 210);
}

#[test]
fn the_share_is_larger_with_one_copy_left_and_whole_if_the_host_waits_for_the_resilver() {
    assert_eq!(pause_ms(2, 1, HostOpKind::Read(range(2000, 1))), 90);
    assert_eq!(pause_ms(2, 2, HostOpKind::Read(range(2000, 1))), 0);
}
