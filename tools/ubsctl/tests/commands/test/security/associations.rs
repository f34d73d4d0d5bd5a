//! Reads from clientd's metrics how its associations with the servers are protected.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use testcluster::dev::DevCluster;
use testcluster::until;

/// Returns the value of a top-level string in a daemon's configuration.
pub(super) fn setting(cluster: &DevCluster, daemon: &str, key: &str) -> String {
    let config: toml::Table = cluster.read(&format!("c/{daemon}.toml")).parse().unwrap();
    config[key].as_str().unwrap().to_owned()
}

/// Returns the value of one series of clientd's metrics.
pub(super) fn host_metric(cluster: &DevCluster, series: &str) -> u64 {
    let mut stream = TcpStream::connect(setting(cluster, "clientd", "metrics_listen")).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix(series));
    value.expect(series).trim().parse().unwrap()
}

/// Waits until clientd has these numbers of plaintext, clear and encrypted associations.
#[track_caller]
pub(super) fn wait_for_associations(cluster: &DevCluster, expected: [u64; 3]) {
    let count = |wire| {
        host_metric(
            cluster,
            &format!("ubs_host_associations{{kind=\"{wire}\"}}"),
        )
    };
    until(&format!("the associations are {expected:?}"), || {
        ["plaintext", "clear", "encrypted"].map(count) == expected
    });
}

#[track_caller]
pub(super) fn wait_until_in_sync(cluster: &DevCluster, volume: &str) {
    until("all replicas are in sync", || {
        let shown = cluster.ok(&format!("volume show {volume} -o json"));
        shown.contains("\"inSync\": true") && !shown.contains("\"inSync\": false")
    });
}
