//! Tests that the controller flattens a deep chain of clones.

use super::lab::{Lab, claim, from_volume, refused, until, with_lab};
use control_api::{Filter, VolumeView};
use control_state::VolumeChange;
use std::time::Duration;
use tonic::{Code, Request};
use ubs_csi::proto::CreateVolumeRequest;

fn clone_of(source: &str, depth: usize) -> CreateVolumeRequest {
    CreateVolumeRequest {
        volume_content_source: from_volume(source),
        ..claim(&format!("v{depth}"))
    }
}

async fn being_flattened(lab: &Lab) -> Vec<VolumeView> {
    let all = lab.metad.volumes(Filter::default()).await.unwrap().list;
    all.into_iter().filter(|v| v.flatten.is_some()).collect()
}

#[test]
fn a_deep_source_is_flattened_and_a_claim_at_the_limit_waits_for_that() {
    with_lab(async |lab| {
        let mut source = lab.create("v0").await;
        for depth in 1..=8 {
            let made = lab.controller.create_volume(clone_of(&source, depth)).await;
            source = made.unwrap().into_inner().volume.unwrap().volume_id;
            let running = being_flattened(lab).await;
            let names: Vec<&str> = running.iter().map(|v| v.name.as_str()).collect();
            let expected: &[&str] = if depth > 5 { &["v5"] } else { &[] };
            assert_eq!(names, expected, "at depth {depth}");
        }

        // The simulated storageds copy nothing, so the flatten ends only when this test reports its slices.
        let mut request = Request::new(clone_of(&source, 9));
        request.set_timeout(Duration::from_secs(4));
        let answer = lab.controller.create_volume(request).await;
        refused(
            answer,
            Code::Aborted,
            &["v8", "until volume v5 is flattened"],
        );

        let deep = being_flattened(lab).await.remove(0);
        for slice in &deep.slices {
            let change = VolumeChange::SliceFlattened(slice.nsid);
            lab.metad.change_volume(deep.id, change).await.unwrap();
        }
        let made = lab.controller.create_volume(clone_of(&source, 9)).await;
        made.unwrap();
        let is_shallow = |v: &VolumeView| v.name == "v9" && v.clone_depth == 4;
        let observe = |filter| lab.metad.volumes(filter);
        until(observe, |all| all.iter().any(is_shallow)).await;
    });
}
