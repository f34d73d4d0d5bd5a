//! Tests of resilvers, reads and reconciliation when members have lost or corrupt blocks.

use super::cluster::{Cluster, NEW};
use super::resilvering::copied;
use super::script::{MS, Script, at, done, failed, is_write, range, write};
use crate::core::{
    Answer, Command, Effect, Event, Fault, HostFault, HostOpKind, Members, Timer, TraceEvent,
};
use crate::limits::UNREADABLE_WAIT_MS;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Lba, ReplicaId};
use slice::recovery::BlockState;

/// Store 1 has another version of this block than the other stores.
const OUTDATED: u64 = 33;

/// Answers commands while `fault` gives the read error of a store and block. Returns completions and requests to metad.
pub(super) fn serve_with(
    script: &mut Script,
    effects: Vec<Effect>,
    fault: impl Fn(usize, u64) -> Option<Fault>,
) -> Vec<Effect> {
    let (mut todo, mut rest) = (std::collections::VecDeque::from(effects), Vec::new());
    while let Some(effect) = todo.pop_front() {
        let Effect::Send { command, to, what } = effect else {
            let is_result = matches!(effect, Effect::AskMetad { .. } | Effect::Complete { .. });
            rest.extend(is_result.then_some(effect));
            continue;
        };
        let fails = if let Command::Read { range, .. } | Command::Hash(range, _) = &what {
            (range.start().0..range.end().0).find_map(|block| fault(to.index(), block))
        } else {
            None
        };
        let mut answer = script.stores[to.index()].reply(&what);
        if let (Command::Inspect(range, _), Answer::Inspected(reports)) = (&what, &mut answer) {
            for (block, report) in (range.start().0..).zip(reports) {
                report.checksum += u32::from(block == OUTDATED && to.index() == 1);
                report.state = match fault(to.index(), block) {
                    None => BlockState::Proven,
                    Some(Fault::Lost) => BlockState::Lost,
                    Some(_) => script.stores[to.index()].bad_state,
                };
            }
        }
        todo.extend(match fails {
            Some(fault) => script.fault(command, fault),
            None => script.answer(command, answer),
        });
    }
    rest
}

/// Returns a volume whose store 1 has missed the first blocks.
fn degraded(stores: u16, blocks: u32) -> Script {
    let mut script = Script::sized(stores, 2).attach();
    script.lose(1, (0, 1), &[0, 2][..usize::from(stores) - 1]);
    for first in (0..blocks).step_by(32) {
        let (range, fua) = (range(first.into(), 32.min(blocks - first)), false);
        script.run(1, HostOpKind::Write { range, fua });
    }
    script.sent.clear();
    script.now += 60_000 * MS;
    script
}

/// Resilvers store 1. `fault` also gets the seconds since the start. Returns them at the request to join, if one comes.
fn resilver_with(
    script: &mut Script,
    fault: impl Fn(usize, u64, u64) -> Option<Fault>,
) -> Option<u64> {
    resilver_store_with(script, 1, fault)
}

pub(super) fn resilver_store_with(
    script: &mut Script,
    target: usize,
    fault: impl Fn(usize, u64, u64) -> Option<Fault>,
) -> Option<u64> {
    let (began, mut effects) = (script.now, script.open(target));
    for _ in 0..1000 {
        let seconds = (script.now - began) / (1000 * MS);
        if !serve_with(script, effects, |at, block| fault(at, block, seconds)).is_empty() {
            return Some(seconds);
        }
        script.now = script.armed.remove(&Timer::Resilver)?.0;
        effects = script.timer(Timer::Resilver);
    }
    panic!("the resilver neither ends nor stops");
}

fn recorded_lost(script: &Script) -> Vec<u64> {
    let lost = script.sent.iter().filter_map(|(to, what)| match what {
        Command::MarkLost(lba, _) if *to == 1 => Some(lba.0),
        _ => None,
    });
    let mut lost: Vec<_> = lost.collect();
    lost.sort_unstable();
    lost
}

