//! Tests `metad --restore --if-empty`, which a Kubernetes Job may run more than once.

use testcluster::programs::Programs;
use testcluster::run_in_dir;

fn restore(it: &Programs) -> String {
    let output = it.try_restore_metad(&["--if-empty"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_repeated_restore_changes_nothing_and_another_cluster_is_refused() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.metad_bucket = Some("site");
        it.start().await;
        it.ctl("volume create v --size 8MiB --wait").await;
        it.wait_for_metadata_backup().await;
        it.stop_all();
        std::fs::remove_dir_all(it.path("metad")).unwrap();

        assert!(restore(&it).contains("is now the only member"));
        let marker = std::fs::read(it.path("metad/member.toml")).unwrap();
        assert!(restore(&it).contains("nothing was restored"));
        it.start_metad();
        it.ctl("volume show v").await;
        assert!(restore(&it).contains("nothing was restored"));
        it.stop("metad");
        assert_eq!(std::fs::read(it.path("metad/member.toml")).unwrap(), marker);

        // Without its bucket, an empty member creates a new cluster of the same name.
        std::fs::remove_dir_all(it.path("metad")).unwrap();
        it.metad_bucket = None;
        it.start_metad();
        it.ctl("volume ls").await;
        it.stop("metad");
        it.metad_bucket = Some("site");
        let output = it.try_restore_metad(&["--if-empty"]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    });
}
