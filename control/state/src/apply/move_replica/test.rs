//! Tests that a volume moves from store to store without ever having fewer replicas.

mod restores;
mod runs;
mod world;

use super::super::clone::test::create;
use crate::desired_state::{slice_addresses, slices_of_server};
use crate::placement::moves::{Move, MoveStatus, PlanInput, moves};
use crate::test::{TestCluster, VOL, replicas, server, store, stores};
use crate::*;
use shardmap::grant::StoreFindings;
use shardmap::map::FREE_SLOT;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeMap;
use std::collections::BTreeSet;

const fn move_to(from: u32, to: u32) -> Command {
    moving(ReplicaId(from), to)
}

const fn moving(from: ReplicaId, to: u32) -> Command {
    let to = ReplicaId(to);
    let change = VolumeChange::Move { from, to };
    let volume = VOL;
    Command::ChangeVolume { volume, change }
}

/// Returns the volume's alias of a store.
fn named(it: &TestCluster, store: u32) -> ReplicaId {
    let mut parts = it.state.volumes[&VOL].aliases_on(StoreId(store));
    parts.next().unwrap_or(ReplicaId(store))
}

/// Builds five servers, and a volume on the first three that is attached to host 1.
fn lab() -> (TestCluster, Epoch) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    for i in [4, 5] {
        it.run(server(i));
        it.run(store(i, i));
    }
    let epoch = it.attach(1).epoch;
    (it, epoch)
}

fn set_isr(it: &mut TestCluster, epoch: Epoch, isr: &[u32]) -> Reply {
    let seq = it.state.volumes[&VOL].seq;
    it.run(Command::SetIsr {
        volume: VOL,
        epoch,
        seq,
        new_isr: isr.iter().map(|store| named(it, *store)).collect(),
    })
}

/// Performs a complete move from one store to another. Stores 1 and 3 stay.
fn moved(it: &mut TestCluster, epoch: Epoch, from: u32, to: u32) {
    let from_store = named(it, from);
    assert_eq!(it.run(moving(from_store, to)), Reply::Done);
    set_isr(it, epoch, &[1, 3, from, to]);
    assert_eq!(it.run(moving(from_store, to)), Reply::Done);
    set_isr(it, epoch, &[1, 3, to]);
}

fn slots(it: &TestCluster) -> Vec<u32> {
    let stores = &it.state.volumes[&VOL].map.stores;
    stores.iter().map(|store| store.real_id().0).collect()
}

#[test]
fn the_replacement_joins_before_the_old_store_leaves() {
    let (mut it, epoch) = lab();
    let woken = it.state.hosts[&HostId(1)].desired_index;
    assert_eq!(it.run(move_to(2, 4)), Reply::Done);
    assert_eq!(slots(&it), [1, 2, 3, 0, 4]);
    assert!(it.state.hosts[&HostId(1)].desired_index > woken);
    let slice = slices_of_server(&it.state, ServerId(4)).remove(0);
    assert!(
        slice.confirmed && slice.position == 4,
        "a recreated slice is incomplete"
    );
    it.confirm(slice.nsid);
    set_isr(&mut it, epoch, &[1, 3]);
    assert_eq!(
        slots(&it),
        [1, 2, 3, 0, 4],
        "a store that is briefly out of sync rejoins"
    );

    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    assert!(it.state.volumes[&VOL].leaving.is_empty());
    it.run(move_to(2, 4));
    let volume = &it.state.volumes[&VOL];
    let addresses = slice_addresses(&it.state, volume);
    let leaves: Vec<bool> = addresses.iter().map(|s| s.leaving).collect();
    assert_eq!(leaves, [false, true, false, false]);
    set_isr(&mut it, epoch, &[1, 3]);
    assert_eq!(slots(&it), [1, 2, 3, 0, 4], "both are offline");
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4]);
    let volume = &it.state.volumes[&VOL];
    assert!(volume.leaving.is_empty() && volume.slices.len() == 3);
    let set = &it.state.sets[&volume.set];
    assert_eq!(set.stores, [1, 4, 3].map(ReplicaId));
    assert_eq!(it.state.sets.len(), 1);

    let old = slices_of_server(&it.state, ServerId(2)).remove(0);
    assert!(old.remove, "its storaged removes what is left");
    assert_eq!(
        it.refused(Command::RemoveStore { store: StoreId(4) }),
        RefusalCode::StillUsed
    );
    it.run(Command::ConfirmSliceGone {
        store: StoreId(2),
        nsid: old.nsid,
    });
    assert_eq!(
        it.run(Command::RemoveStore { store: StoreId(2) }),
        Reply::Done
    );
}

