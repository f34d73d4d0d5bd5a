//! Tests commands that wait for background work (`--wait`, `--watch`), and what they print when they are interrupted or
//! time out.

use super::lab::Lab;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

#[test]
fn an_interrupted_wait_reports_that_the_work_continues() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    // No clientd runs on this host.
    let attach = ["volume", "attach", "v", "--on", "absent", "--wait"];
    let mut attach = lab.command(&attach);
    let mut attach = attach.stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(attach.stderr.take().unwrap()).lines();
    let mut lines = lines.map(Result::unwrap);
    // This line shows that ubsctl handles SIGINT and has learned why it waits.
    let reason = "clientd on absent is not reporting to metad";
    let waiting = format!("ubsctl: waiting for absent to attach volume v: {reason}");
    assert!(lines.any(|line| line == waiting));
    kill_process(Pid::from_child(&attach), Signal::INT).unwrap();
    let message: String = lines.collect();
    assert_eq!(attach.wait().unwrap().code(), Some(4), "{message}");
    let expected = format!("not attached on absent yet: {reason}; see `ubsctl volume explain v`");
    assert!(message.contains(&expected), "{message}");
}

#[test]
fn resilvers_are_followed_until_every_volume_is_fully_replicated() {
    let lab = Lab::start();
    for name in ["v", "w"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB", "--wait"]);
        lab.ok(&["volume", "attach", name, "--on", "h1", "--wait"]);
    }
    lab.degrade("w", 3);
    // The mock clientd reports a resilver of the first volume, and never one of the other.
    let mut watch = lab.command(&["resilver", "ls", "--watch"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("50 %"));
    lab.ok(&["volume", "detach", "v", "--wait"]);
    let waits = "volume w: store-3 on s3 is out of sync; h1 should resilver it soon";
    assert!(lines.by_ref().map(Result::unwrap).any(|line| line == waits));
    kill_process(Pid::from_child(&watch), Signal::INT).unwrap();
    assert_eq!(watch.wait().unwrap().code(), Some(4));
}

#[test]
fn watching_resilvers_times_out_without_progress_and_prints_only_documents() {
    let lab = Lab::start();
    assert_eq!(
        lab.json(&["resilver", "ls", "--watch"])["kind"],
        "ResilverList"
    );
    for name in ["v", "w"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB", "--wait"]);
        lab.ok(&["volume", "attach", name, "--on", "h1", "--wait"]);
    }
    lab.degrade("w", 3);
    let times_out = |reason: &str| {
        let output = lab.ctl(&["resilver", "ls", "--watch", "--timeout", "2", "-o", "json"]);
        assert_eq!(output.status.code(), Some(4), "{output:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
        let error: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert!(
            error["message"].as_str().unwrap().contains(reason),
            "{error}"
        );
    };
    times_out("is stalled");
    lab.ok(&["volume", "detach", "v", "--wait"]);
    times_out("volume w: store-3 on s3 is out of sync");
}
