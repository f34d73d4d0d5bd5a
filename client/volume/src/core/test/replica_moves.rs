//! Tests of a volume that moves to another store while it is attached.

use super::script::{
    Script, ScriptedStore, any, ask, at, command_to, done, grant, is_write, members, write,
};
use crate::core::{Effect, Event};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::ReplicaId;

/// Builds the event for these occupied replica slots. Store 1 has slot 0.
fn slots(taken: &[usize], leaving: &[usize]) -> Event {
    let mut map = grant(2, 1).map;
    (0..2).for_each(|slot| map.free_slot(slot));
    for slot in taken {
        let store = ReplicaId(u32::try_from(*slot).unwrap() + 1);
        map.assign_slot(u16::try_from(*slot).unwrap(), store, ReplicaSet::FIRST);
    }
    Event::ReplicaSlots {
        map,
        leaving: members(leaving),
        min_in_sync: 0,
    }
}

/// Returns a volume with two replicas, and a blank store that is to replace the first one.
fn moving() -> Script {
    let mut script = Script::attached(2);
    let blank = ScriptedStore {
        incomplete: true,
        ..script.stores[0].clone()
    };
    script.stores.push(blank);
    let came = script.step(slots(&[0, 1, 2], &[0]));
    assert_eq!(came, [Effect::Connect(at(2))]);
    script
}

#[test]
fn a_leaving_store_is_removed_when_its_shards_have_enough_replicas() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    script.stores[2].incomplete = false;
    let joined = script.committed(0, 1, &[0, 1, 2]);
    assert_eq!(script.serve(joined), [ask(1, 1, &[1, 2])]);
    assert_eq!(script.machine.leaving_stores(), members(&[0]));
    let left = script.committed(1, 2, &[1, 2]);
    assert_eq!(script.machine.leaving_stores(), members(&[]));
    assert_eq!(script.serve(left), []);
    let gone = script.step(slots(&[1, 2], &[]));
    assert_eq!(gone, [Effect::Disconnect(at(0))]);
    script.sent.clear();
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
    let written: Vec<usize> = script.sent.iter().map(|(to, _)| *to).collect();
    assert_eq!(written, [1, 2]);
}

/// The two stores in the other shard group may share a failure domain.
#[test]
fn a_leaving_store_stays_until_its_shard_group_has_another_in_sync_store() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    script.stores[2].incomplete = false;
    script.step(slots(&[0, 1, 2], &[]));
    let joined = script.committed(0, 1, &[0, 1, 2]);
    assert_eq!(script.serve(joined), []);
    let came = script.step(slots(&[0, 1, 2, 3], &[1]));
    assert_eq!(came, [Effect::Connect(at(3))]);
}

/// metad would keep its slot, so it would be resilvered and removed again and again.
#[test]
fn a_leaving_store_waits_for_its_successor_although_fewer_replicas_are_wanted() {
    let mut script = Script::attached(2);
    script.stores.push(script.stores[0].clone());
    let mut event = slots(&[0, 1, 2], &[0]);
    if let Event::ReplicaSlots { map, .. } = &mut event {
        map.desired_replicas = 1;
    }
    assert_eq!(script.step(event), [Effect::Connect(at(2))]);
}

/// The write began before the new store was assigned.
#[test]
fn an_in_flight_write_reaches_a_new_store() {
    let mut script = Script::attached(2);
    let blank = ScriptedStore {
        incomplete: true,
        ..script.stores[0].clone()
    };
    script.stores.push(blank);
    let sent = script.host(1, write(5, false));
    let first = command_to(&sent, 0, is_write);
    script.step(slots(&[0, 1, 2], &[0]));
    let opened = script.open(2);
    command_to(&opened, 2, is_write);
    assert_eq!(script.answer(first, crate::core::Answer::Done), []);
}

/// Below `min_in_sync`, the write and therefore the detach can finish only after the new store has joined.
#[test]
fn a_detach_that_waits_for_a_write_still_connects_a_new_store() {
    let mut script = Script::attached(2);
    script.stores.push(script.stores[0].clone());
    script.host(1, write(5, false));
    script.step(Event::Detach);
    let came = script.step(slots(&[0, 1, 2], &[0]));
    assert_eq!(came, [Effect::Connect(at(2))]);
}

#[test]
fn a_joining_replica_that_loses_its_slot_is_released() {
    let mut script = moving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 0, &[0, 1, 2])]);
    let gone = script.step(slots(&[0, 1], &[0]));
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
