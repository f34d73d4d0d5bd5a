//! Tests that the data path of a secure cluster needs neither metad nor correct clocks, and that a holder whose
//! attachment has ended fails instead of waiting for a ticket.

use super::associations::wait_for_associations;
use super::workload::{Export, Workload};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use testcluster::dev::DevCluster;
use testcluster::until;

const METADS: [&str; 3] = ["metad1", "metad2", "metad3"];

#[test]
fn a_host_reconnects_to_a_restarted_server_while_all_metads_are_down() {
    let cluster = DevCluster::start("--secure --metads 3 --storageds 1");
    let workload = Workload::start(&cluster, "data");
    for metad in METADS {
        cluster.ok(&format!("dev kill --dir c {metad}"));
    }
    cluster.ok("dev stop --dir c storaged1");
    cluster.ok("dev start --dir c storaged1");
    workload.finish();
    wait_for_associations(&cluster, [0, 0, 1]);
}

#[test]
fn a_restarted_host_attaches_its_volume_with_a_new_ticket() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    Export::attach(&cluster, "data").write(3, 9).unwrap();
    cluster.ok("dev kill --dir c clientd");
    cluster.ok("dev start --dir c clientd");
    until("clientd is live again", || {
        cluster.read("c/clientd.log").matches(" live ").count() == 2
    });
    assert_eq!(Export::attach(&cluster, "data").read(3), Ok([9; 4096]));
}

#[test]
fn a_holder_that_was_detached_by_force_gets_io_errors() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    let mut export = Export::attach(&cluster, "data");
    export.write(0, 1).unwrap();
    cluster.ok("volume force-detach data --yes");
    until("a write fails", || export.write(0, 2).is_err());
}

#[test]
fn a_holder_that_was_detached_by_force_cannot_read_even_without_security() {
    let cluster = DevCluster::start("--metads 1 --storageds 1");
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    let mut export = Export::attach(&cluster, "data");
    export.read(0).unwrap();
    cluster.ok("volume force-detach data --yes");
    until("a read fails", || export.read(0).is_err());
}

/// Writes a script that runs a daemon with its wall clock set to the start of a year.
fn program_in_year(directory: &Path, program: &str, year: u32) {
    let arch = std::env::consts::ARCH;
    let library = format!("/usr/lib/{arch}-linux-gnu/faketime/libfaketimeMT.so.1");
    let is_installed = Path::new(&library).exists();
    assert!(is_installed, "{library} is missing; run `make deps`");
    let real = testcluster::program(program);
    let script = format!(
        "#!/bin/sh\nexport LD_PRELOAD={library} FAKETIME='@{year}-01-02 00:00:00' DONT_FAKE_MONOTONIC=1\n\
         exec '{}' \"$@\"\n",
        real.display()
    );
    let path = directory.join(program);
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn hosts_and_servers_authenticate_with_their_clocks_at_1970_and_2099() {
    let programs = tempfile::TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let metad = testcluster::program("metad");
    std::os::unix::fs::symlink(metad, programs.path().join("metad")).unwrap();
    for (server_year, host_year) in [(1970, 2099), (2099, 1970)] {
        program_in_year(programs.path(), "storaged", server_year);
        program_in_year(programs.path(), "clientd", host_year);
        let programs = programs.path().display();
        let options = format!("--secure --metads 1 --storageds 1 --programs {programs}");
        let cluster = DevCluster::start(&options);
        Workload::start(&cluster, "data").finish();
        wait_for_associations(&cluster, [0, 0, 1]);
        for (daemon, year) in [("storaged1", server_year), ("clientd", host_year)] {
            let log = cluster.read(&format!("c/{daemon}.log"));
            assert!(log.contains(&format!("{year}-01-0")), "{log}");
        }
    }
}
