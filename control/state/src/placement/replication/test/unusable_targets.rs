//! Tests that a repair or a drain finishes whenever each shard has a usable store, although the stores that could take
//! a whole slice are offline or full.

use super::{cloned, copies, in_sync, lab, remove_dropped_slices};
use crate::placement::moves::{Move, MoveStatus, PlanInput, Usage, moves};
use crate::test::{TestCluster, VOL, store, stores, volume};
use crate::{AdminState, Command, Domain, NewVolume, Reply};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use shardmap::units::{ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

const SOURCE: StoreId = StoreId(1);
/// Of six servers, only this one has none of the shards of [`SOURCE`].
const OPPOSITE: StoreId = StoreId(4);

/// Performs one step of the leader or of a holder, or returns false if there is none. No resilver to a full or lost
/// store finishes.
pub(super) fn step(it: &mut TestCluster, input: &PlanInput) -> bool {
    remove_dropped_slices(it);
    let planned = moves(&it.state, input);
    if let Some((volume, change)) = planned.iter().find_map(|m| Some((m.volume, m.change()?))) {
        let reply = it.run(Command::ChangeVolume { volume, change });
        assert_eq!(reply, Reply::Done, "{planned:?}");
        return true;
    }
    let unusable = &input.lost | &input.full;
    let can_join = |store: &ReplicaId| !unusable.contains(&store.real_id());
    let volumes = || it.state.volumes.iter();
    let joins = volumes().find_map(|(id, v)| Some((*id, v.out_of_sync().find(can_join)?)));
    let leaves = volumes().find_map(|(id, v)| Some((*id, *v.leaving.first()?)));
    match (joins, leaves) {
        (Some((id, store)), _) => it.run_offline_resilver(id, |isr| isr.insert(store)),
        (None, Some((id, store))) => it.run_offline_resilver(id, |isr| isr.remove(&store)),
        (None, None) => return false,
    }
    true
}

/// Performs all steps, and asserts that no move is left.
pub(super) fn finish(it: &mut TestCluster, input: &PlanInput) {
    assert!((0..400).any(|_| !step(it, input)), "it never ends");
    assert_eq!(moves(&it.state, input), []);
}

/// Returns the input for an evacuation of [`SOURCE`].
fn evacuate(it: &mut TestCluster, is_lost: bool) -> PlanInput {
    let lost: BTreeSet<StoreId> = is_lost.then_some(SOURCE).into_iter().collect();
    if is_lost {
        assert_eq!(
            it.run(Command::DeclareStoreLost { store: SOURCE }),
            Reply::Done
        );
    }
    PlanInput {
        to_drain: [SOURCE].into(),
        avoid: lost.clone(),
        lost,
        ..PlanInput::default()
    }
}

fn check_repaired(it: &TestCluster, replicas: u8) {
    let (found, replicas) = (in_sync(&it.state), usize::from(replicas));
    assert!(
        found.iter().all(|has| *has == (replicas, replicas)),
        "{found:?}"
    );
    for volume in it.state.volumes.values() {
        assert_eq!(volume.fewest_replicas(), replicas, "{volume:?}");
        assert_eq!(
            volume.out_of_sync().chain(volume.aliases_on(SOURCE)).next(),
            None
        );
    }
}

fn is_stuck(planned: &Move) -> bool {
    matches!(planned.step, MoveStatus::Stuck(_))
}

#[test]
fn the_second_disk_of_a_dead_server_does_not_prevent_a_split() {
    for (servers, replicas) in [(3, 2), (4, 3), (5, 3)] {
        let mut it = lab(servers, replicas);
        it.run(store(servers + 1, 1));
        let mut input = evacuate(&mut it, true);
        input.avoid.insert(StoreId(servers + 1));
        finish(&mut it, &input);
        check_repaired(&it, replicas);
    }
}

#[test]
fn other_servers_take_over_when_the_only_replacement_fills_up_or_is_lost() {
    for case in 0..8 {
        let [is_lost, has_clone, fills] = [1, 2, 4].map(|bit| case & bit != 0);
        let mut it = lab(6, 3);
        if has_clone {
            cloned(&mut it);
        }
        let mut input = evacuate(&mut it, is_lost);
        assert!(step(&mut it, &input));
        assert_eq!(it.state.volumes[&VOL].aliases_on(OPPOSITE).count(), 2);
        input.avoid.insert(OPPOSITE);
        match fills {
            true => input.full.insert(OPPOSITE),
            false => input.lost.insert(OPPOSITE),
        };
        finish(&mut it, &input);
        check_repaired(&it, 3);
    }
}

/// The stores have space for 600 MiB each. Each of the two slices uses 512 MiB.
#[test]
fn a_dry_run_splits_the_slices_for_which_the_replacement_has_no_space_left() {
    let mut it = lab(6, 3);
    it.second_volume();
    let mut input = evacuate(&mut it, false);
    let usage = Usage {
        used: 1 << 30,
        free: 600 << 20,
        held: Vec::new(),
        ..Usage::default()
    };
    input.usage = (1..=6).map(|id| (StoreId(id), usage.clone())).collect();
    input.thorough = true;
    let planned = moves(&it.state, &input);
    assert!(!planned.iter().any(is_stuck), "{planned:?}");
    let is_piece: Vec<bool> = planned.iter().map(|m| m.is_piece).collect();
    assert_eq!(is_piece, [false, true, true, true]);
}

#[test]
fn a_split_continues_when_the_replacement_returns() {
    let mut it = lab(6, 3);
    let online = evacuate(&mut it, false);
    let offline = PlanInput {
        avoid: [OPPOSITE].into(),
        ..online.clone()
    };
    assert!(step(&mut it, &offline));
    let begun = it.state.volumes[&VOL].joining.clone();
    finish(&mut it, &online);
    check_repaired(&it, 3);
    assert!(begun.len() == 1 && begun.is_subset(&it.state.volumes[&VOL].isr));
}

/// Returns whether each shard of [`SOURCE`] has a usable store on a server without another in-sync replica of it.
fn has_placement(it: &TestCluster, unusable: &BTreeSet<StoreId>, replicas: u8) -> bool {
    let (state, volume) = (&it.state, &it.state.volumes[&VOL]);
    volume.map.period().all(|shard| {
        let holders = volume
            .map
            .stores_of(shard)
            .filter(|s| volume.isr.contains(s));
        let usable = state
            .stores
            .keys()
            .copied()
            .filter(|s| !unusable.contains(s));
        let all = holders
            .map(ReplicaId::real_id)
            .chain(usable)
            .filter(|s| *s != SOURCE);
        let servers: BTreeSet<_> = all.map(|s| state.stores[&s].server).collect();
        servers.len() >= usize::from(replicas)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn an_evacuation_finishes_if_a_placement_exists(
        (servers, stride) in (3..=7u32).prop_flat_map(|servers| (Just(servers), 3..=servers)),
        replicas in 2..=3u8,
        second_disks in prop::collection::btree_set(1..=3u32, 0..=3),
        is_lost: bool,
        steps_before in 0..4usize,
        full in prop::collection::vec(2..=10u32, 0..8),
    ) {
        let mut it = TestCluster::with_servers(stride);
        it.run(Command::CreateVolume(NewVolume { replicas, ..volume("v") }));
        it.confirm_all();
        for id in stride + 1..=servers {
            it.run(crate::test::server(id));
            it.run(store(id, id));
        }
        for (id, server) in (servers + 1..).zip(second_disks) {
            it.run(store(id, server));
        }
        let mut input = evacuate(&mut it, is_lost);
        (0..steps_before).for_each(|_| _ = step(&mut it, &input));
        input.full = stores(&full);
        input.avoid.extend(&input.full);
        if has_placement(&it, &input.full, replicas) {
            finish(&mut it, &input);
            check_repaired(&it, replicas);
        } else {
            prop_assert!((0..100).any(|_| !step(&mut it, &input)), "it never ends");
            input.thorough = true;
            prop_assert!(moves(&it.state, &input).iter().any(is_stuck));
        }
    }
}

/// The remains of a third replica look like a split that has begun, but the missing piece has no failure domain.
#[test]
fn lost_stores_are_replaced_whole_if_their_pieces_have_no_failure_domain() {
    let mut it = lab(3, 2);
    for server in 1..=3 {
        it.run(store(server + 3, server));
    }
    it.run(copies(3, Domain::Server));
    finish(&mut it, &PlanInput::default());
    it.run(copies(2, Domain::Server));
    let lost = stores(&[1, 2]);
    for store in lost.iter().copied() {
        assert_eq!(it.run(Command::DeclareStoreLost { store }), Reply::Done);
    }
    let input = PlanInput {
        to_drain: lost.clone(),
        avoid: lost.clone(),
        lost,
        ..PlanInput::default()
    };
    finish(&mut it, &input);
    check_repaired(&it, 2);
}

/// Builds three servers, of which the third is cordoned, so that one piece of [`SOURCE`] has no failure domain. Its
/// server also has stores 4 and 5.
fn without_a_domain_for_one_piece() -> TestCluster {
    let mut it = lab(3, 2);
    it.run(Command::CreateVolume(NewVolume {
        id: VolumeId([8; 16]),
        replicas: 2,
        ..volume("w")
    }));
    it.confirm_all();
    it.run(store(4, 1));
    it.run(store(5, 1));
    it.run(Command::SetServerAdminState {
        server: ServerId(3),
        admin_state: AdminState::Cordoned,
    });
    it
}

/// The two pieces occupy their target, so no other move could begin.
#[test]
fn the_pieces_of_a_split_that_cannot_finish_stay_while_no_store_can_take_the_whole_replica() {
    let mut it = without_a_domain_for_one_piece();
    let mut input = evacuate(&mut it, false);
    input.avoid = stores(&[4, 5]);
    assert!(step(&mut it, &input) && step(&mut it, &input));
    assert!(it.state.volumes.values().all(|it| it.joining.len() == 1));
    let planned = moves(&it.state, &input);
    assert!(
        planned.iter().all(|it| it.change().is_none()),
        "{planned:?}"
    );
}

#[test]
fn a_split_that_cannot_finish_does_not_resume_when_the_replacement_fills_up() {
    let mut it = without_a_domain_for_one_piece();
    let mut input = evacuate(&mut it, true);
    input.avoid = stores(&[1, 4, 5]);
    assert!((0..20).any(|_| !step(&mut it, &input)));
    input.avoid = stores(&[1, 5]);
    assert!(step(&mut it, &input));
    assert_eq!(it.state.volumes[&VOL].aliases_on(StoreId(4)).count(), 1);
    (input.avoid, input.full) = (stores(&[1, 4]), stores(&[4]));
    finish(&mut it, &input);
    check_repaired(&it, 2);
}
