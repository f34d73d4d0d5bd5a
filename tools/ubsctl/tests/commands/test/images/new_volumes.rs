//! Tests the contents of new volumes: a clone of a volume that has grown, and a volume that starts degraded.

use super::cluster::{Cluster, MIB, expect, pattern};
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
    cluster.ok("volume flatten copy --wait");
    assert!(cluster.content("copy") == image);
    let padded = [image, vec![0; 11 * MIB]].concat();
    cluster.ok("snapshot clone v@s grown --wait");
    cluster.ok("volume grow grown --size 16MiB --wait");
    assert!(cluster.content("grown") == padded);
    cluster.ok("snapshot rollback v@s --yes --wait");
    assert!(cluster.content("v") == padded);
}

#[test]
fn an_incremental_stream_clears_the_old_data_beyond_its_base() {
    let cluster = Cluster::start();
    let image = pattern(1, 5 * MIB);
    cluster.import("v", &image);
    cluster.ok("snapshot create v@mon");
    cluster.ok("volume grow v --size 8MiB --wait");
    cluster.ok("snapshot create v@tue");
    cluster.ok("snapshot export v@mon --to mon.ubs");
    cluster.ok("snapshot export v@tue --since mon --to tue.ubs");
    let stream = std::fs::read(cluster.path("tue.ubs")).unwrap();
    let header_bytes = u32::from_le_bytes(stream[12..16].try_into().unwrap());
    assert!(header_bytes > 16 * 16, "it has samples of the base");
    std::fs::write(cluster.path("used.raw"), pattern(2, 8 * MIB)).unwrap();
    cluster.ok("snapshot import --from mon.ubs --to used.raw --overwrite");
    cluster.ok("snapshot import --from tue.ubs --to used.raw");
    let imported = std::fs::read(cluster.path("used.raw")).unwrap();
    assert!(imported == [image, vec![0; 3 * MIB]].concat());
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
    let created = cluster.run("volume create v --size 4MiB --allow-degraded --reserve full --wait");
    expect(&created, 0, "does not hold the reservation yet");
    let is_degraded = || cluster.ok("volume ls").contains("degraded");
    assert!(is_degraded());
    cluster.ok("dev start --dir c storaged3");
    until("the replica is resilvered", || !is_degraded());
    assert!(cluster.content("v") == vec![0; 4 * MIB]);
}
