//! Tests of a volume's lifecycle, from its claim to its deletion.

use super::lab::{GIB, block, claim, from_snapshot, from_volume, refused, size, with_lab};
use tonic::{Code, Request};
use ubs_csi::proto::*;

#[test]
fn the_driver_reports_its_name_and_capabilities() {
    with_lab(async |lab| {
        let who = lab.identity.get_plugin_info(GetPluginInfoRequest {}).await;
        assert_eq!(who.unwrap().into_inner().name, "csi.ublkstor.io");
        let can = lab
            .identity
            .get_plugin_capabilities(GetPluginCapabilitiesRequest {});
        assert_eq!(can.await.unwrap().into_inner().capabilities.len(), 5);
        let ready = lab.identity.probe(ProbeRequest {}).await.unwrap();
        assert_eq!(ready.into_inner().ready, Some(true));
        let controller = ControllerGetCapabilitiesRequest {};
        let controller = lab.controller.controller_get_capabilities(controller).await;
        assert_eq!(controller.unwrap().into_inner().capabilities.len(), 14);
    });
}

#[test]
fn a_repeated_claim_gets_the_same_volume_and_a_conflicting_one_is_refused() {
    with_lab(async |lab| {
        let long = "n".repeat(128);
        for name in ["pvc-1", &long] {
            let first = lab.create(name).await;
            assert_eq!(lab.create(name).await, first);
            let larger = CreateVolumeRequest {
                capacity_range: size(2 * GIB, 2 * GIB),
                ..claim(name)
            };
            refused(
                lab.controller.create_volume(larger).await,
                Code::AlreadyExists,
                &["1073741824"],
            );
        }
        let copy = CreateVolumeRequest {
            volume_content_source: from_volume(&lab.create("pvc-2").await),
            ..claim("pvc-1")
        };
        refused(
            lab.controller.create_volume(copy).await,
            Code::AlreadyExists,
            &["pvc-1"],
        );
    });
}

#[test]
fn a_claim_sets_the_labels_and_the_topology_of_its_volume() {
    with_lab(async |lab| {
        let mut request = claim("pvc-1");
        let added = [
            ("pvc/name", "data"),
            ("pvc/namespace", "shop"),
            ("pv/name", "pvc-1"),
        ];
        let added = added.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.into()));
        request.parameters = added.into();
        let info = lab.node.node_get_info(NodeGetInfoRequest {}).await;
        let info = info.unwrap().into_inner();
        assert_eq!(
            (info.node_id.as_str(), info.max_volumes_per_node),
            ("h1", 128)
        );
        let here = info.accessible_topology.unwrap();
        let requirement = |place: &Topology| {
            Some(TopologyRequirement {
                requisite: vec![place.clone()],
                preferred: Vec::new(),
            })
        };
        request.accessibility_requirements = requirement(&here);
        let made = lab.controller.create_volume(request.clone()).await;
        let made = made.unwrap().into_inner().volume.unwrap();
        assert!(made.accessible_topology.contains(&here));
        assert_eq!(made.capacity_bytes, GIB);
        let shown = lab.metad.volumes(control_api::Filter {
            name: "pvc-1".into(),
            ..Default::default()
        });
        let labels = shown.await.unwrap().list.remove(0).labels;
        let labels: Vec<_> = labels
            .iter()
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        assert_eq!(labels, [("claim", "data"), ("namespace", "shop")]);

        let mut elsewhere = here.clone();
        elsewhere
            .segments
            .values_mut()
            .for_each(|v| *v = "another cluster".into());
        request.name = "pvc-2".into();
        request.accessibility_requirements = requirement(&elsewhere);
        refused(
            lab.controller.create_volume(request).await,
            Code::ResourceExhausted,
            &["csi.ublkstor.io/cluster"],
        );
        for (place, room) in [(here, true), (elsewhere, false)] {
            let asked = GetCapacityRequest {
                accessible_topology: Some(place),
                ..Default::default()
            };
            let answer = lab.controller.get_capacity(asked).await.unwrap();
            assert_eq!(answer.into_inner().available_capacity > GIB, room);
        }
    });
}

