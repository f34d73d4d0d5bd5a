//! Tests of an in-sync S3 slice whose gateway has lost its disk, and which has not offloaded since (rule X11).

use super::s3_reads::{attached, only_s3, read};
use super::script::{
    Script, any, ask, at, command_to, config, done, failed, grant_with_s3, members, write,
};
use crate::core::{
    AttachFault, Effect, Event, FailReason, Fault, HostFault, HostOpKind, StoreState, Timer,
};
use shardmap::units::Incarnation;

/// Reconnects the S3 slice, which refuses the open.
fn refuse_open(script: &mut Script, fault: Fault) -> Vec<Effect> {
    script.step(Event::PathLost(members(&[1])));
    let sent = script.step(Event::PathUp(at(1)));
    script.fault(command_to(&sent, 1, any), fault)
}

/// Returns a volume that has lost both connections while a flush waits for an acknowledged write. The full replica has
/// lost its cache.
fn after_power_cut() -> Script {
    let mut script = attached();
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
    script.step(Event::PathLost(members(&[0, 1])));
    assert_eq!(script.host(2, HostOpKind::Flush), []);
    script.stores[0].incarnation = 2;
    script
}

fn data_lost(op: u64) -> [Effect; 2] {
    [
        Effect::Failed(FailReason::DataLost),
        failed(op, HostFault::Failed),
    ]
}

#[test]
fn the_device_fails_if_the_full_replica_is_suspect_and_the_s3_slice_is_blank() {
    let mut script = after_power_cut();
    assert_eq!(script.open(0), []);
    let effects = refuse_open(&mut script, Fault::NotRestoredYet);
    assert_eq!(effects, data_lost(2));
}

#[test]
fn a_blank_s3_slice_stays_suspect_while_its_gateway_is_offline() {
    let mut script = after_power_cut();
    assert_eq!(refuse_open(&mut script, Fault::NotRestoredYet), []);
    script.step(Event::PathLost(members(&[1])));
    assert_eq!(script.open(0), data_lost(2));
}

#[test]
fn the_device_fails_if_its_last_member_is_a_blank_s3_slice() {
    let mut script = only_s3();
    script.host(1, read(5));
    let effects = refuse_open(&mut script, Fault::NotRestoredYet);
    assert_eq!(effects, data_lost(1));
}

#[test]
fn a_takeover_fails_if_the_full_replica_is_suspect_and_the_s3_slice_is_blank() {
    let mut granted = grant_with_s3(1, &[1]);
    granted.takeover = Some([0, 1].map(|store| (at(store), Incarnation(1))).into());
    let mut script = Script {
        stores: after_power_cut().stores,
        ..Script::with(config(1), granted)
    };
    script.step(Event::Start);
    script.open(0);
    let effects = refuse_open(&mut script, Fault::NotRestoredYet);
    assert_eq!(effects, [Effect::AttachFailed(AttachFault::DataLost)]);
}

#[test]
fn a_blank_s3_slice_is_removed_without_a_grace_period() {
    let mut script = attached();
    let pings = refuse_open(&mut script, Fault::NotRestoredYet);
    assert_eq!(script.serve(pings), [ask(0, 0, &[0])]);
    let stamps = script.committed(0, 1, &[0]);
    script.serve(stamps);
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
}

#[test]
fn the_client_waits_for_an_s3_slice_that_refuses_the_open_for_another_reason() {
    for fault in [Fault::Transient, Fault::Refused, Fault::NoSpace] {
        let mut script = after_power_cut();
        script.open(0);
        assert_eq!(refuse_open(&mut script, fault), []);
        assert_eq!(script.machine.store_state(at(1)), StoreState::Disconnected);
        script.now = script.armed[&Timer::Reopen(at(1))].0;
        let reopened = script.timer(Timer::Reopen(at(1)));
        assert_eq!(script.serve(reopened), [ask(0, 0, &[1])]);
    }
}