fn assert_copied_once(script: &Script, blocks: u64, except: &[u64]) {
    let given = copied(script, 1).into_iter();
    let mut given: Vec<u64> = given.flat_map(|(at, n)| at..at + u64::from(n)).collect();
    given.sort_unstable();
    let whole = (0..blocks).filter(|block| !except.contains(block));
    assert_eq!(given, whole.collect::<Vec<_>>());
    assert_eq!(recorded_lost(script), except);
}

#[test]
fn what_every_source_has_lost_is_lost_on_the_target_and_the_rest_is_copied() {
    let (mut script, bad) = (degraded(2, 40), [5, 20, 21]);
    let fault = |_, block, _| bad.contains(&block).then_some(Fault::Lost);
    assert_eq!(resilver_with(&mut script, fault), Some(0));
    assert_copied_once(&script, 40, &bad);
}

/// Store 2 stays out of sync, so the detach cannot clear the write-intent bits.
#[test]
fn a_degraded_detach_settles_lost_blocks_on_the_members_that_stay_connected() {
    for (disconnects, expected) in [(false, [2, 2]), (true, [2, 1])] {
        let mut script = degraded(3, 40);
        script.lose(2, (1, 2), &[0]);
        let fault = |_, block, _| (block == 5).then_some(Fault::Lost);
        assert!(resilver_with(&mut script, fault).is_some());
        assert_eq!(recorded_lost(&script), [5]);
        let stamps = script.committed(2, 3, &[0, 1]);
        script.serve(stamps);
        script.sent.clear();

        let settle = Command::Settle { all_in_sync: false };
        let leaving = script.step(Event::Detach);
        let mut rest = script.serve_except(leaving, |to, what| to == 1 && *what == settle);
        assert!(!script.sent.contains(&(1, Command::CloseSlice)));
        if disconnects {
            rest = script.step(Event::PathLost(Members::one(at(1))));
        }
        assert_eq!(script.serve(rest), [Effect::Detached]);
        let settles = [0_usize, 1].map(|store| {
            let sent = script.sent.iter().filter(|(to, _)| *to == store);
            sent.filter(|(_, what)| *what == settle).count()
        });
        assert_eq!(settles, expected);
    }
}

#[test]
fn a_block_that_stays_corrupt_on_every_source_is_recorded_as_lost_after_a_wait() {
    let (mut script, bad) = (degraded(3, 40), [5, 20, 21]);
    let fault = |_, block, _| bad.contains(&block).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, fault), Some(22));
    assert_copied_once(&script, 40, &bad);
}

#[test]
fn a_snapshot_does_not_restart_the_wait_for_a_corrupt_block() {
    for (is_overwritten, pause_s, seconds) in [(false, 5, 6), (true, 5, 22), (false, 400, 22)] {
        let mut script = degraded(2, 40);
        script.stores[0].bad_state = BlockState::Corrupt;
        let fault = |_, block| (block == 5).then_some(Fault::Medium);
        let opened = script.open(1);
        serve_with(&mut script, opened, fault);
        // Eleven failed reads account for 16.5 s of the 22.75 s.
        for _ in 0..10 {
            script.now = script.armed[&Timer::Resilver].0;
            let retry = script.timer(Timer::Resilver);
            serve_with(&mut script, retry, fault);
        }
        for snapshot in [Some((1, SnapshotState::Pending)), None] {
            let sent = script.step(Event::Generations(VolumeGenerations::of(2, snapshot)));
            script.serve(sent);
        }
        if is_overwritten {
            script.run(1, write(5, false));
        }
        script.step(Event::PathLost(Members::one(at(1))));
        script.now += pause_s * 1000 * MS;
        let waited = resilver_with(&mut script, |at, block, _| fault(at, block));
        assert_eq!((waited, recorded_lost(&script)), (Some(seconds), vec![5]));
    }
}

/// Lets time pass, and accepts the held commands that record a block as lost, which a fake store would refuse.
fn pass_and_accept_losses(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds * 10 {
        cluster.pass_ms(100);
        for (command, ..) in std::mem::take(&mut cluster.held) {
            let result = Ok(Answer::Done);
            cluster.step(Event::Done { command, result });
        }
    }
}

