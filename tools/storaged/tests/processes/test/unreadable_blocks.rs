//! Tests exports, backups and restores of a volume with a block that is corrupt on every replica.

use super::client::content;
use super::healing::{corrupt, flipped};
use serde_json::{Value, json};
use testcluster::programs::Programs;
use testcluster::{run_in_dir, until_async};

pub(super) const LOST: u64 = 37;
pub(super) const LOST_OFFSET: &str = "offset 151552";

/// Runs a command that must exit with 1 and print these texts on standard error. Returns its standard output.
pub(super) async fn fails(it: &Programs, line: &str, texts: &[&str]) -> Vec<u8> {
    let output = it.try_ctl(line).await;
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{line}: {message}");
    assert!(
        texts.iter().all(|text| message.contains(text)),
        "{line}: {message}"
    );
    output.stdout
}

pub(super) async fn lists_the_block(it: &Programs, line: &str) {
    let printed = fails(
        it,
        &format!("{line} -o json"),
        &[LOST_OFFSET, "is incomplete"],
    )
    .await;
    let document: Value = serde_json::from_slice(&printed).unwrap();
    let expected = json!([{ "offsetBytes": LOST * 4096, "lengthBytes": 4096 }]);
    assert_eq!(document["unreadable"], expected, "{line}");
}

#[test]
fn an_unreadable_block_is_skipped_only_on_request_and_is_always_reported() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.start().await;
        let at = dir.display();
        let mut blocks = Vec::from_iter((0..1024).map(|lba| content(lba, 1)));
        std::fs::write(it.path("image"), blocks.concat()).unwrap();
        it.ctl(&format!("volume import v --from {at}/image --replicas 3"))
            .await;
        it.ctl("snapshot create v@s").await;
        // Each store also has a corrupt block of its own, all within one read.
        for (number, own) in (1..=3).zip(3..) {
            corrupt(dir, number, (LOST, 1), &flipped(LOST, 1));
            corrupt(dir, number, (own, 1), &flipped(own, 1));
        }
        blocks[usize::try_from(LOST).unwrap()].fill(0);

        for (line, reason) in [
            (format!("volume export v@s --to {at}/exported"), LOST_OFFSET),
            (format!("snapshot export v@s --to {at}/stream"), LOST_OFFSET),
            ("backup create v --bucket site".into(), LOST_OFFSET),
            (
                format!("backup export v --bucket site --to {at}/backup"),
                "incomplete",
            ),
            ("backup restore v --bucket site --to w".into(), "incomplete"),
        ] {
            fails(&it, &line, &[reason, "--skip-unreadable"]).await;
            lists_the_block(&it, &format!("{line} --skip-unreadable")).await;
        }
        lists_the_block(
            &it,
            &format!("snapshot import --from {at}/stream --to {at}/imported"),
        )
        .await;
        lists_the_block(&it, "backup verify v --bucket site").await;
        fails(
            &it,
            "backup restore v --bucket site --to x --instant",
            &["incomplete"],
        )
        .await;
        assert!(
            it.ctl("backup ls --bucket site")
                .await
                .contains("incomplete")
        );
        assert!(
            it.ctl("backup show v --bucket site")
                .await
                .contains(LOST_OFFSET)
        );
        it.ctl(&format!("volume export w --to {at}/restored")).await;
        for name in ["exported", "imported", "backup", "restored"] {
            assert!(
                std::fs::read(it.path(name)).unwrap() == blocks.concat(),
                "{name}"
            );
        }
    });
}

#[test]
fn a_corrupt_block_degrades_its_volume_and_clone_and_the_last_copy_is_not_wiped() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let at = dir.display();
        let blocks = Vec::from_iter((0..1024).map(|lba| content(lba, 1)));
        std::fs::write(it.path("image"), blocks.concat()).unwrap();
        it.ctl(&format!("volume import v --from {at}/image --replicas 3"))
            .await;
        it.ctl("snapshot create v@s").await;
        it.ctl("snapshot clone v@s clone --wait").await;
        for number in 1..=3 {
            corrupt(dir, number, (LOST, 1), &flipped(LOST, 1));
        }
        fails(
            &it,
            &format!("volume export v@s --to {at}/exported"),
            &[LOST_OFFSET],
        )
        .await;
        until_async("the corrupt block is explained", async || {
            let text = it.ctl("volume explain v").await;
            text.contains("v is degraded") && text.contains("has 1 corrupt block")
        })
        .await;
        until_async("the clone that inherits it is degraded", async || {
            let text = it.ctl("volume explain clone").await;
            text.contains("clone is degraded") && text.contains("no replica can read")
        })
        .await;

        for number in 1..=3 {
            it.kill(&format!("s{number}"));
        }
        it.metad
            .one_until("v", "offline", |v| {
                v.slices
                    .iter()
                    .all(|s| s.liveness != control_api::Liveness::Online)
            })
            .await;
        let wipe = format!("store prepare --wipe {}", it.store(1).display());
        assert_eq!(it.try_ctl(&wipe).await.status.code(), Some(3));
        it.ctl(&format!("{wipe} --yes")).await;
    });
}
