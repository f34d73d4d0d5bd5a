//! Tests changing a volume's *stride*, the number of stores that its data is spread over. The volume is spread over
//! more stores than it was created on, and then over fewer.

use super::*;
use crate::Refusal;

fn spread(volume: VolumeId, stride: u16) -> Command {
    last_incarnation(volume, 3, stride)
}

const fn last_incarnation(volume: VolumeId, replicas: u8, stride: u16) -> Command {
    let change = VolumeChange::Replication {
        replicas,
        domain: Domain::Server,
        stride,
    };
    Command::ChangeVolume { volume, change }
}

/// Creates a volume with three replicas on three servers, and then adds servers up to `servers`.
fn grown(servers: u32) -> TestCluster {
    let mut it = lab(3, 3);
    for id in 4..=servers {
        it.run(server(id));
        it.run(store(id, id));
    }
    it
}

/// Counts the volume's slices on each store.
fn parts(it: &TestCluster, volume: VolumeId) -> BTreeMap<StoreId, usize> {
    let mut parts = BTreeMap::new();
    for (_, store) in it.state.volumes[&volume].map.slots() {
        *parts.entry(store.real_id()).or_default() += 1;
    }
    parts
}

#[test]
fn a_volume_spreads_over_servers_that_were_added_later() {
    let mut it = grown(12);
    assert_eq!(it.run(spread(VOL, 12)), Reply::Done);
    assert_eq!(settle(&mut it), 36, "three replicas in twelve parts");
    assert_eq!(in_sync(&it.state), [(3, 3); 12]);
    assert_eq!(provisioned(&it), 3 << 30);
    let parts = parts(&it, VOL);
    assert_eq!(parts.len(), 12);
    assert!(parts.values().all(|n| (2..=4).contains(n)), "{parts:?}");
    // The spread volume can be drained like any other.
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    settle(&mut it);
    assert_eq!(in_sync(&it.state), [(3, 3); 12]);
    it.run(Command::RemoveStore { store: StoreId(2) });
}

/// There are only as many failure domains as replicas, so old and new replicas share a domain for a while.
#[test]
fn three_servers_with_more_disks_are_enough() {
    let mut it = grown(3);
    for id in 4..=6 {
        it.run(store(id, id - 3));
    }
    it.run(spread(VOL, 6));
    settle(&mut it);
    assert_eq!(in_sync(&it.state), [(3, 3); 6]);
    assert!(parts(&it, VOL).values().all(|n| *n == 3));
}

#[test]
fn a_stride_change_can_be_reversed_half_way() {
    let mut it = grown(6);
    let before = it.state.volumes[&VOL].map.stores.clone();
    it.run(spread(VOL, 6));
    for _ in 0..5 {
        let planned = moves(&it.state, &PlanInput::default());
        let next = planned.iter().find_map(|m| Some((m.volume, m.change()?)));
        let (volume, change) = next.expect("it goes on");
        it.run(Command::ChangeVolume { volume, change });
        it.confirm_all();
        let comes = *it.state.volumes[&VOL].joining.first().unwrap();
        it.run_offline_resilver(VOL, |isr| isr.insert(comes));
    }
    it.run(spread(VOL, 3));
    assert_eq!(settle(&mut it), 0);
    let map = &it.state.volumes[&VOL].map;
    assert_eq!((&map.stores, map.desired_stride_factor), (&before, 0));
}

#[test]
fn any_stride_can_follow_any_other() {
    let mut it = grown(12);
    for (replicas, stride) in [
        (3, 6),
        (2, 12),
        (2, 9),
        (3, 3),
        (1, 9),
        (3, 9),
        (3, 6),
        (3, 3),
    ] {
        assert_eq!(
            it.run(last_incarnation(VOL, replicas, stride)),
            Reply::Done,
            "{replicas} on {stride}"
        );
        settle(&mut it);
        let (now, replicas) = (in_sync(&it.state), usize::from(replicas));
        assert!(
            now.iter().all(|now| *now == (replicas, replicas)),
            "{stride}: {now:?}"
        );
        assert_eq!(now.len(), usize::from(stride));
        assert_eq!(it.state.volumes[&VOL].map.stride(), stride);
    }
    assert_eq!(provisioned(&it), 3 << 30);
}

fn reason(it: &mut TestCluster, command: Command) -> Refusal {
    let Reply::Refused(reason) = it.run(command) else {
        panic!("it should be refused")
    };
    reason
}

#[test]
fn an_invalid_stride_is_refused_with_one_that_works() {
    let mut it = grown(18);
    let refused = [
        (10, RefusalCode::Invalid),
        (2, RefusalCode::Invalid),
        (21, RefusalCode::TooFewServers),
        (18, RefusalCode::Limit),
    ];
    for (stride, code) in refused {
        let reason = reason(&mut it, spread(VOL, stride));
        assert_eq!(reason.code, code, "{reason:?}");
        assert!(reason.remedy.contains("--stride 15"), "{reason:?}");
    }
    assert_eq!(it.run(last_incarnation(VOL, 2, 18)), Reply::Done);
    settle(&mut it);
    let more = reason(&mut it, last_incarnation(VOL, 3, 0));
    assert!(more.remedy.contains("--stride"), "{more:?}");
}

#[test]
fn the_refusal_of_a_stride_says_how_many_stores_are_needed() {
    let mut it = grown(5);
    for stride in [5, 6] {
        let remedy = reason(&mut it, spread(VOL, stride)).remedy;
        let works = "use --stride 3; for --stride 6 add stores until there are 6";
        assert_eq!(remedy, works, "{stride}");
    }
}

