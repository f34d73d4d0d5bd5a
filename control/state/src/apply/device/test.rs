//! Tests when a volume's front end (ublk or NBD) and sector size may change, and which sector size clones, views and
//! restored volumes get.

use crate::test::{TestCluster, VOL, requests, volume};
use crate::*;
use SectorSize::{Bytes512, Bytes4096};
use shardmap::device::{SectorSize, Via};
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, VolumeId};
use std::collections::BTreeSet;

const FIRST_SNAPSHOT: Origin = Origin {
    volume: VOL,
    generation: Generation(1),
};

const fn change(volume: VolumeId, change: VolumeChange) -> Command {
    Command::ChangeVolume { volume, change }
}

const fn attach_via(volume: VolumeId, host: u32, via: Via) -> Command {
    let host = HostId(host);
    change(volume, VolumeChange::AttachVia { host, via })
}

const fn set(size: SectorSize) -> Command {
    change(VOL, VolumeChange::SectorSize(size))
}

fn small_sectors() -> NewVolume {
    NewVolume {
        sector_size: Bytes512,
        ..volume("v")
    }
}

/// A cluster with one ready volume of 512-byte sectors.
fn lab() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(small_sectors()));
    it.confirm_all();
    it
}

/// The volume has 4096-byte sectors, and a snapshot from when it had 512-byte sectors.
fn changed_after_snapshot() -> TestCluster {
    let mut it = lab();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "s"));
    it.run(requests::complete(VOL, epoch, 1));
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    it.run(Command::Detach { volume: VOL, epoch });
    assert_eq!(it.run(set(Bytes4096)), Reply::Done);
    it
}

#[test]
fn the_grant_has_the_front_end_and_the_sector_size() {
    let mut it = lab();
    it.run(attach_via(VOL, 1, Via::NbdTcp));
    let grant = it.granted(requests::attach(VOL, 1));
    assert_eq!((grant.via, grant.sector_size), (Via::NbdTcp, Bytes512));
    assert_eq!(it.state.volumes[&VOL].content, Content::Unknown);
    assert_eq!(it.attach(1).via, Via::NbdTcp, "a plain attach keeps it");
}

#[test]
fn the_front_end_cannot_change_until_the_host_has_released_the_volume() {
    let mut it = lab();
    it.run(attach_via(VOL, 1, Via::Nbd));
    let other = || attach_via(VOL, 1, Via::Ublk);
    assert_eq!(it.refused(other()), RefusalCode::StillAttached);
    let epoch = it.granted(requests::attach(VOL, 1)).epoch;
    assert_eq!(it.run(attach_via(VOL, 1, Via::Nbd)), Reply::Done);
    let elsewhere = attach_via(VOL, 2, Via::Ublk);
    assert_eq!(it.refused(elsewhere), RefusalCode::AttachedElsewhere);
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    assert_eq!(it.refused(other()), RefusalCode::StillAttached);
    it.run(Command::Detach { volume: VOL, epoch });
    assert_eq!(it.attach(1).via, Via::Auto);
    assert_eq!(it.refused(other()), RefusalCode::StillAttached);
}

#[test]
fn every_way_of_ending_an_attachment_resets_the_front_end() {
    let clear = || Command::ClearDesiredAttachment { volume: VOL };
    for ending in [
        vec![clear()],
        vec![
            requests::attach(VOL, 1),
            Command::ForceDetach { volume: VOL },
        ],
        vec![
            requests::attach(VOL, 1),
            clear(),
            Command::BeginLineage { lineage: 2 },
        ],
    ] {
        let mut it = lab();
        assert_eq!(it.run(attach_via(VOL, 1, Via::Nbd)), Reply::Done);
        for command in ending {
            it.run(command);
        }
        assert_eq!(it.state.volumes[&VOL].via, Via::Auto);
    }
}

#[test]
fn the_sector_size_changes_only_while_the_volume_is_not_in_use() {
    let mut it = lab();
    it.run(requests::request_attach(VOL, 1));
    assert_eq!(it.refused(set(Bytes4096)), RefusalCode::StillAttached);
    let epoch = it.granted(requests::attach(VOL, 1)).epoch;
    assert_eq!(it.run(set(Bytes512)), Reply::Done, "no change");
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    assert_eq!(it.refused(set(Bytes4096)), RefusalCode::StillAttached);
    it.run(Command::Detach { volume: VOL, epoch });
    assert_eq!(it.run(set(Bytes4096)), Reply::Done);
    assert_eq!(it.state.events.back().unwrap().kind, "VolumeSectorSize");
    assert_eq!(it.attach(1).sector_size, Bytes4096);
}

