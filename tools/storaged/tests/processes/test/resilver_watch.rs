//! Tests that `ubsctl resilver ls --watch` succeeds only if every replica is available.

use super::offline_resilver::Cluster;
use control_api::{Liveness, VolumeView};
use testcluster::run_in_dir;

#[test]
fn the_watch_waits_for_the_offline_store_of_a_detached_volume() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        it.stop_one(2);
        let is_offline = |v: &VolumeView| v.slices.iter().any(|s| s.liveness == Liveness::Offline);
        it.metad.volume_until("offline", is_offline).await;
        let watch = ["resilver", "ls", "--watch", "--timeout", "1"];
        let output = it.metad.ubsctl(&watch).await.unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{message}");
        assert!(message.contains("store-2 is offline"), "{message}");
        it.stop();
    });
}
