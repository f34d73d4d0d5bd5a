//! Tests of the StorageClass parameter `migratable`, and of ReadWriteMany.

use super::lab::{Lab, block, claim, refused, usage, with_lab};
use control_api::{Filter, VolumeView};
use control_state::Content;
use tonic::{Code, Response, Status};
use ubs_csi::proto::volume_capability::access_mode::Mode;
use ubs_csi::proto::*;

fn shared_block() -> VolumeCapability {
    VolumeCapability {
        access_type: block().access_type,
        ..usage(Mode::MultiNodeMultiWriter)
    }
}

fn request(name: &str, migratable: bool, capability: VolumeCapability) -> CreateVolumeRequest {
    CreateVolumeRequest {
        parameters: [("migratable".to_owned(), migratable.to_string())].into(),
        volume_capabilities: vec![capability],
        ..claim(name)
    }
}

async fn create(lab: &mut Lab, request: CreateVolumeRequest) -> Volume {
    let created = lab.controller.create_volume(request).await;
    created.unwrap().into_inner().volume.unwrap()
}

async fn publish(
    lab: &mut Lab,
    volume: &Volume,
    node: &str,
    capability: VolumeCapability,
) -> Result<Response<ControllerPublishVolumeResponse>, Status> {
    let request = ControllerPublishVolumeRequest {
        volume_id: volume.volume_id.clone(),
        node_id: node.into(),
        volume_capability: Some(capability),
        volume_context: volume.volume_context.clone(),
        ..Default::default()
    };
    lab.controller.controller_publish_volume(request).await
}

async fn show(lab: &Lab, name: &str) -> VolumeView {
    let all = lab.metad.volumes(Filter::default()).await.unwrap().list;
    all.into_iter().find(|v| v.name == name).unwrap()
}

#[test]
fn a_migratable_claim_is_published_on_two_nodes_but_not_on_three() {
    with_lab(async |lab| {
        lab.host("h3").await;
        let volume = create(lab, request("v", true, shared_block())).await;
        assert_eq!(show(lab, "v").await.sector_size.bytes(), 512);
        publish(lab, &volume, "h1", shared_block()).await.unwrap();
        lab.hold(&volume.volume_id, Content::Raw).await;
        publish(lab, &volume, "h2", shared_block()).await.unwrap();
        let mut nodes = lab
            .list()
            .await
            .remove(0)
            .status
            .unwrap()
            .published_node_ids;
        nodes.sort();
        assert_eq!(nodes, ["h1", "h2"]);
        let third = publish(lab, &volume, "h3", shared_block()).await;
        refused(third, Code::FailedPrecondition, &["h1", "h2"]);

        lab.unpublish(&volume.volume_id, "h1").await.unwrap();
        let state = lab.list().await.remove(0).status.unwrap();
        assert_eq!(state.published_node_ids, ["h2"]);
    });
}

#[test]
fn read_write_many_needs_a_block_claim_of_a_migratable_class() {
    with_lab(async |lab| {
        for (migratable, capability) in [
            (false, shared_block()),
            (true, usage(Mode::MultiNodeMultiWriter)),
        ] {
            let name = format!("v-{migratable}");
            let invalid = request(&name, migratable, capability.clone());
            let created = lab.controller.create_volume(invalid).await;
            refused(created, Code::InvalidArgument, &["migratable", "Block"]);
            let volume = create(lab, request(&name, migratable, block())).await;
            let published = publish(lab, &volume, "h1", capability).await;
            refused(published, Code::InvalidArgument, &["migratable", "Block"]);
        }
    });
}

#[test]
fn other_claims_of_a_migratable_class_stay_on_one_node() {
    with_lab(async |lab| {
        for (name, capability) in [("disk", block()), ("files", usage(Mode::SingleNodeWriter))] {
            let volume = create(lab, request(name, true, capability.clone())).await;
            publish(lab, &volume, "h1", capability.clone())
                .await
                .unwrap();
            assert_eq!(show(lab, name).await.vm, name == "disk");
            let second = publish(lab, &volume, "h2", capability).await;
            refused(second, Code::FailedPrecondition, &["only one host"]);
        }
    });
}