/// Its disk may be permanently lost.
#[test]
fn a_store_that_is_out_of_sync_is_not_waited_for() {
    let (mut it, epoch) = lab();
    set_isr(&mut it, epoch, &[1, 3]);
    it.run(move_to(2, 4));
    it.run(Command::ForceDetach { volume: VOL });
    let server = it.state.volumes[&VOL].offline_resilver.unwrap().server;
    let volume = VOL;
    it.run(Command::BeginOfflineResilver {
        volume,
        server,
        without: BTreeSet::new(),
    });
    let epoch = it.state.volumes[&VOL].epoch;
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4]);
    assert_eq!(
        it.run(Command::RemoveStore { store: StoreId(2) }),
        Reply::Done
    );
}

/// The drain is no longer requested. The volume would otherwise wait forever for the store, or for another drain.
#[test]
fn a_store_that_fails_after_its_replacement_joined_is_removed() {
    let (mut it, epoch) = lab();
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    assert_eq!(slots(&it), [1, 2, 3, 0, 4]);
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4]);
}

/// The parent's slice must stay as long as a clone's slice depends on it.
#[test]
fn a_failed_store_with_a_clone_stays_although_its_replacement_joined() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    assert_eq!(it.run(create(clone, "c", VOL, 1)), Reply::Volume(clone));
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 2, 3, 0, 4]);
}

#[test]
fn a_volume_grows_while_it_moves_away_from_a_dead_store() {
    let (mut it, epoch) = lab();
    set_isr(&mut it, epoch, &[1, 3]);
    it.run(Command::GrowVolume {
        volume: VOL,
        size_bytes: 2 << 30,
    });
    let confirm = |it: &mut TestCluster, store| {
        let of_store = |s: &Slice| s.store == ReplicaId(store);
        let slices = &it.state.slices;
        let nsid = *slices.iter().find(|(_, s)| of_store(s)).unwrap().0;
        let (store, size_blocks) = (StoreId(store), (2 << 30) / 4096);
        it.run(Command::ConfirmSlice {
            store,
            nsid,
            size_blocks,
        });
    };
    it.run(move_to(2, 4));
    for store in [1, 3, 4] {
        confirm(&mut it, store);
    }
    assert_eq!(it.state.volumes[&VOL].map.size_bytes(), 2 << 30);
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(it.state.volumes[&VOL].out_of_sync().next(), None);
}

#[test]
fn a_joining_replica_that_never_gets_in_sync_is_replaced() {
    let (mut it, epoch) = lab();
    it.run(move_to(2, 4));
    assert_eq!(it.run(move_to(2, 4)), Reply::Done);
    it.run(move_to(2, 5));
    assert_eq!(slots(&it), [1, 2, 3, 0, 0, 0, 0, 5]);
    set_isr(&mut it, epoch, &[1, 2, 3, 5]);
    assert_eq!(it.run(move_to(2, 4)), Reply::Done);
    assert_eq!(slots(&it), [1, 2, 3, 0, 0, 0, 0, 5], "it is nearly over");
}

/// Its server may be drained too.
#[test]
fn a_joining_replica_can_be_removed() {
    let (mut it, _) = lab();
    it.run(move_to(2, 4));
    it.run(move_to(4, 5));
    assert_eq!(slots(&it), [1, 2, 3]);
    assert!(it.state.volumes[&VOL].leaving.is_empty());
}

/// Stride sets are deleted with a store, and every volume must have one at all times.
#[test]
fn a_store_can_be_removed_while_other_moves_are_in_progress() {
    let mut it = TestCluster::with_servers(4);
    it.ready_volume();
    for i in [5, 6] {
        it.run(server(i));
        it.run(store(i, i));
    }
    let epoch = it.attach(1).epoch;
    it.run(move_to(1, 5));
    it.run(move_to(3, 6));
    set_isr(&mut it, epoch, &[1, 2, 3, 4, 5]);
    it.run(move_to(1, 5));
    set_isr(&mut it, epoch, &[2, 3, 4, 5]);
    it.run(Command::RemoveStore { store: StoreId(1) });
    set_isr(&mut it, epoch, &[2, 3, 4, 5, 6]);
    it.run(move_to(3, 6));
    set_isr(&mut it, epoch, &[2, 4, 5, 6]);
    assert!(it.state.volumes[&VOL].map.has_one_store_per_group());
}

