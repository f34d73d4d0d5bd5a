//! Tests the output and the refusals of `ubsctl snapshot rollback`. The daemons are mocks, which write no data to the
//! volumes.

use super::lab::Lab;
use control_state::Rollback;
use shardmap::units::Generation;

/// Returns a lab with the detached volume `v` and its complete snapshot `good`, of generation 1.
fn with_snapshot() -> Lab {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    lab.ok(&["snapshot", "create", "v@good"]);
    lab
}

/// Waits until the rollback is in progress and the snapshot of the previous contents is complete.
fn until_in_progress(lab: &Lab) {
    lab.until(|| {
        let shown = lab.json(&["volume", "show", "v"]);
        shown["state"] == "rolling-back" && shown["pendingSnapshot"] == ""
    });
}

const GOOD: &[&str] = &["snapshot", "rollback", "v@good", "--yes"];

#[test]
fn a_rollback_shows_the_saved_snapshot_its_progress_and_how_to_undo_it() {
    let lab = with_snapshot();
    let printed = lab.ok(&[GOOD, &["--keep-as", "bad"]].concat());
    for part in [
        "rolls back to  v@good",
        "kept as        v@bad",
        "ubsctl volume explain v",
        "ubsctl snapshot rollback v@bad --yes",
    ] {
        assert!(printed.contains(part), "{printed}");
    }
    lab.ok(&["volume", "attach", "v", "--on", "h1"]);
    until_in_progress(&lab);
    lab.until(|| {
        let reason = lab.ok(&["volume", "explain", "v"]);
        reason.contains("reports: rolling back, 40 %")
    });
    let reason = lab.ok(&["volume", "explain", "v"]);
    assert!(
        reason.contains("volume v is healthy (state: rolling-back), 3/3 replicas"),
        "{reason}"
    );
    assert!(
        reason.contains("it is being rolled back to good by storaged on s"),
        "{reason}"
    );
    assert!(
        reason.contains("until that is complete, and h1 is waiting to attach it"),
        "{reason}"
    );
    assert!(!reason.contains("has not"), "{reason}");
    let shown = lab.json(&["volume", "show", "v"]);
    assert_eq!(shown["rollsBackTo"], "good");
    assert!(lab.ok(&["volume", "ls"]).contains("rolling-back"));
    let status = lab.json(&["status"]);
    let none: [&str; 0] = [];
    let of_v = status["attention"].as_array().unwrap().iter();
    let of_v: Vec<_> = of_v
        .filter(|a| a.as_str().unwrap().contains("volume v"))
        .collect();
    assert_eq!(of_v, none);
    assert_eq!(status["volumes"]["rolling-back"], 1);
    let events = lab.ok(&["events"]);
    assert!(
        events.contains("is being rolled back to snapshot good"),
        "{events}"
    );
    lab.ok(&["meta", "fsck"]);
}

#[test]
fn a_rollback_is_refused_if_unconfirmed_invalid_or_attached() {
    let lab = with_snapshot();
    let before = lab.state();
    let refused = |args: &[&str], code, parts: [&str; 2]| {
        let (found, message) = lab.fails(args);
        assert_eq!(found, code, "{args:?}: {message}");
        for part in parts {
            assert!(message.contains(part), "{args:?}: {message} lacks {part:?}");
        }
    };
    refused(
        &["snapshot", "rollback", "v@good"],
        3,
        ["volume v back to v@good", "--yes"],
    );
    refused(
        &["snapshot", "rollback", "v@gone", "--yes"],
        5,
        ["no snapshot v@gone", "ubsctl snapshot ls"],
    );
    refused(
        &[GOOD, &["--keep-as", "good"]].concat(),
        1,
        ["v@good already", "another name"],
    );
    refused(
        &[GOOD, &["--keep-as", "a/b"]].concat(),
        2,
        ["\"a/b\"", "letters, digits"],
    );
    assert_eq!(lab.state(), before);
    lab.ok(&["volume", "attach", "v", "--on", "h1", "--wait"]);
    refused(GOOD, 3, ["attached on h1", "ubsctl volume detach v"]);
    assert_eq!(lab.json(&["snapshot", "ls"]), before[1]);
}

#[test]
fn a_dry_run_fails_if_the_space_is_unknown_and_only_it_takes_several_snapshots() {
    let lab = with_snapshot();
    let before = lab.json(&["snapshot", "ls"]);
    for (args, code, part) in [
        (&["--dry-run"][..], 1, "cannot check the free space"),
        (&["v@good", "--dry-run"], 2, "named twice"),
        (&["w@good"], 2, "only --dry-run"),
        (&["--dry-run", "--keep-as", "x"], 2, "--keep-as"),
    ] {
        let (found, message) = lab.fails(&[GOOD, args].concat());
        assert!(found == code && message.contains(part), "{message}");
    }
    assert_eq!(lab.json(&["snapshot", "ls"]), before);
}

#[test]
fn script_output_names_the_saved_snapshot_and_a_new_rollback_replaces_the_old() {
    let lab = with_snapshot();
    let printed = lab.json(GOOD);
    assert_eq!(
        (
            &printed["kind"],
            &printed["volume"],
            &printed["rollsBackTo"]
        ),
        (&"Rollback".into(), &"v".into(), &"v@good".into())
    );
    let kept = printed["keptAs"].as_str().unwrap();
    assert!(kept.starts_with("v@before-rollback-2"), "{kept}");
    until_in_progress(&lab);
    assert!(
        lab.ok(&["snapshot", "ls", "v", "-o", "name"])
            .contains(kept)
    );
    let (code, message) = lab.fails(&["snapshot", "rm", kept]);
    assert_eq!(code, 3, "{message}");
    let undone = lab.ok(&["snapshot", "rollback", kept, "--yes", "-o", "name"]);
    assert!(undone.starts_with("v@before-rollback-2") && undone.trim() != kept);
    let shown = lab.json(&["volume", "show", "v"]);
    assert_eq!(
        format!("v@{}", shown["rollsBackTo"].as_str().unwrap()),
        kept
    );
}

#[test]
fn waiting_for_a_rollback_times_out_or_reports_its_completion() {
    let lab = with_snapshot();
    let bad: &[&str] = &["--keep-as", "bad", "--wait", "--timeout", "1"];
    let (code, message) = lab.fails(&[GOOD, bad].concat());
    assert_eq!(code, 4, "{message}");
    assert!(
        message.contains("kept as v@bad") && message.contains("explain v"),
        "{message}"
    );
    until_in_progress(&lab);
    let worse: &[&str] = &["--keep-as", "worse", "--wait"];
    let printed = std::thread::scope(|scope| {
        let printed = scope.spawn(|| lab.ok(&[GOOD, worse].concat()));
        lab.until(|| lab.json(&["volume", "show", "v"])["headGeneration"] == 4);
        until_in_progress(&lab);
        let rollback = Rollback {
            to: Generation(1),
            before: Generation(3),
        };
        lab.end_rollback("v", rollback);
        printed.join().unwrap()
    });
    assert!(
        printed.contains("volume v was rolled back to v@good"),
        "{printed}"
    );
    lab.until(|| lab.json(&["volume", "show", "v"])["state"] == "detached");
    lab.ok(&["snapshot", "rm", "v@worse"]);
    lab.ok(&["meta", "fsck"]);
}
