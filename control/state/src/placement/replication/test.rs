//! Tests that changing the number of replicas or the failure domain never reduces redundancy below the request.

use crate::placement::moves::{Move, MoveStatus, PlanInput, moves};
use crate::query::domain_of;
use crate::test::{TestCluster, VOL, replicas, server, store, stores, volume};
use crate::{
    AdminState, Command, Domain, NewSpaceLimits, NewVolume, Origin, RefusalCode, Replication,
    Reply, State, VolumeChange,
};
use shardmap::level::Level;
use shardmap::map::{FREE_SLOT, Layout};
use shardmap::units::{Generation, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

fn copies(replicas: u8, domain: Domain) -> Command {
    change(VOL, replicas, domain)
}

const fn change(volume: VolumeId, replicas: u8, domain: Domain) -> Command {
    let change = VolumeChange::Replication {
        replicas,
        domain,
        stride: 0,
    };
    Command::ChangeVolume { volume, change }
}

fn lab(servers: u32, replicas: u8) -> TestCluster {
    lab_of(
        servers,
        NewVolume {
            replicas,
            ..volume("v")
        },
    )
}

fn lab_of(servers: u32, volume: NewVolume) -> TestCluster {
    let mut it = TestCluster::with_servers(servers);
    assert_eq!(it.run(Command::CreateVolume(volume)), Reply::Volume(VOL));
    it.confirm_all();
    it
}

/// Returns, for each shard, the number of in-sync replicas and the number of their failure domains.
fn in_sync(state: &State) -> Vec<(usize, usize)> {
    let volume = &state.volumes[&VOL];
    let domain = state.domain_of(volume).unwrap();
    let of_shard = |shard| {
        let stores = volume.map.stores_of(shard);
        let stores: Vec<ReplicaId> = stores.filter(|s| volume.isr.contains(s)).collect();
        let domains = stores.iter().map(|s| domain_of(state, domain, s.real_id()));
        (stores.len(), domains.collect::<BTreeSet<_>>().len())
    };
    volume.map.period().map(of_shard).collect()
}

/// The target store already has another shard group of the volume in sync.
#[test]
fn a_part_is_copied_only_when_its_own_successor_is_in_sync() {
    let mut it = lab(6, 3);
    let (from, empty) = (ReplicaId(2), BTreeSet::from([StoreId(2)]));
    let input = PlanInput {
        to_drain: empty,
        ..PlanInput::default()
    };
    let step = |it: &TestCluster| {
        let planned = moves(&it.state, &input);
        planned.into_iter().find(|m| m.from == from).unwrap()
    };
    let before = step(&it);
    let MoveStatus::Next(to) = before.step else {
        panic!("{before:?}")
    };
    assert!(it.state.volumes[&VOL].isr.contains(&to), "{before:?}");
    assert!(!before.is_copied(&it.state), "{before:?}");
    let change = VolumeChange::Move { from, to };
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    it.confirm_all();
    let MoveStatus::Running(replacement) = step(&it).step else {
        panic!("it has begun")
    };
    it.run_offline_resilver(VOL, |isr| isr.insert(replacement));
    let after = step(&it);
    assert!(after.is_copied(&it.state), "{after:?}");
}

/// Plays the leader and the storageds until all moves have finished. Returns the number of slices that were copied.
fn settle(it: &mut TestCluster) -> usize {
    let copied = settle_for(it, 2000);
    copied.unwrap_or_else(|| {
        panic!(
            "it never ends: {:?}",
            moves(&it.state, &PlanInput::default())
        )
    })
}

/// Like `settle`, for at most `steps` steps. Returns `None` if work remains.
fn settle_for(it: &mut TestCluster, steps: usize) -> Option<usize> {
    let mut copied = 0;
    for _ in 0..steps {
        let planned = moves(&it.state, &PlanInput::default());
        let next = planned.iter().find_map(|m| Some((m.volume, m.change()?)));
        if let Some((volume, change)) = next {
            assert_eq!(
                it.run(Command::ChangeVolume { volume, change }),
                Reply::Done
            );
            it.confirm_all();
            continue;
        }
        remove_dropped_slices(it);
        let before = in_sync(&it.state);
        let wanted = usize::from(it.state.volumes[&VOL].map.replicas());
        let volumes = || it.state.volumes.iter();
        let out = volumes().find_map(|(id, v)| Some((*id, v.out_of_sync().next()?)));
        let left = volumes().find_map(|(id, v)| Some((*id, *v.leaving.first()?)));
        if let Some((volume, store)) = out {
            copied += 1;
            it.run_offline_resilver(volume, |isr| isr.insert(store));
        } else if let Some((volume, store)) = left {
            it.run_offline_resilver(volume, |isr| isr.remove(&store));
        } else {
            assert_eq!(planned, []);
            return Some(copied);
        }
        let now = in_sync(&it.state);
        for shard in 0..before.len().max(now.len()) {
            let (before, now) = (before[shard % before.len()].1, now[shard % now.len()].1);
            assert!(now >= before.min(wanted), "shard {shard}: {before}, {now}");
        }
    }
    None
}

/// Confirms the removal of all dropped slices, as the storageds would.
fn remove_dropped_slices(it: &mut TestCluster) {
    let slices = it.state.slices.iter().filter(|(_, s)| s.dropped);
    let slices: Vec<_> = slices.map(|(nsid, s)| (s.store.real_id(), *nsid)).collect();
    for (store, nsid) in slices {
        it.run(Command::ConfirmSliceGone { store, nsid });
    }
}

fn provisioned(it: &TestCluster) -> u64 {
    let slices = it.state.slices.values().filter(|s| !s.dropped);
    slices.map(|s| s.provisioned_bytes).sum()
}

/// Each server has two thirds of the volume, and gets the third one.
#[test]
fn two_replicas_on_three_servers_become_three_and_two_again() {
    let mut it = lab(3, 2);
    let before = it.state.volumes[&VOL].map.clone();
    assert_eq!((before.shape.stride, provisioned(&it)), (3, 2 << 30));
    it.run(copies(3, Domain::Server));
    assert_eq!(settle(&mut it), 3);
    assert_eq!(
        (in_sync(&it.state), provisioned(&it)),
        (vec![(3, 3); 3], 3 << 30)
    );
    it.run(copies(2, Domain::Server));
    assert_eq!(settle(&mut it), 0, "nothing is copied to have less");
    assert_eq!(
        (in_sync(&it.state), provisioned(&it)),
        (vec![(2, 2); 3], 2 << 30)
    );
    assert_eq!(it.state.volumes[&VOL].map.stores, before.stores);
}

/// The volume leaves a store, which later returns to the same shard group.
#[test]
fn a_volume_can_have_fewer_replicas_than_it_began_with() {
    let mut it = lab(3, 3);
    it.run(copies(2, Domain::Server));
    assert_eq!(settle(&mut it), 0);
    assert_eq!(provisioned(&it), 2 << 30);
    it.run(copies(3, Domain::Server));
    assert_eq!(settle(&mut it), 1);
    assert_eq!(
        (in_sync(&it.state), provisioned(&it)),
        (vec![(3, 3); 3], 3 << 30)
    );
}

#[test]
fn any_number_of_replicas_can_follow_any_other() {
    for (stride, first) in [(1, 1), (3, 2), (4, 3), (6, 3)] {
        for layout in [Layout::Ring, Layout::Block] {
            if layout == Layout::Block && stride % u16::from(first) > 0 {
                continue;
            }
            let mut it = lab_of(
                6,
                NewVolume {
                    replicas: first,
                    stride: Some(stride),
                    layout,
                    ..volume("v")
                },
            );
            for replicas in [3, 1, 4, 2, first] {
                let before = in_sync(&it.state);
                it.run(copies(replicas, Domain::Server));
                let copied = settle(&mut it);
                let now = in_sync(&it.state);
                let enough = |(count, domains): &(usize, usize)| {
                    *count >= usize::from(replicas) && count == domains
                };
                assert!(
                    now.iter().all(enough),
                    "{stride}/{first} to {replicas}: {now:?}"
                );
                let less = before
                    .iter()
                    .all(|(count, _)| *count >= usize::from(replicas));
                assert!(
                    !less || copied == 0,
                    "{stride}/{first} to {replicas}: {copied} copied"
                );
            }
        }
    }
}

#[test]
fn a_cancelled_increase_keeps_the_existing_replicas() {
    let mut it = lab(3, 2);
    it.run(copies(3, Domain::Server));
    let planned = moves(&it.state, &PlanInput::default());
    assert!(
        planned
            .iter()
            .all(|m| m.from == FREE_SLOT && m.bytes < 1 << 30)
    );
    for m in planned {
        let (volume, change) = (m.volume, m.change().unwrap());
        it.run(Command::ChangeVolume { volume, change });
    }
    it.confirm_all();
    let joins = *it.state.volumes[&VOL].joining.first().unwrap();
    it.run_offline_resilver(VOL, |isr| isr.insert(joins));
    it.run(copies(2, Domain::Server));
    assert_eq!(settle(&mut it), 0);
    assert_eq!(provisioned(&it), 2 << 30);
}

/// Otherwise that store would have to return, or be replaced.
#[test]
fn an_out_of_sync_replica_is_removed_first() {
    let mut it = lab(3, 3);
    let epoch = it.attach(1).epoch;
    let seq = it.state.volumes[&VOL].seq;
    it.run(Command::SetIsr {
        volume: VOL,
        epoch,
        seq,
        new_isr: replicas(&[2, 3]),
    });
    it.run(copies(2, Domain::Server));
    assert_eq!(settle_spared(&mut it), [ReplicaId(1)]);
    let map = &it.state.volumes[&VOL].map;
    assert_eq!(map.stores, [FREE_SLOT, ReplicaId(2), ReplicaId(3)]);
}

fn settle_spared(it: &mut TestCluster) -> Vec<ReplicaId> {
    let planned = moves(&it.state, &PlanInput::default());
    for m in &planned {
        let (volume, change) = (m.volume, m.change().unwrap());
        it.run(Command::ChangeVolume { volume, change });
    }
    planned.iter().map(|m| m.from).collect()
}

#[test]
fn a_drain_also_moves_replicas_that_were_added_later() {
    let mut it = lab(3, 2);
    it.run(copies(3, Domain::Server));
    settle(&mut it);
    it.run(server(4));
    it.run(store(4, 4));
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    assert_eq!(settle(&mut it), 2);
    assert_eq!(in_sync(&it.state), [(3, 3); 3]);
    assert_eq!(it.state.volumes[&VOL].aliases_on(StoreId(2)).count(), 0);
    it.run(Command::RemoveStore { store: StoreId(2) });
}

#[test]
fn replicas_move_until_they_are_in_different_failure_domains() {
    let mut it = TestCluster::with_servers(1);
    it.run(store(2, 1));
    let both_on_one = NewVolume {
        replicas: 2,
        domain: Domain::Store,
        ..volume("v")
    };
    it.run(Command::CreateVolume(both_on_one));
    it.confirm_all();
    assert_eq!(
        it.refused(copies(2, Domain::Server)),
        RefusalCode::TooFewServers
    );
    it.run(server(2));
    it.run(store(3, 2));
    it.run(copies(2, Domain::Server));
    assert_eq!(settle(&mut it), 1);
    assert_eq!(in_sync(&it.state), [(2, 2); 2]);
    let racks = Domain::Label("rack".into());
    it.run(copies(2, racks));
    assert_eq!(settle(&mut it), 0, "they are in different racks already");
}

mod capacity;
mod interrupted_moves;
mod model;
mod pools;
mod random_runs;
mod rebalance;
mod space;
mod split;
mod stride;
mod unusable_targets;
mod widening;

#[test]
fn invalid_replica_counts_are_refused() {
    let mut it = lab(3, 3);
    assert_eq!(
        it.refused(copies(4, Domain::Server)),
        RefusalCode::TooFewServers
    );
    assert_eq!(it.refused(copies(0, Domain::Server)), RefusalCode::Invalid);
    assert_eq!(it.refused(copies(6, Domain::Server)), RefusalCode::Invalid);
    let min = |it: &mut TestCluster, replicas| {
        let change = VolumeChange::MinInSync(replicas);
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        })
    };
    min(&mut it, 3);
    assert_eq!(it.refused(copies(2, Domain::Server)), RefusalCode::Invalid);
    min(&mut it, 1);
    it.run(copies(2, Domain::Server));
    settle(&mut it);
    it.run(copies(3, Domain::Server));
    let Reply::Refused(early) = min(&mut it, 3) else {
        panic!("IO would be held until the third replica is there")
    };
    assert_eq!(early.code, RefusalCode::NotReady);
    let store = VolumeChange::RemoveReplica(ReplicaId(1));
    let spare = Command::ChangeVolume {
        volume: VOL,
        change: store,
    };
    assert_eq!(it.refused(spare), RefusalCode::LastReplica);
    let mut old = TestCluster::at_level(Level::FIRST, 3);
    old.ready_volume();
    assert_eq!(old.refused(copies(2, Domain::Server)), RefusalCode::Schema);
}

