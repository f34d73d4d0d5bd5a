//! Tests what ubsctl prints when metad is unreachable, when a command fails and when it succeeds.

use super::lab::Lab;
use serde_json::Value;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use testcluster::free_address;

fn message(of: &Output) -> String {
    String::from_utf8(of.stderr.clone()).unwrap()
}

#[test]
fn without_metad_a_command_fails_in_seconds_and_lists_the_addresses_tried() {
    let address = free_address();
    let ubsctl = testcluster::program("ubsctl");
    let started = Instant::now();
    let ended = Command::new(ubsctl)
        .env("UBS_METAD", &address)
        .args(["volume", "ls"])
        .output()
        .unwrap();
    let took = started.elapsed();
    assert_eq!(ended.status.code(), Some(1));
    assert!(
        took > Duration::from_secs(3) && took < Duration::from_secs(8),
        "{took:?}"
    );
    let message = message(&ended);
    for part in ["still trying", &address, "come from --metad or UBS_METAD"] {
        assert!(message.contains(part), "{message} lacks {part}");
    }
}

#[test]
fn an_unreachable_metad_gives_exactly_one_json_error_document() {
    let mut run = Command::new(testcluster::program("ubsctl"));
    run.env("UBS_METAD", free_address())
        .args(["volume", "ls", "-o", "json"]);
    let error: Value = serde_json::from_slice(&run.output().unwrap().stderr).unwrap();
    assert_eq!(error["code"], "unreachable");
}

#[test]
fn a_closed_output_pipe_ends_a_command_quietly() {
    let lab = Lab::start();
    let dir = lab.dir.path().join("none").display().to_string();
    for args in [
        &["volume", "ls"][..],
        &["status"],
        &["completions", "bash"],
        &["--help"],
        &["volume", "show", "x"],
        &["dev", "status", "--dir", &dir],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = lab.command(args);
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        let code = command.status().unwrap().code();
        assert!(matches!(code, Some(0 | 1 | 2 | 5)), "{args:?}: {code:?}");
    }
}

#[test]
fn a_full_output_device_is_an_error_and_a_closed_pipe_skips_no_step() {
    let lab = Lab::start();
    for name in ["a", "b"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB", "--wait"]);
    }
    let full = std::fs::File::options().write(true).open("/dev/full");
    let mut list = lab.command(&["volume", "ls"]);
    let ended = list.stdout(full.unwrap()).output().unwrap();
    assert_eq!(ended.status.code(), Some(1));
    assert!(message(&ended).contains("cannot write to standard output"));

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut attach = lab.command(&["volume", "attach", "a", "b", "--on", "h1"]);
    assert!(attach.stdout(writer).status().unwrap().success());
    assert_eq!(lab.json(&["volume", "show", "b"])["desiredOn"], "h1");
}

#[test]
fn an_empty_variable_falls_back_to_the_configuration_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("ubsctl.toml");
    let run = |text: &str| {
        std::fs::write(&config, text).unwrap();
        let mut run = Command::new(testcluster::program("ubsctl"));
        run.env("UBS_METAD", "").arg("--config").arg(&config);
        message(&run.args(["--timeout", "1", "status"]).output().unwrap())
    };
    let text = run(&format!("metad = [\"{}\"]", free_address()));
    let source = format!("the addresses come from {}", config.display());
    assert!(text.contains(&source), "{text}");
    let text = run("metad\u{a0}= []");
    assert!(text.contains("U+00A0, a no-break space"), "{text}");
}