#[test]
fn a_view_follows_the_placement_of_its_volume() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let view = VolumeId([5; 16]);
    it.run(Command::CreateView {
        id: view,
        name: "yesterday".into(),
        origin: Origin {
            volume: VOL,
            generation: Generation(1),
        },
    });
    moved(&mut it, epoch, 2, 4);
    assert_eq!(it.state.volumes[&view].map, it.state.volumes[&VOL].map);
    assert_eq!(it.state.sets.len(), 1, "the previous slice is not needed");
    assert_eq!(
        it.run(Command::RemoveStore { store: StoreId(2) }),
        Reply::Done
    );
    let (volume, host) = (view, HostId(1));
    it.run(Command::SetDesiredAttachment { volume, host });
    let Reply::Granted(grant) = it.run(Command::Attach { volume, host }) else {
        panic!("not granted")
    };
    let reached: Vec<u32> = grant.slices.iter().map(|s| s.store.0).collect();
    assert_eq!(reached, [1, 3, 4]);
}

/// A store may still have the old slice, and a host may still send requests to it.
#[test]
fn a_slot_is_not_reused_until_its_slice_is_removed() {
    let (mut it, epoch) = lab();
    for turn in 0..30 {
        let (from, to) = [(2, 4), (4, 5), (5, 2)][turn % 3];
        moved(&mut it, epoch, from, to);
        let left: Vec<(Nsid, u16)> = it
            .state
            .slices
            .iter()
            .filter(|(_, s)| s.dropped)
            .map(|(nsid, s)| (*nsid, s.position))
            .collect();
        let taken = it.state.volumes[&VOL].map.slot_of(named(&it, to)).unwrap();
        assert!(
            left.iter().all(|(_, slot)| *slot != taken),
            "turn {turn}: {left:?}"
        );
        if turn % 4 == 3 {
            for (nsid, _) in left {
                let store = it.state.slices[&nsid].store;
                it.run(Command::ConfirmSliceGone {
                    store: store.real_id(),
                    nsid,
                });
            }
        }
    }
}

#[test]
fn invalid_moves_are_refused() {
    let (mut it, _) = lab();
    assert_eq!(
        it.refused(move_to(4, 5)),
        RefusalCode::Invalid,
        "nothing is there"
    );
    assert_eq!(
        it.refused(move_to(1, 2)),
        RefusalCode::Invalid,
        "it has a part already"
    );
    assert_eq!(it.refused(move_to(1, 9)), RefusalCode::NotFound);
    it.run(store(6, 3));
    assert_eq!(
        it.refused(move_to(1, 6)),
        RefusalCode::Invalid,
        "one server twice"
    );
    assert_eq!(it.run(move_to(3, 6)), Reply::Done, "on the same server");
    let admin_state = AdminState::Cordoned;
    let server = ServerId(4);
    it.run(Command::SetServerAdminState {
        server,
        admin_state,
    });
    assert_eq!(
        it.refused(move_to(1, 4)),
        RefusalCode::Invalid,
        "it is cordoned"
    );
    it.run(Command::SetStoreAdminState {
        store: StoreId(5),
        admin_state: AdminState::Draining,
    });
    assert_eq!(it.refused(move_to(1, 5)), RefusalCode::Invalid);
}

/// A deleted volume is removed only when all stores have confirmed, including those that it had left.
#[test]
fn a_deleted_volume_waits_for_stores_that_it_had_left() {
    let (mut it, epoch) = lab();
    moved(&mut it, epoch, 2, 4);
    it.run(Command::ForceDetach { volume: VOL });
    it.run(Command::DeleteVolume {
        volume: VOL,
        with_snapshots: false,
    });
    let slices: Vec<_> = it.state.slices.iter().map(|(n, s)| (*n, s.store)).collect();
    assert_eq!(slices.len(), 4);
    for (nsid, store) in slices {
        assert!(it.state.volumes.contains_key(&VOL));
        it.run(Command::ConfirmSliceGone {
            store: store.real_id(),
            nsid,
        });
    }
    assert!(it.state.volumes.is_empty());
}