/// kubelet refuses a driver whose topology label has another value than the node's, so the key names the cluster.
#[test]
fn a_volume_is_accessible_only_from_nodes_with_the_key_of_its_cluster() {
    with_lab(async |lab| {
        let ours = lab.metad.cluster().await.unwrap().uuid;
        let place = |cluster: uuid::Uuid| Topology {
            segments: [(format!("csi.ublkstor.io/cluster-{cluster}"), "true".into())].into(),
        };
        let request = |cluster| CreateVolumeRequest {
            accessibility_requirements: Some(TopologyRequirement {
                requisite: vec![place(cluster)],
                preferred: Vec::new(),
            }),
            ..claim("v")
        };
        let earlier = request(uuid::Uuid::from_u128(1));
        let earlier = lab.controller.create_volume(earlier).await;
        refused(earlier, Code::ResourceExhausted, &[&ours.to_string()]);
        let made = lab.controller.create_volume(request(ours)).await;
        let made = made.unwrap().into_inner().volume.unwrap();
        assert!(made.accessible_topology.contains(&place(ours)));
    });
}

#[test]
fn lists_contain_every_volume_once_and_no_deleted_volume() {
    with_lab(async |lab| {
        let mut all = Vec::new();
        for name in ["a", "b", "c", "d", "e"] {
            all.push(lab.create(name).await);
        }
        all.sort();
        let id =
            |entry: &list_volumes_response::Entry| entry.volume.as_ref().unwrap().volume_id.clone();
        let (mut listed, mut token) = (Vec::new(), String::new());
        loop {
            let page = lab.controller.list_volumes(ListVolumesRequest {
                max_entries: 2,
                starting_token: token,
            });
            let page = page.await.unwrap().into_inner();
            assert!(page.entries.len() <= 2);
            listed.extend(page.entries.iter().map(id));
            token = page.next_token;
            if token.is_empty() {
                break;
            }
        }
        assert_eq!(listed, all);
        lab.delete(&all[2]).await.unwrap();
        assert_eq!(lab.list().await.len(), 4);
        let gone = ControllerGetVolumeRequest {
            volume_id: all.remove(2),
        };
        refused(
            lab.controller.controller_get_volume(gone).await,
            Code::NotFound,
            &[],
        );
        let there = ControllerGetVolumeRequest {
            volume_id: all[0].clone(),
        };
        let there = lab.controller.controller_get_volume(there).await.unwrap();
        let state = there.into_inner().status.unwrap();
        assert!(!state.volume_condition.unwrap().abnormal);
    });
}

#[test]
fn volumes_can_be_expanded_and_modified() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let grow = |capacity_range, capability| ControllerExpandVolumeRequest {
            volume_id: volume.clone(),
            capacity_range,
            volume_capability: capability,
            ..Default::default()
        };
        let mut expand = async |range, capability| {
            let answer = lab
                .controller
                .controller_expand_volume(grow(range, capability));
            answer.await.map(|answer| {
                let answer = answer.into_inner();
                (answer.capacity_bytes, answer.node_expansion_required)
            })
        };
        assert_eq!(
            expand(size(2 * GIB, 0), None).await.unwrap(),
            (2 * GIB, true)
        );
        assert_eq!(
            expand(size(GIB, 0), Some(block())).await.unwrap(),
            (2 * GIB, false)
        );
        let smaller = expand(size(GIB, GIB), None).await.unwrap_err();
        assert_eq!(smaller.code(), Code::OutOfRange);
        let too_much = expand(size(1 << 45, 0), None).await.unwrap_err();
        assert_eq!(too_much.code(), Code::ResourceExhausted);
        assert!(
            too_much.message().contains("ubsctl"),
            "{}",
            too_much.message()
        );

        let modify = |value: &str| ControllerModifyVolumeRequest {
            volume_id: volume.clone(),
            mutable_parameters: [("minInSync".to_owned(), value.to_owned())].into(),
            ..Default::default()
        };
        lab.controller
            .controller_modify_volume(modify("2"))
            .await
            .unwrap();
        let shown = lab.metad.volumes(control_api::Filter::default()).await;
        assert_eq!(shown.unwrap().list[0].min_in_sync, 2);
        refused(
            lab.controller.controller_modify_volume(modify("4")).await,
            Code::InvalidArgument,
            &["3"],
        );
    });
}

