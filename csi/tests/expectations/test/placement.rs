//! Tests of the class parameters for pools, IO limits and local volumes.

use super::lab::{GIB, Lab, claim, from_volume, program, refused, size, with_lab};
use control_api::host::SOCKET;
use control_api::{Filter, VolumeView};
use control_state::NewStore;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::{Code, Request};
use ubs_csi::core::topology::{NODE_KEY, TopologyKey};
use ubs_csi::proto::node_client::NodeClient;
use ubs_csi::proto::*;

type Pairs<'a> = &'a [(&'a str, &'a str)];

const LOCAL: Pairs<'static> = &[("local", "true")];

fn map(pairs: Pairs<'_>) -> BTreeMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

fn of_class(name: &str, class: Pairs<'_>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        parameters: map(class),
        ..claim(name)
    }
}

fn node(name: &str) -> Topology {
    let segments = map(&[(NODE_KEY, name)]);
    Topology { segments }
}

fn local_claim(name: &str, selected: Topology) -> CreateVolumeRequest {
    CreateVolumeRequest {
        accessibility_requirements: Some(TopologyRequirement {
            requisite: vec![node("s1"), selected.clone()],
            preferred: vec![selected, node("s1")],
        }),
        ..of_class(name, LOCAL)
    }
}

/// Puts the store of the server `s3` into the pool `hdd`.
async fn add_pool(lab: &Lab) {
    let stores = lab.metad.stores(Filter::default()).await.unwrap().list;
    let store = stores.iter().find(|s| s.server_name == "s3").unwrap();
    let new = NewStore {
        cluster: lab.metad.cluster().await.unwrap().uuid,
        server: store.server,
        uuid: store.uuid,
        size_bytes: store.size_bytes,
        address: None,
        pool: "hdd".parse().unwrap(),
    };
    lab.metad.register_store(new).await.unwrap();
}

async fn view(lab: &Lab, name: &str) -> VolumeView {
    let all = lab.metad.volumes(Filter::default()).await.unwrap().list;
    all.into_iter().find(|v| v.name == name).unwrap()
}

async fn create(lab: &mut Lab, request: CreateVolumeRequest) -> VolumeView {
    let name = request.name.clone();
    lab.controller.create_volume(request).await.unwrap();
    view(lab, &name).await
}

fn servers(volume: &VolumeView) -> Vec<&str> {
    let slices = volume.slices.iter();
    slices.map(|slice| slice.server_name.as_str()).collect()
}

fn settings(volume: &VolumeView) -> (&str, u64, u64) {
    (volume.pool.name(), volume.iops_max, volume.bytes_per_s_max)
}

#[test]
fn a_local_claim_is_created_on_the_selected_node_or_not_at_all() {
    with_lab(async |lab| {
        let dir = lab.dir.path();
        let services = ubs_csi::node::services(
            dir.join(SOCKET),
            TopologyKey::Shared,
            Some("s2".into()),
            Duration::ZERO,
            dir.join("trim"),
        );
        let mut plugin = NodeClient::new(program(&dir.join("s2.sock"), services).await);
        let info = plugin.node_get_info(NodeGetInfoRequest {}).await.unwrap();
        let here = info.into_inner().accessible_topology.unwrap();
        for name in ["a", "b"] {
            let created = lab
                .controller
                .create_volume(local_claim(name, here.clone()));
            let created = created.await.unwrap().into_inner().volume.unwrap();
            let mut topologies = created.accessible_topology.iter();
            assert!(topologies.all(|t| !t.segments.contains_key(NODE_KEY)));
            assert_eq!(servers(&view(lab, name).await), ["s2"]);
        }
        let too_large = CreateVolumeRequest {
            capacity_range: size(1 << 45, 0),
            ..local_claim("c", here)
        };
        for (request, words) in [
            (too_large, &[][..]),
            (local_claim("c", node("diskless")), &["diskless"][..]),
            (of_class("c", LOCAL), &["csi.localVolumes"][..]),
        ] {
            let answer = lab.controller.create_volume(request).await;
            refused(answer, Code::ResourceExhausted, words);
        }
        let two = of_class("c", &[("local", "true"), ("replicas", "2")]);
        let answer = lab.controller.create_volume(two).await;
        refused(answer, Code::InvalidArgument, &["one replica"]);
        assert_eq!(lab.list().await.len(), 2);
    });
}

