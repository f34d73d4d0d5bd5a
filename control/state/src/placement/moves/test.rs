//! Tests that the planner runs few moves at a time, respects capacity, and terminates.

use super::traffic::CONCURRENT_MOVES_MAX;
use super::*;
use crate::test::{TestCluster, VOL, server, store, stores, volume};
use crate::{AdminState, Command, Domain, NewVolume, RefusalCode, Slice, VolumeChange};
use shardmap::units::{Nsid, ServerId};

fn drain(it: &mut TestCluster, server: u32) {
    it.run(Command::SetServerAdminState {
        server: ServerId(server),
        admin_state: AdminState::Draining,
    });
}

fn all(it: &TestCluster) -> Vec<Move> {
    moves(&it.state, &PlanInput::default())
}

fn input(lost: &BTreeSet<StoreId>) -> PlanInput {
    PlanInput {
        avoid: lost.clone(),
        lost: lost.clone(),
        ..PlanInput::default()
    }
}

/// Builds a cluster with eight volumes on three servers, and an empty fourth server.
fn lab() -> TestCluster {
    lab_of(1 << 30)
}

fn lab_of(size_bytes: u64) -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    for i in 1..=8 {
        it.run(Command::CreateVolume(NewVolume {
            id: VolumeId([i; 16]),
            size_bytes,
            ..volume(&format!("v{i}"))
        }));
    }
    it.confirm_all();
    it.run(server(4));
    it.run(store(4, 4));
    it
}

/// Runs rebalancing moves one at a time until none is left, and returns their number.
fn even_out(it: &mut TestCluster) -> usize {
    let input = PlanInput {
        rebalance: true,
        ..PlanInput::default()
    };
    for moved in 0..100 {
        let planned = moves(&it.state, &input);
        let next = planned.iter().find_map(|m| match m.step {
            MoveStatus::Next(to) => Some((m.volume, m.from, to)),
            MoveStatus::Running(_) | MoveStatus::Waits | MoveStatus::Stuck(_) => None,
        });
        let Some((volume, from, to)) = next else {
            assert_eq!(planned, []);
            return moved;
        };
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        it.confirm_all();
        let running = moves(&it.state, &input);
        assert!(running.iter().any(|m| m.step == MoveStatus::Running(to)));
        it.run_offline_resilver(volume, |isr| isr.insert(to));
        let last_incarnation = moves(&it.state, &input);
        assert_eq!(
            (last_incarnation[0].from, &last_incarnation[0].step),
            (from, &MoveStatus::Next(to))
        );
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        it.run_offline_resilver(volume, |isr| isr.remove(&from));
    }
    panic!("it never ends")
}

#[test]
fn a_new_server_gets_its_share_and_then_rebalancing_stops() {
    let mut it = lab_of(4 << 30);
    assert_eq!(all(&it), [], "rebalancing is not enabled");
    assert!(even_out(&mut it) < 9, "each part moves once at most");
    let slices = it.state.slices.values().filter(|s| !s.dropped);
    let mut provisioned = BTreeMap::<StoreId, u64>::new();
    slices.for_each(|s| {
        *provisioned.entry(s.store.real_id()).or_default() += s.provisioned_bytes >> 30
    });
    let (least, most) = (provisioned.values().min(), provisioned.values().max());
    assert!(
        provisioned.len() == 4 && most.unwrap() - least.unwrap() <= 4,
        "{provisioned:?}"
    );
    assert_eq!(even_out(&mut it), 0);
}

/// The store has no provisioned space in use, but is full of snapshot data.
#[test]
fn a_store_without_space_gets_nothing() {
    let it = lab_of(4 << 30);
    let fill = |free| Usage {
        used: 16 << 30,
        free,
        held: Vec::new(),
        ..Usage::default()
    };
    let input = |free| PlanInput {
        rebalance: true,
        usage: (1..=4).map(|n| (StoreId(n), fill(free))).collect(),
        ..PlanInput::default()
    };
    assert_eq!(moves(&it.state, &input(1 << 30)), []);
    assert!(!moves(&it.state, &input(1 << 40)).is_empty());
}

