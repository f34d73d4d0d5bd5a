//! Tests of invalid calls. Each must fail with the code that CSI specifies and a clear message, and must change
//! nothing.

use super::lab::{
    GIB, Lab, block, claim, from_snapshot, from_volume, program, refused, size, usage, with_lab,
};
use control_api::client::{ClientConfig, MetadClient};
use control_state::Content;
use tonic::{Code, Status};
use ubs_csi::core::topology::TopologyKey;
use ubs_csi::proto::controller_client::ControllerClient;
use ubs_csi::proto::volume_capability::access_mode::Mode;
use ubs_csi::proto::volume_capability::{AccessType, MountVolume};
use ubs_csi::proto::*;

const UNKNOWN_ID: &str = "11111111-2222-4333-8444-555555555555";

/// Sends every call with each of its required fields missing.
#[test]
fn the_error_names_the_missing_field() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let before = lab.list().await;
        for (field, answer) in without_fields(lab, &volume).await {
            let status = answer.expect_err(field);
            assert_eq!(status.code(), Code::InvalidArgument, "{field}");
            assert!(status.message().contains(field), "{}", status.message());
        }
        assert_eq!(lab.list().await, before);
    });
}

macro_rules! calls {
    ($($client:ident.$call:ident($request:expr) lacks $field:literal,)*) => {
        vec![$(($field, $client.$call($request).await.map(drop))),*]
    };
}

