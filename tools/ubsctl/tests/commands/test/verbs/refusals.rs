//! Tests that a refused command changes nothing, even if it consists of several requests to metad.

use super::lab::Lab;
use shardmap::level::Level;

fn ok(lab: &Lab, line: &str) -> String {
    lab.ok(&line.split(' ').collect::<Vec<_>>())
}

fn refused_without_change(lab: &Lab, line: &str, text: &str) {
    let state = || (lab.state(), lab.json(&["volume", "ls", "--deleted"]));
    let before = state();
    let (_, reason) = lab.fails(&line.split(' ').collect::<Vec<_>>());
    assert!(reason.contains(text), "{line}: {reason}");
    assert_eq!(state(), before, "{line}");
}

#[test]
fn a_refusal_for_the_last_object_leaves_the_first_unchanged() {
    let lab = Lab::start();
    for name in ["a", "b", "old", "v"] {
        ok(&lab, &format!("volume create {name} --size 1GiB --wait"));
    }
    ok(
        &lab,
        "volume create two --size 1GiB --replicas 2 --stride 2 --wait",
    );
    // With a retention of an hour or more, the leader would change the stores' provisioned bytes during the test.
    ok(&lab, "volume delete old b --yes --keep-for 30m");
    ok(&lab, "volume create b --size 1GiB --wait");
    ok(&lab, "volume attach v --on h1 --wait");
    ok(&lab, "snapshot create v mon");
    ok(&lab, "snapshot create v tue");
    ok(&lab, "volume set b --min-in-sync 2");
    ok(&lab, "snapshot view v@tue view");
    for (line, text) in [
        (
            "volume create new --size 1GiB --label app=a/b",
            "label value",
        ),
        ("volume delete a v --yes --with-snapshots", "is attached"),
        ("volume delete a v --yes --keep-for 1d", "is attached"),
        ("volume restore old b", "volume b already"),
        ("volume attach a v --on absent", "h1"),
        ("volume set two --replicas 3 --min-in-sync 3", "--wait"),
        (
            "volume set two --replicas 3 --min-in-sync 4 --wait",
            "--min-in-sync 3 or less",
        ),
        ("snapshot rm v@mon v@tue", "view shows"),
        ("snapshot rm v@mon v@wed", "no snapshot"),
        ("host rm absent h1", "clientd runs"),
        ("server maintenance s1 s2 --for 1h", "replicas"),
    ] {
        refused_without_change(&lab, line, text);
    }
}

#[test]
fn below_level_12_labels_are_refused_before_the_volume_is_created() {
    let lab = Lab::start_at(Level::FIRST);
    refused_without_change(
        &lab,
        "volume create v --size 1GiB --label app=web",
        "upgrade",
    );
}

#[test]
fn a_volume_and_its_clone_are_deleted_restored_and_expired_together() {
    let lab = Lab::start();
    ok(&lab, "volume create v --size 1GiB --wait");
    ok(&lab, "snapshot create v mon");
    ok(&lab, "snapshot clone v@mon copy --wait");
    ok(
        &lab,
        "volume delete v copy --with-snapshots --yes --keep-for 7d",
    );
    assert_eq!(ok(&lab, "volume ls --deleted -o name"), "copy\nv\n");
    let (_, reason) = lab.fails(&["volume", "restore", "copy"]);
    assert!(
        reason.contains("`ubsctl volume restore v copy`"),
        "{reason}"
    );
    ok(&lab, "volume restore copy v");
    assert_eq!(ok(&lab, "volume ls -o name"), "copy\nv\n");
    ok(
        &lab,
        "volume delete v copy --with-snapshots --yes --keep-for 1s",
    );
    let is_empty = || ok(&lab, "volume ls --deleted -o name").is_empty();
    lab.until(is_empty);
}

#[test]
fn an_import_does_not_create_a_file_with_the_name_of_a_volume() {
    let lab = Lab::start();
    ok(&lab, "volume create db.main --size 1GiB --wait");
    let import = |to: &str| {
        let mut command = lab.command(&["snapshot", "import", "--from", "absent.ubs", "--to", to]);
        let output = command.current_dir(lab.dir.path()).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(import("db.main").contains("is the name of a volume"));
    for file in ["./db.main", "image"] {
        assert!(import(file).contains("cannot open absent.ubs"), "{file}");
    }
}
