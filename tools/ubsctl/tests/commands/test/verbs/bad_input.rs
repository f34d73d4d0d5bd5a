//! Tests that bad input, as a user might type it, gives an error message and an exit code, and changes nothing.

use super::lab::Lab;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::process::Command;

/// A command line, its exit code, a part of the message that names the problem, and a part that gives the remedy.
pub(super) type Case<'a> = (&'a str, i32, &'a str, &'a str);

pub(super) fn refuse_all(lab: &Lab, cases: &[Case<'_>]) {
    let before = lab.state();
    for (line, code, thing, remedy) in cases {
        let args: Vec<&str> = line.split(' ').collect();
        let (found, message) = lab.fails(&args);
        assert_eq!(found, *code, "{line}: {message}");
        assert!(message.contains(thing), "{line}: {message} lacks {thing:?}");
        assert!(
            message.contains(remedy),
            "{line}: {message} lacks {remedy:?}"
        );
        assert_eq!(lab.state(), before, "{line} changed something");
    }
    lab.ok(&["meta", "fsck"]);
}

/// Options of `volume create w`.
#[rustfmt::skip]
const VOLUMES: [Case<'_>; 14] = [
    ("--size 1,5G", 2, "\"1,5G\"", "use a number and a unit"),
    ("--size 1X", 2, "\"1X\"", "use bytes, or K M G T"),
    ("--size 1.5", 2, "\"1.5\"", "use a unit, such as 1.5GiB"),
    ("--size -5", 2, "\"-5\"", "use a number and a unit"),
    ("--size 99999999P", 2, "\"99999999P\"", "too large"),
    ("--size 4096", 2, "4.0 KiB", "use 4.0 MiB to"),
    ("--size 1G --replicas 0", 2, "0 replicas", "use 1 to 5"),
    ("--size 1G --replicas 4", 1, "4 distinct", "add servers"),
    ("--size 1G --domain rack", 1, "the label `rack`", "`labels.rack`"),
    ("--size 1G --min-in-sync 4", 2, "4 in-sync", "use 1 to 3"),
    ("--size 1G --shard 5M", 2, "5242880 bytes", "a power of two"),
    ("--size 1G --stride 99", 2, "stride of 99", "use a stride from"),
    ("--size 1000T", 1, "volume w", "make the volume smaller"),
    ("--size 1G --open-access", 2, "with 3 replicas", "--replicas 1 --stride 1"),
];

#[test]
fn invalid_volume_options_are_refused() {
    let lab = Lab::start();
    let lines = VOLUMES.map(|(options, ..)| format!("volume create w {options}"));
    let cases = lines.iter().zip(VOLUMES);
    let cases: Vec<Case<'_>> = cases
        .map(|(line, (_, code, thing, remedy))| (line.as_str(), code, thing, remedy))
        .collect();
    refuse_all(&lab, &cases);
}

#[rustfmt::skip]
const NAMES: [Case<'_>; 21] = [
    ("volume create a/b --size 1G", 2, "\"a/b\"", "letters, digits"),
    ("volume create v --size 1G", 1, "a volume v already", "another name"),
    ("volume attach v --on missing", 5, "no host missing", "ubsctl host ls"),
    ("volume attach x --on h1", 5, "no volume x", "ubsctl volume ls"),
    ("volume set v --stride 0", 2, "'0'", "a number of stores"),
    ("server show s9", 5, "no server s9", "ubsctl server ls"),
    ("store show store-9", 5, "no store store-9", "ubsctl store ls"),
    ("--metad here volume ls", 2, "\"here\"", "host:port"),
    ("volum ls", 2, "'volum'", "'volume'"),
    ("volume lss", 2, "'lss'", "'ls'"),
    ("snapshot create v a/b", 2, "\"a/b\"", "letters, digits"),
    ("snapshot create v,v a", 2, "named twice", "name it once"),
    ("snapshot create v,x a", 5, "no volume x", "ubsctl volume ls"),
    ("snapshot create v@a v@a", 2, "named twice", "name it once"),
    ("snapshot create v@a x@b", 2, "a and b differ", "one name"),
    ("snapshot create v@a x b", 2, "\"x\"", "VOLUME@NAME"),
    ("snapshot ls x", 5, "no volume x", "ubsctl volume ls"),
    ("snapshot show v", 2, "\"v\"", "VOLUME@NAME"),
    ("snapshot show v@a", 5, "no snapshot v@a", "ubsctl snapshot ls"),
    ("snapshot rm x@a", 5, "no snapshot x@a", "ubsctl snapshot ls"),
    ("volume ls -o xml", 2, "'xml'", "table, json, name"),
];

#[test]
fn taken_unknown_and_mistyped_names_are_refused() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    refuse_all(&lab, &NAMES);
}

#[test]
fn a_second_attach_is_refused_and_the_first_is_unaffected() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    lab.ok(&["volume", "attach", "v", "--on", "h1", "--wait"]);
    refuse_all(
        &lab,
        &[
            (
                "volume attach v --on absent",
                3,
                "attached on h1",
                "ubsctl volume detach v",
            ),
            (
                "volume delete v --yes",
                3,
                "attached on h1",
                "ubsctl volume detach v",
            ),
            ("host rm h1", 3, "clientd runs on h1", "stop it first"),
        ],
    );
    // Repeating the attach for the same host succeeds.
    lab.ok(&["volume", "attach", "v", "--on", "h1", "--wait"]);
}

