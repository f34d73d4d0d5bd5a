//! Tests of `--reserve`.

use super::lab::Lab;
use shardmap::level::Level;

#[test]
fn a_reservation_is_held_when_the_wait_ends_and_follows_a_growth() {
    let lab = Lab::start();
    lab.ok(&[
        "volume",
        "create",
        "v",
        "--size",
        "64MiB",
        "--reserve",
        "full",
        "--wait",
    ]);
    let reserved = || lab.json(&["volume", "show", "v"])["reservedBytes"].clone();
    assert_eq!(reserved(), 64 << 20);
    let store = lab.json(&["store", "show", "store-1"]);
    assert_eq!(store["reservedFreeBytes"], 64 << 20);
    assert_eq!(store["largestVolumes"][0]["name"], "v");
    lab.ok(&["volume", "grow", "v", "--size", "128MiB", "--wait"]);
    assert_eq!(reserved(), 128 << 20);
    lab.ok(&["volume", "set", "v", "--reserve", "1GiB", "--wait"]);
    assert_eq!(
        lab.json(&["store", "show", "store-1"])["reservedFreeBytes"],
        1 << 30
    );
    lab.ok(&["volume", "set", "v", "--reserve", "0"]);
    assert_eq!(reserved(), 0);
}

#[test]
fn a_reservation_that_a_store_cannot_cover_is_refused() {
    let lab = Lab::start();
    // The third store is 80 % full.
    let half = (lab.json(&["store", "show", "store-3"])["sizeBytes"]
        .as_u64()
        .unwrap()
        / 2)
    .to_string();
    lab.ok(&["volume", "create", "v", "--size", "64MiB", "--wait"]);
    for command in [
        &["volume", "set", "v", "--reserve", &half][..],
        &[
            "volume",
            "create",
            "w",
            "--size",
            "64MiB",
            "--reserve",
            &half,
        ],
    ] {
        let (code, message) = lab.fails(command);
        assert!(
            code == 1 && message.contains("ubsctl store grow store-3"),
            "{message}"
        );
    }
}

#[test]
fn reservations_need_a_finished_upgrade() {
    let lab = Lab::start_at(Level(13));
    lab.ok(&["volume", "create", "v", "--size", "64MiB"]);
    for command in [
        &["volume", "set", "v", "--reserve", "full"][..],
        &[
            "volume",
            "create",
            "w",
            "--size",
            "64MiB",
            "--reserve",
            "full",
        ],
    ] {
        let (code, message) = lab.fails(command);
        assert!(code == 3 && message.contains("upgrade finish"), "{message}");
    }
}