/// The plan reports a lack of capacity before the change is made.
#[test]
fn a_dry_run_reports_missing_capacity_and_starts_no_move() {
    let mut it = lab(3, 2);
    let input = PlanInput {
        replication: Some(Replication {
            replicas: 3,
            volume: VOL,
            domain: Domain::Server,
            stride: 0,
        }),
        avoid: stores(&[2]),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    let stuck = |m: &&Move| matches!(&m.step, MoveStatus::Stuck(reason) if reason.code == RefusalCode::NoRoom);
    assert_eq!(
        (planned.len(), planned.iter().filter(stuck).count()),
        (3, 1)
    );
    assert_eq!(moves(&it.state, &PlanInput::default()), []);
    settle(&mut it);
}

/// Creates a detached clone of the volume.
fn cloned(it: &mut TestCluster) -> VolumeId {
    let clone = VolumeId([9; 16]);
    cloned_as(it, &[clone]);
    clone
}

fn cloned_as(it: &mut TestCluster, clones: &[VolumeId]) {
    let epoch = it.attach(1).epoch;
    it.run(Command::CreateSnapshot {
        volumes: [VOL].into(),
        name: "mon".into(),
    });
    let generation = Generation(1);
    it.run(Command::CompleteSnapshot {
        volume: VOL,
        epoch,
        generation,
        held: false,
    });
    it.run(Command::ForceDetach { volume: VOL });
    for clone in clones {
        it.run(Command::CreateClone {
            id: *clone,
            name: format!("c{}", clone.0[0]),
            origin: Origin {
                volume: VOL,
                generation,
            },
            avoid: BTreeSet::new(),
        });
    }
    it.confirm_all();
}

/// The clone would be placed only on the other stores, which are out of sync.
#[test]
fn no_clone_is_made_while_the_last_store_in_sync_is_leaving() {
    let mut it = lab(3, 3);
    cloned_as(&mut it, &[]);
    it.run(copies(1, Domain::Server));
    let change = VolumeChange::RemoveReplica(ReplicaId(3));
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    it.run_offline_resilver(VOL, |isr| isr.remove(&ReplicaId(1)));
    it.run_offline_resilver(VOL, |isr| isr.remove(&ReplicaId(2)));
    let clone = Command::CreateClone {
        id: VolumeId([8; 16]),
        name: "c".into(),
        origin: Origin {
            volume: VOL,
            generation: Generation(1),
        },
        avoid: BTreeSet::new(),
    };
    assert_eq!(it.refused(clone), RefusalCode::NotReady);
}

/// The store of an additional replica dies before the replica is in sync.
#[test]
fn a_clone_created_during_a_resilver_does_not_pin_a_dead_store() {
    let mut it = lab(3, 2);
    it.run(copies(3, Domain::Server));
    while let Some((volume, change)) = {
        let planned = moves(&it.state, &PlanInput::default());
        planned.iter().find_map(|m| Some((m.volume, m.change()?)))
    } {
        it.run(Command::ChangeVolume { volume, change });
    }
    let dead = *it.state.volumes[&VOL].joining.first().expect("they come");
    let clone = cloned(&mut it);
    let input = PlanInput {
        lost: [dead.real_id()].into(),
        avoid: [dead.real_id()].into(),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &input);
    let removal = planned.iter().find(|m| (m.volume, m.from) == (VOL, dead));
    assert_eq!(removal.map(|m| &m.step), Some(&MoveStatus::Next(FREE_SLOT)));

    // The store returns, and the clone gets its additional replicas too.
    settle(&mut it);
    let slots = |id| it.state.volumes[&id].map.slots().collect::<Vec<_>>().len();
    assert_eq!((slots(VOL), slots(clone)), (6, 6));
}

/// A clone can have replicas only where its parent has them.
#[test]
fn clones_gain_replicas_after_their_parent_and_lose_them_before_it() {
    let mut it = lab(3, 2);
    let clone = cloned(&mut it);
    let to = |volume, replicas| change(volume, replicas, Domain::Server);
    assert_eq!(it.refused(to(clone, 3)), RefusalCode::StillUsed);
    it.run(to(VOL, 3));
    it.run(to(clone, 3));
    assert_eq!(settle(&mut it), 6);
    let stores = |it: &TestCluster, id| it.state.volumes[&id].map.stores.clone();
    assert_eq!(stores(&it, clone).len(), 6);
    assert_eq!(it.refused(to(VOL, 2)), RefusalCode::StillUsed);
    it.run(to(clone, 2));
    it.run(to(VOL, 2));
    assert_eq!(settle(&mut it), 0);
    assert_eq!((stores(&it, clone).len(), stores(&it, VOL).len()), (3, 3));
    assert_eq!(it.refused(to(VOL, 1)), RefusalCode::StillUsed);
    it.run(Command::DeleteVolume {
        volume: clone,
        with_snapshots: false,
    });
    assert_eq!(
        it.run(to(VOL, 1)),
        Reply::Done,
        "its clone is on its way out"
    );
}

/// A disk was moved to a server that has another replica. Nothing moves until the operator requests it.
#[test]
fn repeating_the_request_separates_replicas_that_ended_up_on_one_server() {
    let new = NewVolume {
        replicas: 3,
        stride: Some(3),
        ..volume("v")
    };
    let mut it = lab_of(5, new);
    let ours: Vec<ReplicaId> = it.state.volumes[&VOL].map.stores.clone();
    let [one, other] = [ours[0], ours[1]].map(|store| store.0);
    it.run(store(other, one));
    assert_eq!(in_sync(&it.state)[0], (3, 2));
    assert_eq!(moves(&it.state, &PlanInput::default()), []);
    it.run(copies(3, Domain::Server));
    settle(&mut it);
    assert_eq!(in_sync(&it.state)[0], (3, 3));
}

/// The current holder may still remove the store, and keeps no write-intent bits for it.
#[test]
fn a_leaving_store_that_is_needed_again_stays_from_the_next_attach() {
    let mut it = lab(3, 3);
    it.attach(1);
    it.run(copies(2, Domain::Server));
    let leaver = ReplicaId(2);
    it.run(Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::RemoveReplica(leaver),
    });
    it.run(copies(3, Domain::Server));
    let leaving = |it: &TestCluster| it.state.volumes[&VOL].leaving.clone();
    assert_eq!(leaving(&it), [leaver].into());
    let planned = moves(&it.state, &PlanInput::default());
    let remedy = planned.iter().find_map(|it| match &it.step {
        MoveStatus::Stuck(refusal) => Some(refusal.remedy.as_str()),
        MoveStatus::Running(_) | MoveStatus::Next(_) | MoveStatus::Waits => None,
    });
    assert!(
        remedy.unwrap().contains("ubsctl volume detach v"),
        "{remedy:?}"
    );
    it.run(Command::ForceDetach { volume: VOL });
    assert_eq!(leaving(&it), [leaver].into());
    it.attach(1);
    assert_eq!(leaving(&it), [].into());
    assert_eq!(it.state.volumes[&VOL].map.slots().count(), 3);
}

