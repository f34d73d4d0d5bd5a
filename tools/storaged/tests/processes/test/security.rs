//! Tests backups, schedules, restores and imports in a cluster that requires certificates and encryption.

use testcluster::programs::Programs;
use testcluster::{run_in_dir, until_async};

/// Migrates the cluster to TLS. From then on ubsctl uses the cluster key, which it finds through `metad.toml`.
async fn require_security(it: &Programs) {
    it.ctl("security begin").await;
    until_async("every server has a certificate", async || {
        it.json("security").await["withoutCertificate"] == serde_json::json!([])
    })
    .await;
    // The test's own client has no certificate.
    it.ctl("security require --force").await;
    it.ctl("security wire encrypted").await;
}

async fn join(it: &Programs, role: &str) -> String {
    let token = it.ctl(&format!("token {role} --for {role}")).await;
    let option = format!("--identity {}", it.path(role).display());
    it.ctl(&format!("join {} {option}", token.trim())).await;
    option
}

#[test]
fn the_role_backup_makes_backups_and_an_administrator_restores_them() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.start().await;
        require_security(&it).await;
        let (admin, backup) = (join(&it, "admin").await, join(&it, "backup").await);
        let image: Vec<u8> = (1..=251).cycle().take(4 << 20).collect();
        std::fs::write(it.path("image"), &image).unwrap();
        let from = it.path("image").display().to_string();
        it.ctl(&format!(
            "volume import v --from {from} --shard 4MiB {admin}"
        ))
        .await;

        for _ in 0..2 {
            it.ctl(&format!("backup create v --bucket site --keep 1 {backup}"))
                .await;
        }
        it.ctl("schedule create daily --volume v --bucket site --every 3000d --keep-last 1")
            .await;
        it.ctl("schedule create local --volume v --snapshots --every 3000d --keep-last 1")
            .await;
        it.ctl(&format!("backup run --once {backup}")).await;
        for name in ["daily", "local"] {
            it.ctl(&format!("schedule run {name} {backup}")).await;
        }
        let backups = it.json("backup ls v --bucket site").await;
        assert_eq!(backups["items"].as_array().unwrap().len(), 2);

        let restore = format!("backup restore v --bucket site --to refused {backup}");
        let refused = it.try_ctl(&restore).await;
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("may not"),
            "{refused:?}"
        );
        for (name, mode) in [("copied", ""), ("instant", " --instant")] {
            it.ctl(&format!(
                "backup restore v --bucket site --to {name}{mode} {admin}"
            ))
            .await;
            let exported = it
                .try_ctl(&format!("volume export {name} --to - {admin}"))
                .await;
            assert!(
                exported.stdout == image,
                "{}",
                String::from_utf8_lossy(&exported.stderr)
            );
        }
    });
}
