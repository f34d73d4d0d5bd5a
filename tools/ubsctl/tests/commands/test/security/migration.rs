//! Tests a new secure cluster, and the migration of a running cluster to TLS and back.

use super::workload::Workload;
use testcluster::dev::{DevCluster, KEY};
use testcluster::until;

#[test]
fn a_secure_development_cluster_serves_a_volume_and_accepts_new_servers() {
    let cluster = DevCluster::start("--secure --metads 3 --storageds 1");
    assert_eq!(cluster.ok("security -o name"), "required");
    assert_eq!(cluster.json("security")["wire"], "encrypted");
    assert!(
        cluster
            .ok("status")
            .contains("security  required, wire encrypted")
    );
    assert_eq!(cluster.identities("valid"), ["dev", "storaged1"]);
    Workload::start(&cluster, "data").finish();
    cluster.ok("volume detach data --wait");
    assert!(
        cluster
            .ok("doctor --cluster-only")
            .contains("security is required")
    );
    assert_eq!(cluster.json("security wire clear")["wire"], "clear");
    assert_eq!(cluster.json("status")["security"]["wire"], "clear");
    cluster.fails("security wire off", 2, "possible values");

    cluster.ok("dev up --dir c --storageds 2");
    assert_eq!(
        cluster.identities("valid"),
        ["dev", "storaged1", "storaged2"]
    );
    cluster.restart();
}

#[test]
fn a_running_cluster_migrates_without_a_restart_or_an_io_error() {
    let cluster = DevCluster::start("--metads 3 --storageds 2");
    let (workload, pids) = (Workload::start(&cluster, "data"), cluster.pids());
    assert_eq!(cluster.ok("security -o name"), "off");
    cluster.fails("token storage", 1, "security begin");
    assert_eq!(cluster.json("status")["security"]["mode"], "off");

    // The leader is a member that does not get the key at first.
    cluster.ok("meta transfer --to 3");
    let begun = cluster.json("security begin --data-dir c/metad1");
    assert_eq!(begun["mode"], "optional");
    assert_eq!(begun["wire"], "clear");
    let key = cluster.read(KEY);
    cluster.fails(
        "security begin --data-dir c/metad2",
        3,
        "token metad --for 2",
    );
    cluster.fails("security require", 3, "token metad --for 2");
    cluster.ok("security begin --data-dir c/metad1");
    assert_eq!(cluster.read(KEY), key);

    let peers = || cluster.json("security")["plaintextDataPeers"].clone();
    until("the host is listed", || peers()[0]["name"] == "dev");
    assert!(
        cluster
            .ok("security")
            .contains("connected to server storaged")
    );

    assert_eq!(begun["tokens"][0]["member"], 2);
    let printed = begun["tokens"][0]["token"].as_str().unwrap();
    cluster.fails(
        &format!("join {printed} --data-dir c/metad3"),
        2,
        "this is member 3",
    );
    cluster.ok(&format!("join {printed} --data-dir c/metad2"));
    let created = cluster.ok("token metad --for 3");
    cluster.ok(&format!("join {created} --data-dir c/metad3"));
    assert_eq!(cluster.read("c/metad3/cluster.key"), key);

    let next = || cluster.json("security")["next"].clone();
    until("all use TLS", || next() == "run `ubsctl security require`");
    assert_eq!(
        cluster.identities("valid"),
        ["dev", "storaged1", "storaged2"]
    );
    assert!(
        cluster
            .ok("doctor --cluster-only")
            .contains("still accepts plaintext")
    );
    cluster.ok("security require");
    cluster.fails("volume ls --identity none", 1, "ubsctl token");
    cluster.fails(&format!("join {printed} --data-dir stolen"), 2, "");
    assert!(!cluster.path("stolen/cluster.key").exists());
    cluster.ok("snapshot create data@required");

    cluster.ok("security relax");
    assert_eq!(cluster.ok("volume ls -o name --identity none"), "data");
    cluster.ok("security require --force");
    workload.finish();
    assert_eq!(cluster.pids(), pids);
    cluster.ok("volume detach data --wait");
    cluster.restart();
}

#[test]
fn an_offline_daemon_blocks_the_migration_and_joins_later_under_its_uuid() {
    let cluster = DevCluster::start("--metads 1 --storageds 1 --no-clientd");
    let uuids = cluster.column("server ls", "items", "uuid");
    cluster.ok("dev stop --dir c storaged1");
    cluster.ok("security begin --data-dir c/metad1");
    assert!(cluster.ok("security").contains("no-certificate"));
    cluster.fails("security require", 3, "storaged1");
    cluster.ok("security require --force");
    assert!(cluster.ok("security").contains("join the daemons"));

    let join =
        |token: &str, name: &str| format!("join {token} --data-dir c/storaged1 --name {name}");
    let any_name = cluster.ok("token storage");
    cluster.fails(&join(&any_name, "storaged1"), 1, "--for storaged1");
    cluster.fails(&join(&any_name, "other"), 3, "--again");
    cluster.ok(&join(
        &cluster.ok("token storage --for storaged1"),
        "storaged1",
    ));
    cluster.restart();
    assert_eq!(cluster.column("server ls", "items", "uuid"), uuids);
}

#[test]
fn relax_succeeds_only_when_every_member_has_confirmed_it() {
    let cluster = DevCluster::start("--secure --metads 3 --storageds 1 --no-clientd");
    cluster.ok("dev stop --dir c metad3");
    cluster.fails("security relax", 4, "has not confirmed the change");
    cluster.ok("dev up --dir c");
    cluster.ok("security relax");
    cluster.ok("volume ls --identity none");
}
