//! Tests that a volume can still be created or grown when one of its stores fails. The tests use the real move planner
//! and the real state machine.

use crate::apply::clone::test::create;
use crate::desired_state::slices_of_server;
use crate::placement::moves::{Move, MoveStatus, PlanInput, moves};
use crate::test::{TestCluster, VOL, requests, server, store, stores, volume};
use crate::{Command, NewVolume, Phase, RefusalCode, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

fn offline(ids: &[u32]) -> PlanInput {
    PlanInput {
        avoid: stores(ids),
        unreachable: stores(ids),
        offline: stores(ids),
        ..PlanInput::default()
    }
}

fn add_server(it: &mut TestCluster, id: u32) {
    it.run(server(id));
    it.run(store(id, id));
}

/// Applies the leader's plan, and lets the online stores create or grow their slices. Returns what is left of the plan.
fn follow_plan(it: &mut TestCluster, seen: &PlanInput) -> Vec<Move> {
    for planned in moves(&it.state, seen) {
        if let Some(change) = planned.change() {
            let volume = planned.volume;
            assert_eq!(
                it.run(Command::ChangeVolume { volume, change }),
                Reply::Done
            );
        }
    }
    let servers: Vec<ServerId> = it.state.servers.keys().copied().collect();
    for server in servers {
        for slice in slices_of_server(&it.state, server) {
            let (store, nsid, size_blocks) = (slice.store, slice.nsid, slice.size_blocks);
            if !seen.offline.contains(&store) && !slice.remove {
                it.run(Command::ConfirmSlice {
                    store,
                    nsid,
                    size_blocks,
                });
            }
        }
    }
    moves(&it.state, seen)
}

fn phase_and_isr(it: &TestCluster, id: VolumeId) -> (Phase, BTreeSet<StoreId>) {
    let volume = &it.state.volumes[&id];
    (volume.phase, volume.isr.clone())
}

fn creating(replicas: u8) -> TestCluster {
    let mut it = TestCluster::with_servers(replicas.into());
    it.run(Command::CreateVolume(NewVolume {
        replicas,
        ..volume("v")
    }));
    it
}

#[test]
fn a_new_volume_is_placed_again_when_its_store_is_offline() {
    for (replicas, isr) in [(1, &[4][..]), (3, &[2, 3, 4])] {
        let mut it = creating(replicas);
        (u32::from(replicas) + 1..=4).for_each(|id| add_server(&mut it, id));
        let suspect = PlanInput {
            offline: BTreeSet::new(),
            ..offline(&[1])
        };
        assert_eq!(moves(&it.state, &suspect), [], "it may only be restarting");
        let before = it.state.volumes[&VOL].seq;
        assert_eq!(follow_plan(&mut it, &offline(&[1])), []);
        assert_eq!(phase_and_isr(&it, VOL), (Phase::Ready, stores(isr)));
        assert!(it.state.volumes[&VOL].seq > before);
        assert!(slices_of_server(&it.state, ServerId(1))[0].remove);
    }
}

#[test]
fn the_new_slice_is_created_complete_and_is_placed_again_if_its_store_fails_too() {
    let mut it = creating(3);
    add_server(&mut it, 4);
    let change = moves(&it.state, &offline(&[1]))[0].change().unwrap();
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    assert!(!slices_of_server(&it.state, ServerId(4))[0].confirmed);
    add_server(&mut it, 5);
    add_server(&mut it, 6);
    assert_eq!(follow_plan(&mut it, &offline(&[1, 2, 4])), []);
    assert_eq!(phase_and_isr(&it, VOL), (Phase::Ready, stores(&[3, 5, 6])));
}

#[test]
fn without_a_spare_store_a_new_volume_starts_degraded() {
    let mut it = creating(3);
    assert_eq!(follow_plan(&mut it, &offline(&[1])), []);
    assert_eq!(phase_and_isr(&it, VOL), (Phase::Ready, stores(&[2, 3])));
    assert!(
        slices_of_server(&it.state, ServerId(1))[0].confirmed,
        "it must be resilvered"
    );
}

#[test]
fn the_only_replica_of_a_new_volume_waits_for_a_spare_store() {
    let mut it = creating(1);
    let left = follow_plan(&mut it, &offline(&[1]));
    assert!(
        matches!(
            left[..],
            [Move {
                step: MoveStatus::Stuck(_),
                ..
            }]
        ),
        "{left:?}"
    );
    let change = VolumeChange::RemoveReplica(StoreId(1));
    assert_eq!(
        it.refused(Command::ChangeVolume {
            volume: VOL,
            change
        }),
        RefusalCode::LastReplica
    );
    add_server(&mut it, 2);
    follow_plan(&mut it, &offline(&[1]));
    assert_eq!(phase_and_isr(&it, VOL), (Phase::Ready, stores(&[2])));
}

#[test]
fn a_new_clone_starts_without_an_offline_store() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "mon"));
    it.run(requests::complete(VOL, epoch, 1));
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    add_server(&mut it, 4);
    follow_plan(&mut it, &offline(&[1]));
    assert_eq!(phase_and_isr(&it, clone), (Phase::Ready, stores(&[2, 3])));
}