#[test]
fn stores_rejoin_with_a_corrupt_block_although_snapshots_come_and_go() {
    // The stores can learn of a deletion before the client does.
    for (period_s, kept, lead_s) in [(1, 1, 0), (7, 1, 0), (7, 1, 3), (7, 7, 0)] {
        let mut cluster = Cluster::filled(3);
        cluster.stop(1);
        cluster.stop(2);
        let op = cluster.submit(write(5, true), NEW);
        cluster.pass_ms(60_000);
        assert_eq!(cluster.result(op), Some(Ok(NEW)));
        cluster.corrupt(0, 5);
        cluster.hold(|_, what| matches!(what, Command::MarkLost(..)));
        cluster.start(&[1, 2]);
        let mut seconds = 0;
        while cluster.metad.isr.count() < 3 && seconds < 300 {
            cluster.snapshot();
            let generations = &mut cluster.metad.generations;
            if generations.snapshots.len() > kept {
                generations.snapshots.pop_first();
            }
            let generations = generations.clone();
            for store in &mut cluster.stores {
                store.drop_deleted(&generations);
            }
            pass_and_accept_losses(&mut cluster, lead_s);
            cluster.step(Event::Generations(generations));
            pass_and_accept_losses(&mut cluster, period_s - lead_s);
            seconds += period_s;
            let is_early = seconds * 1000 < UNREADABLE_WAIT_MS.0;
            assert!(!is_early || cluster.metad.isr.count() == 1);
        }
        let case = (period_s, kept, lead_s);
        assert_eq!(cluster.metad.isr.count(), 3, "{case:?}");
    }
}

#[test]
fn a_resilver_without_good_blocks_waits_for_minutes_only_if_a_disk_fails_the_read() {
    for (state, seconds) in [
        (BlockState::Corrupt, 22),
        (BlockState::ChecksumLost, 22),
        (BlockState::Unreadable, 371),
    ] {
        let mut script = degraded(3, 1);
        script.stores[2].bad_state = state;
        let fault = |_, _, _| Some(Fault::Medium);
        assert_eq!(resilver_with(&mut script, fault), Some(seconds));
        assert_eq!(recorded_lost(&script), [0]);
    }
}

#[test]
fn a_block_that_a_source_may_still_have_is_not_recorded_as_lost() {
    let mut script = degraded(2, 40);
    let healed = |_, block, seconds| (block == 5 && seconds < 15).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, healed), Some(16));
    assert_copied_once(&script, 40, &[]);

    for fault in [Fault::Lost, Fault::Medium] {
        let mut script = degraded(3, 40);
        let different = |at, block, _| (block == 5 + at as u64).then_some(fault);
        assert_eq!(resilver_with(&mut script, different), Some(0));
        assert_copied_once(&script, 40, &[]);
    }
}

#[test]
fn a_disk_that_fails_every_read_for_minutes_loses_no_block() {
    let outage = |_, _, seconds| (seconds < 300).then_some(Fault::Medium);
    let mut script = degraded(2, 40);
    script.stores[0].bad_state = BlockState::Unreadable;
    assert!(resilver_with(&mut script, outage).is_some());
    assert_copied_once(&script, 40, &[]);

    let mut script = degraded(2, 2000);
    assert_eq!(resilver_with(&mut script, outage), None);
    assert_eq!(recorded_lost(&script), [0; 0]);
}

#[test]
fn a_block_that_only_the_target_can_read_is_not_overwritten() {
    let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
    let on_source = |at, block, _| (at == 0 && block == 5).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, on_source), None);
    assert_eq!(recorded_lost(&script), [0; 0]);

    let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
    let everywhere = |_, block, _| (block == 5).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, everywhere), Some(22));
    assert_eq!(
        (copied(&script, 1), recorded_lost(&script)),
        (vec![], vec![5])
    );
}

#[test]
fn the_last_good_copy_outlasts_an_outage_of_the_disk_of_the_target() {
    for (outage_s, joins_at, lost) in [(300, None, vec![]), (u64::MAX, Some(371), vec![5])] {
        let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
        script.stores[1].bad_state = BlockState::Unreadable;
        let fault = |at, block, seconds| {
            (block == 5 && (at == 0 || seconds < outage_s)).then_some(Fault::Medium)
        };
        assert_eq!(resilver_with(&mut script, fault), joins_at);
        assert_eq!(recorded_lost(&script), lost);
    }
}