#[test]
fn a_volume_that_has_moved_can_be_grown() {
    let (mut it, epoch) = lab();
    moved(&mut it, epoch, 2, 4);
    it.run(Command::GrowVolume {
        volume: VOL,
        size_bytes: 2 << 30,
    });
    let provisioned: Vec<u64> = it.state.volumes[&VOL]
        .slices
        .iter()
        .map(|nsid| it.state.slices[nsid].provisioned_bytes)
        .collect();
    assert_eq!(provisioned, [2 << 30; 3]);
    assert_eq!(it.state.volumes[&VOL].map.stores[1], FREE_SLOT);
    assert_eq!(it.state.volumes[&VOL].seq, MembershipSeq(3));
}

fn with_snapshot(it: &mut TestCluster, epoch: Epoch) {
    it.run(Command::CreateSnapshot {
        volumes: [VOL].into(),
        name: "mon".into(),
    });
    it.run(Command::CompleteSnapshot {
        volume: VOL,
        epoch,
        generation: Generation(1),
        held: false,
    });
}

/// A clone stays with its parent, which reaches the new store first and leaves the old one last.
#[test]
fn a_volume_moves_with_its_clone() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    assert_eq!(it.run(create(clone, "c", VOL, 1)), Reply::Volume(clone));
    it.confirm_all();
    let move_clone = Command::ChangeVolume {
        volume: clone,
        change: VolumeChange::Move {
            from: ReplicaId(2),
            to: ReplicaId(4),
        },
    };
    let steps = |it: &TestCluster| {
        let seen = PlanInput {
            to_drain: stores(&[2, 5]),
            ..PlanInput::default()
        };
        let all = moves(&it.state, &seen);
        let steps = all.into_iter().map(|m| (m.volume, m.step));
        steps.collect::<BTreeMap<_, _>>()
    };
    let (next, running) = (
        MoveStatus::Next(ReplicaId(4)),
        MoveStatus::Running(ReplicaId(4)),
    );
    let both = |volume, of_clone| BTreeMap::from([(VOL, volume), (clone, of_clone)]);

    assert_eq!(steps(&it), both(next.clone(), MoveStatus::Waits));
    assert_eq!(it.refused(move_clone.clone()), RefusalCode::Invalid);
    it.run(move_to(2, 4));
    assert_eq!(steps(&it), both(running.clone(), MoveStatus::Waits));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    assert_eq!(steps(&it), both(MoveStatus::Waits, next.clone()));
    it.run(move_clone.clone());
    let parent = it.state.volumes[&VOL].slices[3];
    let slices = slices_of_server(&it.state, ServerId(4));
    let of_clone = slices.iter().find(|s| s.nsid != parent);
    assert_eq!(
        of_clone.and_then(|s| s.parent).map(|p| p.nsid),
        Some(parent)
    );
    assert_eq!(steps(&it), both(MoveStatus::Waits, running));

    let (volume, host) = (clone, HostId(1));
    it.run(Command::SetDesiredAttachment { volume, host });
    it.run(Command::Attach { volume, host });
    let clone_has = |it: &mut TestCluster, isr| {
        let volume = &it.state.volumes[&clone];
        let (epoch, seq) = (volume.epoch, volume.seq);
        it.run(Command::SetIsr {
            volume: clone,
            epoch,
            seq,
            new_isr: replicas(isr),
        });
    };
    clone_has(&mut it, &[1, 2, 3, 4]);
    assert_eq!(steps(&it), both(MoveStatus::Waits, next.clone()));
    assert_eq!(it.refused(move_to(2, 4)), RefusalCode::StillUsed);
    it.run(move_clone);
    clone_has(&mut it, &[1, 3, 4]);
    assert_eq!(steps(&it), BTreeMap::from([(VOL, next)]));
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4]);
    assert_eq!(steps(&it), BTreeMap::new());
}

