//! Runs `ubs-verify` on a file, and checks its output and exit code.
#![allow(
    clippy::tests_outside_test_module,
    reason = "the whole file is a test, and cargo builds it only for tests"
)]

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

fn verify(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ubs-verify"));
    command
        .current_dir(dir)
        .args(["-o", "json"])
        .args(arguments);
    command.output().expect("the program starts")
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("it was not killed")
}

/// Returns the last JSON document that the program printed.
fn report(output: &Output) -> serde_json::Value {
    let text = String::from_utf8_lossy(&output.stdout);
    let documents = serde_json::Deserializer::from_str(&text).into_iter();
    let last = documents.last().expect("a report");
    last.unwrap_or_else(|reason| panic!("{reason}: {text}"))
}

fn device() -> tempfile::TempDir {
    // Use the build directory, because the system's temporary directory may not support direct IO.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let file = File::create(dir.path().join("dev")).unwrap();
    file.set_len(4 << 20).unwrap();
    dir
}

#[test]
fn written_data_passes_the_check_and_lost_writes_fail_it() {
    let dir = device();
    let run = verify(
        dir.path(),
        &["run", "dev", "--journal", "j", "--fresh", "--ops", "600"],
    );
    assert_eq!(code(&run), 0, "{run:?}");
    assert_eq!(report(&run)["verdicts"]["current"], 1024);
    let old = std::fs::read(dir.path().join("dev")).unwrap();
    let load = [
        "write",
        "dev",
        "--journal",
        "j",
        "--ops",
        "300",
        "--seed",
        "2",
    ];
    assert_eq!(code(&verify(dir.path(), &load)), 0);
    let check = ["check", "dev", "--journal", "j", "--since", "unclean"];
    assert_eq!(code(&verify(dir.path(), &check)), 0);
    std::fs::write(dir.path().join("dev"), &old).unwrap();
    let check = verify(dir.path(), &check);
    assert_eq!(code(&check), 1);
    assert!(
        report(&check)["wrongBlocks"].as_u64() > Some(50),
        "{check:?}"
    );
}

#[test]
fn an_interrupted_check_does_not_report_success() {
    const BLOCKS: u64 = 1 << 18;
    let dir = device();
    let file = File::options().write(true).open(dir.path().join("dev"));
    let file = file.unwrap();
    file.set_len(BLOCKS << 12).unwrap();
    let load = ["write", "dev", "--journal", "j", "--fresh", "--ops", "1"];
    assert_eq!(code(&verify(dir.path(), &load)), 0);
    // With the last block corrupt, a check that runs to its end fails too.
    file.write_all_at(&[7; 4096], (BLOCKS - 1) << 12).unwrap();
    file.sync_all().unwrap();

    let journal_bytes = || dir.path().join("j").metadata().unwrap().len();
    let before = journal_bytes();
    let mut check = Command::new(env!("CARGO_BIN_EXE_ubs-verify"));
    let check = check.args(["check", "dev", "--journal", "j"]);
    let mut check = check.current_dir(&dir).spawn().unwrap();
    // A check appends to the journal before its first read.
    let has_started = (0..60_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        journal_bytes() > before
    });
    kill_process(Pid::from_child(&check), Signal::TERM).unwrap();
    let status = check.wait().unwrap();
    assert!(has_started && !status.success(), "{status}");
}

#[test]
fn swapped_and_corrupt_blocks_are_reported() {
    let dir = device();
    let load = [
        "run",
        "dev",
        "--journal",
        "j",
        "--fresh",
        "--pattern",
        "sequential",
    ];
    let load = [&load[..], &["--zero-percent", "0", "--ops", "800"]].concat();
    assert_eq!(code(&verify(dir.path(), &load)), 0);
    let mut bytes = std::fs::read(dir.path().join("dev")).unwrap();
    let (front, back) = bytes.split_at_mut(20 * 4096);
    front[..4096].swap_with_slice(&mut back[..4096]);
    bytes[33 * 4096 + 5] ^= 1;
    std::fs::write(dir.path().join("dev"), &bytes).unwrap();
    let check = verify(dir.path(), &["check", "dev", "--journal", "j"]);
    assert_eq!(code(&check), 1);
    let report = report(&check);
    assert_eq!(report["verdicts"]["misdirected"], 2, "{report}");
    assert_eq!(report["wrongBlocks"], 3, "{report}");
}

#[test]
fn a_command_that_cannot_run_reports_the_reason() {
    let dir = device();
    for (arguments, reason) in [
        (
            &["check", "dev", "--journal", "none"][..],
            "cannot be read back",
        ),
        (&["write", "absent", "--journal", "j"], "absent"),
        (
            &["write", "dev", "--journal", "j", "--blocks", "9999"],
            "has only 1024 blocks",
        ),
    ] {
        let seen = verify(dir.path(), arguments);
        let text = String::from_utf8_lossy(&seen.stderr).into_owned();
        assert!(
            code(&seen) == 2 && text.contains(reason),
            "{arguments:?}: {text}"
        );
    }
}
