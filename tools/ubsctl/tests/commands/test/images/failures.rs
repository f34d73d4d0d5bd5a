//! Tests how `volume import` and `export` fail and clean up: after signals, with concurrent runs, with full stores and
//! with offline servers.

use super::cluster::{Cluster, MIB, expect, pattern};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Output, Stdio};
use testcluster::until;

/// Starts an import of 16 MiB and feeds it half. That exceeds all buffers, so it has begun to write.
fn stalled_import(cluster: &Cluster, name: &str) -> Child {
    let mut child = cluster.spawn(&format!("volume import {name} --from - --size 16MiB"));
    child
        .stdin
        .as_mut()
        .unwrap()
        .write_all(&pattern(1, 8 * MIB))
        .unwrap();
    child
}

/// Feeds the second half to a [`stalled_import`].
fn finish_import(mut child: Child) -> Output {
    child
        .stdin
        .take()
        .unwrap()
        .write_all(&pattern(2, 8 * MIB))
        .unwrap();
    child.wait_with_output().unwrap()
}

/// Starts an export to a pipe and reads only its first byte.
fn stalled_export(cluster: &Cluster, source: &str) -> Child {
    let mut child = cluster.spawn(&format!("volume export {source} --to -"));
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

/// Sends a signal, and waits for the exit while the pipes stay stalled.
fn stop(mut child: Child, signal: Signal) -> Output {
    kill_process(Pid::from_child(&child), signal).unwrap();
    until("ubsctl exits", || child.try_wait().unwrap().is_some());
    child.wait_with_output().unwrap()
}

#[test]
fn sigint_sigterm_and_sighup_leave_nothing_behind() {
    let cluster = Cluster::start();
    cluster.import("v", &pattern(1, 16 * MIB));
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        expect(
            &stop(stalled_import(&cluster, "w"), signal),
            1,
            "interrupted",
        );
        expect(
            &stop(stalled_export(&cluster, "v"), signal),
            1,
            "interrupted",
        );
        cluster.assert_only(&["v"]);
    }
    let mut export = stalled_export(&cluster, "v");
    drop(export.stdout.take());
    expect(&export.wait_with_output().unwrap(), 1, "Broken pipe");
    cluster.assert_only(&["v"]);
}

#[test]
fn the_next_run_cleans_up_after_sigkill() {
    let cluster = Cluster::start();
    let image = pattern(3, 16 * MIB);
    cluster.import("v", &image);
    cluster.ok("snapshot create v@export-monday");
    stop(stalled_import(&cluster, "w"), Signal::KILL);
    stop(stalled_export(&cluster, "v"), Signal::KILL);
    assert_eq!(cluster.names("volume"), ["importing-w", "v"]);
    assert_eq!(cluster.names("snapshot").len(), 2);
    until("metad notices the closed connections", || {
        !cluster.ok("host ls").contains("online")
    });

    let mut second = pattern(4, 16 * MIB);
    second[..8 * MIB].fill(0);
    cluster.import("w", &second);
    assert!(cluster.content("w") == second);
    assert!(cluster.content("v") == image);
    cluster.ok("snapshot rm v@export-monday");
    cluster.assert_only(&["v", "w"]);
}

#[test]
fn a_second_run_does_not_disturb_a_running_one() {
    let cluster = Cluster::start();
    let import = stalled_import(&cluster, "v");
    std::fs::write(cluster.path("in.raw"), "other").unwrap();
    cluster.fails("volume import v --from in.raw", 3, "another import");
    expect(&finish_import(import), 0, "");
    let image = [pattern(1, 8 * MIB), pattern(2, 8 * MIB)].concat();

    let export = stalled_export(&cluster, "v");
    assert!(cluster.content("v") == image);
    let output = export.wait_with_output().unwrap();
    expect(&output, 0, "");
    assert!(output.stdout == image[1..]);
    cluster.assert_only(&["v"]);
}

#[test]
fn the_copy_is_kept_if_its_name_is_taken_during_the_import() {
    let cluster = Cluster::start();
    let import = stalled_import(&cluster, "v");
    cluster.ok("volume create v --size 4MiB");
    expect(
        &finish_import(import),
        3,
        "ubsctl volume rename importing-v",
    );
    assert!(
        cluster
            .content("importing-v")
            .ends_with(&pattern(2, 8 * MIB))
    );
    cluster.assert_only(&["importing-v", "v"]);
}

