//! Tests of stores that are reverted to an image of their running server (rules Z3, Z4 and Z6 to Z9).

use super::cluster::{Cluster, NEW, REGIONS};
use super::script::{at, grant, members};
use super::store::FakeStore;
use crate::core::{Command, Effect, Event, FailReason, Timer};
use shardmap::units::{MembershipSeq, OpenId, REGION_BYTES};
use slice::history::{History, IssuedOpenId, OpenIdRun};
use std::collections::BTreeSet;

/// Returns an idle volume with two replicas, whose open IDs cover all writes.
pub(super) fn cluster() -> Cluster {
    cluster_of(2)
}

/// Like [`cluster`], with the two replicas of each shard spread over this many stores.
fn cluster_of(stores: u8) -> Cluster {
    let store = |index| {
        let mut store = FakeStore::new();
        store.history = Some(History {
            current: IssuedOpenId {
                store: [index; 16],
                open_id: OpenId(1),
                proof: 77,
            },
            advances: true,
            runs: vec![OpenIdRun::single(OpenId(1))],
            ..History::default()
        });
        store
    };
    let mut grant = grant(stores.into(), REGIONS);
    grant.map.shape.replicas = 2;
    let mut it = Cluster::with(grant, (1..=stores).map(store).collect()).fill();
    advance(&mut it);
    it
}

/// Advances the open IDs of all stores, and lets the client learn them. Returns the new ID.
pub(super) fn advance(it: &mut Cluster) -> OpenId {
    let newest = advance_stores(it);
    it.pass_ms(4000);
    newest
}

fn advance_stores(it: &mut Cluster) -> OpenId {
    let mut newest = OpenId(0);
    for store in &mut it.stores {
        let opening = store.restarts + 1;
        let Some(history) = &mut store.history else {
            continue;
        };
        newest = OpenId((history.current.open_id.number() + 1) << 32 | opening);
        (history.current.open_id, history.pending) = (newest, 0);
        history.runs.push(OpenIdRun::single(newest));
    }
    newest
}

#[test]
fn writes_that_no_open_id_covers_are_repaired_from_the_member_that_has_not_restarted() {
    // The write is settled or not, and the image has write-intent bits or not.
    for (wait_ms, idle_ms) in [(0, 0), (5000, 0), (0, 600_000), (5000, 600_000)] {
        let mut it = cluster();
        it.pass_ms(idle_ms);
        let mut image = it.stores[0].clone();
        if idle_ms > 0 {
            image.marks.clear();
        }
        it.write(3, NEW);
        it.pass_ms(wait_ms);
        it.stores[0] = image;
        it.crash_and_start(&[0]);
        assert_eq!(it.read(3), Ok(NEW), "{wait_ms} {idle_ms}");
        advance(&mut it);
        it.assert_recovers(3, NEW);
    }
}

#[test]
fn a_resilver_compares_the_uncovered_writes_and_copies_only_the_lost_ones() {
    let mut it = cluster();
    it.write(2, NEW);
    it.pass_ms(3000);
    let image = it.stores[0].clone();
    it.write(3, NEW);
    it.pass_ms(3000);
    it.stores[0] = image;
    it.crash(&[0]);
    it.submit(super::script::write(9, true), NEW);
    it.pass_ms(10_000);
    it.client.sent.clear();
    it.start(&[0]);
    it.pass_ms(15_000);
    advance(&mut it);
    it.assert_recovers(3, NEW);
    assert!(!it.copied(0).contains(&2));
}

#[test]
fn a_crash_or_a_reconnection_is_no_revert_and_compares_no_covered_write() {
    let mut it = cluster();
    it.write(3, NEW);
    advance(&mut it);
    it.disconnect(&[1]);
    it.start(&[1]);
    it.crash_and_start(&[0]);
    it.assert_recovers(3, NEW);
    assert_eq!((it.compared(0), it.metad.seq), (vec![], MembershipSeq(1)));
}

