//! Tests that a command which waits for a move exits with code 1 if the moved volume has unreadable blocks.

use super::lab::{Delay, Lab};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

/// The third store of the lab is nearly full, so no replica moves there.
const NOT_A_MEMBER: u32 = 3;

fn ok(lab: &Lab, line: &str) -> String {
    lab.ok(&line.split(' ').collect::<Vec<_>>())
}

/// Creates the attached volume `v` with a replica on each server that is not listed in `others`.
fn lab_with_volume(replicas: u8, others: &str) -> Lab {
    let lab = Lab::start_with_corrupt_server();
    let is_online = || ok(&lab, "store ls").matches("online").count() == 4;
    lab.until(is_online);
    ok(&lab, &format!("server cordon s3 {others}"));
    let shape = format!("--replicas {replicas} --stride {replicas}");
    ok(&lab, &format!("volume create v --size 1GiB {shape} --wait"));
    ok(&lab, &format!("server uncordon {others}"));
    ok(&lab, "volume attach v --on h1 --wait");
    lab
}

fn until_blocks_are_lost(lab: &Lab) {
    lab.until(|| ok(lab, "volume show v -o json").contains(r#""lostBlocks": 3"#));
}

/// Drains `sNUMBER`, and completes the move while the commands wait for it. Returns their exit codes and messages.
fn wait_for_drain<const N: usize>(lab: &Lab, number: u32, lines: [&str; N]) -> [(i32, String); N] {
    ok(lab, &format!("server drain s{number}"));
    lab.until(|| {
        let slices = lab.json(&["volume", "show", "v"])["slices"].take();
        let all_exist = slices
            .as_array()
            .unwrap()
            .iter()
            .all(|s| s["confirmed"] == true);
        all_exist && slices.to_string().contains(r#""inSync":false"#)
    });
    let waiting = lines.map(|line| {
        let mut command = lab.command(&line.split(' ').collect::<Vec<_>>());
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (mut stderr, mut text) = (BufReader::new(child.stderr.take().unwrap()), String::new());
        stderr.read_line(&mut text).unwrap();
        assert!(text.starts_with("moves remaining: 1"), "{line}: {text}");
        (child, stderr, text)
    });
    // The host adds the target to the in-sync set, and removes the source when metad asks for that.
    lab.degrade("v", NOT_A_MEMBER);
    lab.until(|| ok(lab, "volume show v -o json").contains(r#""leaving": true"#));
    lab.degrade("v", number);
    waiting.map(|(mut child, stderr, mut text)| {
        for line in stderr.lines() {
            text += &line.unwrap();
            if text.contains("to report corrupt blocks") {
                lab.delay.send_replace(Delay::None);
            }
        }
        (child.wait().unwrap().code().unwrap(), text)
    })
}

fn assert_reports_blocks((code, text): (i32, String)) {
    assert_eq!(code, 1, "{text}");
    assert!(text.contains("3 blocks of volume v"), "{text}");
}

#[test]
fn a_move_fails_if_a_remaining_replica_reports_lost_blocks() {
    let lab = lab_with_volume(2, "s2");
    until_blocks_are_lost(&lab);
    let lines = [
        "server drain s1 --wait",
        "store evacuate store-1 --wait",
        "volume set v --stride 2 --wait",
    ];
    let results = wait_for_drain(&lab, 1, lines);
    results.into_iter().for_each(assert_reports_blocks);
    assert!(ok(&lab, lines[0]).ends_with("server s1 is empty\n"));
}

#[test]
fn a_move_fails_if_only_the_replica_that_left_reported_lost_blocks() {
    let lab = lab_with_volume(1, "s1 s2");
    until_blocks_are_lost(&lab);
    let lines = [
        "server drain s4 --wait",
        "moves --watch",
        "rebalance --wait",
    ];
    let results = wait_for_drain(&lab, 4, lines);
    results.into_iter().for_each(assert_reports_blocks);
}

#[test]
fn a_drain_waits_for_the_counts_of_a_store_that_has_restarted_or_not_reported_since() {
    for delay in [Delay::Rechecking, Delay::Unreported] {
        let lab = lab_with_volume(2, "s2");
        until_blocks_are_lost(&lab);
        lab.delay.send_replace(delay);
        lab.until(|| !ok(&lab, "volume show v -o json").contains(r#""lostBlocks": 3"#));
        let [result] = wait_for_drain(&lab, 1, ["server drain s1 --wait"]);
        assert_reports_blocks(result);
    }
}

#[test]
fn a_move_of_a_readable_volume_succeeds() {
    let lab = lab_with_volume(1, "s2 s4");
    ok(&lab, "server cordon s4");
    let lines = ["server drain s1 --wait", "moves --watch"];
    for (code, text) in wait_for_drain(&lab, 1, lines) {
        assert_eq!(code, 0, "{text}");
    }
}
