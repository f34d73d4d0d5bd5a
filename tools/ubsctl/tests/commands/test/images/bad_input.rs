//! Tests that `volume import` and `export` refuse invalid images, options and destinations, without changing the
//! cluster or any file.

use super::cluster::{Cluster, MIB, expect, pattern};
use std::fs::File;

#[test]
fn bad_images_and_options_create_no_volume() {
    let cluster = Cluster::start();
    let write = |name, bytes: &[u8]| std::fs::write(cluster.path(name), bytes).unwrap();
    write("in.raw", &pattern(1, 5 * MIB));
    write("empty", b"");
    write("a.qcow2", b"QFI\xfb\0\0\0\x03");
    write("a.vmdk", b"KDMV\x01\0\0\0");
    write("a.gz", b"\x1f\x8b\x08\0");
    write("a.ova", &[&[b'a'; 257][..], b"ustar\0"].concat());
    write("a.zip", b"PK\x03\x04");
    write("a.qed", b"QED\0");
    write("a.hds", b"WithouFreSpacExt");
    for (options, code, message) in [
        ("v --from a.ova", 2, "tar -xf a.ova"),
        ("v --from a.zip", 2, "unzip a.zip"),
        ("v --from a.qed", 2, "-f qed"),
        ("v --from a.hds", 2, "-f parallels"),
        ("v --from missing", 1, "cannot open missing"),
        ("v --from .", 2, "is a directory"),
        ("v --from empty", 2, "is empty"),
        ("v --from -", 2, "--size"),
        ("v --from - --size 4MiB --allow-short-input", 2, "is empty"),
        ("v --from in.raw --size 4MiB", 2, "more than --size"),
        ("v --from in.raw --size 1TiB", 1, "volume v:"),
        ("v --from in.raw --replicas 4", 1, "volume v:"),
        ("v --from in.raw --open-access", 2, "open-access"),
        ("v --from in.raw --label a/b=c", 2, "label"),
        ("v/w --from in.raw", 2, "name of a volume"),
        (
            "v --from a.qcow2",
            2,
            "-f qcow2 -O raw a.qcow2 'nbd+unix:///v?socket=",
        ),
        ("v --from a.vmdk", 2, "volume attach v --on HOST --via nbd"),
        ("v --from a.gz", 2, "gzip -dc a.gz | ubsctl volume import v"),
    ] {
        cluster.fails(&format!("volume import {options}"), code, message);
    }
    let plan = cluster.json("volume import v --from in.raw --dry-run");
    assert_eq!(plan["kind"], "VolumePlan");
    cluster.assert_only(&[]);
    cluster.ok("volume import v --from a.qcow2 --raw");
    assert!(cluster.content("v").starts_with(b"QFI\xfb"));
}

#[test]
fn a_truncated_file_system_needs_raw() {
    let cluster = Cluster::start();
    let mut mke2fs = std::process::Command::new("/sbin/mke2fs");
    mke2fs
        .args(["-q", "-t", "ext4"])
        .arg(cluster.path("whole"))
        .arg("5M");
    expect(&mke2fs.output().unwrap(), 0, "");
    let cut = &std::fs::read(cluster.path("whole")).unwrap()[..4 * MIB];
    std::fs::write(cluster.path("cut"), cut).unwrap();
    let cause = "truncated: its ext file system needs 5242880 bytes";
    cluster.fails("volume import v --from cut", 2, cause);
    cluster.fails("volume import v --from cut --size 8MiB", 2, "add --raw");
    for (options, input) in [("4MiB", &cut[..4096]), ("8MiB --allow-short-input", cut)] {
        let line = format!("volume import v --from - --size {options}");
        expect(&cluster.run_with_input(&line, input), 2, cause);
    }
    cluster.assert_only(&[]);
    cluster.ok("volume import whole --from whole");
    expect(
        &cluster.run("volume import v --from cut --raw"),
        0,
        "holds a truncated image",
    );
    assert!(cluster.content("v") == cut);
}