#[test]
fn a_store_that_resumes_from_its_memory_is_noticed_by_its_count_of_writes() {
    let mut it = cluster();
    // The store also counts failed writes, which must not make up for a lost one.
    it.stores[0].history.as_mut().unwrap().writes += 10;
    it.write(2, NEW);
    it.pass_ms(5000);
    let image = it.stores[0].clone();
    it.write(3, NEW);
    it.stores[0] = image;
    it.disconnect(&[0]);
    it.start(&[0]);
    let claim = it.client.machine.revert_claim(at(0));
    assert_eq!(
        claim.map(|claim| claim.from_store),
        Some(OpenId::unissued(1))
    );
    assert_eq!(it.read(3), Ok(NEW));
}

#[test]
fn a_new_client_presents_the_open_id_that_another_replica_has_kept() {
    for reverted in [0, 1] {
        let mut it = cluster();
        let image = it.stores[reverted].clone();
        it.write(3, NEW);
        let lost = advance(&mut it);
        it.crash_host();
        it.stores[reverted] = image;
        it.attach();
        let claim = it.client.machine.revert_claim(at(reverted));
        assert_eq!(
            claim.map(|claim| (claim.from_metad, claim.proof)),
            Some((lost, 77))
        );
        assert_eq!(
            (it.metad.isr, it.read(3)),
            (members(&[1 - reverted]), Ok(NEW))
        );
    }
}

#[test]
fn a_release_passes_on_the_newest_open_ids_even_if_the_members_may_differ() {
    for may_differ in [false, true] {
        let mut it = cluster();
        it.write(3, NEW);
        let newest = advance(&mut it);
        if may_differ {
            it.hold(|_, what| matches!(what, Command::Settle { .. }));
            it.crash_and_start(&[0]);
        }
        it.step(Event::Release);
        let report = it.metad.equal.expect("the holder reports");
        assert_eq!(report.seq == MembershipSeq(0), may_differ);
        assert_eq!(Vec::from_iter(report.open_ids.into_values()), [newest; 2]);
    }
}

/// Returns a volume whose last write no open ID covers, and an image of a store from before that write.
fn with_uncovered_write(imaged: usize, is_idle: bool) -> (Cluster, FakeStore) {
    let mut it = cluster();
    let mut image = it.stores[imaged].clone();
    if is_idle {
        image.marks.clear();
    }
    it.write(3, NEW);
    for store in &mut it.stores {
        store.history.as_mut().unwrap().pending = 1;
    }
    (it, image)
}

#[test]
fn a_detach_or_an_exit_leaves_the_open_ids_of_the_last_writes_on_the_other_replicas() {
    for (reverted, end) in [(0, Event::Detach), (1, Event::PrepareExit)] {
        let (mut it, image) = with_uncovered_write(reverted, false);
        it.step(end);
        it.pass_ms(100);
        let is_urgent = |what: &Command| {
            matches!(
                what,
                Command::ReadHistory {
                    is_urgent: true,
                    ..
                }
            )
        };
        assert!(it.sent_to(reverted).any(is_urgent));
        advance(&mut it);
        assert!(it.stores.iter().all(|store| store.marks.is_empty()));
        it.crash_host();
        it.stores[reverted] = image;
        it.attach();
        assert_eq!(
            (it.metad.isr, it.read(3)),
            (members(&[1 - reverted]), Ok(NEW))
        );
    }
}

#[test]
fn a_new_client_repairs_the_last_writes_of_the_previous_one_from_the_member_that_has_not_restarted()
{
    for (reverted, is_idle) in [(0, false), (0, true), (1, false), (1, true)] {
        // A detach stops waiting for an ID that does not advance, and keeps the write-intent bits.
        for detaches in [false, true] {
            let (mut it, image) = with_uncovered_write(reverted, is_idle);
            if detaches {
                it.step(Event::Detach);
            }
            it.pass_ms(3000);
            assert_eq!(it.client.machine.is_established(), !detaches);
            it.crash_host();
            it.stores[reverted] = image;
            it.crash_and_start(&[reverted]);
            it.attach();
            assert_eq!(it.read(3), Ok(NEW), "{reverted} {is_idle} {detaches}");
            advance(&mut it);
            it.assert_recovers(3, NEW);
        }
    }
}

