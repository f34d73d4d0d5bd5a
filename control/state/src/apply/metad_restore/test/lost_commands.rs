//! Tests restoring metad from a metadata backup that lacks later commands. The restored cluster must not delete data
//! that those commands created or saved from deletion.

use crate::apply::clone::test::create;
use crate::desired_state::slices_of_server;
use crate::limits::RESTORE_HOLD_S;
use crate::test::{TestCluster, VOL, replicas, requests, volume};
use crate::{
    ClientId, Command, Envelope, NewVolume, Origin, Phase, RefusalCode, Reply, VolumeChange,
    apply_restore, fsck,
};
use shardmap::generations::SnapshotState::Complete;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::StoreFindings;
use shardmap::level::Level;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Generation, ServerId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

const NOW_MS: u64 = 1_000_000;
const HOLD_MS: u64 = RESTORE_HOLD_S * 1000;
const GIB_BLOCKS: u64 = 1 << 18;
const LEVELS: [Level; 2] = [Level(12), Level(13)];

fn with_volume(level: Level) -> TestCluster {
    let mut it = TestCluster::at_level(level, 3);
    it.ready_volume();
    it
}

fn restore(it: &mut TestCluster) {
    let begin = Envelope {
        level: it.level,
        client: ClientId(Uuid::from_u128(9)),
        sequence: 1,
        at_unix_ms: NOW_MS,
        command: Command::BeginLineage { lineage: 2 },
    };
    let index = it.state.applied_index;
    assert_eq!(apply_restore(&mut it.state, index, begin).0, Reply::Done);
    if it.level >= Level(14) {
        let all = it.state.volumes.iter().map(|(id, volume)| crate::Approval {
            volume: *id,
            seq: volume.seq,
            members: volume.slices.iter().copied().collect(),
        });
        let all = all.collect();
        it.run(Command::Recovery(crate::RecoveryChange::KeepRecords(all)));
    }
    assert_eq!(fsck(&it.state), []);
}

fn change(change: VolumeChange) -> Command {
    let volume = VOL;
    Command::ChangeVolume { volume, change }
}

fn trash(keep_s: u64) -> Command {
    change(VolumeChange::Trash {
        with_snapshots: true,
        keep_s,
    })
}

/// Starts an offline resilver, and returns the command with which it reports what the stores have.
fn found(it: &mut TestCluster, generations: VolumeGenerations, size: u64, isr: &[u32]) -> Command {
    let grant = it.granted(Command::BeginOfflineResilver {
        volume: VOL,
        server: it.state.volumes[&VOL].offline_resilver.unwrap().server,
        without: BTreeSet::new(),
    });
    Command::VerifyMembership {
        volume: VOL,
        epoch: grant.epoch,
        seq: grant.seq,
        found: StoreFindings {
            seq: grant.seq,
            generations,
            size_blocks: size,
            unfinished: Unfinished::Nothing,
        },
        isr: replicas(isr),
    }
}

fn verify(it: &mut TestCluster, generations: VolumeGenerations, size: u64, isr: &[u32]) {
    let command = found(it, generations, size, isr);
    let reply = it.run(command);
    assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}");
}

fn take_snapshot(it: &mut TestCluster, volume: VolumeId) {
    let epoch = it.attach_volume(volume, 1).epoch;
    it.run(requests::snapshot(&[volume], "s"));
    it.run(requests::complete(volume, epoch, 1));
    it.run(Command::ForceDetach { volume });
}

#[test]
fn the_size_comes_from_the_slices_although_a_store_is_offline() {
    let mut it = with_volume(Level::NEWEST);
    restore(&mut it);
    let absurd = found(&mut it, VolumeGenerations::default(), u64::MAX, &[1, 2]);
    assert_eq!(absurd.required_level(), Level(13));
    assert_eq!(it.refused(absurd), RefusalCode::Invalid);
    verify(
        &mut it,
        VolumeGenerations::default(),
        2 * GIB_BLOCKS,
        &[1, 2],
    );
    assert_eq!(it.attach(1).map.size_blocks, 2 * GIB_BLOCKS);
    let offline = &slices_of_server(&it.state, ServerId(3))[0];
    let sizes = (offline.has_blocks, offline.size_blocks);
    assert_eq!(sizes, (GIB_BLOCKS, 2 * GIB_BLOCKS));
    assert!(offline.confirmed, "if it is lost, it must be resilvered");
    assert!(
        it.state
            .slices
            .values()
            .all(|s| s.provisioned_bytes == 2 << 30)
    );
}

#[test]
fn a_growth_onto_stores_that_are_out_of_sync_continues() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(NewVolume {
        replicas: 1,
        stride: Some(3),
        ..NewVolume::new(VOL, "v", 32 << 20)
    }));
    it.confirm_all();
    let first_two = it.state.volumes[&VOL].map.stores[..2].to_vec();
    let first_two: Vec<u32> = first_two.iter().map(|store| store.0).collect();
    restore(&mut it);
    verify(
        &mut it,
        VolumeGenerations::default(),
        GIB_BLOCKS,
        &first_two,
    );
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.map.size_blocks, GIB_BLOCKS / 8, "two shards");
    assert_eq!(volume.growing_to, Some(GIB_BLOCKS));
}

