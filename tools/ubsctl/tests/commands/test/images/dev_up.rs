//! Tests that the options of `ubsctl dev up` apply to a new cluster, and that a differing option is reported for an
//! existing one.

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