#[test]
fn the_capacity_is_that_of_the_pool_and_of_the_node() {
    with_lab(async |lab| {
        add_pool(lab).await;
        let cases: [(Pairs<'_>, &str, bool); 8] = [
            (&[("pool", "hdd"), ("replicas", "1")], "s1", true),
            (&[("pool", "hdd"), ("replicas", "2")], "s1", false),
            (&[("pool", "tape"), ("replicas", "1")], "s1", false),
            (&[("pool", "hdd"), ("local", "true")], "s3", true),
            (LOCAL, "s1", true),
            (LOCAL, "s3", false),
            (LOCAL, "diskless", false),
            (LOCAL, "", false),
        ];
        for (class, name, fits) in cases {
            let answer = lab.controller.get_capacity(GetCapacityRequest {
                parameters: map(class),
                accessible_topology: Some(node(name)),
                ..Default::default()
            });
            let bytes = answer.await.unwrap().into_inner().available_capacity;
            assert_eq!(bytes >= GIB, fits, "{class:?} on {name}");
        }
    });
}

#[test]
fn a_clone_has_the_pool_of_its_source_and_the_limits_of_its_class() {
    with_lab(async |lab| {
        add_pool(lab).await;
        let class = [("replicas", "1"), ("stride", "max"), ("iopsMax", "500")];
        let request = CreateVolumeRequest {
            mutable_parameters: map(&[("pool", "hdd"), ("bytesPerSecondMax", "20Mi")]),
            ..of_class("source", &class)
        };
        let source = create(lab, request).await;
        assert_eq!(servers(&source), ["s3"]);
        assert_eq!(settings(&source), ("hdd", 500, 20 << 20));
        let clone = |class: Pairs<'_>| CreateVolumeRequest {
            volume_content_source: from_volume(&source.id.to_string()),
            ..of_class("clone", class)
        };
        let answer = lab.controller.create_volume(clone(&[("pool", "default")]));
        refused(answer.await, Code::InvalidArgument, &["pool hdd"]);
        let class = [("local", "true"), ("stride", "max"), ("iopsMax", "0")];
        let created = create(lab, clone(&class)).await;
        assert_eq!(settings(&created), ("hdd", 0, 20 << 20));
        let unknown = of_class("v", &[("pool", "tape")]);
        let answer = lab.controller.create_volume(unknown).await;
        refused(answer, Code::ResourceExhausted, &["tape", "hdd"]);
    });
}

/// This test environment copies no data, so the move never completes.
#[test]
fn attributes_change_the_pool_and_the_limits_together_or_not_at_all() {
    with_lab(async |lab| {
        add_pool(lab).await;
        let class = [("replicas", "1"), ("stride", "1"), ("iopsMax", "500")];
        let id = create(lab, of_class("v", &class)).await.id;
        let modify = |pairs: Pairs<'_>| {
            Request::new(ControllerModifyVolumeRequest {
                volume_id: id.to_string(),
                mutable_parameters: map(pairs),
                ..Default::default()
            })
        };
        for (pool, replicas) in [("tape", "1"), ("hdd", "2")] {
            let request = modify(&[("pool", pool), ("replicas", replicas), ("iopsMax", "0")]);
            let answer = lab.controller.controller_modify_volume(request).await;
            refused(answer, Code::InvalidArgument, &[pool]);
        }
        let request = modify(&[("bytesPerSecondMax", "8MiB")]);
        let answer = lab.controller.controller_modify_volume(request);
        answer.await.unwrap();
        assert_eq!(settings(&view(lab, "v").await), ("default", 500, 8 << 20));

        // Like the resizer, repeat a call whose deadline passes before all changes are requested.
        for attempt in 1.. {
            let mut request = modify(&[("pool", "hdd"), ("iopsMax", "0")]);
            request.set_timeout(Duration::from_secs(2));
            let answer = lab.controller.controller_modify_volume(request).await;
            let status = answer.unwrap_err();
            if status.code() == Code::Aborted && status.message().contains("moves to pool hdd") {
                break;
            }
            assert!(attempt < 20, "{status}");
        }
        assert_eq!(settings(&view(lab, "v").await), ("hdd", 0, 8 << 20));
    });
}
