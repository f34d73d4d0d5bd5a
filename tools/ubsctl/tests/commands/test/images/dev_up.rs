//! Tests that the options of `ubsctl dev up` apply to a new cluster, that a differing option is reported for an
//! existing one, and that `dev start` reports a daemon that does not start.

use super::cluster::Cluster;

#[test]
fn the_heartbeat_applies_to_a_new_cluster_and_a_different_one_is_reported() {
    let cluster =
        Cluster::start_with("--storageds 1 --store-bytes 256MiB --no-clientd --heartbeat-ms 300");
    let config = std::fs::read_to_string(cluster.path("c/metad1.toml")).unwrap();
    assert!(config.contains("[raft]\nheartbeat_ms = 300\n"), "{config}");

    for (ms, is_reported) in [(300, false), (400, true)] {
        let output = cluster.run(&format!("dev up --dir c --heartbeat-ms {ms}"));
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{message}");
        let remark = format!("are ignored: --heartbeat-ms {ms} (it has 300)");
        assert_eq!(message.contains(&remark), is_reported, "{message}");
    }
}

#[test]
fn dev_start_fails_if_the_daemon_refuses_its_configuration() {
    let cluster = Cluster::start_with("--storageds 1 --store-bytes 256MiB --no-clientd");
    assert!(cluster.run("dev stop storaged1 --dir c").status.success());
    let path = cluster.path("c/storaged1.toml");
    let config = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, format!("no_such_key = 1\n{config}")).unwrap();
    let output = cluster.run("dev start storaged1 --dir c");
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("storaged1 has exited"), "{message}");

    std::fs::write(&path, config).unwrap();
    assert!(cluster.run("dev start storaged1 --dir c").status.success());
}