#[test]
fn an_export_fails_if_its_snapshot_is_deleted() {
    let cluster = Cluster::start();
    cluster.import("v", &pattern(1, 16 * MIB));
    cluster.ok("snapshot create v@s");
    let export = stalled_export(&cluster, "v@s");
    cluster.ok("snapshot rm v@s");
    expect(&export.wait_with_output().unwrap(), 1, "");
}

/// The snapshot is larger than a pipe's buffer, but so small that the export has read all of it when it stalls.
#[test]
fn a_stream_is_incomplete_if_its_snapshot_is_deleted() {
    let cluster = Cluster::start();
    let mut image = pattern(1, MIB / 8);
    image.resize(4 * MIB, 0);
    cluster.import("v", &image);
    cluster.ok("snapshot create v@s");
    let mut export = cluster.spawn("snapshot export v@s");
    let mut stream = vec![0];
    let stdout = export.stdout.as_mut().unwrap();
    stdout.read_exact(&mut stream).unwrap();
    cluster.ok("snapshot rm v@s");
    let output = export.wait_with_output().unwrap();
    expect(&output, 1, "v@s was deleted during the export");
    stream.extend(output.stdout);
    let import = cluster.run_with_input("snapshot import --to out.raw", &stream);
    assert!(!import.status.success(), "{import:?}");
}

#[test]
fn full_stores_fail_the_import_and_get_their_space_back() {
    let cluster = Cluster::start_with("--storageds 1 --store-bytes 128MiB --no-clientd");
    let line = "volume import v --from - --size 160MiB --replicas 1";
    expect(
        &cluster.run_with_input(line, &pattern(1, 160 * MIB)),
        1,
        "the store of a replica is full",
    );
    cluster.assert_only(&[]);
    std::fs::write(cluster.path("in.raw"), pattern(2, 8 * MIB)).unwrap();
    until("the store accepts a new volume", || {
        cluster
            .run("volume import v --from in.raw --replicas 1")
            .status
            .success()
    });
}

#[test]
fn an_import_survives_one_server_and_an_export_without_servers_leaves_no_file() {
    let cluster = Cluster::start();
    let import = stalled_import(&cluster, "v");
    cluster.ok("dev kill --dir c storaged1");
    expect(&finish_import(import), 0, "degraded");
    assert!(cluster.content("v") == [pattern(1, 8 * MIB), pattern(2, 8 * MIB)].concat());

    cluster.ok("snapshot create v@s");
    cluster.ok("dev kill --dir c storaged2");
    cluster.ok("dev kill --dir c storaged3");
    cluster.fails("volume export v@s --to out --timeout 3", 1, "");
    assert!(!cluster.path("out").exists());
    assert!(!cluster.path("out.ubsctl-partial").exists());
}

#[test]
fn an_import_under_nohup_survives_sighup() {
    let cluster = Cluster::start();
    let ubsctl = cluster.command("volume import v --from - --size 16MiB");
    let mut import = Command::new("nohup")
        .arg(ubsctl.get_program())
        .args(ubsctl.get_args())
        .envs(
            ubsctl
                .get_envs()
                .filter_map(|(key, value)| Some((key, value?))),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    import
        .stdin
        .as_mut()
        .unwrap()
        .write_all(&pattern(1, 8 * MIB))
        .unwrap();
    kill_process(Pid::from_child(&import), Signal::HUP).unwrap();
    expect(&finish_import(import), 0, "");
    cluster.assert_only(&["v"]);
}

#[test]
fn a_detached_volume_with_an_offline_server_is_exported_if_it_keeps_its_minimum() {
    let cluster = Cluster::start_with("--storageds 3 --store-bytes 256MiB");
    let image = pattern(1, 4 * MIB);
    cluster.import("v", &image);
    cluster.ok("volume set v --min-in-sync 3");
    cluster.ok("dev kill --dir c storaged3");
    // The second export finds the pending snapshot of the first.
    for _ in 0..2 {
        let output = cluster.run("volume export v --to out --timeout 3");
        expect(&output, 1, "needs 3 in-sync replicas online");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(stderr.matches("timed out").count(), 1, "{stderr}");
    }
    cluster.ok("volume set v --min-in-sync 2");
    assert!(cluster.content("v") == image);
    assert_eq!(cluster.names("snapshot"), [""; 0]);
}