fn count(moves: &[Move], is: impl Fn(&MoveStatus) -> bool) -> usize {
    moves.iter().filter(|m| is(&m.step)).count()
}

#[test]
fn a_server_is_drained_a_few_volumes_at_a_time() {
    let mut it = lab();
    assert_eq!(all(&it), []);
    drain(&mut it, 2);
    let planned = all(&it);
    assert!(
        planned
            .iter()
            .all(|m| m.from == ReplicaId(2) && m.bytes == 1 << 30)
    );
    assert_eq!(
        count(&planned, |s| *s == MoveStatus::Next(ReplicaId(4))),
        CONCURRENT_MOVES_MAX
    );
    assert_eq!(
        count(&planned, |s| *s == MoveStatus::Waits),
        8 - CONCURRENT_MOVES_MAX
    );
    for m in planned {
        if let MoveStatus::Next(to) = m.step {
            let change = VolumeChange::Move { from: m.from, to };
            let volume = m.volume;
            it.run(Command::ChangeVolume { volume, change });
        }
    }
    let planned = all(&it);
    assert_eq!(
        count(&planned, |s| *s == MoveStatus::Running(ReplicaId(4))),
        CONCURRENT_MOVES_MAX
    );
    assert_eq!(
        count(&planned, |s| *s == MoveStatus::Waits),
        8 - CONCURRENT_MOVES_MAX
    );
}

