//! Tests `/livez` and `/readyz` of all three daemons, with settings from the environment.

use testcluster::pods::{CLIENTD, METADS, PodCluster, STORAGEDS};

const ATTACH: &str = "volume attach v --on clientd-0 --wait";

fn start_all(it: &mut PodCluster) {
    for pods in [&METADS[..], &STORAGEDS, &[CLIENTD]] {
        it.start(pods);
        it.wait_until_ready(pods);
    }
}

#[test]
fn a_member_of_metad_is_ready_only_while_it_votes_and_hears_a_leader() {
    let mut it = PodCluster::new(false);
    it.start(&METADS[..2]);
    it.wait_for(&METADS[..1], 503, "not a voter: waits for member 3");
    it.start(&METADS[2..]);
    it.wait_until_ready(&METADS);
    it.kill(&METADS[1..]);
    it.wait_for(&METADS[..1], 503, "hears no leader");
    std::fs::remove_dir_all(it.path("metad-2.data")).unwrap();
    it.start(&METADS[1..]);
    it.wait_until_ready(&METADS[..2]);
    it.wait_for(&METADS[2..], 503, "its data directory is empty");
}

#[test]
fn a_restarted_server_is_ready_only_when_its_own_replicas_are_in_sync() {
    let mut it = PodCluster::new(false);
    start_all(&mut it);
    it.ctl("volume create v --size 8MiB --wait");
    let [first, second, third] = STORAGEDS;
    it.kill(&[third, first]);
    // The volume lacks the replica of the third server, which is no concern of the others.
    it.start(&[first]);
    it.wait_until_ready(&[first, second]);
    // The attach excludes the third server, and no resilver can run while the host is down.
    it.ctl(ATTACH);
    it.kill(&[CLIENTD]);
    it.start(&[third]);
    it.wait_for(&[third], 503, "volume v on this server is not in sync");
    it.wait_until_ready(&[first, second]);
    it.start(&[CLIENTD]);
    it.wait_until_ready(&[CLIENTD, third]);
}

#[test]
fn a_server_is_not_ready_while_a_store_cannot_be_opened() {
    let mut it = PodCluster::new(false);
    it.configure_stores("");
    it.start(&METADS);
    it.start(&STORAGEDS[..1]);
    it.wait_for(&STORAGEDS[..1], 503, "storaged-0.img is not in service");
}

#[test]
fn without_metad_running_daemons_stay_ready_and_restarted_ones_wait() {
    let mut it = PodCluster::new(false);
    start_all(&mut it);
    it.kill(&METADS);
    it.wait_for(&STORAGEDS, 200, "last known state");
    it.wait_until_ready(&[CLIENTD]);
    let restarted = [STORAGEDS[0], CLIENTD];
    it.kill(&restarted);
    it.start(&restarted);
    it.wait_for(&restarted, 503, "metad");
    it.start(&METADS);
    it.wait_until_ready(&restarted);
}

#[test]
fn clientd_is_ready_only_when_it_has_recovered_its_volumes() {
    let mut it = PodCluster::new(false);
    start_all(&mut it);
    it.ctl("volume create v --size 8MiB --wait");
    it.ctl(ATTACH);
    it.kill(&[CLIENTD]);
    it.kill(&STORAGEDS);
    it.start(&[CLIENTD]);
    it.wait_for(&[CLIENTD], 503, "volume v is not recovered");
    it.start(&STORAGEDS);
    it.wait_until_ready(&[CLIENTD]);
    it.wait_until_ready(&STORAGEDS);
}

#[test]
fn an_invalid_variable_is_a_usage_error_that_names_it() {
    let it = PodCluster::new(false);
    for (pod, name, value) in [
        (METADS[0], "UBS_METAD__NODE_ID", "metad-3"),
        (STORAGEDS[0], "UBS_STORAGED__ADVERTISE", "node1"),
        (CLIENTD, "UBS_CLIENTD__NBD__LISEN", "127.0.0.1:1"),
    ] {
        let mut command = it.command(pod);
        assert!(
            command
                .arg("--check-config")
                .output()
                .unwrap()
                .status
                .success()
        );
        let output = command.env(name, value).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(message.contains(&format!("variable {name}: ")), "{message}");
    }
}

mod needs_user_namespaces {
    use super::*;

    #[test]
    #[ignore = "needs user namespaces"]
    fn names_of_metad_may_resolve_late_and_to_new_addresses() {
        let mut it = PodCluster::new(true);
        assert!(it.can_launch(), "needs `unshare` and user namespaces");
        let all = [&METADS[..], &STORAGEDS, &[CLIENTD]].concat();
        it.start(&all);
        it.wait_for(&METADS[..1], 503, "failed to lookup address");
        it.wait_for(&all, 503, "not ready: ");
        it.publish_names();
        it.wait_until_ready(&all);
        // The members get new addresses one after another, as in a rolling update. The names follow with a delay.
        for pod in METADS {
            it.kill(&[pod]);
            it.renumber(pod);
            it.start(&[pod]);
            it.wait_for(&[pod], 503, "hears no leader");
            it.publish_names();
            it.wait_until_ready(&METADS);
        }
        // These commands complete only if the running servers and the host have found metad again.
        it.wait_for(&STORAGEDS, 200, "of this server\n");
        it.ctl("volume create v --size 8MiB --wait");
        it.ctl(ATTACH);
    }
}