/// Its parent has already moved there.
#[test]
fn a_clone_does_not_follow_to_a_cordoned_or_draining_store() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    let step = |it: &TestCluster, empty| {
        let seen = PlanInput {
            to_drain: stores(empty),
            ..PlanInput::default()
        };
        let mut planned = moves(&it.state, &seen).into_iter();
        let ours = planned.find(|m| (m.volume, m.from) == (clone, ReplicaId(2)));
        ours.map(|m| m.step)
    };
    let stands = |it: &mut TestCluster, admin_state| {
        let store = StoreId(4);
        it.run(Command::SetStoreAdminState { store, admin_state });
    };
    assert_eq!(step(&it, &[2, 4]), None, "its parent returns first");
    stands(&mut it, AdminState::Cordoned);
    assert!(matches!(step(&it, &[2]), Some(MoveStatus::Stuck(_))));
    stands(&mut it, AdminState::Active);
    let next = step(&it, &[2]);
    assert_eq!(next, Some(MoveStatus::Next(ReplicaId(4))));
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = clone;
    it.run(Command::ChangeVolume { volume, change });
    assert_eq!(step(&it, &[2]), Some(MoveStatus::Running(ReplicaId(4))));
}

/// The first store is lost, and then its replacement, while the clone is still moving there.
#[test]
fn a_clone_does_not_block_the_replacement_of_a_lost_target() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = clone;
    it.run(Command::ChangeVolume { volume, change });
    set_isr(&mut it, epoch, &[1, 3]);
    assert_eq!(it.run(move_to(2, 5)), Reply::Done);
    let lies_on = |it: &TestCluster, id, store| {
        let volume = &it.state.volumes[&id];
        volume.map.slot_of(ReplicaId(store)).is_some()
    };
    for id in [VOL, clone] {
        assert_eq!([2, 4].map(|s| lies_on(&it, id, s)), [true, false]);
    }
    assert!(lies_on(&it, VOL, 5));
}

/// Some stores have removed the clone's slices, and the lost store never will.
#[test]
fn a_clone_being_deleted_does_not_block_the_replacement_of_a_lost_target() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = clone;
    it.run(Command::ChangeVolume { volume, change });
    set_isr(&mut it, epoch, &[1, 3]);
    delete_clone(&mut it, clone, 1);
    assert_eq!(it.run(move_to(2, 5)), Reply::Done);
    assert_eq!(slots(&it), [1, 2, 3, 0, 0, 0, 0, 5]);
}

/// Deletes the clone, and confirms the removal of its slice on one store.
fn delete_clone(it: &mut TestCluster, clone: VolumeId, gone_from: u32) {
    it.run(Command::DeleteVolume {
        volume: clone,
        with_snapshots: false,
    });
    let store = StoreId(gone_from);
    let its = |s: &Slice| s.volume == clone && s.store.real_id() == store;
    let found = it.state.slices.iter().find(|(_, s)| its(s));
    let nsid = *found.expect("it has a slice").0;
    it.run(Command::ConfirmSliceGone { store, nsid });
    assert_eq!(it.state.volumes[&clone].phase, Phase::Deleting);
}

#[test]
fn a_dead_store_is_left_although_a_clone_was_deleted_after_it_died() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    set_isr(&mut it, epoch, &[1, 3]);
    delete_clone(&mut it, clone, 1);
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 3, 4]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4]);
    assert_eq!(
        it.run(Command::RemoveStore { store: StoreId(2) }),
        Reply::Done
    );
}

/// The parent was moving to that store, and both stores are lost. Otherwise neither could ever be replaced.
#[test]
fn a_joining_store_with_a_clone_is_removed_after_the_clone_has_moved() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 3]);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    let map = &it.state.volumes[&clone].map;
    assert_eq!(map.slot_of(ReplicaId(2)), None, "one of two that are out");
    it.run(move_to(2, 5));
    assert_eq!(slots(&it), [1, 2, 3, 0, 4, 0, 0, 5]);
    set_isr(&mut it, epoch, &[1, 3, 5]);
    assert_eq!(slots(&it), [1, 0, 3, 0, 4, 0, 0, 5]);
    let seen = PlanInput {
        to_drain: stores(&[2, 4]),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &seen);
    let ours = planned.iter().find(|m| m.volume == clone);
    assert_eq!(ours.map(|m| &m.step), Some(&MoveStatus::Next(ReplicaId(5))));
}

/// The parent had left the store before, and now uses an alias for it.
#[test]
fn a_clone_does_not_wait_for_an_offline_store_that_its_parent_returned_to() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    moved(&mut it, epoch, 2, 4);
    moved(&mut it, epoch, 4, 2);
    assert_ne!(named(&it, 2), ReplicaId(2));
    let clone = VolumeId([9; 16]);
    let mut create = create(clone, "c", VOL, 1);
    if let Command::CreateClone { avoid, .. } = &mut create {
        avoid.insert(StoreId(2));
    }
    it.run(create);
    assert_eq!(it.state.volumes[&clone].isr, replicas(&[1, 3]));
}