/// All go from three replicas to two, and one clone has left a different store than the other.
#[test]
fn clones_eventually_leave_the_same_stores_as_their_parent() {
    for out in 1..=3 {
        let mut it = lab(3, 3);
        let clones = [[8; 16], [9; 16]].map(VolumeId);
        cloned_as(&mut it, &clones);
        let to = |volume| change(volume, 2, Domain::Server);
        it.run(to(clones[0]));
        let change = VolumeChange::RemoveReplica(ReplicaId(out));
        it.run(Command::ChangeVolume {
            volume: clones[0],
            change,
        });
        settle(&mut it);
        assert_eq!(
            it.state.volumes[&clones[0]]
                .aliases_on(StoreId(out))
                .count(),
            0
        );
        it.run(to(clones[1]));
        settle(&mut it);
        it.run(to(VOL));
        assert!(settle(&mut it) <= 1);
        for volume in it.state.volumes.values() {
            assert_eq!(volume.map.slots().count(), 2, "{}, {out}", volume.name);
        }
    }
}

/// Returns the volume's aliases of store 2.
fn names(it: &TestCluster, volume: VolumeId) -> BTreeSet<ReplicaId> {
    let parts = it.state.volumes[&volume].aliases_on(StoreId(2));
    parts.collect()
}

/// Drains one of the stores 2 and 4 to the other.
fn drain(it: &mut TestCluster, from: u32, to: u32) {
    for (store, admin_state) in [(to, AdminState::Active), (from, AdminState::Draining)] {
        let store = StoreId(store);
        it.run(Command::SetStoreAdminState { store, admin_state });
    }
    settle(it);
}

