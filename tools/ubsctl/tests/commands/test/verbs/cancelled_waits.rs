//! Tests that a command with `--wait` exits with code 1 if another command cancels or supersedes its request, and with
//! code 5 if its volume is deleted.

use super::lab::Lab;
use control_api::Filter;
use shardmap::units::ServerId;
use std::process::{Child, Stdio};

fn ok(lab: &Lab, line: &str) -> String {
    lab.ok(&line.split(' ').collect::<Vec<_>>())
}

/// Starts a command, and returns when the output of `probe` shows that metad has accepted its request.
fn start(lab: &Lab, line: &str, (probe, expected): (&str, &str)) -> Child {
    let mut command = lab.command(&line.split(' ').collect::<Vec<_>>());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    lab.until(|| ok(lab, probe).contains(expected));
    child
}

fn assert_fails(child: Child, expected: &str) {
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    let code = if expected.contains("was deleted") {
        5
    } else {
        1
    };
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(expected), "{stderr}");
}

/// Creates the volume `v` on `s1`. The mock daemons copy nothing, so its moves never complete.
fn lab_with_volume() -> Lab {
    let lab = Lab::start();
    ok(&lab, "server cordon s2 s3");
    ok(
        &lab,
        "volume create v --size 1GiB --replicas 1 --stride 1 --wait",
    );
    ok(&lab, "server uncordon s2 s3");
    lab
}

#[test]
fn a_drain_is_cancelled_by_uncordon() {
    for (drain, uncordon) in [
        ("server drain s1 --wait", "server uncordon s1"),
        ("store evacuate store-1 --wait", "store uncordon store-1"),
    ] {
        let lab = lab_with_volume();
        let child = start(&lab, drain, ("moves", "store-1"));
        ok(&lab, uncordon);
        assert_fails(child, "store-1 on s1 still holds replicas of v");
    }
}

#[test]
fn a_drain_does_not_wait_for_a_volume_that_is_being_deleted() {
    let lab = lab_with_volume_on_hung_server();
    ok(&lab, "volume delete v --yes");
    assert!(ok(&lab, "server drain s4 --wait").ends_with("server s4 is empty\n"));
}

#[test]
fn a_change_of_replicas_is_superseded_by_another_or_by_a_deletion() {
    for (other, expected) in [
        ("volume set v --replicas 1", "is now set to --replicas 1"),
        ("volume delete v --yes", "volume v was deleted"),
    ] {
        let lab = lab_with_volume();
        let child = start(
            &lab,
            "volume set v --replicas 2 --wait",
            ("moves -o name", "v"),
        );
        ok(&lab, other);
        assert_fails(child, expected);
    }
}

#[test]
fn a_rebalance_succeeds_unless_it_is_stopped() {
    assert!(!ok(&Lab::start(), "rebalance --wait").is_empty());
    let lab = lab_with_volume();
    // A rebalance does not end while any move is running.
    ok(&lab, "server drain s1");
    let child = start(
        &lab,
        "rebalance --wait",
        ("events", "rebalancing is enabled"),
    );
    ok(&lab, "rebalance --stop");
    assert_fails(child, "the rebalance was stopped");
}

#[test]
fn an_attach_is_cancelled_by_a_detach() {
    let lab = lab_with_volume();
    let child = start(
        &lab,
        "volume attach v --on absent --wait",
        ("volume show v", "absent"),
    );
    ok(&lab, "volume detach v");
    assert_fails(child, "on absent was cancelled");
}

#[test]
fn a_detach_is_cancelled_by_an_attach() {
    let lab = lab_with_volume();
    ok(&lab, "volume attach v --on absent");
    lab.run(async |client| {
        let hosts = client.hosts(Filter::default()).await.unwrap().list;
        let host = hosts.iter().find(|h| h.name == "absent").unwrap().id;
        let volume = client.volumes(Filter::default()).await.unwrap().list[0].id;
        client.attach(volume, host).await.unwrap();
    });
    let child = start(
        &lab,
        "volume detach v --wait",
        ("volume show v -o json", r#""desiredOn": """#),
    );
    ok(&lab, "volume attach v --on absent");
    assert_fails(child, "the detach of volume v was cancelled");
}

const CREATE: &str = "volume create v --size 1GiB --replicas 1 --stride 1";

fn lab_with_only_hung_server() -> Lab {
    let lab = Lab::start_with_hung_server();
    ok(&lab, "server cordon s1 s2 s3");
    lab
}

fn lab_with_volume_on_hung_server() -> Lab {
    let lab = lab_with_only_hung_server();
    ok(&lab, CREATE);
    lab.run(async |client| {
        for s in client.watch_slices(ServerId(4), 0).await.unwrap().slices {
            let confirmed = client.confirm_slice(s.store, s.nsid, s.size_blocks);
            confirmed.await.unwrap();
        }
    });
    lab
}

#[test]
fn a_creation_is_cancelled_by_a_deletion() {
    let lab = lab_with_only_hung_server();
    let child = start(
        &lab,
        &format!("{CREATE} --wait"),
        ("volume ls -o name", "v"),
    );
    ok(&lab, "volume delete v --yes");
    assert_fails(child, "volume v was deleted");
}

#[test]
fn a_growth_and_a_snapshot_are_cancelled_by_a_deletion() {
    let lab = lab_with_volume_on_hung_server();
    let snapshot = start(&lab, "snapshot create v@s", ("snapshot ls", "pending"));
    let grow = start(
        &lab,
        "volume grow v --size 2GiB --wait",
        ("volume explain v", "it grows"),
    );
    ok(&lab, "volume delete v --yes --with-snapshots");
    assert_fails(snapshot, "was deleted while this command waited");
    assert_fails(grow, "volume v was deleted");
}

#[test]
fn the_addition_of_a_member_is_cancelled_by_its_removal() {
    let lab = Lab::start();
    let add = format!("meta add 2 {} --wait", testcluster::free_address());
    let child = start(&lab, &add, ("meta members", "waiting"));
    ok(&lab, "meta rm 2");
    assert_fails(child, "member 2");
}

#[test]
fn a_creation_on_one_server_is_superseded_by_its_drain() {
    let lab = Lab::start_with_hung_server();
    let create = format!("{CREATE} --server s4 --wait");
    let child = start(&lab, &create, ("volume ls -o name", "v"));
    ok(&lab, "server drain s4");
    assert_fails(child, "instead of s4");
}