#[test]
fn an_outdated_copy_of_a_corrupt_block_does_not_keep_the_target_out_of_sync() {
    let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
    let on_source = |at, block, _| (at == 0 && block == OUTDATED).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, on_source), Some(22));
    assert_eq!(recorded_lost(&script), [OUTDATED]);
}

#[test]
fn only_a_current_copy_of_an_unreadable_block_keeps_the_target_out_of_sync() {
    for (bad, joins_at, lost) in [(OUTDATED, Some(371), vec![OUTDATED]), (5, None, vec![])] {
        let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
        script.stores[0].bad_state = BlockState::Unreadable;
        let on_source = |at, block, _| (at == 0 && block == bad).then_some(Fault::Medium);
        assert_eq!(resilver_with(&mut script, on_source), joins_at);
        assert_eq!(recorded_lost(&script), lost);
    }
}

#[test]
fn a_lost_checksum_delays_the_resilver_of_a_complete_target_but_does_not_stop_it() {
    let mut script = super::repair_cost::attached_without_store_1(&[range(0, 40)]);
    script.stores[0].bad_state = BlockState::ChecksumLost;
    let on_source = |at, block, _| (at == 0 && block == 5).then_some(Fault::Medium);
    assert_eq!(resilver_with(&mut script, on_source), Some(22));
    assert_eq!(recorded_lost(&script), [5]);
}

#[test]
fn reconciliation_keeps_members_that_have_one_block_corrupt_and_lost() {
    let mut script = Script::new(2);
    script.stores[0].marks = vec![0];
    script.step(crate::core::Event::Start);
    let opened = (0..2).flat_map(|store| script.open(store)).collect();
    let fault = |at: usize, block| (block == 5).then_some([Fault::Medium, Fault::Lost][at]);
    assert_eq!(serve_with(&mut script, opened, fault), []);
    assert!(script.traced.contains(&TraceEvent::Reconciled));
    assert!(
        !script
            .sent
            .iter()
            .any(|(_, what)| matches!(what, Command::MarkLost(..)))
    );
}

#[test]
fn a_read_succeeds_if_each_of_its_blocks_is_readable_on_some_member() {
    for (bad, result) in [([9, 11], done(1)), ([9, 9], failed(1, HostFault::Medium))] {
        let mut script = Script::attached(2);
        let sent = script.host(1, HostOpKind::Read(range(8, 8)));
        let fault = |at: usize, block| (block == bad[at]).then_some(Fault::Medium);
        assert_eq!(serve_with(&mut script, sent, fault), [result]);
    }
}

#[test]
fn a_read_is_repeated_block_by_block_when_its_last_untried_member_is_removed() {
    let mut script = Script::attached(3);
    script.step(Event::PathLost(Members::one(at(2))));
    let fault = |at: usize, block| (block == [9, 11][at]).then_some(Fault::Medium);
    let sent = script.host(1, HostOpKind::Read(range(8, 8)));
    assert_eq!(serve_with(&mut script, sent, fault), []);
    script.now += 300 * MS;
    let pings = script.timer(Timer::Grace(at(2)));
    assert!(serve_with(&mut script, pings, fault).contains(&done(1)));
}

#[test]
fn reconciliation_takes_each_chunk_from_the_majority() {
    let mut script = Script::new(3);
    for (index, store) in (0..).zip(&mut script.stores) {
        (store.marks, store.differs) = (vec![0], vec![index]);
    }
    script.step(crate::core::Event::Start);
    let opened = (0..3).flat_map(|store| script.open(store)).collect();
    assert_eq!(script.serve(opened), [Effect::Attached]);
    for index in 0..3_u8 {
        let lba = Lba(u64::from(index) * 16);
        assert_eq!(copied(&script, index.into()), [(lba.0, 16)]);
        let (store, blocks) = (ReplicaId(u32::from(index) + 1), 16);
        assert!(
            script
                .traced
                .contains(&TraceEvent::Differed { store, lba, blocks })
        );
    }
}

