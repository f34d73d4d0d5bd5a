//! Tests the `ubsctl schedule` commands, using schedules that take snapshots instead of making backups.

use super::lab::Lab;
use shardmap::level::Level;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn ok(lab: &Lab, line: &str) -> String {
    lab.ok(&words(line))
}

fn lab_with(volumes: &[&str]) -> Lab {
    let lab = Lab::start();
    for volume in volumes {
        ok(&lab, &format!("volume create {volume} --size 1GiB --wait"));
    }
    lab
}

fn snapshots(lab: &Lab, volume: &str) -> Vec<String> {
    let names = ok(lab, &format!("snapshot ls {volume} -o name"));
    names.lines().map(str::to_owned).collect()
}

#[test]
fn a_label_schedule_covers_new_volumes_and_prunes_only_its_own_snapshots() {
    let lab = lab_with(&["v", "w"]);
    ok(&lab, "volume label v tier=gold");
    ok(&lab, "snapshot create v often-20200101-000000");
    ok(
        &lab,
        "schedule create often --selector tier=gold --snapshots --every 3000d --keep-last 2",
    );
    for _ in 0..2 {
        ok(&lab, "backup run --once");
    }
    assert_eq!(
        (snapshots(&lab, "v").len(), snapshots(&lab, "w").len()),
        (2, 0)
    );
    ok(&lab, "volume label w tier=gold");
    ok(&lab, "backup run --once");
    assert_eq!(
        (snapshots(&lab, "v").len(), snapshots(&lab, "w").len()),
        (2, 1)
    );

    let before = snapshots(&lab, "v");
    assert_eq!(
        lab.json(&["snapshot", "show", &before[1]])["owner"],
        "schedule:often"
    );
    ok(&lab, &format!("snapshot keep {}", before[1]));
    for _ in 0..3 {
        ok(&lab, "schedule run often");
    }
    let after = snapshots(&lab, "v");
    assert_eq!(
        (&after[..2], after.len(), snapshots(&lab, "w").len()),
        (&before[..], 4, 2)
    );
    let shown = lab.json(&words("schedule show often"));
    // After a run, a new leader waits a minute before it reports that no scheduler runs.
    assert!(shown["state"] == "ok" || shown["state"] == "no scheduler");
    assert_eq!(shown["volumes"][1]["volume"], "w");
    assert!(shown["nextUnixMs"].as_u64() > shown["volumes"][0]["lastUnixMs"].as_u64());

    ok(&lab, "schedule delete often");
    assert_eq!(
        (ok(&lab, "schedule ls -o name"), snapshots(&lab, "v")),
        (String::new(), after)
    );
}

#[test]
fn a_schedule_without_a_scheduler_is_reported_before_its_first_run() {
    let lab = lab_with(&["v"]);
    ok(
        &lab,
        "schedule create often --volume v --snapshots --at 02:30 --keep 2",
    );
    let shown = lab.json(&words("schedule show often"));
    assert_eq!(shown["state"], "no scheduler");
    let advice = String::from_utf8(lab.ctl(&["doctor"]).stdout).unwrap();
    assert!(advice.contains("ubs-backups"), "{advice}");
}

#[test]
fn set_changes_only_what_is_given_and_a_paused_schedule_does_not_run() {
    let lab = lab_with(&["v"]);
    let create = "schedule create s --volume v --snapshots --at 2:30 --days fri-sun --time-zone utc --keep-daily 7 --keep-weekly 4";
    for _ in 0..2 {
        assert!(ok(&lab, create).contains("fri,sat,sun at 02:30"));
    }
    let changed = lab.json(&words(
        "schedule set s --at 04:00 --keep-weekly 0 --keep-yearly 1",
    ));
    assert_eq!(
        (&changed["at"], &changed["timeZone"]),
        (&"04:00".into(), &"UTC".into())
    );
    assert_eq!(changed["days"], serde_json::json!(["fri", "sat", "sun"]));
    assert_eq!(
        changed["nextUnixMs"].as_u64().unwrap() % 86_400_000,
        4 * 3_600_000
    );
    assert!(ok(&lab, "schedule ls").contains("daily 7, yearly 1"));
    ok(&lab, "schedule set s --every 3000d");
    ok(&lab, "schedule pause s");
    ok(&lab, "backup run --once");
    assert_eq!(snapshots(&lab, "v").len(), 0);
    ok(&lab, "schedule resume s");
    ok(&lab, "backup run --once");
    assert_eq!(snapshots(&lab, "v").len(), 1);
}

