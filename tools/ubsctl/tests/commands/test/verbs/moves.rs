//! Tests the commands that move replicas (drains, store replacements and replica changes): when they are refused, and
//! the progress that they print.

use super::bad_input::{Case, refuse_all};
use super::lab::Lab;
use shardmap::level::Level;

/// The volume has a replica on each of the three servers.
#[rustfmt::skip]
const NO_PLACE: [Case<'_>; 8] = [
    ("server drain s1", 3, "no other store can take 1 of 1 replica;", "--partly"),
    ("server drain s1 --dry-run", 3, "no other store can take 1 of 1 replica;", "--partly"),
    ("store evacuate store-1", 3, "no other store can take 1 of 1 replica;", "--partly"),
    ("volume set v --replicas 4", 1, "4 replicas need", "add servers"),
    ("volume set v --stride 99", 1, "--stride 99", "use --stride 3"),
    ("store replace store-1 /dev/null", 3, "s1 serves it", "ubsctl store evacuate store-1 --wait"),
    ("store rm store-1", 3, "it holds replicas", "store evacuate store-1"),
    ("server rm s1", 3, "storaged runs on s1", "stop it first"),
];

#[test]
fn changes_whose_replicas_cannot_be_placed_are_refused() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    refuse_all(&lab, &NO_PLACE);
}

#[test]
fn nothing_moves_before_the_upgrade_is_finished() {
    let lab = Lab::start_at(Level::FIRST);
    create(&lab, "v", "2");
    let lines = [
        "server drain s1 --partly",
        "store evacuate store-1 --partly",
        "server maintenance s1 --for 1h",
        "rebalance",
        "volume set v --replicas 3",
        "volume set v --min-in-sync 2",
        "meta add 2 127.0.0.1:1",
    ];
    let cases = lines.map(|line| (line, 3, "level 11", "finish the upgrade first"));
    refuse_all(&lab, &cases);
}

/// Creates a volume on as many stores as it has replicas, and returns those stores.
fn create(lab: &Lab, name: &str, replicas: &str) -> Vec<String> {
    let on = ["--replicas", replicas, "--stride", replicas];
    lab.ok(&[
        &["volume", "create", name, "--size", "1GiB", "--wait"],
        &on[..],
    ]
    .concat());
    let shown = lab.json(&["volume", "show", name]);
    let slices = shown["slices"].as_array().unwrap().iter();
    slices.map(|s| format!("store-{}", s["store"])).collect()
}

/// The mock daemons copy nothing, so the move never completes.
#[test]
fn evacuating_twice_starts_one_move_and_waiting_shows_its_progress() {
    let lab = Lab::start();
    let stores = create(&lab, "v", "2");
    for _ in 0..2 {
        let message = lab.ok(&["store", "evacuate", &stores[0]]);
        assert!(
            message.contains("`ubsctl moves` shows the progress"),
            "{message}"
        );
        assert_eq!(lab.json(&["moves"])["items"].as_array().unwrap().len(), 1);
    }
    let waits: [&[&str]; 2] = [
        &["store", "evacuate", &stores[0], "--wait"],
        &["moves", "--watch"],
    ];
    for args in waits {
        let (code, message) = lab.fails(&[args, &["--timeout", "2"]].concat());
        assert_eq!(code, 4, "{message}");
        assert!(
            message.starts_with("moves remaining: 1; v to store-"),
            "{message}"
        );
    }
}

#[test]
fn watching_moves_ends_if_a_replica_cannot_be_placed() {
    let lab = Lab::start();
    create(&lab, "v", "3");
    assert!(lab.ok(&["moves", "--watch"]).starts_with("VOLUME"));
    lab.ok(&["server", "drain", "s1", "--partly"]);
    let (code, message) = lab.fails(&["moves", "--watch"]);
    assert!(
        code == 3 && message.contains("no other store can take"),
        "{code}: {message}"
    );
    let found = String::from_utf8(lab.ctl(&["doctor", "--cluster-only"]).stdout).unwrap();
    assert!(found.contains("need to move but cannot: 1"), "{found}");
}