#[test]
fn a_snapshot_stream_is_refused_with_commands_that_work() {
    let cluster = Cluster::start();
    let image = pattern(1, 4 * MIB);
    cluster.import("old", &image);
    cluster.ok("snapshot create old@s");
    cluster.ok("snapshot export old@s --to stream");
    let refusal = cluster.run("volume import v --from stream");
    expect(&refusal, 2, "not a raw image");
    let advice = String::from_utf8(refusal.stderr).unwrap();
    for command in advice
        .lines()
        .filter_map(|line| line.strip_prefix("  ubsctl "))
    {
        cluster.ok(command);
    }
    assert!(cluster.content("v") == image);
}

#[test]
fn a_pipe_of_the_wrong_length_is_an_error_and_bypasses_the_trash() {
    let cluster = Cluster::start();
    cluster.ok("cluster limits --keep-deleted 7d");
    for (length, message) in [
        (4 * MIB - 1, "ended after 4194303 of 4194304 bytes"),
        (MIB, "may be truncated"),
        (4 * MIB + 1, "longer than --size"),
    ] {
        let output =
            cluster.run_with_input("volume import v --from - --size 4MiB", &pattern(1, length));
        expect(&output, 1, message);
        cluster.assert_only(&[]);
    }
    assert_eq!(cluster.ok("volume ls --deleted -o name"), "");
}

#[test]
fn existing_volumes_are_never_replaced() {
    let cluster = Cluster::start();
    let (first, second) = (pattern(1, 4 * MIB), pattern(2, 4 * MIB));
    cluster.import("importing-v", &first);
    std::fs::write(cluster.path("in.raw"), &second).unwrap();
    cluster.fails(
        "volume import importing-v --from in.raw",
        3,
        "already exists",
    );
    cluster.fails(
        "volume import v --from in.raw",
        3,
        "not an unfinished import",
    );
    let kept = cluster.json("volume import importing-v --from in.raw --if-not-exists");
    assert_eq!(kept["imported"], false);
    assert_eq!(kept["changed"], false);
    cluster.fails(
        "volume import importing-v --from in.raw --if-not-exists --sector-size 512",
        1,
        "4096-byte sectors, not 512",
    );
    assert!(cluster.content("importing-v") == first);

    // Volumes in the trash neither block an import nor are removed by it.
    cluster.ok("volume delete importing-v --yes --keep-for 1h");
    cluster.import("v", &first);
    cluster.ok("volume delete v --yes --keep-for 1h");
    cluster.import("v", &second);
    assert!(cluster.content("v") == second);
    cluster.ok("volume restore importing-v");
    assert!(cluster.content("importing-v") == first);
}

#[test]
fn bad_exports_change_no_file() {
    let cluster = Cluster::start();
    cluster.import("v", &pattern(1, 4 * MIB));
    std::fs::write(cluster.path("precious"), "x").unwrap();
    for (options, code, message) in [
        ("v --to precious", 3, "not empty"),
        ("v --to precious --yes", 3, "not empty"),
        ("v --to .", 2, "is a directory"),
        ("v --to missing/out", 1, "cannot create"),
        ("v --to /dev/full", 1, "No space left"),
        ("w --to out", 5, "no volume w"),
        ("v@monday --to out", 5, "no snapshot v@monday"),
        ("v@ --to out", 2, "VOLUME@SNAPSHOT"),
    ] {
        cluster.fails(&format!("volume export {options}"), code, message);
    }
    let terminal = || {
        File::options()
            .read(true)
            .write(true)
            .open("/dev/ptmx")
            .unwrap()
    };
    let export = cluster
        .command("volume export v --to -")
        .stdout(terminal())
        .output();
    expect(&export.unwrap(), 2, "is a terminal");
    let import = cluster
        .command("volume import w --from - --size 4MiB")
        .stdin(terminal())
        .output();
    expect(&import.unwrap(), 2, "is a terminal");
    assert_eq!(std::fs::read(cluster.path("precious")).unwrap(), b"x");
    assert!(!cluster.path("out").exists());
    cluster.assert_only(&["v"]);
}
