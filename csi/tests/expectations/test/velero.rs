//! Tests of the calls that Velero's backups and restores cause.

use super::lab::{GIB, claim, from_snapshot, refused, size, usage, with_lab};
use tonic::Code;
use ubs_csi::proto::volume_capability::access_mode::Mode;
use ubs_csi::proto::*;

#[test]
fn a_snapshot_keeps_its_size_when_its_volume_is_expanded() {
    with_lab(async |lab| {
        let volume_id = lab.create("v").await;
        let snapshot = lab.snapshot(&volume_id, "s").await;
        let expand = ControllerExpandVolumeRequest {
            volume_id,
            capacity_range: size(2 * GIB, 0),
            ..Default::default()
        };
        lab.controller
            .controller_expand_volume(expand)
            .await
            .unwrap();
        let listed = lab
            .controller
            .list_snapshots(ListSnapshotsRequest::default())
            .await;
        let listed = listed.unwrap().into_inner().entries.remove(0);
        assert_eq!(listed.snapshot.unwrap().size_bytes, GIB);
        let beyond = GetMetadataAllocatedRequest {
            snapshot_id: snapshot.snapshot_id.clone(),
            starting_offset: GIB + 4096,
            ..Default::default()
        };
        let parts = lab.changes.get_metadata_allocated(beyond).await.unwrap();
        let first = parts.into_inner().message().await;
        assert_eq!(first.unwrap_err().code(), Code::OutOfRange);
        let restore = CreateVolumeRequest {
            capacity_range: size(GIB, GIB),
            volume_content_source: from_snapshot(&snapshot.snapshot_id),
            ..claim("restored")
        };
        let restored = lab.controller.create_volume(restore).await.unwrap();
        assert_eq!(restored.into_inner().volume.unwrap().capacity_bytes, GIB);
    });
}

#[test]
fn a_read_only_claim_of_a_class_with_one_replica_is_attached_on_one_node() {
    with_lab(async |lab| {
        let source = lab.create("v").await;
        let snapshot = lab.snapshot(&source, "s").await;
        let request = CreateVolumeRequest {
            parameters: [("replicas", "1"), ("trash", "false")]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            volume_capabilities: vec![usage(Mode::MultiNodeReaderOnly)],
            volume_content_source: from_snapshot(&snapshot.snapshot_id),
            ..claim("backup")
        };
        let created = lab.controller.create_volume(request).await.unwrap();
        let volume = created.into_inner().volume.unwrap().volume_id;
        let on = |node: &str| ControllerPublishVolumeRequest {
            volume_id: volume.clone(),
            node_id: node.into(),
            volume_capability: Some(usage(Mode::MultiNodeReaderOnly)),
            ..Default::default()
        };
        lab.controller
            .controller_publish_volume(on("h1"))
            .await
            .unwrap();
        let second = lab.controller.controller_publish_volume(on("h2")).await;
        refused(second, Code::FailedPrecondition, &["h1", "only one host"]);
        lab.unpublish(&volume, "h1").await.unwrap();
        lab.delete(&volume).await.unwrap();
    });
}

#[test]
fn a_member_of_a_group_keeps_its_size_and_is_listed_and_deleted_alone() {
    with_lab(async |lab| {
        let volume_id = lab.create("a").await;
        let create = CreateVolumeGroupSnapshotRequest {
            name: "g".into(),
            source_volume_ids: vec![volume_id.clone(), lab.create("b").await],
            ..Default::default()
        };
        lab.groups
            .create_volume_group_snapshot(create.clone())
            .await
            .unwrap();
        let expand = ControllerExpandVolumeRequest {
            volume_id,
            capacity_range: size(2 * GIB, 0),
            ..Default::default()
        };
        lab.controller
            .controller_expand_volume(expand)
            .await
            .unwrap();
        let group = lab.groups.create_volume_group_snapshot(create).await;
        let group = group.unwrap().into_inner().group_snapshot.unwrap();
        assert!(group.snapshots.iter().all(|s| s.size_bytes == GIB));
        for left in [2, 1] {
            let listed = lab
                .controller
                .list_snapshots(ListSnapshotsRequest::default())
                .await;
            let mut listed = listed.unwrap().into_inner().entries;
            assert_eq!(listed.len(), left);
            let member = listed.remove(0).snapshot.unwrap();
            assert_eq!(member.group_snapshot_id, "");
            let delete = DeleteSnapshotRequest {
                snapshot_id: member.snapshot_id,
                ..Default::default()
            };
            lab.controller.delete_snapshot(delete).await.unwrap();
        }
    });
}