#[test]
fn a_member_without_checksums_repairs_the_last_writes_of_one_that_has_restarted() {
    let (mut it, image) = with_uncovered_write(0, false);
    it.pass_ms(3000);
    it.stores[1].forget_checksums();
    it.stores[0] = image;
    it.crash_and_start(&[0]);
    assert_eq!(it.read(3), Ok(NEW));
    assert_eq!((it.copied(0), it.copied(1)), (vec![3], vec![]));
}

fn set_pending(it: &mut Cluster) {
    for store in &mut it.stores {
        store.history.as_mut().unwrap().pending = 1;
    }
}

/// Returns a cluster whose pass over the write-intent bits waits for open IDs.
fn with_waiting_pass() -> Cluster {
    let mut it = cluster();
    it.crash_host();
    (it.config.stable_period_ms, it.config.write_intent_bytes_max) = (60_000, REGION_BYTES);
    it.attach();
    advance(&mut it);
    set_pending(&mut it);
    it.write(3, NEW);
    it.write(1024, NEW);
    it.pass_ms(100);
    it
}

#[test]
fn a_volume_that_fails_while_it_waits_for_open_ids_becomes_idle() {
    let mut it = with_waiting_pass();
    let effects = it.client.step(Event::Fence);
    assert!(effects.contains(&Effect::Failed(FailReason::Fenced)));
    it.pass_ms(5000);
    assert!(!it.client.armed.contains_key(&Timer::History));
}

#[test]
fn a_pass_beside_writes_clears_no_bit_before_the_other_replica_has_an_open_id_for_it() {
    let mut it = with_waiting_pass();
    let has_cleared = |it: &Cluster| {
        let is_clear = |what: &Command| matches!(what, Command::ClearMarks { .. });
        it.sent_to(1).any(is_clear)
    };
    assert!(!has_cleared(&it));
    let covering = advance_stores(&mut it);
    // The pass does not wait for the IDs of later writes.
    set_pending(&mut it);
    it.write(4, NEW);
    it.pass_ms(100);
    assert!(has_cleared(&it));
    let kept = &it.stores[1].history.as_ref().unwrap().peers;
    assert_eq!(kept[0].open_id, covering);
}

#[test]
fn a_revert_directly_after_a_switchover_loses_no_write_of_the_previous_holder() {
    let (mut it, image) = with_uncovered_write(0, true);
    it.step(Event::Release);
    it.attach();
    it.stores[0] = image;
    it.crash_and_start(&[0]);
    assert_eq!(it.read(3), Ok(NEW));
    advance(&mut it);
    it.assert_recovers(3, NEW);
}

#[test]
fn a_resilver_by_a_new_client_finds_the_last_writes_that_an_image_lacks() {
    let (mut it, image) = with_uncovered_write(0, true);
    it.pass_ms(3000);
    it.crash_host();
    it.stores[0] = image;
    it.crash(&[0]);
    it.attach();
    assert_eq!(it.metad.isr, members(&[1]));
    it.start(&[0]);
    it.pass_ms(15_000);
    advance(&mut it);
    it.assert_recovers(3, NEW);
}

#[test]
fn the_next_client_repeats_a_comparison_of_the_last_writes_that_was_interrupted() {
    let (mut it, image) = with_uncovered_write(0, true);
    it.pass_ms(3000);
    it.crash_host();
    it.stores[0] = image;
    it.crash_and_start(&[0]);
    it.hold(|_, what| matches!(what, Command::Inspect(..) | Command::Hash(..)));
    it.attach();
    // A repair has set the store's bit again, and the IDs are due to be shared.
    it.stores[0].marks = it.stores[1].marks.clone();
    advance(&mut it);
    it.crash_host();
    it.attach();
    assert_eq!(it.read(3), Ok(NEW));
}

