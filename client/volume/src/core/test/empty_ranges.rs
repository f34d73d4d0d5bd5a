//! Tests that the number of requests of a resilver or a reconciliation depends on the volume's data, not on its size.

use super::script::{Script, ask, config, discard, grant, members, range};
use crate::core::{Command, Event, Grant};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::MembershipSeq;

/// 12 TiB.
const SHARDS: u64 = 3 << 20;

/// Resilvers the blank store 2 of a ring of three stores with two replicas, in which shard n is on the stores n and
/// n + 1. The sources have a block in each of `shards`, and the target has a stale block in each of `stale`.
/// Returns the shards that were copied or zeroed, and the number of presence requests.
fn resilver(snapshots: u32, shards: &[u64], stale: &[u64]) -> (Vec<u64>, usize) {
    let complete = (1..=snapshots).map(|number| (number, SnapshotState::Complete));
    let generations = VolumeGenerations::of(snapshots + 1, complete);
    let mut grant = Grant {
        seq: MembershipSeq(5),
        isr: members(&[0, 1]),
        generations: generations.clone(),
        ..grant(3, SHARDS)
    };
    grant.map.shape.replicas = 2;
    let mut script = Script::with(config(1), grant);
    let block = |shard: &u64| range(shard * 1024, 1);
    for (store, scripted) in (0..2).zip(&mut script.stores) {
        let holds = |shard: &&u64| store == *shard % 3 || store == (*shard + 1) % 3;
        scripted.present = shards.iter().filter(holds).map(block).collect();
        scripted.stamp = (5, members(&[0, 1]));
        scripted.generations = generations.clone();
    }
    script.stores[2].incomplete = true;
    script.stores[2].present = stale.iter().map(block).collect();
    script.stores[2].differs = stale.iter().map(|shard| shard * 64).collect();
    script.step(Event::Start);
    for store in 0..2 {
        let opened = script.open(store);
        script.serve(opened);
    }
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 5, &[0, 1, 2])]);

    let copies = script.sent.iter().filter_map(|(_, what)| match what {
        Command::Write { range, .. } | Command::Zero { range, .. } => Some(range.start().0 / 1024),
        _ => None,
    });
    let mut copies: Vec<u64> = copies.collect();
    copies.sort_unstable();
    let is_presence = |(_, what): &&(usize, Command)| matches!(what, Command::ReadPresence { .. });
    (copies, script.sent.iter().filter(is_presence).count())
}

#[test]
fn an_empty_volume_takes_one_request_per_source_and_generation() {
    // The target is in two replica sets, and is asked together with the source of each.
    assert_eq!(resilver(0, &[], &[]), (Vec::new(), 4));
    assert_eq!(resilver(4, &[], &[]), (Vec::new(), 5 * 4));
}

#[test]
fn distant_blocks_are_copied_although_each_source_holds_only_some_of_them() {
    let shards = [1, 1_000_000, 2_000_000, SHARDS - 1];
    let (copies, requests) = resilver(0, &shards, &[]);
    assert_eq!(copies, shards);
    assert!(requests <= 4 * (shards.len() + 1), "{requests} requests");

    // The scripted stores report the same blocks in every generation.
    let (copies, requests) = resilver(1, &shards, &[]);
    assert_eq!(copies, shards.map(|shard| [shard; 2]).concat());
    assert!(requests <= 8 * (shards.len() + 1), "{requests} requests");
}

#[test]
fn a_block_that_only_the_target_has_is_not_skipped() {
    assert_eq!(resilver(0, &[], &[2_000_000]).0, [2_000_000]);
    assert_eq!(resilver(1, &[], &[2_000_000]).0, [2_000_000; 2]);
}

#[test]
fn a_reconciliation_of_every_region_votes_only_where_some_member_has_blocks() {
    let mut script = Script::sized(2, 512);
    script.stores[0].marks = (0..512).collect();
    for (store, region) in script.stores.iter_mut().zip([3, 400]) {
        store.tracks_blocks = true;
        store.present = vec![range(region * 1024 + 7, 1)];
    }
    script.step(Event::Start);
    for store in 0..2 {
        let opened = script.open(store);
        script.serve(opened);
    }
    let inspected = script.sent.iter().filter_map(|(_, what)| match what {
        Command::Inspect(range, _) => Some(range.start().0 / 1024),
        _ => None,
    });
    let mut regions: Vec<u64> = inspected.collect();
    regions.dedup();
    assert_eq!(regions, [3, 400]);
    assert_eq!(script.machine.regions_to_reconcile(), 0);
}

#[test]
fn discards_of_space_that_no_store_has_allocated_are_not_replayed() {
    const DISCARDED: u64 = 512;
    let mut script = Script::sized(2, DISCARDED).attach();
    script.lose(1, (0, 2), &[0]);
    for region in 0..DISCARDED {
        script.run(region, discard(region * 1024, 1024));
    }
    script.stores[1].present = vec![range(300 * 1024, 1)];
    script.sent.clear();
    script.now += 60_000_000_000;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 2, &[0, 1])]);
    let zeroed = script.sent.iter().filter_map(|(_, what)| match what {
        Command::Zero { range, .. } => Some(range.start().0 / 1024),
        _ => None,
    });
    assert_eq!(Vec::from_iter(zeroed), [300]);
    assert!(script.sent.len() < 32, "{} commands", script.sent.len());
}
