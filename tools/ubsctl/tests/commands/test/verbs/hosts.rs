//! Tests the commands that add and remove hosts, servers and stores, and that put servers in maintenance mode.

use super::lab::Lab;

const NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:2cd2c43b-a90a-45c1-a8cd-86b33ab273b5";

#[test]
fn a_wait_for_a_host_ends_when_it_reports_or_names_what_is_missing() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    assert_eq!(lab.json(&["host", "wait", "h1"])["name"], "h1");
    for (args, code, part) in [
        (&["absent", "--timeout", "5"][..], 4, "does not report"),
        (&["h1", "--volume", "typo"], 5, "typo"),
        (&["typo"], 5, "typo"),
    ] {
        let (found, message) = lab.fails(&[&["host", "wait"], args].concat());
        assert!(found == code && message.contains(part), "{message}");
    }
}

#[test]
fn the_example_of_the_package_does_not_make_this_machine_a_host() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    let dir = tempfile::tempdir().unwrap();
    let example = include_str!("../../../../../../deploy/etc/clientd.toml");
    std::fs::write(dir.path().join("clientd.toml"), example).unwrap();
    let config = dir.path().join("ubsctl.toml");
    std::fs::write(&config, "").unwrap();
    let config = config.to_str().unwrap();
    let (code, message) = lab.fails(&["volume", "attach", "v", "--config", config]);
    assert!(code == 2 && message.contains("--on HOST"), "{message}");
}

#[test]
fn a_standard_host_is_added_listed_and_removed() {
    let lab = Lab::start();
    let message = lab.ok(&["host", "add", "web1", "--nqn", NQN]);
    assert!(
        message.contains("host web1 may connect") && message.contains(NQN),
        "{message}"
    );
    lab.ok(&["host", "add", "web1", "--nqn", NQN]);
    let hosts = lab.json(&["host", "ls"]);
    let web1 = hosts["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|h| h["name"] == "web1");
    assert_eq!(web1.unwrap()["standard"], true);
    assert!(lab.ok(&["host", "ls"]).contains("standard"));
    for (args, code, part) in [
        (
            ["host", "add", "web2", "--nqn", NQN],
            1,
            "host web1 has the NQN",
        ),
        (
            ["host", "add", "web1", "--nqn", "nqn.other"],
            1,
            "another host is called web1",
        ),
        (
            ["host", "add", "web2", "--nqn", "iqn.x"],
            2,
            "begins with \"nqn.\"",
        ),
    ] {
        let (found, message) = lab.fails(&args);
        assert_eq!(found, code, "{message}");
        assert!(message.contains(part), "{message}");
    }
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    let (code, message) = lab.fails(&["volume", "attach", "v", "--on", "web1"]);
    assert_eq!(code, 2, "{message}");
    assert!(message.contains("nvme connect"), "{message}");
    lab.ok(&["host", "rm", "web1"]);
    assert_eq!(lab.fails(&["host", "rm", "web1"]).0, 5);
    let events = lab.ok(&["events"]);
    assert!(events.contains("host web1 joined") && events.contains("host web1 was removed"));
}

#[test]
fn a_host_with_a_volume_cannot_be_removed() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    lab.ok(&["volume", "attach", "v", "--on", "absent"]);
    let (code, message) = lab.fails(&["host", "rm", "absent"]);
    assert_eq!(code, 3, "{message}");
    assert!(
        message.contains("has volume v") && message.contains("force-detach v"),
        "{message}"
    );
    lab.ok(&["volume", "detach", "v"]);
    lab.ok(&["host", "rm", "absent"]);
}

#[test]
fn servers_and_stores_in_use_cannot_be_removed() {
    let lab = Lab::start();
    let (code, message) = lab.fails(&["server", "rm", "s1"]);
    assert_eq!(code, 3, "{message}");
    assert!(
        message.contains("storaged runs on s1") && message.contains("stop it first"),
        "{message}"
    );
    let (code, message) = lab.fails(&["store", "rm", "store-1"]);
    assert_eq!(code, 3, "{message}");
    assert!(
        message.contains("would register again; run this command as root on that server"),
        "{message}"
    );
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    let (code, message) = lab.fails(&["store", "rm", "store-1"]);
    assert_eq!(code, 3, "{message}");
    assert!(
        message.contains("it holds replicas, so run `ubsctl store evacuate store-1`"),
        "{message}"
    );
}

#[test]
fn maintenance_of_no_duration_is_refused_for_a_server_that_is_needed() {
    let lab = Lab::start();
    let create = "volume create v --size 1GiB --min-in-sync 3 --wait";
    lab.ok(&Vec::from_iter(create.split(' ')));
    let (code, message) = lab.fails(&["server", "maintenance", "s1", "--for", "0s"]);
    assert_eq!(code, 3, "{message}");
    assert!(message.contains("in-sync replicas"), "{message}");
}

#[test]
fn a_server_cannot_stop_if_it_is_needed_while_others_are_in_maintenance() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    lab.ok(&["server", "maintenance", "s1", "s2", "--for", "1h"]);
    let shown = lab.ok(&["server", "ls"]);
    assert_eq!(shown.matches("online,maintenance").count(), 2, "{shown}");
    let more: [&[&str]; 2] = [
        &["server", "maintenance", "s3", "--for", "1h"],
        &["server", "can-stop", "s3"],
    ];
    for args in more {
        let (code, message) = lab.fails(args);
        assert_eq!(code, 3, "{message}");
    }
    lab.ok(&["server", "maintenance", "s1", "--end"]);
    let message = lab.ok(&["server", "can-stop", "s3"]);
    assert!(
        message.contains("some data of v would have only one replica"),
        "{message}"
    );
    assert_eq!(
        lab.json(&["server", "can-stop", "s3"])["oneCopyLeft"][0],
        "v"
    );
    lab.ok(&["server", "maintenance", "s3", "--for", "30m"]);
    assert_eq!(lab.fails(&["server", "maintenance", "s1"]).0, 2);
}