/// The clone is placed on stores that are not leaving.
#[test]
fn a_clone_can_be_made_while_its_volume_moves() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let lies_on = |it: &mut TestCluster, id: u8| {
        let id = VolumeId([id; 16]);
        it.run(create(id, &format!("c{}", id.0[0]), VOL, 1));
        let slots = it.state.volumes[&id].map.slots();
        slots.map(|(_, store)| store.0).collect::<Vec<_>>()
    };
    it.run(move_to(2, 4));
    assert_eq!(lies_on(&mut it, 10), [1, 2, 3]);
    it.delete(VolumeId([10; 16]));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    it.run(move_to(2, 4));
    assert_eq!(lies_on(&mut it, 11), [1, 3, 4]);
    set_isr(&mut it, epoch, &[1, 2, 3]);
    let late = create(VolumeId([12; 16]), "c12", VOL, 1);
    assert_eq!(
        it.refused(late),
        RefusalCode::NotReady,
        "it would be placed on store 2"
    );
}

/// Performs the next move of a cycle, and confirms the removal of the old slice. Returns the new store.
fn moves_on(it: &mut TestCluster, epoch: Epoch, turn: usize) -> u32 {
    let (from, to) = [(2, 4), (4, 5), (5, 2)][turn % 3];
    moved(it, epoch, from, to);
    let left = it.state.slices.iter().filter(|(_, s)| s.dropped);
    let left: Vec<_> = left.map(|(nsid, s)| (*nsid, s.store)).collect();
    for (nsid, store) in left {
        it.run(Command::ConfirmSliceGone {
            store: store.real_id(),
            nsid,
        });
    }
    to
}

#[test]
fn a_leaving_store_is_removed_when_any_store_of_its_shard_group_is_in_sync() {
    let (mut it, epoch) = lab();
    let last = (0..19).map(|turn| moves_on(&mut it, epoch, turn)).last();
    assert_eq!(last, Some(4));
    let slot = |it: &TestCluster, store| it.state.volumes[&VOL].map.slot_of(named(it, store));
    assert_eq!(slot(&it, 4), Some(58));
    let from = named(&it, 4);
    it.run(moving(from, 5));
    set_isr(&mut it, epoch, &[1, 3, 4, 5]);
    it.run(moving(from, 5));
    it.run(moving(named(&it, 5), 2));
    assert_eq!([5, 2].map(|s| slot(&it, s)), [Some(61), Some(1)]);
    set_isr(&mut it, epoch, &[1, 3, 5]);
    assert_eq!(slot(&it, 4), None);
}

/// Old slices keep their slots, and may be on disks that are permanently lost.
#[test]
fn a_volume_without_a_free_slot_reports_the_limit() {
    let (mut it, epoch) = lab();
    for turn in 0..20 {
        let (from, to) = [(2, 4), (4, 5), (5, 2)][turn % 3];
        moved(&mut it, epoch, from, to);
    }
    assert_eq!(it.refused(moving(named(&it, 5), 2)), RefusalCode::Limit);
    let seen = PlanInput {
        to_drain: stores(&[5]),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &seen);
    let [Move { step, .. }] = &planned[..] else {
        panic!("{planned:?}")
    };
    assert!(
        matches!(step, MoveStatus::Stuck(reason) if reason.code == RefusalCode::Limit),
        "{step:?}"
    );
}

#[test]
fn a_single_replica_does_not_move_to_a_server_without_the_label() {
    let mut it = TestCluster::with_servers(1);
    it.run(Command::CreateVolume(NewVolume {
        replicas: 1,
        domain: Domain::Label("rack".into()),
        ..crate::fixtures::volume("v")
    }));
    it.confirm_all();
    let Command::RegisterServer(labelled) = server(2) else {
        unreachable!("it registers a server")
    };
    let labels = BTreeMap::new();
    it.run(Command::RegisterServer(NewServer { labels, ..labelled }));
    it.run(store(2, 2));
    assert_eq!(it.refused(move_to(1, 2)), RefusalCode::Invalid);
    it.run(server(2));
    assert_eq!(it.run(move_to(1, 2)), Reply::Done);
}
