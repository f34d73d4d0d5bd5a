//! Tests how the client sets, keeps, clears and reports the record of an unfinished operation (rules U8 to U10).
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use super::cluster::NEW;
use super::script::{
    MS, Script, any, ask, at, command_to, config, done, grant, members, sends, write,
};
use crate::core::{
    Answer, AttachFault, Command, Config, Effect, Event, Grant, HostOpKind, Intent, RequestId,
    SliceStatus, Verdict,
};
use shardmap::unfinished::Unfinished::{self, Import, Nothing, Restore};
use shardmap::units::{Generation, MembershipSeq};

const fn rollback(to: u32, before: u32) -> Unfinished {
    Unfinished::Rollback {
        to: Generation(to),
        before: Generation(before),
    }
}

/// Opens two members that have the current membership and these records. Answers no stamp.
fn open(intent: Intent, verified: bool, records: [Unfinished; 2]) -> (Script, Vec<Effect>) {
    let grant = Grant {
        seq: MembershipSeq(1),
        verified,
        ..grant(2, 1)
    };
    let mut script = Script::with(
        Config {
            intent,
            ..config(1)
        },
        grant,
    );
    script.step(Event::Start);
    let mut effects = Vec::new();
    for (store, unfinished) in records.into_iter().enumerate() {
        script.stores[store].stamp = (1, members(&[0, 1]));
        let sent = script.step(Event::PathUp(at(store)));
        let sent = script.serve_except(sent, |_, what| *what == Command::SliceState);
        let status = SliceStatus {
            unfinished,
            ..script.stores[store].status()
        };
        let sent = script.answer(command_to(&sent, store, any), Answer::Status(status));
        effects.extend(script.serve_except(sent, |_, what| matches!(what, Command::Stamp(_))));
    }
    (script, effects)
}

fn importing() -> Script {
    let (mut script, stamps) = open(Intent::Rewrite(Import), true, [Nothing; 2]);
    assert_eq!(script.serve(stamps), [Effect::Attached]);
    script
}

/// Returns the last record that each store was sent.
fn sent_records(script: &Script) -> [Option<Unfinished>; 2] {
    let mut records = [None; 2];
    for (store, what) in &script.sent {
        if let Command::Stamp(stamp) | Command::CompleteSlice(stamp) = what {
            records[*store] = Some(stamp.unfinished);
        }
    }
    records
}

#[test]
fn a_volume_is_served_only_when_every_member_has_the_right_record() {
    for (intent, found, expected) in [
        (Intent::Rewrite(Restore), [Nothing; 2], Restore),
        (
            Intent::Rewrite(rollback(1, 4)),
            [Nothing, rollback(2, 3)],
            rollback(1, 3),
        ),
        (Intent::Repair, [Nothing, Import], Import),
        (Intent::Use, [rollback(1, 2); 2], Nothing),
    ] {
        let (mut script, stamps) = open(intent, true, found);
        let held = script.serve_except(stamps, |store, _| store == 0);
        assert!(!held.contains(&Effect::Attached), "{intent:?}");
        assert_eq!(script.serve(held), [Effect::Attached]);
        assert_eq!(sent_records(&script), [Some(expected); 2]);
    }
}

#[test]
fn the_flush_after_the_end_waits_until_no_member_has_the_record() {
    let mut script = importing();
    let stamps = script.step(Event::Finished);
    assert_eq!(sent_records(&script), [Some(Nothing); 2]);
    let held = script.serve_except(stamps, |store, _| store == 1);
    assert_eq!(script.run(1, HostOpKind::Flush), []);
    assert_eq!(script.serve(held), [done(1)]);
}

#[test]
fn a_resilvered_replica_joins_with_the_current_record() {
    let mut script = importing();
    script.lose(1, (0, 2), &[0]);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    let held = script.serve_except(opened, |_, what| matches!(what, Command::CompleteSlice(_)));
    assert!(
        matches!(sends(&held)[..], [(_, 1, Command::CompleteSlice(s))] if s.unfinished == Import),
        "{held:?}"
    );
    let stamps = script.step(Event::Finished);
    script.serve(stamps);
    assert_eq!(script.serve(held), [ask(1, 2, &[0, 1])]);
    assert_eq!(sent_records(&script), [Some(Nothing); 2]);
}

#[test]
fn a_host_reports_the_record_to_a_restored_metad_and_neither_clears_it_nor_serves() {
    let committed = Verdict::Committed {
        seq: MembershipSeq(2 << 48),
        isr: members(&[0, 1]),
    };
    for operation in [Import, Restore, rollback(1, 2)] {
        for verdict in [committed, Verdict::Unknown] {
            let (mut script, asked) = open(Intent::Use, false, [Nothing, operation]);
            assert!(
                matches!(&asked[..], [Effect::AskVerify { found, .. }] if found.unfinished == operation),
                "{asked:?}"
            );
            let request = RequestId(0);
            let failed = Effect::AttachFailed(AttachFault::Unfinished);
            assert_eq!(script.step(Event::Metad { request, verdict }), [failed]);
            assert_eq!(sent_records(&script), [None; 2]);
        }
    }
}

#[test]
fn a_store_gets_no_newer_data_before_it_has_recorded_its_resilver() {
    for has_snapshot in [false, true] {
        let mut it = super::live_images::cluster();
        it.disconnect(&[1]);
        it.submit(write(3, true), NEW);
        it.pass_ms(10_000);
        if has_snapshot {
            it.snapshot();
        }
        it.hold(
            |_, what| matches!(what, Command::Stamp(s) if s.unfinished == Unfinished::Resilver),
        );
        let sent = it.sent_to(1).count();
        it.start(&[1]);
        it.pass_ms(500);
        it.submit(write(4, true), NEW);
        let is_write = |what: &Command| matches!(what, Command::Write { .. });
        assert!(!it.sent_to(1).skip(sent).any(is_write), "{has_snapshot}");
        it.release();
        it.pass_ms(5_000);
        super::live_images::advance(&mut it);
        it.assert_recovers(3, NEW);
        let last = it.sent_to(1).filter_map(|what| match what {
            Command::Stamp(stamp) => Some(stamp.unfinished),
            _ => None,
        });
        assert_eq!(last.last(), Some(Nothing));
    }
}
