//! Tests that secrets still work after an editor or a mail program has saved them.

use super::refusals::start_bucket;
use control_api::key_files::write_secret;
use testcluster::dev::{DevCluster, KEY};

const SMALL: &str = "--secure --metads 1 --storageds 1 --no-clientd";

/// Adds a byte order mark and a comment, wraps and indents the lines, and removes the final newline.
fn edited(text: &str) -> String {
    let lines = text.lines().flat_map(|line| line.as_bytes().chunks(40));
    let lines: Vec<_> = lines.map(String::from_utf8_lossy).collect();
    format!("\u{feff}# production\r\n{}", lines.join("\r\n  "))
}

#[test]
fn an_edited_cluster_key_or_identity_authenticates() {
    let cluster = DevCluster::start(SMALL);
    cluster.join("viewer", "alice");
    for file in [KEY, "alice.pem"] {
        write_secret(&cluster.path("saved"), &edited(&cluster.read(file))).unwrap();
        cluster.ok("volume ls --identity saved");
    }
}

#[test]
fn a_new_backup_key_survives_editing_and_is_never_replaced() {
    const FILE: &str = "c/buckets/site.key";
    let cluster = DevCluster::start(SMALL);
    start_bucket(&cluster);
    let write = |file, text: &str| std::fs::write(cluster.path(file), text).unwrap();
    write("c/ubsctl.toml", "");
    write(
        "c/buckets/site.toml",
        &(cluster.read("c/buckets/site.toml") + "key_file = 'site.key'"),
    );
    cluster.ok(&format!("backup new-key {FILE}"));
    let key = cluster.read(FILE);
    cluster.fails(&format!("backup new-key {FILE}"), 3, "already exists");
    assert_eq!(cluster.read(FILE), key);

    let backup =
        |verb| format!("backup {verb} v --bucket site --config c/ubsctl.toml --identity {KEY}");
    cluster.ok("volume create v --size 4MiB --replicas 1 --wait");
    cluster.ok(&backup("create"));
    write(FILE, &edited(&key));
    cluster.ok(&backup("verify"));
    write(FILE, &key[..50]);
    cluster.fails(&backup("verify"), 2, "truncated or mistyped");
    write(FILE, &trust::BackupKey::generate());
    cluster.fails(&backup("verify"), 5, "not with the key");
}
