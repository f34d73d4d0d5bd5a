//! Tests how `ubsctl join` sets up a new or reinstalled machine.

use std::fs::{File, create_dir, write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use testcluster::dev::DevCluster;
use testcluster::{Process, program, until};

const SMALL: &str = "--secure --metads 1 --storageds 1 --no-clientd";
/// The options that keep the new machine's files in the test's directory.
const MACHINE: &str = "--config etc/ubsctl.toml --data-dir state --name node4";
const CONFIG: &str = "etc/storaged.toml";
const EXAMPLE: &str = include_str!("../../../../../../deploy/etc/storaged.toml");

fn start_storaged(cluster: &DevCluster) -> Process {
    let mut command = Command::new(program("storaged"));
    command.arg("--config").arg(cluster.path(CONFIG));
    // The test must also run where io_uring is forbidden.
    command.env("UBS_STORAGED__IO", "poll");
    Process::spawn(&mut command, cluster.path("node4.log"))
}

fn create_disk(cluster: &DevCluster, name: &str) -> File {
    let file = File::create(cluster.path(name)).unwrap();
    file.set_len(64 << 20).unwrap();
    file
}

#[test]
fn one_command_sets_up_a_server_and_can_be_repeated_after_a_failure() {
    let cluster = DevCluster::start(SMALL);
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
    until("both stores are online", || {
        let stores = cluster.ok("store ls");
        let is_online = |line: &&str| line.contains("node4") && line.contains("online");
        stores.lines().filter(is_online).count() == 2
    });
}

#[test]
fn wrong_options_are_refused_before_the_machine_joins() {
    let cluster = DevCluster::start(SMALL);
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
    let cluster = DevCluster::start(SMALL);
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
    let cluster = DevCluster::start(SMALL);
    let store = cluster.ok("store ls -o name");
    let path = || cluster.json(&format!("store show {store}"))["path"].clone();
    until("the server has reported the path", || path().is_string());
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
    until("the server is refused", || {
        cluster.read("node4.log").contains("security allow-move")
    });
    assert!(cluster.ok("store ls").contains("storaged1"));
    until("the doctor names the remedy", || {
        String::from_utf8_lossy(&cluster.run("doctor").stdout).contains("security allow-move")
    });
    cluster.fails(
        &format!("security allow-move {store} --to absent"),
        5,
        "absent",
    );
    cluster.ok(&format!("security allow-move {store} --to node4"));
    until("the store has moved", || {
        cluster.ok("store ls").contains("node4")
    });
}

#[test]
fn an_empty_disk_of_a_reinstalled_server_replaces_its_store_unless_that_has_the_only_copy() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 2");
    let stores = cluster.ok("store ls -o name");
    let data = Vec::from_iter((0..=250_u8).cycle().take(4 << 20));
    write(cluster.path("data.raw"), &data).unwrap();
    for name in ["attached", "detached"] {
        cluster.ok(&format!(
            "volume import {name} --from data.raw --replicas 2 --min-in-sync 1"
        ));
    }
    cluster.ok("volume attach attached --on dev --via nbd --wait");
    cluster.ok("server cordon storaged2");
    cluster.ok("volume create single --size 4MiB --replicas 1 --wait");
    cluster.ok("dev kill --dir c storaged1");
    create_disk(&cluster, "new.img");
    let token = cluster.ok("token storage --for storaged1 --force");
    let machine = MACHINE.replace("node4", "storaged1");
    let join = format!("join {token} {machine} --listen 127.0.0.1:0 --store new.img");
    cluster.fails(&join, 3, "single has no other replica");
    assert!(cluster.read("new.img").bytes().all(|byte| byte == 0));

    cluster.ok("volume delete single --now --yes");
    let joined = cluster.json(&join);
    assert!(stores.contains(joined["stores"][0]["replaces"].as_str().unwrap()));
    let _storaged = start_storaged(&cluster);
    for name in ["attached", "detached"] {
        until("the volume is resilvered", || {
            let events = cluster.ok("events");
            let has_rejoined = |line: &str| line.contains("ReplicaInSync") && line.contains(name);
            events.lines().any(has_rejoined)
                && cluster.json(&format!("volume show {name}"))["overallHealth"] == "healthy"
        });
    }
    assert_eq!(cluster.ok("store ls -o name"), stores);
    cluster.ok("volume detach attached --wait");
    cluster.ok("dev kill --dir c storaged2");
    for name in ["attached", "detached"] {
        cluster.ok(&format!("volume export {name} --to {name}.raw"));
        assert!(std::fs::read(cluster.path(&format!("{name}.raw"))).unwrap() == data);
    }
}

#[test]
fn a_name_in_use_is_refused_with_a_remedy_for_both_daemons_and_a_missing_store_is_named() {
    let cluster = DevCluster::start(SMALL);
    let old = cluster.ok("store ls -o name");
    cluster.ok("dev stop --dir c storaged1");
    cluster.ok("store prepare new.img --size 64MiB");
    create_dir(cluster.path("etc")).unwrap();
    let config = |dir| format!("name = \"storaged1\"\ndata_dir = \"{dir}\"\n");
    write(
        cluster.path(CONFIG),
        config("s") + "[[store]]\npath = \"new.img\"\n",
    )
    .unwrap();
    write(cluster.path("etc/clientd.toml"), config("h")).unwrap();
    let join = |options| {
        let token = cluster.ok(&format!("token storage,client {options}"));
        format!("join {token} --config etc/ubsctl.toml --store new.img")
    };
    cluster.fails(
        &join(""),
        1,
        "`ubsctl token storage,client --for storaged1`",
    );
    let said = cluster.ok(&join("--for storaged1 --force"));
    assert!(said.contains(&format!("store evacuate {old}")), "{said}");
    assert!(cluster.read("etc/ubsctl.toml").contains(&cluster.metad));
}

#[test]
fn a_person_needs_no_option_after_joining_with_a_saved_token() {
    let cluster = DevCluster::start(SMALL);
    let token = cluster.run("token admin --for alice");
    assert_eq!(token.stderr, b"", "a pipe needs no instructions");
    let (first, second) = str::from_utf8(&token.stdout).unwrap().split_at(72);
    let saved = format!("\u{feff}# For Alice, by mail\r\n{first}\r\n{second}");
    write(cluster.path("token"), saved).unwrap();
    let mut join = cluster.command("join -");
    join.stdin(File::open(cluster.path("token")).unwrap());
    assert!(
        join.env_remove("UBS_IDENTITY")
            .output()
            .unwrap()
            .status
            .success()
    );
    assert!(
        cluster
            .read(".config/ublkstor/ubsctl.toml")
            .contains(&cluster.metad)
    );
    let mut list = cluster.command("server ls -o name");
    list.env_remove("UBS_IDENTITY").env_remove("UBS_METAD");
    assert_eq!(list.output().unwrap().stdout, b"storaged1\n");
}

#[test]
fn a_server_without_io_uring_is_configured_to_poll() {
    let cluster = DevCluster::start(SMALL);
    create_disk(&cluster, "a.img");
    let line = format!(
        "join {} {MACHINE} --store a.img",
        cluster.ok("token storage")
    );
    let mut denied = Command::new(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/demo/deny_io_uring.py"),
    );
    denied
        .arg(testcluster::program("ubsctl"))
        .args(line.split(' '));
    denied
        .env("UBS_METAD", &cluster.metad)
        .current_dir(cluster.path("."));
    let output = denied.output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("slower than io_uring"),
        "{output:?}"
    );
    let config: toml::Table = cluster.read(CONFIG).parse().unwrap();
    assert_eq!(config["io"].as_str(), Some("poll"));
}
