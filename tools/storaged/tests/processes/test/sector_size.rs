//! Tests that a volume keeps its sector size when it is restored from a backup, and when metad is restored from a
//! metadata backup.

use testcluster::programs::Programs;
use testcluster::run_in_dir;

const BUCKET: &str = "site";

async fn start(dir: &std::path::Path) -> Programs {
    let mut it = Programs::new(dir);
    it.write_bucket_file(BUCKET, it.start_s3_server(), None);
    it.metad_bucket = Some(BUCKET);
    it.start().await;
    it.ctl("volume create v --size 8MiB --shard 4MiB --sector-size 512 --wait")
        .await;
    it
}

async fn sector_size(it: &Programs, volume: &str) -> serde_json::Value {
    it.json(&format!("volume show {volume}")).await["sectorSize"].clone()
}

#[test]
fn a_restored_volume_has_the_sector_size_of_its_backup() {
    run_in_dir(async |dir| {
        let it = start(dir).await;
        let back_up = format!("backup create v --bucket {BUCKET}");
        it.ctl(&back_up).await;
        it.ctl("volume set v --sector-size 4096 --yes").await;
        assert_eq!(it.json(&back_up).await["since"], 1, "still incremental");
        for (point, expected) in [(1, 512), (2, 4096)] {
            let shown = it
                .json(&format!("backup show v@{point} --bucket {BUCKET}"))
                .await;
            assert_eq!(shown["sectorSize"], expected);
            for (kind, option) in [("full", ""), ("instant", " --instant")] {
                let name = format!("{kind}-{point}");
                it.ctl(&format!(
                    "backup restore v@{point} --bucket {BUCKET} --to {name}{option}"
                ))
                .await;
                assert_eq!(sector_size(&it, &name).await, expected, "{name}");
            }
        }
    });
}

#[test]
fn a_restored_metad_knows_the_sector_size() {
    run_in_dir(async |dir| {
        let mut it = start(dir).await;
        it.wait_for_metadata_backup().await;
        it.stop_all();
        std::fs::remove_dir_all(it.path("metad")).unwrap();
        it.restore_metad();
        it.start().await;
        assert_eq!(sector_size(&it, "v").await, 512);
        it.ctl("meta fsck").await;
    });
}