async fn without_fields(lab: &mut Lab, volume: &str) -> Vec<(&'static str, Result<(), Status>)> {
    let (volume_id, target_path) = (volume.to_owned(), "/nowhere".to_owned());
    let nameless = CreateVolumeRequest {
        name: String::new(),
        ..claim("")
    };
    let unused = CreateVolumeRequest {
        volume_capabilities: Vec::new(),
        ..claim("w")
    };
    let (c, g, n) = (&mut lab.controller, &mut lab.groups, &mut lab.node);
    let mut answers = calls! {
        c.create_volume(nameless) lacks "name",
        c.create_volume(unused) lacks "volume_capabilities",
        c.delete_volume(DeleteVolumeRequest::default()) lacks "volume_id",
        c.controller_publish_volume(ControllerPublishVolumeRequest::default()) lacks "volume_id",
        c.controller_publish_volume(ControllerPublishVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "node_id",
        c.controller_publish_volume(ControllerPublishVolumeRequest {
            volume_id: volume_id.clone(), node_id: "h1".into(), ..Default::default()
        }) lacks "volume_capability",
        c.controller_unpublish_volume(ControllerUnpublishVolumeRequest::default()) lacks "volume_id",
        c.validate_volume_capabilities(ValidateVolumeCapabilitiesRequest::default()) lacks "volume_id",
        c.validate_volume_capabilities(ValidateVolumeCapabilitiesRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "volume_capabilities",
        c.controller_get_volume(ControllerGetVolumeRequest::default()) lacks "volume_id",
        c.controller_expand_volume(ControllerExpandVolumeRequest::default()) lacks "volume_id",
        c.controller_expand_volume(ControllerExpandVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "capacity_range",
        c.controller_modify_volume(ControllerModifyVolumeRequest::default()) lacks "volume_id",
        c.create_snapshot(CreateSnapshotRequest { name: "s".into(), ..Default::default() }) lacks "source_volume_id",
        c.create_snapshot(CreateSnapshotRequest { source_volume_id: volume_id.clone(), ..Default::default() }) lacks "name",
        c.delete_snapshot(DeleteSnapshotRequest::default()) lacks "snapshot_id",
        c.get_snapshot(GetSnapshotRequest::default()) lacks "snapshot_id",
        g.create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest::default()) lacks "name",
        g.create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest { name: "g".into(), ..Default::default() })
            lacks "source_volume_ids",
        g.get_volume_group_snapshot(GetVolumeGroupSnapshotRequest::default()) lacks "group_snapshot_id",
        g.delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest::default()) lacks "group_snapshot_id",
    };
    answers.extend(calls! {
        n.node_stage_volume(NodeStageVolumeRequest::default()) lacks "volume_id",
        n.node_stage_volume(NodeStageVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "staging_target_path",
        n.node_stage_volume(NodeStageVolumeRequest {
            volume_id: volume_id.clone(), staging_target_path: target_path.clone(), ..Default::default()
        }) lacks "volume_capability",
        n.node_unstage_volume(NodeUnstageVolumeRequest::default()) lacks "volume_id",
        n.node_unstage_volume(NodeUnstageVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "staging_target_path",
        n.node_publish_volume(NodePublishVolumeRequest::default()) lacks "volume_id",
        n.node_publish_volume(NodePublishVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "target_path",
        n.node_publish_volume(NodePublishVolumeRequest {
            volume_id: volume_id.clone(), target_path: target_path.clone(), ..Default::default()
        }) lacks "volume_capability",
        n.node_unpublish_volume(NodeUnpublishVolumeRequest::default()) lacks "volume_id",
        n.node_unpublish_volume(NodeUnpublishVolumeRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "target_path",
        n.node_get_volume_stats(NodeGetVolumeStatsRequest::default()) lacks "volume_id",
        n.node_get_volume_stats(NodeGetVolumeStatsRequest { volume_id: volume_id.clone(), ..Default::default() })
            lacks "volume_path",
        n.node_expand_volume(NodeExpandVolumeRequest::default()) lacks "volume_id",
        n.node_expand_volume(NodeExpandVolumeRequest { volume_id, ..Default::default() }) lacks "volume_path",
    });
    answers
}

#[test]
fn invalid_claims_are_refused() {
    with_lab(async |lab| {
        let parameter = |key: &str, value: &str| CreateVolumeRequest {
            parameters: [(key.to_owned(), value.to_owned())].into(),
            ..claim("w")
        };
        let attribute = CreateVolumeRequest {
            mutable_parameters: [("iops".to_owned(), "5".to_owned())].into(),
            ..claim("w")
        };
        let used_as = |capability| CreateVolumeRequest {
            volume_capabilities: vec![capability],
            ..claim("w")
        };
        let fs = |fs_type: &str| VolumeCapability {
            access_type: Some(AccessType::Mount(MountVolume {
                fs_type: fs_type.into(),
                ..Default::default()
            })),
            ..usage(Mode::SingleNodeWriter)
        };
        let small_xfs = CreateVolumeRequest {
            capacity_range: size(100 << 20, 0),
            ..used_as(fs("xfs"))
        };
        let between = CreateVolumeRequest {
            capacity_range: size(GIB + 1, GIB + 2),
            ..claim("w")
        };
        for (request, code, words) in [
            (
                parameter("replica", "2"),
                Code::InvalidArgument,
                "minInSync",
            ),
            (
                parameter("replicas", "many"),
                Code::InvalidArgument,
                "replicas",
            ),
            (
                parameter("replicas", "5"),
                Code::ResourceExhausted,
                "servers",
            ),
            (parameter("domain", "rack"), Code::ResourceExhausted, "rack"),
            (attribute, Code::InvalidArgument, "minInSync"),
            (
                used_as(usage(Mode::MultiNodeMultiWriter)),
                Code::InvalidArgument,
                "ReadWriteMany",
            ),
            (
                used_as(usage(Mode::MultiNodeReaderOnly)),
                Code::InvalidArgument,
                "ReadOnlyMany",
            ),
            (used_as(fs("btrfs")), Code::InvalidArgument, "ext4"),
            (small_xfs, Code::OutOfRange, "314572800"),
            (between, Code::OutOfRange, "4096"),
        ] {
            refused(lab.controller.create_volume(request).await, code, &[words]);
        }
        assert_eq!(lab.list().await, []);
    });
}

#[test]
fn a_clone_has_the_layout_of_its_source_and_is_not_smaller() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let snapshot = lab.snapshot(&volume, "s").await.snapshot_id;
        let copy = |key: &str, value: &str| CreateVolumeRequest {
            parameters: [(key.to_owned(), value.to_owned())].into(),
            volume_content_source: from_snapshot(&snapshot),
            ..claim("w")
        };
        for (key, value) in [("replicas", "4"), ("shard", "16MiB"), ("domain", "store")] {
            refused(
                lab.controller.create_volume(copy(key, value)).await,
                Code::InvalidArgument,
                &["3 replicas", key],
            );
        }
        let smaller = CreateVolumeRequest {
            capacity_range: size(GIB / 2, GIB / 2),
            ..copy("replicas", "3")
        };
        refused(
            lab.controller.create_volume(smaller).await,
            Code::OutOfRange,
            &["1073741824"],
        );
        for source in [
            from_volume(UNKNOWN_ID),
            from_snapshot(&format!("{UNKNOWN_ID}@1")),
            from_snapshot("x"),
        ] {
            let copy = CreateVolumeRequest {
                volume_content_source: source,
                ..claim("w")
            };
            refused(
                lab.controller.create_volume(copy).await,
                Code::NotFound,
                &["there is no"],
            );
        }
        assert_eq!(lab.list().await.len(), 1);
    });
}

#[test]
fn a_clone_must_match_the_encryption_of_its_source() {
    with_lab(async |lab| {
        let encrypted = |name: &str| CreateVolumeRequest {
            parameters: [("encrypted".to_owned(), "true".to_owned())].into(),
            ..claim(name)
        };
        let made = lab.controller.create_volume(encrypted("v")).await.unwrap();
        let made = made.into_inner().volume.unwrap();
        assert_eq!(
            made.volume_context["encrypted"], "true",
            "the nodes receive the encryption flag"
        );
        let volume = made.volume_id;
        let plain = lab.create("plain").await;
        for (volume, content) in [(&volume, Content::LuksExt4), (&plain, Content::Ext4)] {
            lab.publish(volume, "h1").await.unwrap();
            lab.hold(volume, content).await;
        }
        let copy = |request: CreateVolumeRequest, of: &str| CreateVolumeRequest {
            volume_content_source: from_volume(of),
            ..request
        };
        for (request, words) in [
            (copy(claim("w"), &volume), "is encrypted"),
            (copy(encrypted("w"), &plain), "is not encrypted"),
        ] {
            refused(
                lab.controller.create_volume(request).await,
                Code::InvalidArgument,
                &[words],
            );
        }
        let copy = copy(encrypted("w"), &volume);
        lab.controller.create_volume(copy).await.unwrap();
        let small = CreateVolumeRequest {
            capacity_range: size(16 << 20, 0),
            ..encrypted("small")
        };
        refused(
            lab.controller.create_volume(small).await,
            Code::OutOfRange,
            &["33554432"],
        );
        let grow = ControllerExpandVolumeRequest {
            volume_id: volume,
            capacity_range: size(2 * GIB, 0),
            volume_capability: Some(block()),
            ..Default::default()
        };
        let grown = lab.controller.controller_expand_volume(grow).await;
        let grown = grown.unwrap().into_inner();
        assert!(
            grown.node_expansion_required,
            "the node has a device of its own"
        );
    });
}

#[test]
fn missing_objects_are_not_found_and_deleting_them_succeeds() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        for (volume, node) in [(UNKNOWN_ID, "h1"), ("x", "h1"), (&volume, "unknown")] {
            let status = lab.publish(volume, node).await.unwrap_err();
            assert_eq!(status.code(), Code::NotFound, "{}", status.message());
        }
        for unknown in [UNKNOWN_ID, "x"] {
            lab.delete(unknown).await.unwrap();
            lab.unpublish(unknown, "h1").await.unwrap();
            let delete = DeleteSnapshotRequest {
                snapshot_id: format!("{unknown}@1"),
                ..Default::default()
            };
            lab.controller.delete_snapshot(delete).await.unwrap();
            let validate = ValidateVolumeCapabilitiesRequest {
                volume_id: unknown.into(),
                volume_capabilities: vec![block()],
                ..Default::default()
            };
            refused(
                lab.controller.validate_volume_capabilities(validate).await,
                Code::NotFound,
                &[unknown],
            );
            let snapshot = CreateSnapshotRequest {
                source_volume_id: unknown.into(),
                name: "s".into(),
                ..Default::default()
            };
            refused(
                lab.controller.create_snapshot(snapshot).await,
                Code::NotFound,
                &[unknown],
            );
        }
        let token = || "x".to_owned();
        let volumes = ListVolumesRequest {
            starting_token: token(),
            ..Default::default()
        };
        refused(
            lab.controller.list_volumes(volumes).await,
            Code::Aborted,
            &["x"],
        );
        let snapshots = ListSnapshotsRequest {
            starting_token: token(),
            ..Default::default()
        };
        refused(
            lab.controller.list_snapshots(snapshots).await,
            Code::Aborted,
            &["x"],
        );
    });
}

