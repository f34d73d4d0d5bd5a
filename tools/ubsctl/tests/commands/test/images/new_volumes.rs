//! Tests the contents of new volumes: a clone of a volume that has grown, and a volume that starts degraded.

use super::cluster::{Cluster, MIB, pattern};
use testcluster::until;

#[test]
fn the_export_and_the_clone_of_a_snapshot_keep_its_size() {
    let cluster = Cluster::start_with("--storageds 3 --store-bytes 256MiB");
    let image = pattern(1, 5 * MIB);
    cluster.import("v", &image);
    cluster.ok("snapshot create v@s");
    cluster.ok("volume grow v --size 16MiB --wait");
    assert!(cluster.content("v@s") == image);
    cluster.ok("snapshot clone v@s copy --wait");
    assert!(cluster.content("copy") == image);
}

#[test]
fn a_volume_that_starts_degraded_gets_its_last_replica_when_the_server_returns() {
    let cluster = Cluster::start_with("--storageds 3 --store-bytes 256MiB");
    cluster.ok("dev kill --dir c storaged3");
    until("the leader avoids the server", || {
        !cluster
            .run("volume create v --size 4MiB --dry-run")
            .status
            .success()
    });
    cluster.ok("volume create v --size 4MiB --allow-degraded --wait");
    let is_degraded = || cluster.ok("volume ls").contains("degraded");
    assert!(is_degraded());
    cluster.ok("dev start --dir c storaged3");
    until("the replica is resilvered", || !is_degraded());
    assert!(cluster.content("v") == vec![0; 4 * MIB]);
}
