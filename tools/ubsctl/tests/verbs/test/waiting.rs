//! Who waits, and who has had enough of it.

use super::lab::Lab;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

#[test]
fn an_interrupted_wait_says_that_the_work_goes_on() {
    let lab = Lab::begin();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    // Nobody plays a clientd on this host.
    let attach = ["volume", "attach", "v", "--on", "absent", "--wait"];
    let mut attach = lab.command(&attach);
    let attach = attach.stderr(Stdio::piped()).spawn().unwrap();
    lab.until(|| lab.json(&["volume", "show", "v"])["desiredOn"] == "absent");
    let pid = Pid::from_child(&attach);
    lab.until(|| catches_interrupts(attach.id()));
    kill_process(pid, Signal::INT).unwrap();
    let ended = attach.wait_with_output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(4), "{said}");
    assert!(
        said.contains("not attached on absent yet: clientd on absent is not reporting to metad; see `ubsctl volume explain v`"),
        "{said}"
    );
}

/// Whether the process has a handler for SIGINT.
fn catches_interrupts(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let caught = u64::from_str_radix(caught.unwrap().trim(), 16).unwrap();
    caught & 1 << (Signal::INT.as_raw() - 1) != 0
}

#[test]
fn resilvers_are_followed_until_every_volume_is_whole() {
    let lab = Lab::begin();
    for name in ["v", "w"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB", "--wait"]);
        lab.ok(&["volume", "attach", name, "--on", "h1", "--wait"]);
    }
    lab.leave_out("w", 3);
    // The played clientd reports a resilver of one volume, and never one of the other.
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
