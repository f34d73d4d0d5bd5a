//! Tests of the node calls that need no device. The others are in `tests/vm/scripts/csi_*.sh`.

use super::lab::{refused, with_lab};
use tonic::Code;
use ubs_csi::proto::*;

#[test]
fn a_node_reports_its_capabilities() {
    with_lab(async |lab| {
        let can = NodeGetCapabilitiesRequest {};
        let can = lab.node.node_get_capabilities(can).await.unwrap();
        assert_eq!(can.into_inner().capabilities.len(), 5);
    });
}

#[test]
fn a_volume_that_is_not_on_the_node_is_not_found_and_removing_it_succeeds() {
    with_lab(async |lab| {
        let volume_id = lab.create("v").await;
        let path = lab.dir.path().join("pod").join("volume");
        std::fs::create_dir_all(&path).unwrap();
        let path = path.display().to_string();
        for _ in 0..2 {
            let unpublish = NodeUnpublishVolumeRequest {
                volume_id: volume_id.clone(),
                target_path: path.clone(),
            };
            lab.node.node_unpublish_volume(unpublish).await.unwrap();
            assert!(!std::fs::exists(&path).unwrap(), "it is removed");
            let unstage = NodeUnstageVolumeRequest {
                volume_id: volume_id.clone(),
                staging_target_path: path.clone(),
            };
            lab.node.node_unstage_volume(unstage).await.unwrap();
        }
        let stats = NodeGetVolumeStatsRequest {
            volume_id: volume_id.clone(),
            volume_path: path.clone(),
            ..Default::default()
        };
        refused(
            lab.node.node_get_volume_stats(stats).await,
            Code::NotFound,
            &[&path],
        );
        let expand = NodeExpandVolumeRequest {
            volume_id,
            volume_path: path.clone(),
            ..Default::default()
        };
        refused(
            lab.node.node_expand_volume(expand).await,
            Code::NotFound,
            &[&path],
        );
    });
}
