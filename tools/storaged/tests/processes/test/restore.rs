//! Tests `ubsctl backup restore` and `backup export` against real daemons.

use serde_json::Value;
use std::path::Path;
use testcluster::programs::Programs;
use testcluster::run_in_dir;

const MODES: [&str; 2] = ["", " --instant"];

/// Starts a cluster with a volume `v` of this many MiB of data, and backs it up. Returns the data.
async fn start(dir: &Path, mebibytes: usize, options: &str) -> (Programs, Vec<u8>) {
    let (it, image) = start_without_backup(dir, mebibytes, options).await;
    it.ctl("backup create v --bucket site").await;
    (it, image)
}

async fn start_without_backup(dir: &Path, mebibytes: usize, options: &str) -> (Programs, Vec<u8>) {
    let mut it = Programs::new(dir);
    it.write_bucket_file("site", it.start_s3_server(), None);
    it.start().await;
    let image: Vec<u8> = (0..mebibytes << 8)
        .flat_map(|block| [u8::try_from(block % 251).unwrap() + 1; 4096])
        .collect();
    let path = it.path("image");
    std::fs::write(&path, &image).unwrap();
    let from = path.display();
    it.ctl(&format!("volume import v --from {from}{options}"))
        .await;
    (it, image)
}

async fn options_of(it: &Programs, volume: &str) -> [Value; 7] {
    let shown = it.json(&format!("volume show {volume}")).await;
    let keys = [
        "replicas",
        "minInSync",
        "stride",
        "layout",
        "domain",
        "shardBytes",
        "labels",
    ];
    keys.map(|key| shown.get(key).unwrap_or_else(|| panic!("{key}")).clone())
}

async fn content(it: &Programs, volume: &str) -> Vec<u8> {
    let output = it.try_ctl(&format!("volume export {volume} --to -")).await;
    assert!(output.status.success(), "{:?}", output.stderr);
    output.stdout
}

#[test]
fn a_restore_has_the_options_and_labels_of_the_backup_unless_they_are_overridden() {
    run_in_dir(async |dir| {
        let options = " --replicas 2 --min-in-sync 2 --stride 2 --layout block --domain rack --shard 4MiB --label app=db";
        let (it, image) = start(dir, 4, options).await;
        let original = options_of(&it, "v").await;
        // The longest names that a volume can have.
        for (mode, name) in MODES.into_iter().zip(["a", "b"].map(|c| c.repeat(63))) {
            it.ctl(&format!("backup restore v --bucket site --to {name}{mode}"))
                .await;
            assert_eq!(options_of(&it, &name).await, original, "{mode}");
            assert!(content(&it, &name).await == image);
        }
        it.ctl("backup restore v --bucket site --to w --replicas 1 --domain store --label app= --size 8MiB")
            .await;
        let [replicas, minimum, _, _, domain, _, labels] = options_of(&it, "w").await;
        assert_eq!(
            (replicas, minimum, domain),
            (1.into(), 1.into(), "store".into())
        );
        assert_eq!(labels, serde_json::json!({}));
        assert!(content(&it, "w").await == [image, vec![0; 4 << 20]].concat());
    });
}

#[test]
fn a_restore_that_does_not_fit_is_refused_and_leaves_nothing() {
    run_in_dir(async |dir| {
        let (it, _) = start(dir, 28, " --shard 4MiB").await;
        let is_reported = |stores: &[control_api::StoreView]| {
            let mut reports = stores.iter().map(|store| store.report.as_ref());
            reports.all(|report| report.is_some_and(|r| r.used_bytes >= 28 << 20))
        };
        it.metad.stores_until(is_reported).await;
        let restore = async |mode: &str| {
            let line = format!("backup restore v --bucket site --to w{mode}");
            let output = it.try_ctl(&line).await;
            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(3), "{message}");
            assert!(message.contains("needs 28.0 MiB"), "{message}");
        };
        tokio::join!(restore(MODES[0]), restore(MODES[1]));
        assert_eq!(it.ctl("volume ls -o name").await, "v\n");
        assert_eq!(it.ctl("host ls -o name").await, "");
    });
}

#[test]
fn an_export_goes_to_standard_output_and_a_failed_one_leaves_no_file() {
    run_in_dir(async |dir| {
        let (it, image) = start(dir, 4, "").await;
        let output = it
            .try_ctl("backup export v --bucket site --to - -o json")
            .await;
        assert!(output.status.success() && output.stdout == image);
        assert!(!Path::new("-").exists());

        remove_packs(&it.path(testcluster::programs::OBJECTS));
        let to = it.path("exported");
        let line = format!("backup export v --bucket site --to {}", to.display());
        assert_eq!(it.try_ctl(&line).await.status.code(), Some(1));
        assert!(!to.exists() && !it.path("exported.ubsctl-partial").exists());
        let restore = it.try_ctl("backup restore v --bucket site --to w").await;
        assert_eq!(restore.status.code(), Some(1));
        assert!(!it.ctl("host ls -o name").await.contains("restore-"));
        let volumes = it
            .metad
            .client
            .volumes(control_api::Filter::default())
            .await;
        let is_left = |v: &control_api::VolumeView| v.name != "v" && !v.is_deleted();
        assert!(!volumes.unwrap().list.iter().any(is_left));
    });
}

fn remove_packs(dir: &Path) {
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            remove_packs(&entry.path());
        } else if entry.file_name().to_string_lossy().ends_with("p00000000") {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
}

#[test]
fn each_backup_of_a_chain_has_the_size_of_its_snapshot() {
    run_in_dir(async |dir| {
        let (it, mut image) = start_without_backup(dir, 4, " --replicas 1").await;
        it.ctl("snapshot create v@small").await;
        it.ctl("volume grow v --size 8MiB --wait").await;
        // For an S3 replica, the run first backs up the older snapshot, which is smaller than the volume is now.
        it.ctl("volume set v --replicas 1 --s3-replica site").await;
        it.ctl("backup create v --bucket site").await;
        for (backup, mebibytes) in [("v@1", 4), ("v@2", 8)] {
            image.resize(mebibytes << 20, 0);
            for (number, mode) in MODES.into_iter().enumerate() {
                let name = format!("w{mebibytes}-{number}");
                it.ctl(&format!(
                    "backup restore {backup} --bucket site --to {name}{mode}"
                ))
                .await;
                assert!(content(&it, &name).await == image, "{name}");
            }
        }
    });
}
