//! Tests what each role may do through ubsctl, and where ubsctl finds its identity.

use testcluster::dev::DevCluster;

#[test]
fn each_role_is_refused_what_it_does_not_need() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    for role in ["admin", "viewer", "backup", "csi"] {
        cluster.join(role, role);
    }
    let daemons = ["c/storaged1/identity.pem", "c/clientd/identity.pem"];
    for identity in ["viewer.pem", "backup.pem", "csi.pem"]
        .iter()
        .chain(&daemons)
    {
        let with = |line: &str| format!("{line} --identity {identity}");
        assert_eq!(cluster.ok(&with("volume ls -o name")), "data");
        for line in [
            "volume delete data --yes",
            "volume attach data --on dev --via nbd",
            "server cordon storaged1",
            "token admin --for mallory",
            "token metad --for 2",
            "security relax",
            "security rekey",
            "security revoke 11111111-1111-1111-1111-111111111111",
            "security give-to-csi data",
        ] {
            cluster.fails(&with(line), 1, "may not");
        }
    }
    for identity in ["viewer.pem"].iter().chain(&daemons) {
        cluster.ok(&format!("status --identity {identity}"));
        cluster.ok(&format!("doctor --cluster-only --identity {identity}"));
        let create = format!("volume create x --size 4MiB --replicas 1 --identity {identity}");
        cluster.fails(&create, 1, "may not");
    }
    assert_eq!(cluster.ok("security -o name"), "required");

    cluster.ok("volume create claim --size 4MiB --replicas 1 --wait --identity csi.pem");
    cluster.fails(
        "volume grow data --size 8MiB --identity csi.pem",
        1,
        "may not",
    );
    cluster.ok("security give-to-csi data --identity admin.pem");
    cluster.ok("volume grow data --size 8MiB --identity csi.pem");
    cluster.ok("volume delete data --yes --identity admin.pem");
    let log = cluster.read("c/metad1.log");
    assert!(
        log.lines()
            .any(|line| line.contains("audit") && line.contains("viewer"))
    );
}

#[test]
fn ubsctl_finds_the_identity_of_the_person_or_the_machine() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1 --no-clientd");
    std::fs::create_dir(cluster.path("etc")).unwrap();
    std::fs::write(cluster.path("etc/ubsctl.toml"), "").unwrap();
    let install = |from, to| std::fs::copy(cluster.path(from), cluster.path(to)).unwrap();
    let here = |line: &str| format!("{line} --config etc/ubsctl.toml");
    cluster.fails(&here("volume ls"), 1, "ubsctl token");

    // A storage server joins with the name and the directory in its configuration.
    let token = cluster.ok("token storage");
    cluster.fails(&here(&format!("join {token}")), 2, "storaged.toml");
    let config = "name = \"new\"\ndata_dir = \"new/data\"\n";
    std::fs::write(cluster.path("etc/storaged.toml"), config).unwrap();
    let joined = cluster.json(&here(&format!("join {token}")));
    assert_eq!(joined["name"], "new");
    let uuid = joined["uuid"].as_str().unwrap();
    assert_eq!(
        cluster.read("new/data/identity.toml"),
        format!("uuid = \"{uuid}\"\n")
    );
    cluster.ok(&here("store prepare new/store.img --size 64MiB"));
    for listing in ["status", "volume ls", "top", "resilver ls", "events", "df"] {
        cluster.ok(&here(listing));
    }
    cluster.fails(&here("server cordon storaged1"), 1, "ubsctl token");
    // Where plaintext is accepted, the daemon's identity does not limit the operator.
    let relaxed = cluster.ok("security relax");
    assert!(relaxed.contains("allow_plaintext_network"), "{relaxed}");
    cluster.ok(&here("server cordon storaged1"));

    install("c/metad1.toml", "etc/metad.toml");
    assert_eq!(
        cluster.ok(&here("security key")),
        cluster.read(testcluster::dev::KEY).trim()
    );
    let token = cluster.ok(&here("token viewer --for alice"));
    cluster.ok(&here(&format!("join {token}")));
    assert!(cluster.path(".config/ublkstor/identity.pem").exists());
    cluster.fails(&here("token viewer --for bob"), 1, "alice");
}