#[test]
fn the_new_open_id_of_a_crashed_store_is_shared_once_its_last_writes_have_been_compared() {
    let (mut it, _) = with_uncovered_write(0, false);
    it.pass_ms(3000);
    it.crash_host();
    it.crash_and_start(&[0]);
    it.hold(|_, what| matches!(what, Command::Inspect(..) | Command::Hash(..)));
    it.attach();
    advance(&mut it);
    let newest = it.stores[0].history.as_ref().unwrap().current.open_id;
    let kept = |it: &Cluster| it.stores[1].history.as_ref().unwrap().peers[0].open_id;
    assert_ne!(kept(&it), newest);
    it.release();
    it.pass_ms(3000);
    assert_eq!(kept(&it), newest);
}

#[test]
fn a_leaving_store_stays_until_the_last_writes_of_the_remaining_one_have_been_compared() {
    let (mut it, image) = with_uncovered_write(0, true);
    it.pass_ms(3000);
    it.crash_host();
    it.stores[0] = image;
    it.crash_and_start(&[0]);
    it.hold(|_, what| matches!(what, Command::Inspect(..) | Command::Hash(..)));
    it.attach();
    let mut map = it.metad.map.clone();
    map.desired_replicas = 1;
    it.step(Event::ReplicaSlots {
        map,
        leaving: members(&[1]),
        min_in_sync: 0,
    });
    it.pass_ms(1000);
    assert_eq!(it.metad.isr, members(&[0, 1]));
    it.release();
    it.pass_ms(1000);
    assert_eq!((it.metad.isr, it.read(3)), (members(&[0]), Ok(NEW)));
}

#[test]
fn a_detach_that_keeps_the_write_intent_bits_settles_its_last_writes() {
    let (mut it, _) = with_uncovered_write(0, false);
    it.client.sent.clear();
    it.step(Event::Detach);
    it.pass_ms(3000);
    assert!(!it.client.machine.is_established());
    for store in [0, 1] {
        assert!(!it.stores[store].marks.is_empty());
        let is_settle = |what: &&Command| matches!(what, Command::Settle { .. });
        assert_eq!(it.sent_to(store).filter(is_settle).count(), 2);
    }
}

#[test]
fn an_attach_compares_no_settled_write_if_no_store_has_restarted() {
    let (mut it, _) = with_uncovered_write(0, false);
    it.pass_ms(3000);
    it.crash_host();
    it.stores[1].marks.clear(); // as on the source of a resilver
    it.attach();
    assert_eq!((it.compared(0), it.compared(1)), (vec![], vec![]));
}

#[test]
fn a_store_that_crashes_directly_after_an_attach_is_compared_only_in_its_own_shards() {
    for is_removed in [false, true] {
        let mut it = cluster_of(3);
        it.crash_host();
        it.attach();
        it.crash(&[0]);
        if is_removed {
            it.submit(super::script::write(9, true), NEW);
            it.pass_ms(10_000);
            assert_eq!(it.metad.isr, members(&[1, 2]));
        }
        it.client.sent.clear();
        it.start(&[0]);
        it.pass_ms(15_000);
        assert_eq!(it.metad.isr, members(&[0, 1, 2]));
        // Store 0 does not hold shard 1, and a real store would refuse a copy of it.
        let compared = (0..3).flat_map(|store| it.compared(store));
        let shards: BTreeSet<_> = compared.map(|block| block / 1024).collect();
        assert_eq!(Vec::from_iter(shards), [0, 2], "{is_removed}");
    }
}

#[test]
fn a_crash_before_a_short_attachment_does_not_make_its_successor_compare_whole_regions() {
    let mut it = cluster();
    it.step(Event::Detach);
    it.crash_host();
    it.crash_and_start(&[0]);
    // The store's new opening has another ID.
    advance(&mut it);
    it.attach();
    it.write(3, NEW);
    it.crash_host();
    it.attach();
    assert_eq!(it.compared(0), [3]);
}