#[test]
fn an_unknown_key_of_the_configuration_is_named_with_its_line() {
    let lab = Lab::start();
    let path = lab.dir.path().join("ubsctl.toml");
    std::fs::write(&path, "metad = []\nmetadd = [\"h:1\"]\n").unwrap();
    let output = Command::new(testcluster::program("ubsctl"))
        .env_remove("UBS_METAD")
        .args(["--config", path.to_str().unwrap(), "status"])
        .output()
        .unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{message}");
    for part in ["ubsctl.toml", "line 2", "metadd", "expected `metad`"] {
        assert!(message.contains(part), "{message} lacks {part}");
    }
}

fn image(lab: &Lab, name: &str, mark: Option<(u64, &[u8])>) -> PathBuf {
    let path = lab.dir.path().join(name);
    let file = File::create(&path).unwrap();
    file.set_len(64 << 20).unwrap();
    if let Some((at, bytes)) = mark {
        file.write_all_at(bytes, at).unwrap();
    }
    path
}

#[test]
fn a_device_that_contains_data_is_not_overwritten() {
    let lab = Lab::start();
    let held: [(&str, u64, &[u8], &str); 4] = [
        ("ext4", 0x438, &[0x53, 0xef], "an ext2/3/4 file system"),
        ("xfs", 0, b"XFSB", "an xfs file system"),
        ("lvm", 0x218, b"LVM2 001", "an LVM physical volume"),
        ("gpt", 512, b"EFI PART", "a GPT partition table"),
    ];
    for (name, at, bytes, what) in held {
        let path = image(&lab, name, Some((at, bytes)));
        let before = std::fs::read(&path).unwrap();
        let text = path.to_str().unwrap();
        refuse_all(
            &lab,
            &[(&format!("store prepare {text}"), 3, what, "--wipe")],
        );
        assert!(
            std::fs::read(&path).unwrap() == before,
            "{name} was written"
        );
    }
    let small = image(&lab, "small", None);
    File::options()
        .write(true)
        .open(&small)
        .unwrap()
        .set_len(1 << 20)
        .unwrap();
    let small = small.to_str().unwrap();
    let absent = "/nonexistent/disk";
    refuse_all(
        &lab,
        &[
            (
                &format!("store prepare {small}"),
                1,
                "1048576 bytes is too small",
                "33554432",
            ),
            (&format!("store prepare {absent}"), 5, absent, "--size"),
            (
                &format!("store show {absent}"),
                5,
                absent,
                "name a block device",
            ),
            ("store prepare /dev/null", 1, "/dev/null", "name a disk"),
            (
                &format!("store show {small}"),
                1,
                "not a ublkstor store",
                "ubsctl store prepare",
            ),
        ],
    );
}

fn assert_in_use(lab: &Lab, path: &str) {
    let plain = format!("store prepare {path}");
    let wipe = format!("{plain} --wipe");
    refuse_all(
        lab,
        &[
            (&plain, 3, "in use", "release it first"),
            (&wipe, 3, "in use", "release it first"),
        ],
    );
}

#[test]
fn a_file_that_is_in_use_is_refused_even_with_wipe() {
    let lab = Lab::start();
    let path = image(&lab, "disk", None);
    let holder = File::open(&path).unwrap();
    holder.lock().unwrap();
    assert_in_use(&lab, path.to_str().unwrap());
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_device_that_is_in_use_is_refused_even_with_wipe() {
        let lab = Lab::start();
        let device = testcluster::LoopDevice::over(&image(&lab, "disk", None));
        // A mount opens its device like this.
        let exclusive = 0o200;
        let holder = OpenOptions::new()
            .read(true)
            .custom_flags(exclusive)
            .open(&device.0)
            .unwrap();
        assert_in_use(&lab, &device.0);
        drop(holder);
        lab.ok(&["store", "prepare", &device.0]);
    }
}

/// A truncated or malformed message affects only its own connection to metad.
#[test]
fn truncated_and_malformed_messages_do_not_affect_other_clients() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    let before = lab.state();
    let messages: [&[u8]; 5] = [
        // The header announces one segment of two words, but only one and a half words follow.
        &[
            0, 0, 0, 0, 2, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12,
        ],
        // Half a header.
        &[0, 0, 0],
        // More segments than are allowed.
        &[0xff; 64],
        // A segment of many gigabytes.
        &[0, 0, 0, 0, 0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0],
        b"GET / HTTP/1.1\r\nHost: metad\r\n\r\n",
    ];
    for message in messages {
        let mut stream = TcpStream::connect(&lab.address).unwrap();
        stream.write_all(message).unwrap();
        drop(stream);
        assert_eq!(lab.state(), before, "after {message:?}");
    }
    lab.ok(&["meta", "fsck"]);
    lab.ok(&["volume", "attach", "v", "--on", "h1", "--wait"]);
}
