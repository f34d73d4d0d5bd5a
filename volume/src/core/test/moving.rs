//! Tests of a volume that moves to another store while it is attached.

use super::script::{
    Script, Told, any, ask, at, command_to, done, grant, is_write, members, write,
};
use crate::core::{Effect, Event};
use shardmap::layer::Layer;
use shardmap::units::StoreId;

/// Builds the event for these occupied replica slots. Store 1 has slot 0.
fn seats(taken: &[usize], leaving: &[usize]) -> Event {
    let mut map = grant(2, 1).map;
    (0..2).for_each(|seat| map.free(seat));
    for seat in taken {
        let store = StoreId(u32::try_from(*seat).unwrap() + 1);
        map.seat(u16::try_from(*seat).unwrap(), store, Layer::FIRST);
    }
    Event::Seats {
        map,
        leaving: members(leaving),
        min_in_sync: 0,
    }
}

/// Returns a volume with two replicas, and a blank store that is to replace the first one.
fn moving() -> Script {
    let mut script = Script::attached(2);
    let blank = Told {
        incomplete: true,
        ..script.told[0].clone()
    };
    script.told.push(blank);
    let came = script.step(seats(&[0, 1, 2], &[0]));
    assert_eq!(came, [Effect::Connect(at(2))]);
    script
}

#[test]
fn who_is_to_leave_goes_when_each_of_its_shards_has_enough_others() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    script.told[2].incomplete = false;
    let joined = script.committed(0, 1, &[0, 1, 2]);
    assert_eq!(script.serve(joined), [ask(1, 1, &[1, 2])]);
    assert_eq!(script.machine.leavers(), members(&[0]));
    let left = script.committed(1, 2, &[1, 2]);
    assert_eq!(script.machine.leavers(), members(&[]));
    assert_eq!(script.serve(left), []);
    let gone = script.step(seats(&[1, 2], &[]));
    assert_eq!(gone, [Effect::Disconnect(at(0))]);
    script.sent.clear();
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
    let written: Vec<usize> = script.sent.iter().map(|(to, _)| *to).collect();
    assert_eq!(written, [1, 2]);
}

/// The two stores in the other shard group may share a failure domain.
#[test]
fn who_is_to_leave_stays_while_nobody_else_is_in_sync_at_its_place() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    script.told[2].incomplete = false;
    script.step(seats(&[0, 1, 2], &[]));
    let joined = script.committed(0, 1, &[0, 1, 2]);
    assert_eq!(script.serve(joined), []);
    let came = script.step(seats(&[0, 1, 2, 3], &[1]));
    assert_eq!(came, [Effect::Connect(at(3))]);
}

/// The write began before the new store was assigned.
#[test]
fn a_write_under_way_reaches_a_store_that_comes() {
    let mut script = Script::attached(2);
    let blank = Told {
        incomplete: true,
        ..script.told[0].clone()
    };
    script.told.push(blank);
    let sent = script.host(1, write(5, false));
    let first = command_to(&sent, 0, is_write);
    script.step(seats(&[0, 1, 2], &[0]));
    let opened = script.open(2);
    command_to(&opened, 2, is_write);
    assert_eq!(script.answer(first, crate::core::Answer::Done), []);
}

/// Below `min_in_sync`, the write and therefore the detach can finish only after the new store has joined.
#[test]
fn a_detach_that_waits_for_a_write_still_connects_a_new_store() {
    let mut script = Script::attached(2);
    script.told.push(script.told[0].clone());
    script.host(1, write(5, false));
    script.step(Event::Detach);
    let came = script.step(seats(&[0, 1, 2], &[0]));
    assert_eq!(came, [Effect::Connect(at(2))]);
}

#[test]
fn a_newcomer_that_loses_its_seat_is_let_go_although_it_was_about_to_join() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    let gone = script.step(seats(&[0, 1], &[0]));
    let close = command_to(&gone, 2, any);
    let answered = script.answer(close, crate::core::Answer::Done);
    assert_eq!(answered, [Effect::Disconnect(at(2))]);
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
    assert_eq!(
        script.committed(0, 1, &[0, 1, 2]),
        [],
        "the request was withdrawn"
    );
}
