//! Tests the rotation of the cluster key.

use super::workload::Workload;
use testcluster::dev::{DevCluster, KEY};
use testcluster::until;

/// Waits until the host has confirmed its new tickets, which can happen after it has renewed its certificate. Until
/// then, the refusal of `--finish` names the host instead of the identities that still need the old key.
fn wait_for_new_tickets(cluster: &DevCluster) {
    until("the host has confirmed its new tickets", || {
        let refusal = cluster.run("security rekey --finish").stderr;
        !String::from_utf8_lossy(&refusal).contains("new tickets")
    });
}

#[test]
fn a_rotation_needs_no_restart_and_invalidates_the_old_key() {
    let cluster = DevCluster::start("--secure --metads 3 --storageds 1");
    let (workload, pids) = (Workload::start(&cluster, "data"), cluster.pids());
    cluster.join("admin", "alice");
    cluster.join("viewer", "bob");
    let token = cluster.ok("token csi");
    for (from, to) in [(KEY, "old.key"), ("alice.pem", "old.pem")] {
        std::fs::copy(cluster.path(from), cluster.path(to)).unwrap();
    }

    cluster.ok("security rekey --identity alice.pem");
    until("the daemons have renewed", || {
        cluster.identities("old-key") == ["alice", "bob"]
    });
    wait_for_new_tickets(&cluster);
    cluster.fails("security rekey --finish", 3, "alice");
    cluster.fails(
        "security rekey --finish --force --identity alice.pem",
        3,
        "security renew",
    );
    cluster.fails(
        "security rekey --finish --force --identity old.key",
        3,
        "current cluster.key",
    );
    let renewed = cluster.json("security renew --identity alice.pem");
    assert_eq!(renewed["keys"], cluster.json("security key")["keys"]);
    until("alice has renewed", || {
        cluster.identities("old-key") == ["bob"]
    });
    cluster.ok("volume ls --identity bob.pem");
    let finished = cluster.ok("security rekey --finish --force --identity alice.pem");
    assert!(finished.ends_with("locked out: viewer bob"), "{finished}");

    let new_key = || {
        cluster.json("security key")["keys"]
            .as_array()
            .unwrap()
            .len()
            == 1
    };
    until("the first member has dropped the old key", new_key);
    for member in ["metad2", "metad3"] {
        let key = || cluster.read(&format!("c/{member}/cluster.key"));
        until("all members have the same key", || {
            key() == cluster.read(KEY)
        });
    }
    for file in ["c/storaged1/identity.pem", "c/clientd/identity.pem"] {
        let certificates = || cluster.read(file).matches("BEGIN CERTIFICATE").count();
        until("the daemon has dropped the old key", || certificates() == 1);
    }
    for old in ["old.key", "old.pem", "bob.pem"] {
        cluster.fails(&format!("volume ls --identity {old}"), 1, "key rotation");
    }
    cluster.fails(
        &format!("join {token} --identity csi.pem"),
        2,
        "key rotation",
    );
    cluster.ok("snapshot create data@rotated --identity alice.pem");
    workload.finish();
    assert_eq!(cluster.pids(), pids);
    cluster.ok("volume detach data --wait");
    cluster.restart();
}
