//! Tests invalid tokens, identities and keys.

use control_api::MemberAddress;
use control_api::key_files::write_key_ring;
use control_node::{Node, NodeConfig};
use shardmap::level::Level;
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use testcluster::dev::{DevCluster, KEY};
use testcluster::{listen, run, until};
use trust::{Claims, ClusterKey, KeyRing, Token};

const SMALL: &str = "--secure --metads 1 --storageds 1 --no-clientd";

#[test]
fn an_invalid_token_is_refused_with_the_remedy() {
    let cluster = DevCluster::start(SMALL);
    let token = cluster.ok("token viewer --for alice");
    let join = |token: &str| format!("join {token} --identity alice.pem");
    cluster.fails(&join(&token[..token.len() - 5]), 2, "truncated");
    cluster.fails(&join("hello"), 2, "ubsctl token");
    cluster.fails(&join("-"), 2, "empty");
    cluster.fails(&format!("{} --name bob", join(&token)), 2, "--for bob");
    cluster.fails(&format!("join {token} --data-dir new"), 2, "role viewer");
    cluster.fails(&format!("join {token} --again"), 3, "is a cluster key");

    let claims = Token::parse(&token).unwrap().claims().clone();
    let ring = KeyRing::parse(&cluster.read(KEY)).unwrap();
    let expired = Claims {
        expires_at: 86_400,
        ..claims.clone()
    };
    let message =
        "expired at 1970-01-02T00:00:00.000Z; create a new one with `ubsctl token viewer`";
    cluster.fails(&join(&ring.token(expired).unwrap().encode()), 2, message);
    let foreign = KeyRing::new(ClusterKey::generate()).token(claims).unwrap();
    cluster.fails(&join(&foreign.encode()), 2, "another cluster");
    assert!(!cluster.path("alice.pem").exists());

    cluster.ok(&join(&token));
    cluster.fails(&join(&token), 3, "alice.pem already exists");
    cluster.fails(
        &format!("join {token} --identity second.pem"),
        1,
        "has joined",
    );

    cluster.fails("token admin", 2, "--for");
    cluster.fails("token root", 2, "possible values");
    cluster.fails("token metad --for two", 2, "node_id");
    cluster.fails("token metad --for 2 --hours 5", 2, "10 minutes");
    cluster.fails("token viewer --for a/b", 2, "a/b");
}

#[test]
fn an_invalid_identity_is_refused_and_never_replaced() {
    let cluster = DevCluster::start(SMALL);
    for line in ["volume ls", "status", "cluster status", "security"] {
        cluster.fails(&format!("{line} --identity none"), 1, "ubsctl token");
    }
    let doctor = cluster.run("doctor --cluster-only --identity none -o name");
    assert_eq!(doctor.stdout, b"cluster/security\n");
    assert!(cluster.read("c/metad1.log").contains("plaintext"));
    cluster.fails(
        "volume ls --identity absent.pem",
        2,
        "absent.pem does not exist",
    );

    let chmod = |name, mode| set_permissions(cluster.path(name), Permissions::from_mode(mode));
    std::fs::write(cluster.path("other.key"), cluster.ok("security key --new")).unwrap();
    chmod("other.key", 0o644).unwrap();
    cluster.fails("volume ls --identity other.key", 2, "chmod 600 other.key");
    chmod("other.key", 0o440).unwrap();
    cluster.fails("volume ls --identity other.key", 1, "another cluster");

    cluster.join("viewer", "alice");
    let file = "c/storaged1/identity.pem";
    let (intact, foreign) = (cluster.read(file), cluster.read("alice.pem"));
    cluster.ok("dev stop --dir c storaged1");
    for (text, message) in [
        (&intact[..300], "is damaged"),
        (&foreign, "is the identity of"),
    ] {
        std::fs::write(cluster.path(file), text).unwrap();
        cluster.fails("dev up --dir c", 1, message);
        assert_eq!(cluster.read(file), text);
    }
    std::fs::write(cluster.path(file), "").unwrap();
    cluster.fails(&format!("volume ls --identity {file}"), 1, "join --again");
    let doctor = cluster.run("doctor --host-only --config-dir c");
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("identity.pem is damaged"));
}

#[test]
fn a_token_of_another_running_cluster_changes_neither_cluster() {
    let (ours, other) = (DevCluster::start(SMALL), DevCluster::start(SMALL));
    let files = ["c/storaged1/identity.pem", "c/storaged1/identity.toml", KEY];
    let before = files.map(|file| ours.read(file));
    for (role, dir) in [
        ("storage --for storaged1 --force", "storaged1"),
        ("metad --for 1", "metad1"),
    ] {
        let token = other.ok(&format!("token {role}"));
        let output = ours.run(&format!("join {token} --again --data-dir c/{dir}"));
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
    assert_eq!(files.map(|file| ours.read(file)), before);
    other.ok("volume ls --identity c/storaged1/identity.pem");
}

#[test]
fn the_refusal_of_a_foreign_certificate_names_both_keys() {
    let cluster = DevCluster::start(SMALL);
    let foreign = KeyRing::new(ClusterKey::generate());
    write_key_ring(&cluster.path("other.key"), &foreign).unwrap();
    cluster.fails("volume ls --identity other.key", 1, "another cluster");
    let own = KeyRing::parse(&cluster.read(KEY)).unwrap();
    let ids = [own, foreign].map(|ring| ring.newest().to_string());
    until("metad logs both keys", || {
        let log = cluster.read("c/metad1.log");
        log.lines()
            .any(|line| ids.iter().all(|id| line.contains(id)))
    });
}

#[test]
fn security_does_not_begin_while_a_member_runs_an_old_release() {
    let dir = tempfile::tempdir().unwrap();
    let output = run(async {
        let listener = listen();
        let address = listener.local_addr().unwrap().to_string();
        let members = vec![MemberAddress {
            id: 1,
            address: address.clone(),
        }];
        let config = NodeConfig {
            levels: Level::FIRST..=Level(12),
            ..NodeConfig::new(1, dir.path(), members)
        };
        let node = Node::start(config, listener).await.unwrap();
        node.applied_after(0).await;
        let mut command = Command::new(testcluster::program("ubsctl"));
        command
            .env("UBS_METAD", address)
            .args(["security", "begin", "--data-dir"])
            .arg(dir.path());
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        node.stop().await;
        output.unwrap().unwrap()
    });
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{message}");
    assert!(message.contains("member 1 runs release"), "{message}");
    assert!(!dir.path().join("cluster.key").exists());
}
