//! Tests that backups and inventories preserve the pool of a volume, with real daemons.

use super::rebuild::{content, create, lose_metad, rebuild, recovered, settled, write};
use control_api::StoreView;
use shardmap::units::{StoreId, VolumeId};
use std::path::Path;
use testcluster::programs::Programs;
use testcluster::run_in_dir;

/// Starts a cluster whose second store is in the pool `hdd`, and has the volume `v`.
async fn start(dir: &Path) -> (Programs, VolumeId) {
    let mut it = Programs::new(dir);
    it.pools.insert(2, "hdd");
    it.write_bucket_file("site", it.start_s3_server(), None);
    it.start().await;
    let volume = create(&it, "v", "--replicas 1 --pool hdd --iops-max 500").await;
    write(&it, volume, 1).await;
    (it, volume)
}

async fn check_placement(it: &Programs, name: &str, pool: &str, is_on_second_store: bool) {
    let volume = settled(it, name).await;
    assert_eq!(volume.pool.name(), pool, "{name}");
    for slice in &volume.slices {
        assert_eq!(
            slice.store.real_id() == StoreId(2),
            is_on_second_store,
            "{name}"
        );
    }
}

#[test]
fn a_restore_uses_the_recorded_pool_and_asks_for_another_if_it_is_gone() {
    run_in_dir(async |dir| {
        let (mut it, _) = start(dir).await;
        it.ctl("backup create v --bucket site").await;
        for (name, mode) in [("full", ""), ("instant", " --instant")] {
            it.ctl(&format!("backup restore v --bucket site --to {name}{mode}"))
                .await;
            check_placement(&it, name, "hdd", true).await;
            assert_eq!(settled(&it, name).await.iops_max, 500);
        }

        it.stop("s2");
        it.pools.insert(2, "archive");
        it.start_server(2);
        let is_renamed = |all: &[StoreView]| all[1].pool.name() == "archive";
        it.metad.stores_until(is_renamed).await;
        let refused = it.try_ctl("backup restore v --bucket site --to w").await;
        let message = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(5), "{message}");
        assert!(
            message.contains("--pool") && message.contains("archive"),
            "{message}"
        );
        it.ctl("backup restore v --bucket site --to w --pool default")
            .await;
        check_placement(&it, "w", "default", false).await;
    });
}

#[test]
fn a_rebuilt_volume_gets_its_pool_from_the_inventories() {
    run_in_dir(async |dir| {
        let (mut it, volume) = start(dir).await;
        let data = content(&it, "v").await;
        it.stop_all();
        lose_metad(&it);
        // Earlier releases refuse an inventory with an unknown key.
        let in_default_pool = std::fs::read_to_string(it.path("s1.json")).unwrap();
        assert!(!in_default_pool.contains("\"pool\""));
        rebuild(&it, "s1.json s2.json s3.json", 0);
        it.start().await;
        check_placement(&it, &recovered(volume), "hdd", true).await;
        assert!(content(&it, &recovered(volume)).await == data);
    });
}