/// The backup lists all stores as in sync, but the third one, which has no shard yet, has left the in-sync set since.
#[test]
fn a_growth_does_not_finish_before_the_in_sync_stores_are_verified() {
    for (in_sync, size_blocks) in [(2, GIB_BLOCKS / 8), (3, GIB_BLOCKS)] {
        let mut it = TestCluster::with_servers(3);
        it.run(Command::CreateVolume(NewVolume {
            replicas: 1,
            stride: Some(3),
            ..NewVolume::new(VOL, "v", 32 << 20)
        }));
        it.confirm_all();
        let old = it.state.volumes[&VOL].clone();
        restore(&mut it);
        let grow = Command::GrowVolume {
            volume: VOL,
            size_bytes: 1 << 30,
        };
        assert_eq!(it.run(grow), Reply::Done);
        for (_, store, nsid) in old.slices_by_slot() {
            let confirm = Command::ConfirmSlice {
                store: store.real_id(),
                nsid,
                size_blocks: GIB_BLOCKS,
            };
            assert_eq!(it.run(confirm), Reply::Done);
        }
        assert_eq!(it.state.volumes[&VOL].map, old.map);
        let isr: Vec<u32> = old.map.stores[..in_sync].iter().map(|s| s.0).collect();
        verify(&mut it, VolumeGenerations::default(), GIB_BLOCKS, &isr);
        assert_eq!(it.state.volumes[&VOL].map.size_blocks, size_blocks);
    }
}

#[test]
fn the_trash_retention_restarts_and_lasts_at_least_the_hold() {
    for level in LEVELS {
        for (keep_s, kept_ms) in [(15, HOLD_MS), (3 * RESTORE_HOLD_S, 3 * HOLD_MS)] {
            let mut it = with_volume(level);
            it.run(trash(keep_s));
            restore(&mut it);
            let trash = it.state.volumes[&VOL].trash.unwrap();
            assert_eq!(trash.until_unix_ms, NOW_MS + kept_ms, "{level}");
            assert_eq!(it.state.restored_unix_ms(), NOW_MS, "{level}");
        }
    }
}

#[test]
fn the_time_of_a_restore_outlives_its_event_after_the_upgrade() {
    let mut it = with_volume(Level(12));
    assert_eq!(it.state.restored_unix_ms(), 0);
    restore(&mut it);
    it.run(Command::SetLevel {
        level: Level(13),
        without: BTreeSet::new(),
        without_members: BTreeSet::new(),
    });
    it.state.events.clear();
    assert_eq!(it.state.restored_unix_ms(), NOW_MS);
}

/// After the backup, the volume was restored from the trash and its snapshot was deleted.
#[test]
fn a_retired_volume_is_not_deleted_when_its_last_snapshot_turns_out_to_be_gone() {
    for level in LEVELS {
        let mut it = with_volume(level);
        take_snapshot(&mut it, VOL);
        it.run(change(VolumeChange::Retire));
        restore(&mut it);
        verify(&mut it, VolumeGenerations::of(2, []), 0, &[1, 2, 3]);
        let back = it.run(change(VolumeChange::Restore(String::new())));
        assert_eq!(back, Reply::Done, "{level}");
    }
}

#[test]
fn a_group_snapshot_that_completed_after_the_backup_is_kept() {
    for level in LEVELS {
        let mut it = with_volume(level);
        let second = it.second_volume();
        it.run(requests::snapshot(&[VOL, second], "both"));
        restore(&mut it);
        let complete = VolumeGenerations::of(2, [(1, Complete)]);
        verify(&mut it, complete.clone(), 0, &[1, 2, 3]);
        let volume = &it.state.volumes[&VOL];
        assert_eq!(volume.generations(), complete, "{level}");
        assert!(volume.snapshot_named("restored-1").is_some());
    }
}

#[test]
fn a_snapshot_that_was_deleted_after_the_backup_loses_its_views_and_releases_its_clones() {
    let [clone, nested, view] = [9, 10, 11].map(|id| VolumeId([id; 16]));
    for snapshots in [vec![], vec![(1, Complete)]] {
        let mut it = with_volume(Level::NEWEST);
        take_snapshot(&mut it, VOL);
        it.run(create(clone, "c", VOL, 1));
        it.confirm_all();
        take_snapshot(&mut it, clone);
        it.run(create(nested, "n", clone, 1));
        it.run(Command::CreateView {
            id: view,
            name: "view".into(),
            origin: Origin {
                volume: VOL,
                generation: Generation(1),
            },
        });
        it.attach_volume(view, 2);
        restore(&mut it);
        let is_deleted = snapshots.is_empty();
        let on_stores = VolumeGenerations::of(2, snapshots);
        verify(&mut it, on_stores.clone(), 0, &[1, 2, 3]);
        let volumes = &it.state.volumes;
        assert_eq!(volumes[&VOL].generations(), on_stores);
        assert_eq!(volumes.contains_key(&view), !is_deleted);
        // The clone may have been flattened, and must not be deleted.
        assert_eq!(volumes[&clone].clone_of.is_none(), is_deleted);
        assert!(volumes[&nested].clone_of.is_some());
        assert!(volumes.values().all(|v| v.phase != Phase::Deleting));
    }
}

#[test]
fn an_unverified_volume_is_not_assumed_to_have_no_snapshots() {
    let mut it = with_volume(Level::NEWEST);
    restore(&mut it);
    assert_eq!(
        it.refused(requests::delete(VOL, false)),
        RefusalCode::NotReady
    );
    assert_eq!(it.clone().run(requests::delete(VOL, true)), Reply::Done);
    assert_eq!(it.run(change(VolumeChange::Retire)), Reply::Done);
    let volume = &it.state.volumes[&VOL];
    assert!(volume.phase == Phase::Ready && volume.trash.is_some());
}

#[test]
fn a_volume_that_the_backup_was_creating_is_not_assumed_to_be_empty() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(volume("v")));
    restore(&mut it);
    assert_eq!(it.refused(trash(60)), RefusalCode::NotReady);
    it.confirm_all();
    assert_eq!(it.run(trash(60)), Reply::Done);
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Ready);
}