/// Two of their moves have begun and cannot progress. The other volumes must not wait for them.
#[test]
fn volumes_of_an_unresponsive_host_do_not_block_other_moves() {
    let mut it = lab();
    drain(&mut it, 2);
    let stranded = [1, 2, 3].map(|n| VolumeId([n; 16]));
    for volume in stranded {
        it.attach_volume(volume, 1);
    }
    for volume in &stranded[..2] {
        let (from, to) = (ReplicaId(2), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        let volume = *volume;
        it.run(Command::ChangeVolume { volume, change });
    }
    let input = PlanInput {
        stranded: stranded.into(),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    let begins = planned
        .iter()
        .filter(|m| m.step == MoveStatus::Next(ReplicaId(4)));
    let begins: Vec<VolumeId> = begins.map(|m| m.volume).collect();
    assert_eq!(begins, [4, 5].map(|n| VolumeId([n; 16])));
}

#[test]
fn stalled_moves_occupy_no_slot_and_stalled_volumes_begin_last() {
    let mut it = lab();
    drain(&mut it, 2);
    let ids = |numbers: &[u8]| -> BTreeSet<VolumeId> {
        numbers.iter().map(|n| VolumeId([*n; 16])).collect()
    };
    for volume in ids(&[1, 2]) {
        let change = VolumeChange::Move {
            from: ReplicaId(2),
            to: ReplicaId(4),
        };
        it.run(Command::ChangeVolume { volume, change });
    }
    let begins = |stalled: &[u8]| -> BTreeSet<VolumeId> {
        let input = PlanInput {
            stalled: ids(stalled),
            ..PlanInput::default()
        };
        let planned = moves(&it.state, &input).into_iter();
        planned
            .filter(|m| m.change().is_some())
            .map(|m| m.volume)
            .collect()
    };
    assert_eq!(begins(&[]), ids(&[]));
    assert_eq!(begins(&[1]), ids(&[3]));
    assert_eq!(begins(&[1, 2, 3, 4]), ids(&[5, 6]));
}

#[test]
fn reducing_replicas_keeps_the_reachable_stores() {
    for (replicas, stride, dead) in [
        (1, 3, &[1][..]),
        (1, 3, &[2]),
        (1, 3, &[3]),
        (1, 3, &[1, 2]),
        (2, 3, &[1]),
        (1, 5, &[1, 3]),
    ] {
        let mut it = TestCluster::with_servers(stride.into());
        it.run(Command::CreateVolume(NewVolume {
            stride: Some(stride),
            ..volume("v")
        }));
        it.confirm_all();
        let change = VolumeChange::Replication {
            replicas,
            domain: Domain::Server,
            stride: 0,
        };
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        let input = PlanInput {
            unreachable: stores(dead),
            ..PlanInput::default()
        };
        let planned = moves(&it.state, &input);
        let spared = planned
            .iter()
            .filter(|m| m.step == MoveStatus::Next(FREE_SLOT));
        let spared: BTreeSet<ReplicaId> = spared.map(|m| m.from).collect();
        assert!(
            !spared.is_disjoint(&crate::fixtures::replicas(dead)),
            "{dead:?} of {stride}: {spared:?}"
        );
        let map = &it.state.volumes[&VOL].map;
        let stays = |store: &ReplicaId| {
            !spared.contains(store) && !input.unreachable.contains(&store.real_id())
        };
        for shard in map.period() {
            let readable = map.stores_of(shard).filter(stays).count();
            assert!(
                readable >= replicas.into(),
                "{dead:?} of {stride}: {spared:?}"
            );
        }
    }
}

/// Four volumes of one replica and 28 GiB, two on each store. Those that began on store 1 are full.
fn one_full_store() -> (TestCluster, BTreeSet<VolumeId>) {
    let mut it = TestCluster::with_servers(2);
    for i in 1..=4 {
        it.run(Command::CreateVolume(NewVolume {
            id: VolumeId([i; 16]),
            size_bytes: 28 << 30,
            replicas: 1,
            stride: Some(1),
            ..volume(&format!("v{i}"))
        }));
    }
    it.confirm_all();
    let on_first = it.state.slices.values().filter(|s| s.store == ReplicaId(1));
    let written = on_first.map(|slice| slice.volume).collect();
    (it, written)
}

fn rebalancing(it: &TestCluster, written: &BTreeSet<VolumeId>) -> PlanInput {
    let fill = |store: &StoreId| {
        let here = it
            .state
            .slices
            .iter()
            .filter(|(_, s)| s.store.real_id() == *store && !s.dropped);
        let held = here.map(|(nsid, s)| {
            (
                *nsid,
                s.provisioned_bytes * u64::from(written.contains(&s.volume)),
            )
        });
        let held: Vec<(Nsid, u64)> = held.collect();
        let used: u64 = held.iter().map(|(_, bytes)| bytes).sum();
        (
            *store,
            Usage {
                used,
                free: (54u64 << 30).saturating_sub(used),
                held,
                ..Usage::default()
            },
        )
    };
    PlanInput {
        rebalance: true,
        usage: it.state.stores.keys().map(fill).collect(),
        ..PlanInput::default()
    }
}

fn complete(it: &mut TestCluster, planned: &Move) {
    let (volume, MoveStatus::Next(to)) = (planned.volume, &planned.step) else {
        panic!("{planned:?}")
    };
    it.run(Command::ChangeVolume {
        volume,
        change: planned.change().unwrap(),
    });
    it.confirm_all();
    it.run_offline_resilver(volume, |isr| isr.insert(*to));
    it.run(Command::ChangeVolume {
        volume,
        change: planned.change().unwrap(),
    });
    it.run_offline_resilver(volume, |isr| isr.remove(&planned.from));
}

#[test]
fn rebalancing_evens_out_used_and_provisioned_space_and_then_ends() {
    let (mut it, written) = one_full_store();
    for is_written in [true, false] {
        let planned = moves(&it.state, &rebalancing(&it, &written));
        assert_eq!(
            written.contains(&planned[0].volume),
            is_written,
            "{planned:?}"
        );
        complete(&mut it, &planned[0]);
    }
    let input = rebalancing(&it, &written);
    assert_eq!(moves(&it.state, &input), []);
    assert!(
        input
            .usage
            .values()
            .all(|fill| fill.used == 28 << 30 && fill.held.len() == 2),
        "{input:?}"
    );
}

#[test]
fn rebalancing_waits_until_a_store_has_reported_what_it_received() {
    let (mut it, written) = one_full_store();
    let mut stale = rebalancing(&it, &written);
    let first = moves(&it.state, &stale).remove(0);
    complete(&mut it, &first);
    stale.moved.insert(first.volume);
    let planned = moves(&it.state, &stale);
    assert!(
        !planned.is_empty() && planned.iter().all(|m| m.step == MoveStatus::Waits),
        "{planned:?}"
    );
}

#[test]
fn a_lost_target_is_replaced_or_the_move_is_reported_as_stuck() {
    let mut it = lab();
    it.run(server(5));
    it.run(store(5, 5));
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = VolumeId([1; 16]);
    it.run(Command::ChangeVolume { volume, change });
    let lost = BTreeSet::from([to.real_id()]);
    let step = |it: &TestCluster, lost| {
        let planned = moves(&it.state, &input(lost));
        let ours = planned.into_iter().find(|m| m.volume == volume);
        ours.expect("it moves").step
    };
    assert_eq!(
        step(&it, &lost),
        MoveStatus::Next(from),
        "no move is requested"
    );
    drain(&mut it, 2);
    assert_eq!(
        step(&it, &lost),
        MoveStatus::Next(from),
        "the lost target goes first"
    );
    let change = VolumeChange::Move { from: to, to: from };
    it.run(Command::ChangeVolume { volume, change });
    assert_eq!(step(&it, &lost), MoveStatus::Next(ReplicaId(5)));
    let lost = BTreeSet::from([to.real_id(), StoreId(5)]);
    let MoveStatus::Stuck(reason) = step(&it, &lost) else {
        panic!("no store can take it")
    };
    assert_eq!(reason.code, RefusalCode::NoRoom);
}

/// All of the source's concurrent moves had the lost store as their target.
#[test]
fn moves_to_a_lost_target_do_not_block_each_other_from_getting_a_new_one() {
    let mut it = lab();
    drain(&mut it, 2);
    for planned in all(&it) {
        if let Some(change) = planned.change() {
            let volume = planned.volume;
            it.run(Command::ChangeVolume { volume, change });
        }
    }
    it.run(server(5));
    it.run(store(5, 5));
    let planned = moves(&it.state, &input(&BTreeSet::from([StoreId(4)])));
    let elsewhere = count(&planned, |step| *step == MoveStatus::Next(ReplicaId(5)));
    assert_eq!(elsewhere, CONCURRENT_MOVES_MAX, "{planned:?}");
}

/// Targets are chosen by the average usage of volumes, and this volume uses more.
#[test]
fn a_volume_that_fills_its_target_moves_to_another_store_and_not_back() {
    let mut it = lab();
    it.run(server(5));
    it.run(store(5, 5));
    drain(&mut it, 2);
    let volume = VolumeId([1; 16]);
    let first = StoreId(4);
    let full = BTreeSet::from([first]);
    let step = |it: &TestCluster, full: &BTreeSet<StoreId>, too_small: &[StoreId]| {
        let input = PlanInput {
            full: full.clone(),
            too_small: too_small.iter().map(|store| (volume, *store)).collect(),
            ..PlanInput::default()
        };
        let planned = moves(&it.state, &input);
        let ours = planned.into_iter().filter(|m| m.volume == volume);
        ours.map(|m| (m.from, m.step)).collect::<Vec<_>>()
    };
    let go = |it: &mut TestCluster, from, to| {
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
    };
    let from = ReplicaId(2);
    go(&mut it, from, first.first_replica());
    assert_eq!(joining_replicas_on(&it.state, &full), [(volume, first)]);
    let second = StoreId(5);
    assert_eq!(
        step(&it, &full, &[first]),
        [(first.first_replica(), MoveStatus::Next(from))]
    );
    go(&mut it, first.first_replica(), from);
    assert_eq!(
        step(&it, &full, &[first]),
        [(from, MoveStatus::Next(second.first_replica()))]
    );
    go(&mut it, from, second.first_replica());
    let full = BTreeSet::from([second]);
    let back = (second.first_replica(), MoveStatus::Next(from));
    assert_eq!(step(&it, &full, &[first, second]), [back]);
    go(&mut it, second.first_replica(), from);
    let [(_, MoveStatus::Stuck(_))] = &step(&it, &full, &[first, second])[..] else {
        panic!("it has been everywhere")
    };
}

#[test]
fn a_running_move_stays_in_the_plan_after_the_drain_is_cancelled() {
    let mut it = lab();
    drain(&mut it, 2);
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = VolumeId([1; 16]);
    it.run(Command::ChangeVolume { volume, change });
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Active,
    });
    let told: Vec<_> = all(&it).into_iter().map(|m| (m.volume, m.step)).collect();
    assert_eq!(told, [(volume, MoveStatus::Running(to))]);
}