#[test]
fn a_third_stride_waits_until_the_second_is_complete() {
    let mut it = grown(12);
    it.run(spread(VOL, 6));
    let first = moves(&it.state, &PlanInput::default())[0].change().unwrap();
    it.run(Command::ChangeVolume {
        volume: VOL,
        change: first,
    });
    it.confirm_all();
    let early = reason(&mut it, spread(VOL, 9));
    assert_eq!(early.code, RefusalCode::NotReady);
    assert!(early.remedy.contains("--stride 3"), "{early:?}");
    settle(&mut it);
    assert_eq!(it.run(spread(VOL, 9)), Reply::Done);
}

#[test]
fn clones_are_spread_with_their_volume() {
    let mut it = grown(6);
    let clone = cloned(&mut it);
    assert_eq!(it.refused(spread(clone, 6)), RefusalCode::StillUsed);
    it.run(spread(VOL, 6));
    assert_eq!(settle(&mut it), 36);
    assert_eq!(parts(&it, clone), parts(&it, VOL));
    let map = |id| it.state.volumes[&id].map.clone();
    assert_eq!((map(clone).stride(), map(clone).period().count()), (6, 6));
}

/// The plan reports what would be copied before the change is made.
#[test]
fn a_dry_run_of_a_stride_change_plans_a_full_copy() {
    let it = grown(6);
    let input = PlanInput {
        replication: Some(Replication {
            replicas: 3,
            volume: VOL,
            domain: Domain::Server,
            stride: 6,
        }),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    assert_eq!(planned.len(), 18);
    assert_eq!(planned.iter().map(|m| m.bytes).sum::<u64>(), 3 << 30);
    assert_eq!(moves(&it.state, &PlanInput::default()), []);
}

/// Starts the next planned addition of a replica while the stores in `lost` are lost. Returns the joining store.
fn next_joining_store(
    it: &mut TestCluster,
    lost: &BTreeSet<StoreId>,
) -> Result<Option<ReplicaId>, Refusal> {
    let input = PlanInput {
        lost: lost.clone(),
        avoid: lost.clone(),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    let stuck = planned.iter().find_map(|m| match &m.step {
        MoveStatus::Stuck(reason) => Some(reason.clone()),
        MoveStatus::Running(_) | MoveStatus::Next(_) | MoveStatus::Waits => None,
    });
    if let Some(reason) = stuck {
        return Err(reason);
    }
    let mut changes = planned.iter().filter_map(Move::change);
    let fill = changes.find(|change| matches!(change, VolumeChange::AddReplica { .. }));
    let Some(change) = fill else { return Ok(None) };
    let volume = VOL;
    it.run(Command::ChangeVolume { volume, change });
    it.confirm_all();
    Ok(it.state.volumes[&VOL].joining.first().copied())
}

/// Removes a joining replica whose store is lost. Its slice stays on the disk, and so its slot stays occupied.
fn lose(it: &mut TestCluster, joining_store: ReplicaId) -> BTreeSet<StoreId> {
    let (volume, change) = (VOL, VolumeChange::RemoveReplica(joining_store));
    assert_eq!(
        it.run(Command::ChangeVolume { volume, change }),
        Reply::Done
    );
    [joining_store.real_id()].into()
}

#[test]
fn every_store_that_a_volume_spreads_to_can_be_replaced_at_the_widest_stride() {
    for (first, replicas, widest) in [(4, 3, 12), (3, 3, 15), (4, 2, 20)] {
        let new = NewVolume {
            replicas,
            stride: Some(first),
            ..volume("v")
        };
        let mut it = lab_of(24, new);
        let remedy = reason(&mut it, last_incarnation(VOL, replicas, 24)).remedy;
        assert!(remedy.contains(&format!("--stride {widest},")), "{remedy}");
        it.run(last_incarnation(VOL, replicas, widest));
        let mut came = 0;
        while let Some(joining_store) = next_joining_store(&mut it, &BTreeSet::new()).unwrap() {
            let lost = lose(&mut it, joining_store);
            let other = next_joining_store(&mut it, &lost).unwrap().unwrap();
            assert_ne!(other.real_id(), joining_store.real_id());
            it.run_offline_resilver(VOL, |isr| isr.insert(other));
            remove_dropped_slices(&mut it);
            came += 1;
        }
        assert_eq!(came, u16::from(replicas) * widest);
    }
}

#[test]
fn a_volume_that_runs_out_of_slots_suggests_its_previous_stride() {
    let mut it = grown(15);
    it.run(spread(VOL, 15));
    let mut lost = BTreeSet::new();
    let stuck = (0..9).find_map(|_| match next_joining_store(&mut it, &lost) {
        Ok(joining_store) => {
            lost.extend(lose(&mut it, joining_store.unwrap()));
            None
        }
        Err(reason) => Some(reason),
    });
    let reason = stuck.expect("there are 64 replica slots");
    assert_eq!(reason.code, RefusalCode::Limit);
    assert!(
        reason.remedy.contains("volume set v --stride 3"),
        "{reason:?}"
    );
    assert_eq!(it.run(spread(VOL, 3)), Reply::Done);
}

/// A narrower stride was requested, and a server has begun to drain since.
#[test]
fn a_stride_reduction_can_be_cancelled_while_a_server_drains() {
    let mut it = grown(6);
    it.run(spread(VOL, 6));
    settle(&mut it);
    it.run(spread(VOL, 3));
    it.run(Command::SetServerAdminState {
        server: ServerId(6),
        admin_state: AdminState::Draining,
    });
    assert_eq!(it.run(spread(VOL, 6)), Reply::Done);
    settle(&mut it);
    assert_eq!(in_sync(&it.state), [(3, 3); 6]);
}
