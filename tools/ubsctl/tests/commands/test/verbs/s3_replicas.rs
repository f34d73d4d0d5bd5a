//! Tests the commands that add, remove and describe S3 replicas. No machine runs backups in this cluster, so an S3
//! replica keeps waiting for its first one.

use super::bad_input::{Case, refuse_all};
use super::lab::Lab;
use control_state::VolumeChange;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use uuid::Uuid;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

const CREATE: &str = "volume create v --size 1GiB --replicas 1 --stride 1 --s3-replica site";

#[test]
fn waiting_for_a_new_volume_says_that_no_machine_runs_backups() {
    let lab = Lab::start();
    let (code, message) = lab.fails(&words(&format!("{CREATE} --wait --timeout 3")));
    assert_eq!(code, 4, "{message}");
    assert!(message.contains("volume v can be used, but"), "{message}");

    let shown = lab.json(&words("volume show v"));
    assert_eq!(shown["s3Replica"]["bucket"], "site");
    assert_eq!(shown["s3Replica"]["state"], "waiting-for-backup");
    assert_eq!(shown["replicas"], 1);
    assert_eq!(shown["overallHealth"], "degraded");
    let schedule = &lab.json(&words("backup schedule"))["items"][0];
    assert!(schedule["everySeconds"] == 300 && schedule["keep"] == 24);
    assert!(lab.ok(&words("volume ls")).contains(" 1/1+S3 "));
    let shown = lab.ok(&words("volume show v"));
    assert!(
        shown.contains("waiting-for-backup (bucket site)"),
        "{shown}"
    );
    let status = lab.json(&words("status"));
    assert_eq!(status["s3Replicas"]["waiting-for-backup"], 1);
    assert_eq!(status["health"], "attention");

    let doctor = lab.ctl(&words("doctor --cluster-only")).stdout;
    let explained = lab.ok(&words("volume explain v"));
    for text in [message, String::from_utf8(doctor).unwrap(), explained] {
        assert!(text.contains("enable --now ubs-backups"), "{text}");
    }
}

#[test]
fn a_full_replica_stays_until_the_s3_replica_is_in_sync() {
    let lab = Lab::start();
    lab.ok(&words(
        "volume create v --size 1GiB --replicas 2 --stride 2 --wait",
    ));
    let (set, before) = ("volume set v --replicas 1 --s3-replica site", lab.state());
    lab.ok(&words(&format!("{set} --dry-run")));
    assert_eq!(lab.state(), before);
    // The leader starts moves every five seconds.
    let (code, message) = lab.fails(&words(&format!("{set} --wait --timeout 7")));
    assert!(code == 4 && message.contains("ubs-backups"), "{message}");
    let shown = lab.json(&words("volume show v"));
    let slices = shown["slices"].as_array().unwrap().iter();
    let full = slices.filter(|s| s["inSync"] == true && s["s3"] == false);
    assert_eq!(full.count(), 2, "{shown}");

    let message = lab.ok(&words("volume set v --replicas 2 --no-s3-replica --wait"));
    assert!(
        message.contains("2 replicas and no S3 replica"),
        "{message}"
    );
    let shown = lab.json(&words("volume show v"));
    assert!(shown["s3Replica"].is_null() && shown["overallHealth"] == "healthy");
}

#[test]
fn a_named_schedule_leaves_an_s3_replica_its_own_schedule() {
    let lab = Lab::start();
    lab.ok(&words(
        "schedule create nightly --all-volumes --bucket site --at 02:30 --time-zone UTC",
    ));
    lab.ok(&words(CREATE));
    let schedules = lab.json(&words("backup schedule"));
    assert_eq!(schedules["items"][0]["everySeconds"], 300, "{schedules}");
    lab.ok(&words("schedule delete nightly"));
}

#[test]
fn the_default_schedule_is_not_added_if_it_would_delete_manual_backups() {
    let lab = Lab::start();
    lab.ok(&words(
        "volume create v --size 1GiB --replicas 1 --stride 1 --wait",
    ));
    let shown = lab.json(&words("volume show v"));
    let id: Uuid = shown["id"].as_str().unwrap().parse().unwrap();
    lab.run(async |client| {
        let change = VolumeChange::BackedUp {
            bucket: "site".into(),
            point: 1,
            at_unix_ms: 1,
        };
        let volume = VolumeId(id.into_bytes());
        client.change_volume(volume, change).await.unwrap();
    });
    let (set, remedy) = (
        "volume set v --s3-replica site",
        "backup schedule v --bucket site --every 5m --keep 24",
    );
    refuse_all(&lab, &[(set, 3, "would soon delete", remedy)]);
    lab.ok(&words("volume set v --s3-replica other --dry-run"));
    lab.ok(&words(remedy));
    lab.ok(&words(set));
}

#[rustfmt::skip]
const REFUSED: [Case<'_>; 17] = [
    ("volume create w --size 1G --replicas 0 --s3-replica site", 2, "needs a full replica", "--replicas 1"),
    ("volume create w --size 1G --replicas 1 --min-in-sync 2 --s3-replica site", 2, "full replicas", "--min-in-sync 1"),
    ("volume create w --size 1G --replicas 1 --s3-replica ../site", 2, "../site", "use"),
    ("volume create w --size 1G --replicas 1 --s3-replica=", 2, "--s3-replica", "required"),
    ("volume create w --size 1G --replicas 3 --s3-replica site", 3, "S3 replica", "add"),
    ("volume create w --size 1G --replicas 1 --stride 1 --open-access --s3-replica site", 3, "S3 replica", ";"),
    ("volume import w --from /dev/null --s3-replica site", 2, "incomplete image", "volume set w --s3-replica site"),
    ("volume set v --replicas 0", 2, "needs a full replica", "--replicas 1"),
    ("volume set v --min-in-sync 2", 2, "full replicas", "--min-in-sync 1"),
    ("volume set v --s3-replica site --no-s3-replica", 2, "--s3-replica", "cannot be used with"),
    ("volume set v --s3-replica other", 3, "site", "--no-s3-replica"),
    ("volume set v --stride 2", 3, "S3 replica", "--no-s3-replica"),
    ("backup schedule v --bucket site --off", 3, "S3 replica", "--no-s3-replica"),
    ("volume set three --s3-replica site", 3, "S3 replica", "add"),
    ("volume set three --s3-replica site --dry-run", 3, "S3 replica", "add"),
    ("volume set shown --s3-replica site", 3, "view", ";"),
    ("volume set open --s3-replica site", 3, "open", ";"),
];

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let lab = Lab::start();
    for line in [
        CREATE,
        "volume create three --size 1GiB --wait",
        "volume create open --size 1GiB --replicas 1 --stride 1 --open-access --wait",
        "snapshot create three@s",
        "snapshot view three@s shown",
    ] {
        lab.ok(&words(line));
    }
    lab.until(|| lab.json(&words("volume show v"))["phase"] == "ready");
    refuse_all(&lab, &REFUSED);
}

#[test]
fn an_s3_replica_needs_level_13() {
    let lab = Lab::start_at(Level(12));
    lab.ok(&words("volume create old --size 1GiB --replicas 2 --wait"));
    let lines = [CREATE, "volume set old --replicas 1 --s3-replica site"];
    let cases = lines.map(|line| (line, 3, "level 12", "finish the upgrade first"));
    refuse_all(&lab, &cases);
}

#[test]
fn a_bucket_without_a_file_on_this_machine_gets_a_warning() {
    let output = Lab::start().ctl(&words(&format!("{CREATE}-typo")));
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{warning}");
    assert!(warning.contains("site-typo.toml"), "{warning}");
}