#[test]
fn supported_volume_capabilities_are_confirmed() {
    with_lab(async |lab| {
        let volume_id = lab.create("v").await;
        let mut ask = async |capability: VolumeCapability| {
            let asked = ValidateVolumeCapabilitiesRequest {
                volume_id: volume_id.clone(),
                volume_capabilities: vec![capability],
                ..Default::default()
            };
            let answer = lab.controller.validate_volume_capabilities(asked).await;
            answer.unwrap().into_inner()
        };
        let good = ask(usage(Mode::SingleNodeSingleWriter)).await;
        assert_eq!(good.confirmed.unwrap().volume_capabilities.len(), 1);
        let bad = ask(usage(Mode::MultiNodeMultiWriter)).await;
        assert!(bad.confirmed.is_none() && bad.message.contains("ReadWriteMany"));
    });
}

#[test]
fn a_delta_needs_two_snapshots_of_one_volume_in_order() {
    with_lab(async |lab| {
        let (one, other) = (lab.create("one").await, lab.create("other").await);
        let mut ids = Vec::new();
        for (volume, name) in [(&one, "a"), (&one, "b"), (&other, "c")] {
            ids.push(lab.snapshot(volume, name).await.snapshot_id);
        }
        let mut delta = async |base: &str, target: &str, from: i64| {
            let asked = GetMetadataDeltaRequest {
                base_snapshot_id: base.into(),
                target_snapshot_id: target.into(),
                starting_offset: from,
                ..Default::default()
            };
            let mut parts = lab.changes.get_metadata_delta(asked).await?.into_inner();
            parts.message().await.map(drop)
        };
        let [a, b, c] = [&ids[0], &ids[1], &ids[2]];
        for (base, target, from, code) in [
            (c.as_str(), b.as_str(), 0, Code::InvalidArgument),
            (b, a, 0, Code::InvalidArgument),
            (a, "x", 0, Code::NotFound),
            ("", b, 0, Code::InvalidArgument),
            (a, b, -1, Code::OutOfRange),
            (a, b, 2 * GIB, Code::OutOfRange),
        ] {
            let status = delta(base, target, from).await.unwrap_err();
            assert_eq!(status.code(), code, "{}", status.message());
        }
        let delete = DeleteSnapshotRequest {
            snapshot_id: a.clone(),
            ..Default::default()
        };
        lab.controller.delete_snapshot(delete).await.unwrap();
        let full = {
            let asked = GetMetadataDeltaRequest {
                base_snapshot_id: a.clone(),
                target_snapshot_id: b.clone(),
                ..Default::default()
            };
            let parts = lab.changes.get_metadata_delta(asked).await.unwrap();
            parts.into_inner().message().await.unwrap_err()
        };
        assert_eq!(full.code(), Code::FailedPrecondition);
        assert!(full.message().contains("full backup"), "{}", full.message());
    });
}

#[test]
fn calls_fail_as_unavailable_while_metad_or_clientd_is_down() {
    with_lab(async |lab| {
        let mut config = ClientConfig::new(vec!["127.0.0.1:1".into()], "test");
        config.deadline_ms = 300;
        let services = ubs_csi::controller::services(MetadClient::new(config));
        let channel = program(&lab.dir.path().join("alone.sock"), services).await;
        let mut alone = ControllerClient::new(channel);
        refused(
            alone.create_volume(claim("v")).await,
            Code::Unavailable,
            &["127.0.0.1:1"],
        );
        let socket = lab.dir.path().join("missing.sock");
        let services = ubs_csi::node::services(
            socket,
            TopologyKey::Shared,
            None,
            std::time::Duration::ZERO,
            lab.dir.path().join("trim"),
        );
        let channel = program(&lab.dir.path().join("node-alone.sock"), services).await;
        let mut alone = node_client::NodeClient::new(channel);
        refused(
            alone.node_get_info(NodeGetInfoRequest {}).await,
            Code::Unavailable,
            &["clientd", "missing.sock"],
        );
    });
}