/// The other servers have no data of the volume, and this test environment copies none, so new replicas never complete.
#[test]
fn the_number_of_replicas_can_be_changed_while_a_volume_is_in_use() {
    with_lab(async |lab| {
        let mut request = claim("v");
        request.parameters = [("replicas".to_owned(), "2".to_owned())].into();
        let made = lab.controller.create_volume(request).await.unwrap();
        let volume = made.into_inner().volume.unwrap().volume_id;
        let modify = |pairs: &[(&str, &str)]| {
            let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
            Request::new(ControllerModifyVolumeRequest {
                volume_id: volume.clone(),
                mutable_parameters: pairs.iter().map(owned).collect(),
                ..Default::default()
            })
        };
        for (impossible, said) in [
            (&[("replicas", "4")][..], "failure domains"),
            (&[("replicas", "0")], "replicas"),
            (&[("replicas", "1"), ("minInSync", "2")], "at most 1"),
            (&[("stride", "7")], "multiple"),
            (&[("stride", "0")], "stride"),
        ] {
            let answer = lab.controller.controller_modify_volume(modify(impossible));
            refused(answer.await, Code::InvalidArgument, &[said]);
        }
        let wanted = [("replicas", "3"), ("minInSync", "3")];
        for _ in 0..2 {
            let mut request = modify(&wanted);
            request.set_timeout(std::time::Duration::from_secs(4));
            let answer = lab.controller.controller_modify_volume(request);
            refused(answer.await, Code::Aborted, &["ubsctl moves"]);
        }
        let shown = lab.metad.volumes(control_api::Filter::default()).await;
        let shown = shown.unwrap().list.remove(0);
        assert_eq!((shown.map.replicas(), shown.min_in_sync), (3, 1));
        let fewer = lab
            .controller
            .controller_modify_volume(modify(&[("replicas", "1")]));
        fewer.await.unwrap();
        let shown = lab.metad.volumes(control_api::Filter::default()).await;
        assert_eq!(shown.unwrap().list[0].map.replicas(), 1);
    });
}

#[test]
fn a_refused_clone_leaves_nothing_behind() {
    with_lab(async |lab| {
        let source = lab.create("source").await;
        let snapshot = lab.snapshot(&source, "s").await.snapshot_id;
        for (name, source) in [("r", from_snapshot(&snapshot)), ("c", from_volume(&source))] {
            let too_large = CreateVolumeRequest {
                capacity_range: size(1 << 45, 0),
                volume_content_source: source,
                ..claim(name)
            };
            refused(
                lab.controller.create_volume(too_large).await,
                Code::ResourceExhausted,
                &["provision"],
            );
        }
        assert_eq!(lab.list().await.len(), 1);
        let snapshots = lab
            .controller
            .list_snapshots(ListSnapshotsRequest::default());
        assert_eq!(snapshots.await.unwrap().into_inner().entries.len(), 1);
    });
}

#[test]
fn a_deleted_volume_stays_in_the_trash_and_its_name_can_be_reused() {
    with_lab(async |lab| {
        let limits = control_state::NewSpaceLimits {
            keep_deleted_s: Some(3600),
            ..Default::default()
        };
        lab.metad.set_space_limits(limits).await.unwrap();
        let plain = lab.create("plain").await;
        let source = lab.create("source").await;
        let snapshot = lab.snapshot(&source, "s").await.snapshot_id;
        for (name, volume) in [("plain", &plain), ("source", &source)] {
            lab.delete(volume).await.unwrap();
            lab.delete(volume).await.unwrap();
            assert_ne!(lab.create(name).await, *volume, "its name is free");
        }
        let copy = CreateVolumeRequest {
            volume_content_source: from_snapshot(&snapshot),
            ..claim("copy")
        };
        lab.controller.create_volume(copy).await.unwrap();
        let delete = DeleteSnapshotRequest {
            snapshot_id: snapshot,
            ..Default::default()
        };
        lab.controller.delete_snapshot(delete).await.unwrap();
        for volume in [plain, source] {
            let id = ubs_csi::core::names::volume_id(&volume).unwrap();
            let back = control_state::VolumeChange::Restore(format!("back-{volume}"));
            lab.metad.change_volume(id, back).await.unwrap();
            lab.publish(&volume, "h1").await.unwrap();
        }
    });
}

#[test]
fn a_call_that_times_out_reports_what_it_was_waiting_for() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let mut stage = Request::new(NodeStageVolumeRequest {
            volume_id: volume,
            staging_target_path: lab.dir.path().join("staged").display().to_string(),
            volume_capability: Some(block()),
            ..Default::default()
        });
        stage.set_timeout(std::time::Duration::from_secs(2));
        refused(
            lab.node.node_stage_volume(stage).await,
            Code::Aborted,
            &["clientd has not been asked"],
        );
    });
}
