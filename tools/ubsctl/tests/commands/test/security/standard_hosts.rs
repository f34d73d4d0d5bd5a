//! Tests the commands that print the secrets of standard NVMe hosts. `tests/vm` uses the secrets with Linux.

use testcluster::dev::DevCluster;

#[test]
fn only_an_administrator_gets_the_secrets_of_a_standard_host() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    let added = cluster.ok("host add web1 --nqn nqn.2014-08.example:web1");
    let options = cluster.ok("host secret web1");
    assert_eq!(added.lines().last(), Some(options.as_str()));
    let json = cluster.json("host secret web1");
    let [host, controller] =
        ["dhchapSecret", "dhchapCtrlSecret"].map(|key| json[key].as_str().unwrap());
    assert!(trust::HostSecret::parse(host, controller).is_some() && host != controller);
    assert_eq!(
        options,
        format!("--dhchap-secret {host} --dhchap-ctrl-secret {controller}")
    );
    assert_eq!(json["connectOptions"], options);
    let other = cluster.json("host add web2 --nqn nqn.2014-08.example:web2");
    assert_ne!(other["connectOptions"].as_str().unwrap(), options);
    for listing in ["host ls -o json", "security -o json", "events"] {
        assert!(!cluster.ok(listing).contains("DHHC"), "{listing}");
    }

    cluster.join("viewer", "bob");
    cluster.fails("host secret web1 --identity bob.pem", 1, "viewer");
    let hosts = cluster.column("host ls", "items", "standard");
    let clientd = hosts.iter().find(|(_, standard)| **standard == false);
    cluster.fails(
        &format!("host secret {}", clientd.unwrap().0),
        2,
        "certificate",
    );
    cluster.fails("host secret web3", 5, "web3");

    cluster.ok("security rekey");
    let rotated = cluster.ok("host secret web1");
    assert_ne!(rotated, options);
    cluster.ok("host rm web1");
    cluster.ok("host add web1 --nqn nqn.2014-08.example:web1");
    assert_ne!(cluster.ok("host secret web1"), rotated);
}

#[test]
fn a_cluster_without_security_has_no_secrets() {
    let cluster = DevCluster::start("--metads 1 --storageds 1");
    let added = cluster.json("host add web1 --nqn nqn.2014-08.example:web1");
    assert!(added.get("connectOptions").is_none());
    cluster.fails("host secret web1", 1, "security is not enabled");
}
