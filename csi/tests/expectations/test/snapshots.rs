//! Tests of snapshots, clones and group snapshots.

use super::lab::{GIB, claim, from_snapshot, from_volume, refused, size, with_lab};
use tonic::Code;
use ubs_csi::proto::*;

#[test]
fn a_snapshot_is_complete_when_returned_and_is_found_by_every_filter() {
    with_lab(async |lab| {
        let (one, other) = (lab.create("one").await, lab.create("other").await);
        lab.publish(&one, "h1").await.unwrap();
        let long = "s".repeat(128);
        let first = lab.snapshot(&one, "s1").await;
        assert!(first.ready_to_use && first.creation_time.is_some());
        assert_eq!((first.size_bytes, &first.source_volume_id), (GIB, &one));
        assert_eq!(lab.snapshot(&one, "s1").await, first, "asked for again");
        lab.snapshot(&one, &long).await;
        assert_eq!(lab.snapshot(&one, &long).await.source_volume_id, one);
        let taken = CreateSnapshotRequest {
            source_volume_id: other.clone(),
            name: "s1".into(),
            ..Default::default()
        };
        refused(
            lab.controller.create_snapshot(taken).await,
            Code::AlreadyExists,
            &["one"],
        );
        lab.snapshot(&other, "s3").await;

        let mut list = async |request: ListSnapshotsRequest| {
            let answer = lab.controller.list_snapshots(request).await.unwrap();
            let answer = answer.into_inner();
            let shown = answer.entries.into_iter().map(|e| e.snapshot.unwrap());
            (shown.collect::<Vec<_>>(), answer.next_token)
        };
        let (all, _) = list(ListSnapshotsRequest::default()).await;
        assert_eq!(all.len(), 3);
        let (page, next) = list(ListSnapshotsRequest {
            max_entries: 2,
            ..Default::default()
        })
        .await;
        let (rest, end) = list(ListSnapshotsRequest {
            starting_token: next,
            ..Default::default()
        })
        .await;
        assert_eq!(([page, rest].concat(), end), (all, String::new()));
        let of = |volume: &str, snapshot: &str| ListSnapshotsRequest {
            source_volume_id: volume.into(),
            snapshot_id: snapshot.into(),
            ..Default::default()
        };
        assert_eq!(list(of(&one, "")).await.0.len(), 2);
        let alone = list(of("", &first.snapshot_id)).await.0;
        assert_eq!(alone, std::slice::from_ref(&first));
        for nothing in [of("unknown", ""), of("", "nothing")] {
            assert_eq!(list(nothing).await.0, []);
        }
        let get = |id: &str| GetSnapshotRequest {
            snapshot_id: id.into(),
            ..Default::default()
        };
        let found = lab.controller.get_snapshot(get(&first.snapshot_id)).await;
        assert_eq!(found.unwrap().into_inner().snapshot, Some(first));
        refused(
            lab.controller.get_snapshot(get("nothing")).await,
            Code::NotFound,
            &["nothing"],
        );
    });
}

#[test]
fn snapshots_outlive_their_volume_which_is_removed_with_the_last_snapshot() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let snapshot = lab.snapshot(&volume, "s").await.snapshot_id;
        lab.delete(&volume).await.unwrap();
        lab.delete(&volume).await.unwrap();
        assert_eq!(lab.list().await, []);
        assert_ne!(lab.create("v").await, volume, "its name is free");
        let restored = CreateVolumeRequest {
            capacity_range: size(2 * GIB, 0),
            volume_content_source: from_snapshot(&snapshot),
            ..claim("restored")
        };
        let restored = lab.controller.create_volume(restored).await.unwrap();
        let restored = restored.into_inner().volume.unwrap();
        assert_eq!(restored.capacity_bytes, 2 * GIB, "larger than its source");
        assert_eq!(restored.content_source, from_snapshot(&snapshot));
        let delete = DeleteSnapshotRequest {
            snapshot_id: snapshot,
            ..Default::default()
        };
        for _ in 0..2 {
            let deleted = lab.controller.delete_snapshot(delete.clone()).await;
            deleted.unwrap();
        }
        lab.delete(&restored.volume_id).await.unwrap();
        let id = ubs_csi::core::names::volume_id(&volume).unwrap();
        let mut filter = control_api::Filter::default();
        loop {
            let seen = lab.metad.volumes(filter.clone()).await.unwrap();
            if !seen.list.iter().any(|v| v.id == id) {
                break;
            }
            filter.version = seen.version;
        }
    });
}