/// The holder may still use an old alias to refer to the previous replica.
#[test]
fn a_store_alias_is_never_reused() {
    let mut it = lab(3, 2);
    it.run(copies(3, Domain::Server));
    settle(&mut it);
    let mut given = names(&it, VOL);
    assert_eq!(given.len(), 2);
    it.run(copies(2, Domain::Server));
    settle(&mut it);
    it.run(server(4));
    it.run(store(4, 4));
    for _ in 0..3 {
        drain(&mut it, 2, 4);
        assert!(names(&it, VOL).is_empty());
        drain(&mut it, 4, 2);
        let now = names(&it, VOL);
        assert!(now.len() == 1 && now.is_disjoint(&given), "{now:?}");
        given.extend(now);
    }
}

#[test]
fn a_clone_does_not_reuse_the_aliases_that_it_inherited() {
    let mut it = lab(3, 2);
    it.run(copies(3, Domain::Server));
    settle(&mut it);
    let clone = cloned(&mut it);
    let given = names(&it, clone);
    assert_eq!(given.len(), 2);
    it.run(server(4));
    it.run(store(4, 4));
    drain(&mut it, 2, 4);
    drain(&mut it, 4, 2);
    let now = names(&it, clone);
    assert!(now.len() == 2 && now.is_disjoint(&given), "{now:?}");
}