/// All eight volumes would fit by provisioned space alone.
#[test]
fn the_estimated_usage_of_moves_does_not_overfill_a_store() {
    let mut it = lab();
    drain(&mut it, 2);
    let fill = |used, free| Usage {
        used,
        free,
        held: Vec::new(),
        ..Usage::default()
    };
    let input = PlanInput {
        usage: BTreeMap::from([
            (StoreId(2), fill(8 << 30, 0)),
            (StoreId(4), fill(0, 5 << 30)),
        ]),
        thorough: true,
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    assert_eq!(count(&planned, |s| matches!(s, MoveStatus::Stuck(_))), 3);
}

/// Seven are almost empty, and one has grown by its snapshots.
#[test]
fn the_usage_of_a_volume_decides_where_it_fits() {
    let mut it = lab();
    drain(&mut it, 2);
    let large = VolumeId([3; 16]);
    let slices = it.state.slices.iter();
    let slices = slices.filter(|(_, slice)| slice.store == ReplicaId(2));
    let held = |volume| if volume == large { 4 << 30 } else { 5 << 20 };
    let input = PlanInput {
        usage: BTreeMap::from([
            (
                StoreId(2),
                Usage {
                    used: 5 << 30,
                    free: 0,
                    held: slices.map(|(nsid, s)| (*nsid, held(s.volume))).collect(),
                    ..Usage::default()
                },
            ),
            (
                StoreId(4),
                Usage {
                    free: 3 << 30,
                    ..Usage::default()
                },
            ),
        ]),
        thorough: true,
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    let stuck = planned.iter().filter_map(|m| match &m.step {
        MoveStatus::Stuck(reason) => Some((m.volume, reason.sentence.as_str())),
        MoveStatus::Running(_) | MoveStatus::Next(_) | MoveStatus::Waits => None,
    });
    let [(volume, reason)] = stuck.collect::<Vec<_>>()[..] else {
        panic!("{planned:?}")
    };
    assert_eq!(volume, large);
    assert!(
        reason.contains("needs 4.0 GiB of free space and 1.0 GiB of provisioned space"),
        "{reason}"
    );
    assert!(reason.contains("lacks 1.0 GiB of space"), "{reason}");
}

#[test]
fn a_slice_with_only_a_short_last_shard_does_not_inflate_the_estimate_for_its_neighbours() {
    let mut it = TestCluster::with_servers(4);
    let mut new = volume("v");
    (new.replicas, new.stride, new.size_bytes) = (2, Some(3), new.shard_bytes + 4096);
    it.run(Command::CreateVolume(new));
    it.confirm_all();
    let usage = |(nsid, slice): (&Nsid, &Slice)| {
        let held = vec![(*nsid, 1 << 20)];
        (
            slice.store.real_id(),
            Usage {
                held,
                ..Usage::default()
            },
        )
    };
    let input = PlanInput {
        usage: it.state.slices.iter().map(usage).collect(),
        ..PlanInput::default()
    };
    let estimator = UsageEstimator::new(&it.state, &input, it.state.provisioned_bytes());
    let volume = &it.state.volumes[&VOL];
    for (slot, _) in volume.map.slots() {
        let need = estimator.need(volume, volume.map.group_of_slot(slot));
        assert!(need.space < 2 << 20, "slot {slot} needs {}", need.space);
    }
}

/// The target is drained too, before the source has become empty.
#[test]
fn a_move_to_a_draining_store_needs_another_target() {
    let mut it = lab();
    drain(&mut it, 2);
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = VolumeId([1; 16]);
    it.run(Command::ChangeVolume { volume, change });
    let input = PlanInput {
        to_drain: BTreeSet::from([to.real_id()]),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    assert_eq!(count(&planned, |s| matches!(s, MoveStatus::Stuck(_))), 7);
    let back = planned
        .iter()
        .find(|m| m.volume == volume)
        .and_then(Move::change);
    assert_eq!(back, Some(VolumeChange::Move { from: to, to: from }));
    it.run(Command::ChangeVolume {
        volume,
        change: back.unwrap(),
    });
    it.run(server(5));
    it.run(store(5, 5));
    let planned = moves(&it.state, &input);
    let ours = planned.iter().filter(|m| m.volume == volume);
    let ours: Vec<_> = ours.map(|m| (m.from, m.step.clone())).collect();
    assert_eq!(ours, [(from, MoveStatus::Next(ReplicaId(5)))]);
}

#[test]
fn a_dry_run_of_a_drain_changes_nothing() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(server(4));
    it.run(store(4, 4));
    let before = it.state.clone();
    let stores = it.state.volumes[&VOL].map.stores.clone();
    let input = PlanInput {
        to_drain: stores[..1].iter().map(|s| s.real_id()).collect(),
        ..PlanInput::default()
    };
    let asked = moves(&it.state, &input);
    assert_eq!(asked.len(), 1);
    let next = matches!(asked[0].step, MoveStatus::Next(to) if !stores.contains(&to));
    assert!(next, "{asked:?}");
    assert_eq!(it.state, before);
}

/// Three servers are provisioned to 250 %, and a fourth to 240 %.
#[test]
fn the_overcommit_limit_stops_a_drain_but_not_a_repair() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(NewVolume {
        size_bytes: 160 << 30,
        stride: Some(3),
        ..volume("v")
    }));
    it.run(server(4));
    it.run(store(4, 4));
    let other = NewVolume {
        id: VolumeId([8; 16]),
        size_bytes: 150 << 30,
        replicas: 1,
        ..volume("w")
    };
    it.run(Command::CreateVolume(other));
    it.confirm_all();
    let to_drain = BTreeSet::from([StoreId(2)]);
    let drain = PlanInput {
        to_drain: to_drain.clone(),
        ..PlanInput::default()
    };
    assert!(matches!(
        moves(&it.state, &drain)[0].step,
        MoveStatus::Stuck(_)
    ));
    let repair = moves(
        &it.state,
        &PlanInput {
            lost: to_drain,
            ..drain
        },
    )
    .remove(0);
    let (volume, change) = (repair.volume, repair.change().unwrap());
    assert_eq!(
        it.run(Command::ChangeVolume { volume, change }),
        crate::Reply::Done
    );
}

#[test]
fn repairs_go_by_the_replicas_that_are_left_and_then_by_use_and_small_ones_start_together() {
    let mut it = lab();
    let id = |n| VolumeId([n; 16]);
    it.attach_volume(id(5), 1);
    let epoch = it.attach_volume(id(7), 1).epoch;
    it.run(crate::test::requests::set_isr(
        id(7),
        epoch,
        1,
        crate::test::replicas(&[2, 3]),
    ));
    it.run(Command::ForceDetach { volume: id(7) });
    let mut seen = input(&BTreeSet::from([StoreId(2)]));
    seen.to_drain.clone_from(&seen.lost);
    let starting = |seen: &PlanInput| {
        let planned = moves(&it.state, seen)
            .into_iter()
            .filter(|m| m.change().is_some());
        Vec::from_iter(planned.map(|m| m.volume))
    };
    assert_eq!(starting(&seen), [id(7), id(5)]);
    let empty = Usage {
        free: 50 << 30,
        ..Usage::default()
    };
    seen.usage = (1..=4)
        .map(|store| (StoreId(store), empty.clone()))
        .collect();
    assert_eq!(starting(&seen).len(), 8);
}