#[test]
fn the_new_store_of_an_instant_restore_fetches_the_backup() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::RestoreVolume {
        new: volume("v"),
        backup: "site/12".into(),
    });
    add_server(&mut it, 4);
    follow_plan(&mut it, &offline(&[1]));
    assert_eq!(
        slices_of_server(&it.state, ServerId(4))[0].backup,
        "site/12"
    );
    assert_eq!(
        it.state.volumes[&VOL]
            .instant_restore
            .as_ref()
            .unwrap()
            .stores,
        stores(&[2, 3, 4])
    );
}

/// It may have been written after the metadata backup was taken.
#[test]
fn a_volume_of_a_restored_metad_keeps_its_stores() {
    let mut it = creating(3);
    add_server(&mut it, 4);
    it.run(Command::BeginLineage { lineage: 2 });
    let change = VolumeChange::Move {
        from: StoreId(1),
        to: StoreId(4),
    };
    assert_eq!(
        it.refused(Command::ChangeVolume {
            volume: VOL,
            change
        }),
        RefusalCode::NotReady
    );
    follow_plan(&mut it, &offline(&[1]));
    assert_eq!(phase_and_isr(&it, VOL), (Phase::Ready, stores(&[1, 2, 3])));
}

#[test]
fn level_12_does_not_place_a_volume_again() {
    let mut it = TestCluster::at_level(Level(12), 3);
    it.run(Command::CreateVolume(volume("v")));
    add_server(&mut it, 4);
    assert_eq!(follow_plan(&mut it, &offline(&[1])), []);
    let (from, to) = (StoreId(1), StoreId(4));
    for change in [
        VolumeChange::Move { from, to },
        VolumeChange::RemoveReplica(from),
    ] {
        assert_eq!(
            it.refused(Command::ChangeVolume {
                volume: VOL,
                change
            }),
            RefusalCode::NotReady
        );
    }
}

#[test]
fn a_volume_grows_when_its_dead_store_has_been_replaced() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    add_server(&mut it, 4);
    let size_bytes = 2 << 30;
    it.run(Command::GrowVolume {
        volume: VOL,
        size_bytes,
    });
    let replaced = PlanInput {
        lost: stores(&[1]),
        to_drain: stores(&[1]),
        ..offline(&[1])
    };
    follow_plan(&mut it, &replaced);
    it.run_offline_resilver(VOL, |isr| isr.remove(&StoreId(1)));
    assert!(it.state.volumes[&VOL].growing_to.is_some());
    it.run_offline_resilver(VOL, |isr| isr.insert(StoreId(4)));
    let volume = &it.state.volumes[&VOL];
    assert_eq!(
        (volume.growing_to, volume.map.size_blocks),
        (None, size_bytes / u64::from(BLOCK_BYTES))
    );
}
