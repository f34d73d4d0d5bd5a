//! Tests that a host renews its associations under load when security begins, the wire changes or the key is rotated.

use super::associations::{host_metric, wait_for_associations, wait_until_in_sync};
use super::workload::{Export, Workload};
use testcluster::dev::DevCluster;
use testcluster::until;

const RENEWALS: &str = "ubs_host_association_renewals_total";

/// Restarts a server, so that the host must show its current ticket on a new association.
fn restart(cluster: &DevCluster, server: &str) {
    cluster.ok(&format!("dev stop --dir c {server}"));
    cluster.ok(&format!("dev start --dir c {server}"));
}

#[test]
fn a_replicated_volume_migrates_under_load_although_one_server_is_late() {
    let cluster = DevCluster::start("--metads 1 --storageds 3");
    cluster.ok("volume create data --size 4MiB --replicas 3 --wait");
    let workload = Workload::on(Export::attach(&cluster, "data"));
    wait_for_associations(&cluster, [3, 0, 0]);

    // A directory in place of its identity keeps the third server from getting a certificate.
    let obstacle = cluster.path("c/storaged3/identity.pem");
    std::fs::create_dir(&obstacle).unwrap();
    cluster.ok("security begin --data-dir c/metad1");
    wait_for_associations(&cluster, [1, 2, 0]);
    until("the host has tried the third server twice", || {
        host_metric(&cluster, "ubs_tls_events_total{kind=\"fallbacks\"}") >= 4
    });
    assert_eq!(host_metric(&cluster, RENEWALS), 2);
    cluster.fails("security require", 3, "connected in plaintext");

    std::fs::remove_dir(obstacle).unwrap();
    wait_for_associations(&cluster, [0, 3, 0]);
    until("plaintext has ended", || {
        cluster.run("security require").status.success()
    });
    cluster.ok("security wire encrypted");
    wait_for_associations(&cluster, [0, 0, 3]);
    assert_eq!(host_metric(&cluster, RENEWALS), 6);
    wait_until_in_sync(&cluster, "data");
    workload.finish();
    cluster.ok("snapshot create data@end");
    cluster.ok("snapshot compare data@end");
}

#[test]
fn a_volume_and_a_view_get_new_tickets_at_the_migration_and_at_a_rotation() {
    let cluster = DevCluster::start("--metads 1 --storageds 1");
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    let mut export = Export::attach(&cluster, "data");
    export.write(0, 7).unwrap();
    cluster.ok("snapshot create data@before");
    cluster.ok("snapshot view data@before view");
    let (workload, mut view) = (Workload::on(export), Export::attach(&cluster, "view"));

    cluster.ok("security begin --data-dir c/metad1");
    // The volume and the view are on different reactors.
    wait_for_associations(&cluster, [0, 2, 0]);
    until("plaintext has ended", || {
        cluster.run("security require").status.success()
    });
    assert_eq!(view.read(0), Ok([7; 4096]));

    cluster.ok("security rekey");
    until("the rotation has finished", || {
        cluster.run("security rekey --finish").status.success()
    });
    for file in ["c/storaged1/identity.pem", "c/clientd/identity.pem"] {
        let certificates = || cluster.read(file).matches("BEGIN CERTIFICATE").count();
        until("the daemon has dropped the old key", || certificates() == 1);
    }
    restart(&cluster, "storaged1");
    assert_eq!(view.read(0), Ok([7; 4096]));
    workload.finish();
    wait_for_associations(&cluster, [0, 2, 0]);
}