#[test]
fn clones_and_views_get_the_sector_size_of_their_snapshot() {
    let mut it = changed_after_snapshot();
    let (clone, view) = (VolumeId([1; 16]), VolumeId([2; 16]));
    it.run(Command::CreateClone {
        id: clone,
        name: "clone".into(),
        origin: FIRST_SNAPSHOT,
        avoid: BTreeSet::new(),
    });
    it.confirm_all();
    assert_eq!(it.attach_volume(clone, 1).sector_size, Bytes512);
    it.run(Command::CreateView {
        id: view,
        name: "view".into(),
        origin: FIRST_SNAPSHOT,
    });
    it.run(attach_via(view, 2, Via::Nbd));
    let grant = it.granted(requests::attach(view, 2));
    assert_eq!((grant.via, grant.sector_size), (Via::Nbd, Bytes512));
}

#[test]
fn a_rollback_restores_the_sector_size_of_the_snapshot() {
    let mut it = changed_after_snapshot();
    it.run(Command::RollBack {
        volume: VOL,
        to: Generation(1),
        keep_as: "before".into(),
    });
    assert_eq!(it.refused(set(Bytes512)), RefusalCode::NotReady);
    let server = it.state.volumes[&VOL].offline_resilver.unwrap().server;
    let grant = it.granted(requests::begin_offline_resilver(VOL, server));
    let (epoch, rollback) = (grant.epoch, grant.rollback.unwrap());
    it.run(requests::complete(VOL, epoch, rollback.before.0));
    it.run(Command::CompleteRollback {
        volume: VOL,
        epoch,
        rollback,
    });
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.sector_size, Bytes512);
    assert_eq!(volume.snapshots[&rollback.before].sector_size, Bytes4096);
}

#[test]
fn a_volume_keeps_its_sector_size_in_the_trash() {
    let mut it = lab();
    let trash = VolumeChange::Trash {
        with_snapshots: false,
        keep_s: 60,
    };
    it.run(change(VOL, trash));
    assert_eq!(it.refused(set(Bytes4096)), RefusalCode::NotReady);
    assert_eq!(
        it.refused(attach_via(VOL, 1, Via::Nbd)),
        RefusalCode::NotReady
    );
    it.run(change(VOL, VolumeChange::Restore(String::new())));
    assert_eq!(it.attach(1).sector_size, Bytes512);
}

#[test]
fn an_instant_restore_has_the_requested_sector_size() {
    let mut it = TestCluster::with_servers(3);
    let (new, backup) = (small_sectors(), "site".into());
    it.run(Command::RestoreVolume { new, backup });
    it.confirm_all();
    assert_eq!(it.attach(1).sector_size, Bytes512);
    let snapshot = &it.state.volumes[&VOL].snapshots[&Generation(1)];
    assert_eq!(snapshot.sector_size, Bytes512);
}

#[test]
fn an_open_access_volume_cannot_have_512_byte_sectors() {
    let mut it = TestCluster::with_servers(3);
    let open = |sector_size| {
        Command::CreateVolume(NewVolume {
            replicas: 1,
            stride: Some(1),
            open_access: true,
            sector_size,
            ..volume("v")
        })
    };
    assert_eq!(it.refused(open(Bytes512)), RefusalCode::Invalid);
    assert_eq!(it.run(open(Bytes4096)), Reply::Volume(VOL));
    assert_eq!(it.refused(set(Bytes512)), RefusalCode::Invalid);
}

#[test]
fn front_ends_and_sector_sizes_need_level_13() {
    let (new, backup) = (small_sectors(), "site".into());
    for command in [
        Command::CreateVolume(small_sectors()),
        Command::RestoreVolume { new, backup },
        attach_via(VOL, 1, Via::Ublk),
        set(Bytes4096),
    ] {
        assert_eq!(command.required_level(), Level(13), "{command:?}");
    }
    let plain = Command::CreateVolume(volume("v"));
    assert_eq!(plain.required_level(), Level(11));
    let (from, to) = (ReplicaId(1), ReplicaId(2));
    let shard_group = lab().state.volumes[&VOL].map.group_of_slot(0);
    let last_of_12 = change(
        VOL,
        VolumeChange::Split {
            from,
            shard_group,
            to,
        },
    );
    assert_eq!(last_of_12.required_level(), Level(12));
}

#[test]
fn fsck_finds_impossible_front_ends_and_sector_sizes() {
    let finds = |text: &str, corrupt: fn(&mut State)| {
        let mut state = lab().state;
        corrupt(&mut state);
        let found = fsck(&state);
        assert!(found.iter().any(|f| f.sentence.contains(text)), "{found:?}");
    };
    finds("is not in use", |state| {
        state.volumes.get_mut(&VOL).unwrap().via = Via::Nbd;
    });
    finds("open access and 512-byte sectors", |state| {
        state.volumes.get_mut(&VOL).unwrap().open_access = true;
    });
    finds("level 12 does not support", |state| {
        state.cluster.as_mut().unwrap().level = Level(12);
    });
}