#[test]
fn cloning_a_volume_leaves_no_snapshot_behind() {
    with_lab(async |lab| {
        let source = lab.create("source").await;
        lab.publish(&source, "h1").await.unwrap();
        let copy = CreateVolumeRequest {
            volume_content_source: from_volume(&source),
            ..claim("copy")
        };
        let made = lab.controller.create_volume(copy.clone()).await.unwrap();
        let made = made.into_inner().volume.unwrap();
        assert_eq!(made.content_source, from_volume(&source));
        let again = lab.controller.create_volume(copy).await.unwrap();
        assert_eq!(again.into_inner().volume, Some(made));
        let left = lab
            .controller
            .list_snapshots(ListSnapshotsRequest::default());
        assert_eq!(left.await.unwrap().into_inner().entries, []);
    });
}

#[test]
fn a_clone_without_a_requested_size_is_as_large_as_its_source() {
    with_lab(async |lab| {
        let small = CreateVolumeRequest {
            capacity_range: size(64 << 20, 0),
            ..claim("small")
        };
        let source = lab.controller.create_volume(small).await.unwrap();
        let source = source.into_inner().volume.unwrap();
        let copy = CreateVolumeRequest {
            capacity_range: None,
            volume_content_source: from_volume(&source.volume_id),
            ..claim("copy")
        };
        for _ in 0..2 {
            let made = lab.controller.create_volume(copy.clone()).await.unwrap();
            let made = made.into_inner().volume.unwrap();
            assert_eq!(made.capacity_bytes, source.capacity_bytes);
        }
    });
}

#[test]
fn a_group_snapshot_is_created_read_and_deleted_as_a_unit() {
    with_lab(async |lab| {
        let volumes = vec![lab.create("a").await, lab.create("b").await];
        lab.publish(&volumes[0], "h1").await.unwrap();
        let create = |name: &str, volumes: &[String]| CreateVolumeGroupSnapshotRequest {
            name: name.into(),
            source_volume_ids: volumes.to_vec(),
            ..Default::default()
        };
        let made = lab
            .groups
            .create_volume_group_snapshot(create("g", &volumes));
        let made = made.await.unwrap().into_inner().group_snapshot.unwrap();
        assert!(made.ready_to_use && made.snapshots.len() == 2);
        let id = &made.group_snapshot_id;
        assert!(made.snapshots.iter().all(|s| s.group_snapshot_id == *id));
        let again = lab
            .groups
            .create_volume_group_snapshot(create("g", &volumes));
        assert_eq!(
            again.await.unwrap().into_inner().group_snapshot.as_ref(),
            Some(&made)
        );
        refused(
            lab.groups
                .create_volume_group_snapshot(create("g", &volumes[..1]))
                .await,
            Code::AlreadyExists,
            &["other volumes"],
        );
        let members: Vec<String> = made
            .snapshots
            .iter()
            .map(|s| s.snapshot_id.clone())
            .collect();
        for snapshot_ids in [Vec::new(), members] {
            let get = GetVolumeGroupSnapshotRequest {
                group_snapshot_id: id.clone(),
                snapshot_ids,
                ..Default::default()
            };
            let found = lab.groups.get_volume_group_snapshot(get).await.unwrap();
            assert_eq!(found.into_inner().group_snapshot.as_ref(), Some(&made));
        }
        let delete = DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: id.clone(),
            ..Default::default()
        };
        for _ in 0..2 {
            let deleted = lab.groups.delete_volume_group_snapshot(delete.clone());
            deleted.await.unwrap();
        }
        let gone = GetVolumeGroupSnapshotRequest {
            group_snapshot_id: id.clone(),
            ..Default::default()
        };
        refused(
            lab.groups.get_volume_group_snapshot(gone).await,
            Code::NotFound,
            &[],
        );
    });
}

#[test]
fn a_clone_inherits_the_sector_size_and_a_class_cannot_change_it() {
    with_lab(async |lab| {
        let with_sectors = |name: &str, bytes: &str| CreateVolumeRequest {
            parameters: [("sectorSize".to_owned(), bytes.to_owned())].into(),
            ..claim(name)
        };
        let made = lab.controller.create_volume(with_sectors("v", "512")).await;
        let source = made.unwrap().into_inner().volume.unwrap().volume_id;
        let again = lab
            .controller
            .create_volume(with_sectors("v", "4096"))
            .await;
        refused(again, Code::AlreadyExists, &["volume v"]);
        let copy_of = |request| CreateVolumeRequest {
            volume_content_source: from_volume(&source),
            ..request
        };
        let other = copy_of(with_sectors("copy", "4096"));
        let other = lab.controller.create_volume(other).await;
        refused(other, Code::InvalidArgument, &["512-byte", "sectorSize"]);
        let copy = lab.controller.create_volume(copy_of(claim("copy"))).await;
        copy.unwrap();
        let volumes = lab.metad.volumes(control_api::Filter::default()).await;
        let volumes = volumes.unwrap().list;
        let sizes: Vec<u32> = volumes.iter().map(|v| v.sector_size.bytes()).collect();
        assert_eq!(sizes, [512, 512]);
    });
}
