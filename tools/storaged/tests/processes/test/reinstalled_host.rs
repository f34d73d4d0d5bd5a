//! Tests `replace_offline_host`, with which a reinstalled machine takes over its name.

use testcluster::pods::{CLIENTD, METADS, PodCluster, STORAGEDS};
use testcluster::until;

fn append(it: &PodCluster, file: &str, lines: &str) {
    let text = std::fs::read_to_string(it.path(file)).unwrap();
    std::fs::write(it.path(file), text + lines).unwrap();
}

fn wait_for_log(it: &PodCluster, words: &str) {
    let log = it.path(&format!("{CLIENTD}.log"));
    until(&format!("clientd logs {words:?}"), || {
        std::fs::read_to_string(&log).unwrap().contains(words)
    });
}

#[test]
fn a_reinstalled_host_replaces_its_predecessor_once_that_is_offline_and_has_no_volumes() {
    let mut it = PodCluster::new(false);
    let timeouts = "[liveness]\nsuspect_after_ms = 3000\noffline_after_ms = 8000\n";
    append(&it, "metad.toml", timeouts);
    for pods in [&METADS[..], &STORAGEDS, &[CLIENTD]] {
        it.start(pods);
        it.wait_until_ready(pods);
    }
    it.ctl("volume create v --size 8MiB --wait");
    it.ctl("volume attach v --on clientd-0 --wait");
    it.kill(&[CLIENTD]);
    for directory in ["clientd-0.data", "run"] {
        std::fs::remove_dir_all(it.path(directory)).unwrap();
    }

    let by_default = it.command(CLIENTD).output().unwrap();
    let message = String::from_utf8_lossy(&by_default.stderr);
    assert!(message.contains("ubsctl host rm clientd-0"), "{message}");

    append(&it, "clientd.toml", "replace_offline_host = true\n");
    it.start(&[CLIENTD]);
    wait_for_log(&it, "it is not offline");
    wait_for_log(&it, "host clientd-0 has volume v");
    it.ctl("volume force-detach v --yes");
    it.wait_until_ready(&[CLIENTD]);
    it.ctl("volume attach v --on clientd-0 --wait");
}