/// Otherwise none of its stores could ever be replaced.
#[test]
fn a_wide_volume_keeps_a_slot_free_for_a_replacement() {
    for (stride, refused) in [(24, 3), (21, 4)] {
        let mut it = lab_of(
            u32::from(stride),
            NewVolume {
                replicas: 2,
                stride: Some(stride),
                ..volume("v")
            },
        );
        for replicas in 3..refused {
            it.run(copies(replicas, Domain::Server));
        }
        let more = copies(refused, Domain::Server);
        assert_eq!(it.refused(more), RefusalCode::Limit, "{stride}");
        assert_eq!(it.run(copies(1, Domain::Server)), Reply::Done);
    }
}

/// The new store has enough capacity for the parent, but not for the clone.
#[test]
fn below_level_15_a_clone_that_cannot_follow_its_parent_reports_the_missing_capacity() {
    let mut it = TestCluster::at_level(Level(14), 3);
    it.run(Command::CreateVolume(NewVolume {
        size_bytes: 40 << 30,
        ..volume("v")
    }));
    it.confirm_all();
    let clone = cloned(&mut it);
    it.run(server(4));
    it.run(store(4, 4));
    let other = NewVolume {
        id: VolumeId([8; 16]),
        size_bytes: 90 << 30,
        replicas: 1,
        stride: Some(1),
        avoid: stores(&[1, 2, 3]),
        ..volume("w")
    };
    assert!(matches!(
        it.run(Command::CreateVolume(other)),
        Reply::Volume(_)
    ));
    it.confirm_all();
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    it.confirm_all();
    it.run_offline_resilver(VOL, |isr| isr.insert(to));
    let planned = moves(&it.state, &PlanInput::default());
    let ours = planned.into_iter().find(|m| m.volume == clone);
    let MoveStatus::Stuck(reason) = ours.expect("it is to leave").step else {
        panic!("it would be refused at every poll")
    };
    assert_eq!(reason.code, RefusalCode::NoRoom);
    assert!(reason.sentence.contains("s4"), "{reason:?}");
}

