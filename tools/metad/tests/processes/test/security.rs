//! Tests a metad process that has a cluster key: its key file, its audit log and its dashboard.

use control_api::client::{ClientConfig, Credentials, MetadClient};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::{http_get, run};
use trust::{ClusterKey, KeyRing, Name, Role, tls};
use uuid::Uuid;

#[test]
fn a_key_file_that_is_exposed_or_damaged_stops_the_start() {
    let cluster = Cluster::lay_out(1, "");
    let path = cluster.write_key(0, &KeyRing::new(ClusterKey::generate()));
    let start = || {
        let output = metad()
            .arg("--config")
            .arg(cluster.config(0))
            .output()
            .unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    let (code, said) = start();
    assert!(code == Some(2) && said.contains("chmod 600"), "{said}");
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    fs::write(&path, "ubskey1").unwrap();
    let (code, said) = start();
    assert!(
        code == Some(1) && said.contains("cluster key is malformed"),
        "{said}"
    );
}

#[test]
fn a_restore_without_the_key_names_the_option_for_a_lost_key() {
    let cluster = Cluster::lay_out(1, "");
    let (ip, _) = cluster.addresses[0].split_once(':').unwrap();
    let loopback = format!("listen = \"{}\"", cluster.addresses[0]);
    let text = cluster
        .text(0)
        .replace(&loopback, &loopback.replace(ip, "0.0.0.0"));
    fs::write(cluster.config(0), text).unwrap();
    let mut command = metad();
    command.arg("--config").arg(cluster.config(0));
    let output = command.args(["--restore", "lab"]).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.code() == Some(2) && said.contains("add --new-key"),
        "{said}"
    );
}

#[test]
fn commands_and_refusals_are_logged() {
    let (mut cluster, ring) = (
        Cluster::lay_out(1, ""),
        KeyRing::new(ClusterKey::generate()),
    );
    cluster.write_key(0, &ring);
    cluster.start(0);
    let uuid = Uuid::new_v4();
    run(async {
        let root = cluster.client_as(&ring.identity(Name::ROOT));
        note(&root, "first line\nsecond line").await;
        let viewer = cluster.client_as(&ring.identity(Name {
            role: Role::Viewer,
            uuid,
        }));
        viewer.rekey().await.unwrap_err();
        let foreign = KeyRing::new(ClusterKey::generate());
        let foreign = Credentials::new(tls::client_config(&foreign.identity(Name::ROOT)));
        for credentials in [None, None, Some(foreign)] {
            let config = ClientConfig {
                credentials,
                fail_when_denied: true,
                ..ClientConfig::new(cluster.addresses.clone(), "test")
            };
            MetadClient::new(config).cluster().await.unwrap_err();
        }
    });
    let (head, body) = http_get(&cluster.pages[0], "/status.json");
    assert!(
        head.contains("200 OK") && body.contains("SecurityRequired"),
        "{body}"
    );
    let log = fs::read_to_string(cluster.dir.path().join("metad-0.log")).unwrap();
    let count = |parts: &[&str]| {
        let lines = log.lines();
        lines
            .filter(|line| parts.iter().all(|part| line.contains(part)))
            .count()
    };
    let done = [
        "audit who=root role=admin from=127.0.0.1:",
        "command=Note",
        "outcome=done",
        "second line",
    ];
    assert_eq!(count(&done), 1, "{log}");
    let refused = format!("audit who={uuid} role=viewer");
    assert_eq!(
        count(&[&refused, "command=Rekey", "outcome=Forbidden"]),
        1,
        "{log}"
    );
    assert_eq!(count(&["refused a connection"]), 1, "{log}");
    assert_eq!(
        count(&["accepts only TLS", "ubsctl join", "127.0.0.1"]),
        1,
        "{log}"
    );
    assert!(
        !log.contains(&ring.encode()) && count(&["connection closed"]) == 0,
        "{log}"
    );
}
