//! Tests the revocation of people and daemons.

use super::workload::{Export, Workload};
use testcluster::dev::DevCluster;
use testcluster::until;

#[test]
fn a_revoked_person_is_refused_until_a_newer_token_admits_the_name() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1 --no-clientd");
    cluster.join("admin", "alice");
    cluster.fails("token viewer --for alice", 0, "remains an administrator");
    let early = cluster.ok("token admin --for alice");
    cluster.fails(
        "security revoke alice --identity alice.pem",
        3,
        "this command uses",
    );
    cluster.fails("security revoke bob", 5, "no identity bob");
    cluster.ok("security revoke alice");
    assert_eq!(cluster.identities("revoked"), ["alice"]);
    cluster.fails("volume ls --identity alice.pem", 1, "revoked");
    cluster.fails("security renew --identity alice.pem", 1, "revoked");
    cluster.fails(&format!("join {early} --identity early.pem"), 1, "revoked");

    cluster.join("viewer", "storaged1");
    cluster.fails("security revoke storaged1", 2, "--role");
    cluster.ok("security revoke storaged1 --role viewer");

    cluster.restart();
    let token = cluster.ok("token admin --for alice");
    cluster.ok(&format!("join {token} --identity new.pem"));
    cluster.ok("volume ls --identity new.pem");
    cluster.fails("volume ls --identity alice.pem", 1, "revoked");
}

#[test]
fn a_revocation_names_the_affected_volumes() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    for name in ["idle", "used"] {
        cluster.ok(&format!(
            "volume create {name} --size 4MiB --replicas 1 --wait"
        ));
    }
    cluster.ok("volume attach used --on dev --via nbd --wait");
    let said = cluster.ok("security revoke dev");
    assert!(said.contains("attached to dev: used\n"), "{said}");
    let said = cluster.ok("security revoke storaged1");
    assert!(said.contains("idle") && said.contains("used"), "{said}");
}

#[test]
fn a_revoked_host_is_disconnected_and_can_join_again() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    Workload::start(&cluster, "data").finish();
    let host = |key| cluster.column("host ls", "items", key)["dev"].clone();
    let uuid = host("uuid");
    cluster.fails("token client --for dev", 3, "client dev is online");
    cluster.ok("security revoke dev");
    until("metad has closed the connection", || {
        host("liveness") != "online"
    });
    until("clientd logs why", || {
        cluster.read("c/clientd.log").contains("revoked")
    });

    for command in ["status", "volume explain data"] {
        let text = cluster.ok(command);
        assert!(
            text.contains("dev has it attached, but its identity is revoked"),
            "{text}"
        );
    }
    let doctor = String::from_utf8(cluster.run("doctor").stdout).unwrap();
    assert!(doctor.contains("metad refuses host dev"), "{doctor}");
    assert!(
        doctor.contains("`ubsctl token client --for dev`"),
        "{doctor}"
    );

    let join = format!(
        "join {} --data-dir c/clientd",
        cluster.ok("token client --for dev")
    );
    cluster.fails(&join, 3, "identity.pem already exists");
    cluster.ok(&format!("{join} --again"));
    cluster.ok("dev stop --dir c clientd");
    cluster.ok("dev up --dir c");
    assert_eq!(host("uuid"), uuid);
    Export::attach(&cluster, "data").write(0, 1).unwrap();
    cluster.ok("volume detach data --wait");

    cluster.ok("dev stop --dir c clientd");
    until("the host is not online", || host("liveness") != "online");
    cluster.ok("host rm dev");
    cluster.fails("volume ls --identity c/clientd/identity.pem", 1, "revoked");
}

#[test]
fn a_revoked_token_is_refused_and_other_credentials_stay_valid() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1 --no-clientd");
    let (leaked, other) = (cluster.ok("token backup"), cluster.ok("token backup"));
    let join =
        |token: &str, name: &str| format!("join {token} --name {name} --identity {name}.pem");
    cluster.ok(&join(&leaked, "early"));
    let revoke = format!("security revoke-token {leaked}");
    cluster.fails(&format!("{revoke} --identity early.pem"), 1, "may not");
    cluster.ok(&revoke);
    cluster.restart();
    cluster.fails(&join(&leaked, "late"), 2, "the token was revoked");
    cluster.ok(&revoke);
    cluster.ok(&join(&other, "late"));
    cluster.ok("volume ls --identity early.pem");

    let of_member = cluster.ok("token metad --for 2");
    cluster.fails(
        &format!("security revoke-token {},{other}", of_member.trim()),
        2,
        "restart metad",
    );
    cluster.fails(&join(&other, "last"), 2, "the token was revoked");
}

#[test]
fn replace_offline_host_waits_for_the_administrator() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    let host = |key| cluster.column("host ls", "items", key).remove("dev");
    let earlier = host("uuid");
    cluster.ok("dev stop --dir c clientd");
    until("the host is not online", || {
        host("liveness").unwrap() != "online"
    });
    std::fs::remove_dir_all(cluster.path("c/clientd")).unwrap();
    let token = cluster.ok("token client --for reinstalled");
    cluster.ok(&format!("join {token} --data-dir c/clientd"));
    let config = format!(
        "replace_offline_host = true\n{}",
        cluster.read("c/clientd.toml")
    );
    std::fs::write(cluster.path("c/clientd.toml"), config).unwrap();

    let up = cluster.spawn("dev up --dir c");
    until("clientd logs the remedy", || {
        cluster
            .read("c/clientd.log")
            .contains("only an administrator can replace it")
    });
    assert_eq!(host("uuid"), earlier);
    cluster.ok("host rm dev");
    let output = up.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    until("the new host has registered", || host("uuid").is_some());
    assert_ne!(host("uuid"), earlier);
}

#[test]
fn a_reinstalled_host_takes_over_its_name_with_a_token_for_that_name() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    let host = |key| cluster.column("host ls", "items", key).remove("dev");
    let earlier = host("uuid");
    cluster.ok("dev stop --dir c clientd");
    until("the host is not online", || {
        host("liveness").unwrap() != "online"
    });
    std::fs::remove_dir_all(cluster.path("c/clientd")).unwrap();
    let token = cluster.ok("token client --for dev");
    cluster.ok(&format!("join {token} --data-dir c/clientd"));
    let config = format!(
        "replace_offline_host = true\n{}",
        cluster.read("c/clientd.toml")
    );
    std::fs::write(cluster.path("c/clientd.toml"), config).unwrap();
    cluster.ok("dev up --dir c");
    until("the host is online", || {
        host("liveness").unwrap() == "online"
    });
    assert_eq!(host("uuid"), earlier);
}