#[test]
fn errors_are_documents_if_the_output_is_json_or_yaml() {
    let lab = Lab::start();
    for (args, code, word) in [
        (&["volume", "show", "x", "-o", "json"][..], 5, "not-found"),
        (&["volume", "shw", "-ojson"], 2, "usage"),
        (&["volume", "create", "--output=json"], 2, "usage"),
    ] {
        let ended = lab.ctl(args);
        let error: Value = serde_json::from_slice(&ended.stderr).unwrap();
        assert_eq!(error["kind"], "Error");
        assert_eq!(
            (&error["code"], &error["exitCode"]),
            (&word.into(), &code.into())
        );
        assert_eq!(ended.status.code(), Some(code));
        assert!(ended.stdout.is_empty());
    }
    let (_, message) = lab.fails(&["volume", "show", "x", "-o", "yaml"]);
    assert!(message.contains("code: not-found"), "{message}");
    assert!(
        lab.ok(&["volume", "--help", "-o", "json"])
            .contains("Usage:")
    );
}

#[test]
fn commands_accept_several_volumes_and_report_each_result() {
    let lab = Lab::start();
    for name in ["a", "b"] {
        let made = lab.ctl(&["volume", "create", name, "--size", "1.5GB", "--wait"]);
        let message = message(&made);
        assert!(
            message.contains("1500000000 bytes are rounded up to 1500000256"),
            "{message}"
        );
    }
    let (code, message) = lab.fails(&["volume", "delete", "a", "x", "--yes"]);
    assert_eq!(code, 5, "{message}");
    assert!(
        lab.ok(&["volume", "ls", "-o", "name"]).contains("a\n"),
        "nothing was deleted"
    );
    lab.ok(&["volume", "attach", "a", "b", "--on", "h1", "--wait"]);
    let message = lab.ok(&["volume", "detach", "a", "b", "--wait"]);
    assert_eq!(
        message,
        "volume a is detached from h1\nvolume b is detached from h1\n"
    );
    assert_eq!(lab.ok(&["volume", "detach", "a", "-o", "name"]), "");
    let shown = lab.json(&["volume", "show", "a", "b"]);
    assert_eq!(shown["items"][1]["name"], "b");
    let message = lab.ok(&["volume", "resize", "a", "--size", "2Gi"]);
    assert!(message.contains("is growing to 2.0 GiB"), "{message}");
    let message = lab.ok(&["volume", "rm", "a", "b", "--yes", "--wait"]);
    assert_eq!(
        message,
        "volume a was permanently deleted\nvolume b was permanently deleted\n"
    );
}

#[test]
fn commands_that_take_a_name_accept_several_names() {
    let lab = Lab::start();
    for name in ["a", "b"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB", "--wait"]);
        lab.ok(&["snapshot", "create", name, "s"]);
    }
    for (args, kind) in [
        (["server", "show", "s1", "s2"], "ServerList"),
        (["store", "show", "store-1", "store-2"], "StoreList"),
        (["snapshot", "show", "a@s", "b@s"], "SnapshotList"),
    ] {
        let shown = lab.json(&args);
        assert_eq!(
            (&shown["kind"], shown["items"].as_array().unwrap().len()),
            (&kind.into(), 2)
        );
        assert_eq!(lab.ok(&args).matches("\n\n").count(), 1);
    }
    let (code, message) = lab.fails(&["store", "grow", "store-1", "store-77"]);
    assert!(code == 5 && message.contains("store-77"), "{message}");
    let message = lab.ok(&["snapshot", "rm", "a@s", "b@s", "--yes"]);
    assert_eq!(
        message,
        "snapshot a@s is deleted\nsnapshot b@s is deleted\n"
    );
    lab.ok(&["volume", "attach", "a", "--on", "absent"]);
    let message = lab.ok(&["volume", "force-detach", "a", "b"]);
    assert_eq!(
        message,
        "volume a was not attached, and its pending attach on absent is cancelled\nvolume b was not attached\n"
    );
    lab.ok(&["volume", "rm", "a", "b", "--yes", "--keep-for", "7d"]);
    let (code, message) = lab.fails(&["volume", "restore", "a", "b", "--as", "c"]);
    assert!(code == 2 && message.contains("--as"), "{message}");
    let message = lab.ok(&["volume", "restore", "a", "b"]);
    assert_eq!(message, "volume a was restored\nvolume b was restored\n");
}