#[test]
fn a_request_to_record_a_block_as_lost_waits_for_every_member() {
    let mut script = Script::attached(2);
    let sent = script.host(1, HostOpKind::MarkLost(range(5, 1)));
    let held = script.serve_except(sent, |store, _| store == 1);
    assert!(!held.contains(&done(1)));
    assert_eq!(script.serve(held), [done(1)]);
    assert_eq!(recorded_lost(&script), [5]);
    let refused = script.host(2, HostOpKind::MarkLost(range(5, 2)));
    assert_eq!(refused, [failed(2, HostFault::Range)]);
}

/// The digest of the extent fails with the error of block 4. Only a corrupt block can return in several versions.
#[test]
fn a_vote_by_digests_tells_a_lost_block_from_its_corrupt_neighbour() {
    for (lost, corrupt) in [(4, 5), (5, 4)] {
        let mut script = Script::new(2);
        script.stores[0].marks = vec![0];
        script.stores[1].tracks_blocks = false;
        script.step(Event::Start);
        let opened = (0..2).flat_map(|store| script.open(store)).collect();
        let fault = |_, block| {
            let medium = (block == corrupt).then_some(Fault::Medium);
            medium.or((block == lost).then_some(Fault::Lost))
        };
        assert_eq!(serve_with(&mut script, opened, fault), []);
        script.now += UNREADABLE_WAIT_MS.1 * MS;
        let retried = script.timer(Timer::Reconcile);
        assert_eq!(serve_with(&mut script, retried, fault), []);
        assert!(script.traced.contains(&TraceEvent::Reconciled));
        assert_eq!(recorded_lost(&script), [corrupt]);
    }
}

#[test]
fn a_resilver_waits_minutes_for_an_inherited_block_only_if_a_disk_fails_the_read() {
    for is_corrupt in [true, false] {
        let mut cluster = Cluster::filled(2);
        cluster.snapshot();
        cluster.snapshot();
        cluster.hold(|to, what| to == 0 && is_write(what));
        cluster.submit(write(5, true), NEW);
        cluster.crash_host();
        cluster.stop(1);
        cluster.attach();
        if is_corrupt {
            cluster.corrupt(0, 5);
        } else {
            cluster.stores[0].unreadable.insert(5);
        }
        cluster.hold(|_, what| matches!(what, Command::MarkLost(..)));
        cluster.start(&[1]);
        cluster.pass_ms(60_000);
        assert_eq!(cluster.held.len(), usize::from(is_corrupt));
        cluster.pass_ms(360_000);
        assert!(matches!(
            cluster.held[..],
            [(_, 1, Command::MarkLost(Lba(5), _))]
        ));
    }
}

/// Resilvers store 1, which fails every write that touches `refused` until another write covers block `bad`. Returns
/// whether it asks to join.
fn joins_although_writes_fail(refused: std::ops::Range<u64>, bad: u64) -> bool {
    let (mut script, mut is_bad) = (degraded(2, 64), true);
    for _attempt in 0..32 {
        let mut todo = std::collections::VecDeque::from(script.open(1));
        while let Some(effect) = todo.pop_front() {
            if matches!(effect, Effect::AskMetad { .. }) {
                return true;
            }
            let Effect::Send { command, to, what } = effect else {
                continue;
            };
            if let Command::Write { range: written, .. } = &what {
                if is_bad && refused.clone().any(|it| written.overlaps(range(it, 1))) {
                    todo.extend(script.fault(command, Fault::Medium));
                    continue;
                }
                is_bad &= !written.overlaps(range(bad, 1));
            }
            let answer = script.stores[to.index()].reply(&what);
            todo.extend(script.answer(command, answer));
        }
        script.step(Event::PathLost(Members::one(at(1))));
        script.now += 60_000 * MS;
    }
    false
}

#[test]
fn a_target_joins_although_it_fails_writes_until_a_later_block_is_overwritten() {
    assert!(joins_although_writes_fail(1..2, 2));
    assert!(joins_although_writes_fail(33..36, 40));
}

#[test]
fn a_target_that_keeps_failing_a_write_does_not_join() {
    assert!(!joins_although_writes_fail(1..2, 100));
}