#[test]
fn scheduled_snapshots_are_deleted_with_a_volume_only_on_request() {
    let lab = lab_with(&["v"]);
    ok(
        &lab,
        "schedule create s --volume v --snapshots --every 1h --keep-last 1",
    );
    ok(&lab, "schedule run s");
    let (code, message) = lab.fails(&words("volume delete v --yes"));
    assert!(
        code == 3 && message.contains("--with-snapshots"),
        "{message}"
    );
    ok(&lab, "volume delete v --keep-snapshots --yes");
    assert_eq!(lab.json(&words("snapshot ls"))["items"][0]["owner"], "user");
    assert_eq!(
        lab.json(&words("volume ls --deleted"))["items"][0]["name"],
        "v"
    );
}

/// Arguments of `ubsctl schedule`, the exit code, and a part of the message.
const BAD_SCHEDULES: &[(&str, i32, &str)] = &[
    (
        "create s --snapshots --every 1h --keep-last 1",
        2,
        "--selector",
    ),
    (
        "create s --volume v --every 1h --keep-last 1",
        2,
        "--snapshots",
    ),
    ("create s --volume v --snapshots --keep-last 1", 2, "--at"),
    (
        "create s --volume v --snapshots --bucket b --every 1h",
        2,
        "cannot be used with",
    ),
    (
        "create s --volume v --all-volumes --bucket b --every 1h",
        2,
        "cannot be used with",
    ),
    (
        "create s --volume v --bucket b --every 1h --at 02:00",
        2,
        "cannot be used with",
    ),
    (
        "create s --volume v --snapshots --every 1h",
        2,
        "needs a retention",
    ),
    (
        "create s --volume v --snapshots --every 1h --keep-daily 501",
        2,
        "at most 500",
    ),
    ("create s --volume v --bucket b --every 5s", 2, "one minute"),
    (
        "create s --volume v --bucket b --at 25:00",
        2,
        "not a time of day",
    ),
    (
        "create s --volume v --bucket b --at 02:00 --days someday",
        2,
        "not a day",
    ),
    (
        "create s --volume v --bucket b --at 02:00 --time-zone Mars/Olympus",
        2,
        "not a known time zone",
    ),
    (
        "create s --selector tier --bucket b --every 1h",
        2,
        "KEY=VALUE",
    ),
    (
        "create s --selector a=1,a=2 --bucket b --every 1h",
        2,
        "twice",
    ),
    (
        "create a/b --volume v --bucket b --every 1h",
        2,
        "cannot be the name",
    ),
    (
        "create s --volume v --bucket a/b --every 1h",
        2,
        "cannot be the name",
    ),
    (
        "create s --volume missing --bucket b --every 1h",
        5,
        "no volume",
    ),
    (
        "create taken --volume v --bucket b --every 1h",
        1,
        "already exists",
    ),
    ("set taken", 2, "no setting"),
    ("set taken --days mon", 2, "add --at"),
    ("set taken --keep-last 0", 2, "needs a retention"),
    ("set missing --every 1h", 5, "no schedule"),
    ("show missing", 5, "no schedule"),
    ("run missing", 5, "no schedule"),
    ("run empty", 1, "covers no volume"),
    ("delete missing", 5, "no schedule"),
];

#[test]
fn bad_schedules_are_refused_and_nothing_is_stored() {
    let lab = lab_with(&["v"]);
    ok(
        &lab,
        "schedule create taken --volume v --snapshots --every 1h --keep-last 1",
    );
    ok(
        &lab,
        "schedule create empty --selector no=match --snapshots --every 1h --keep-last 1",
    );
    let before = ok(&lab, "schedule ls -o json");
    for &(line, code, message) in BAD_SCHEDULES {
        let (got, said) = lab.fails(&words(&format!("schedule {line}")));
        assert!(
            got == code && said.contains(message),
            "{line}: {got}, {said}"
        );
    }
    assert_eq!(ok(&lab, "schedule ls -o json"), before);
}

#[test]
fn named_schedules_need_level_13() {
    let lab = Lab::start_at(Level(12));
    assert_eq!(ok(&lab, "schedule ls -o name"), "");
    let (code, message) = lab.fails(&words(
        "schedule create s --all-volumes --snapshots --every 1h --keep-last 1",
    ));
    assert!(
        code == 3 && message.contains("ubsctl upgrade finish"),
        "{message}"
    );
    ok(&lab, "backup run --once");
}
