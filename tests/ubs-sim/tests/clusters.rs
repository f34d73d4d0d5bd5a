//! Runs clusters in the simulator's program. A unit test that ran one would compile the whole simulator a second time.
#![allow(
    clippy::tests_outside_test_module,
    reason = "the whole file is a test, and cargo builds it only for tests"
)]

use serde_json::Value;
use std::process::Command;

/// Returns the summary of one seed, which includes the digest of its timeline.
fn summary(seed: &[&str]) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ubs-sim"));
    command.args(["run", "--json", "--seeds", "1", "--first"]);
    let output = command.args(seed).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    summary["elapsed_s"].take();
    summary
}

fn repeated_summary(seed: &[&str]) -> Value {
    let first = summary(seed);
    assert_eq!(summary(seed), first);
    first
}

fn count(summary: &Value, rare_path: &str) -> u64 {
    summary["rare"][rare_path].as_u64().unwrap()
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = repeated_summary(&["5"]);
    assert!(run["ops"].as_u64().unwrap() > 50, "{run}");
    assert_ne!(summary(&["4"])["digest"], run["digest"]);
}

#[test]
fn the_same_seed_gives_the_same_run_with_s3_replicas() {
    let run = repeated_summary(&["373", "--s3-replicas"]);
    assert!(count(&run, "S3 slice offloaded") > 0);
}

#[test]
fn the_same_seed_gives_the_same_run_with_pools_and_limits() {
    let run = repeated_summary(&["1", "--pools"]);
    assert!(count(&run, "replica placed during a change of pool") > 0);
    assert!(count(&run, "request delayed by a rate limit") > 0);
}

#[test]
fn the_same_seed_gives_the_same_run_with_pairs() {
    let run = repeated_summary(&["4", "--pairs"]);
    assert!(count(&run, "switchover") > 0);
    assert!(count(&run, "guest migrated") > 0);
}

#[test]
fn the_same_seed_gives_the_same_run_with_security() {
    let run = repeated_summary(&["7", "--secure"]);
    let handshakes = [
        "handshake for an encrypted wire",
        "handshake for a clear wire",
    ];
    assert!(handshakes.iter().any(|path| count(&run, path) > 0));
}

#[test]
fn a_volume_that_starts_degraded_completes_itself() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ubs-sim"));
    let output = command.arg("degraded-creation").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.matches("nothing found").count(), 6, "{text}");
}
