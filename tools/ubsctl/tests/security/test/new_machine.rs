//! Tests how `ubsctl join` sets up a new storage server.

use super::cluster::{Cluster, wait_until};
use std::fs::{File, create_dir, write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const SMALL: &str = "--secure --metads 1 --storageds 1 --no-clientd";
/// The options that keep the new machine's files in the test's directory.
const MACHINE: &str = "--config etc/ubsctl.toml --data-dir state --name node4";
const CONFIG: &str = "etc/storaged.toml";
const EXAMPLE: &str = include_str!("../../../../../deploy/etc/storaged.toml");

struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn start_storaged(cluster: &Cluster) -> Daemon {
    let mut command =
        Command::new(Path::new(env!("CARGO_BIN_EXE_ubsctl")).with_file_name("storaged"));
    command
        .arg("--config")
        .arg(cluster.path(CONFIG))
        .stdin(Stdio::null());
    command.stderr(File::create(cluster.path("node4.log")).unwrap());
    // The test must also run where io_uring is forbidden.
    Daemon(command.env("UBS_STORAGED__IO", "poll").spawn().unwrap())
}

fn create_disk(cluster: &Cluster, name: &str) -> File {
    let file = File::create(cluster.path(name)).unwrap();
    file.set_len(64 << 20).unwrap();
    file
}

#[test]
fn one_command_sets_up_a_server_and_can_be_repeated_after_a_failure() {
    let cluster = Cluster::start(SMALL);
    create_disk(&cluster, "a.img");
    create_disk(&cluster, "b.img");
    cluster.ok("store prepare b.img --cluster 09090909-0909-0909-0909-090909090909");
    create_dir(cluster.path("etc")).unwrap();
    write(cluster.path(CONFIG), EXAMPLE).unwrap();
    let token = cluster.ok("token storage --for node4");
    let join = format!("join {token} {MACHINE} --listen 127.0.0.1:0 --store a.img --store b.img");

    cluster.fails(&join, 3, "--wipe");
    assert_eq!(cluster.read(CONFIG), EXAMPLE);
    let kept = || {
        (
            cluster.read("state/identity.pem"),
            cluster.ok("store show ./a.img -o name"),
        )
    };
    let before = kept();
    let joined = cluster.json(&format!("{join} --wipe"));
    assert_eq!(kept(), before);
    assert_eq!(joined["stores"][0]["prepared"], false);
    assert_eq!(joined["stores"][1]["prepared"], true);
    assert_eq!(joined["started"], false);
    cluster.fails(&join, 3, "identity.pem already exists");

    let _storaged = start_storaged(&cluster);
    wait_until("both stores are online", || {
        let stores = cluster.ok("store ls");
        let is_online = |line: &&str| line.contains("node4") && line.contains("online");
        stores.lines().filter(is_online).count() == 2
    });
}

#[test]
fn wrong_options_are_refused_before_the_machine_joins() {
    let cluster = Cluster::start(SMALL);
    create_disk(&cluster, "empty.img");
    let ext4_magic = [0x53, 0xef];
    create_disk(&cluster, "ext4.img")
        .write_all_at(&ext4_magic, 1080)
        .unwrap();
    let [storage, client, both] =
        ["storage", "client", "storage,client"].map(|roles| cluster.ok(&format!("token {roles}")));
    let fails = |token: &str, options: &str, code, message| {
        cluster.fails(&format!("join {token} {MACHINE} {options}"), code, message);
    };
    fails(&storage, "--store absent.img", 5, "does not exist");
    fails(&storage, "--store ext4.img", 3, "--wipe");
    fails(
        &storage,
        "--store empty.img --store ./empty.img",
        2,
        "twice",
    );
    fails(
        &storage,
        "--store empty.img --listen 0.0.0.0:4420",
        2,
        "ip:port",
    );
    fails(
        &storage,
        "--store empty.img --listen 192.0.2.9:4420",
        2,
        "an address of this machine",
    );
    fails(&client, "--store empty.img", 2, "role client");
    fails(&both, "--store empty.img", 2, "share --data-dir");
    fails(&format!("{client},{client}"), "", 2, "can be combined");
    cluster.fails(
        &format!("join {storage} --config etc/ubsctl.toml"),
        2,
        "add --store",
    );
    cluster.fails("token storage,admin", 2, "can be combined");

    let edited = EXAMPLE.replace("node1", "node4");
    create_dir(cluster.path("etc")).unwrap();
    write(cluster.path(CONFIG), &edited).unwrap();
    fails(&storage, "--store empty.img", 2, "does not list");
    assert_eq!(cluster.read(CONFIG), edited);
    assert!(!cluster.path("state").exists());
    assert!(!cluster.identities("valid").contains(&"node4".to_owned()));
}

#[test]
fn a_join_deletes_old_drafts_and_keeps_the_configured_name() {
    let cluster = Cluster::start(SMALL);
    create_dir(cluster.path("etc")).unwrap();
    create_dir(cluster.path("state")).unwrap();
    let config = "name = \"node4\"\ndata_dir = \"state\"\n";
    write(cluster.path("etc/clientd.toml"), config).unwrap();
    let id = "0123456789abcdef0123456789abcdef";
    let files = [id.to_owned(), format!("pending.{id}"), "saved".to_owned()]
        .map(|middle| cluster.path(&format!("state/identity.pem.{middle}.new")));
    for file in &files {
        write(file, "").unwrap();
    }
    let join = format!(
        "join {} --config etc/ubsctl.toml",
        cluster.ok("token client")
    );
    cluster.ok(&join);
    assert_eq!(files.map(|file| file.exists()), [false, false, true]);

    let identity = cluster.read("state/identity.pem");
    cluster.fails(
        &format!("{join} --again --name other"),
        2,
        "named node4, not other",
    );
    assert_eq!(cluster.read("state/identity.pem"), identity);
}

#[test]
fn a_disk_moves_to_a_new_server_only_with_permission() {
    let cluster = Cluster::start(SMALL);
    let store = cluster.ok("store ls -o name");
    let path = || cluster.json(&format!("store show {store}"))["path"].clone();
    wait_until("the server has reported the path", || path().is_string());
    let disk = path();
    cluster.ok("dev stop --dir c storaged1");
    let token = cluster.ok("token storage");
    let options = format!(
        "--listen 127.0.0.1:0 --wipe --store {}",
        disk.as_str().unwrap()
    );
    assert!(
        cluster
            .ok(&format!("join {token} {MACHINE} {options}"))
            .contains("kept")
    );

    let _storaged = start_storaged(&cluster);
    wait_until("the server is refused", || {
        cluster.read("node4.log").contains("security allow-move")
    });
    assert!(cluster.ok("store ls").contains("storaged1"));
    wait_until("the doctor names the remedy", || {
        String::from_utf8_lossy(&cluster.run("doctor").stdout).contains("security allow-move")
    });
    cluster.fails(
        &format!("security allow-move {store} --to absent"),
        5,
        "absent",
    );
    cluster.ok(&format!("security allow-move {store} --to node4"));
    wait_until("the store has moved", || {
        cluster.ok("store ls").contains("node4")
    });
}