/// The stores are busy with other volumes, and would have no capacity left for this one.
#[test]
fn a_thorough_plan_reports_missing_capacity_for_queued_moves() {
    let mut it = lab(3, 2);
    let [second, large] = [8, 9].map(|n| VolumeId([n; 16]));
    for (id, size_bytes) in [(second, 1 << 30), (large, 8 << 30)] {
        it.run(Command::CreateVolume(NewVolume {
            id,
            size_bytes,
            replicas: 2,
            ..volume(&format!("v{}", id.0[0]))
        }));
    }
    it.confirm_all();
    for id in [VOL, second] {
        it.run(change(id, 3, Domain::Server));
    }
    for m in moves(&it.state, &PlanInput::default()) {
        if let Some(change) = m.change() {
            let volume = m.volume;
            it.run(Command::ChangeVolume { volume, change });
        }
    }
    it.run(change(large, 3, Domain::Server));
    it.run(Command::SetSpaceLimits(NewSpaceLimits {
        overcommit_percent: Some(10),
        ..NewSpaceLimits::default()
    }));
    let stuck = |thorough| {
        let input = PlanInput {
            thorough,
            ..PlanInput::default()
        };
        let planned = moves(&it.state, &input).into_iter();
        let stuck = planned.filter(|m| m.volume == large && matches!(m.step, MoveStatus::Stuck(_)));
        stuck.count()
    };
    assert!(stuck(false) < 3, "no target is chosen before it is needed");
    assert_eq!(stuck(true), 3);
}

#[test]
fn the_refusal_of_an_unknown_label_lists_the_existing_labels() {
    let mut it = lab(3, 2);
    let misspelt = || Domain::Label("rakc".into());
    let created = NewVolume {
        id: VolumeId([8; 16]),
        domain: misspelt(),
        ..volume("w")
    };
    for command in [copies(2, misspelt()), Command::CreateVolume(created)] {
        let Reply::Refused(refusal) = it.run(command) else {
            panic!("no server has the label")
        };
        assert!(refusal.sentence.contains("the label `rakc`"), "{refusal}");
        assert!(refusal.remedy.contains("`server`, `rack`"), "{refusal}");
    }
}
