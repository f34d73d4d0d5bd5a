//! Tests renaming and labelling volumes, and moving them into and out of the trash.

use crate::test::{TestCluster, VOL, requests};
use crate::*;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume {
        volume: VOL,
        change,
    }
}

fn trash(keep_s: u64) -> Command {
    change(VolumeChange::Trash {
        with_snapshots: false,
        keep_s,
    })
}

fn rename(name: &str) -> Command {
    change(VolumeChange::Rename(name.into()))
}

fn restore(name: &str) -> Command {
    change(VolumeChange::Restore(name.into()))
}

fn lab() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it
}

#[test]
fn renaming_a_volume_frees_its_old_name() {
    let mut it = lab();
    let was = it.state.volumes[&VOL].name.clone();
    it.attach(1);
    let before = it.state.hosts[&HostId(1)].desired_index;
    assert_eq!(it.run(rename("new")), Reply::Done);
    assert!(
        it.state.hosts[&HostId(1)].desired_index > before,
        "its host hears of it"
    );
    assert_eq!(it.state.volume_named("new").unwrap().0, VOL);
    let event = it.state.events.back().unwrap();
    assert_eq!(event.kind, "VolumeRenamed");
    assert!(
        event.text.contains(&was) && event.text.contains("new"),
        "{}",
        event.text
    );
    assert_eq!(it.second_volume(), VolumeId([8; 16]));
    let second = it.state.volumes[&VolumeId([8; 16])].name.clone();
    assert_eq!(it.refused(rename(&second)), RefusalCode::NameTaken);
    assert_eq!(it.refused(rename("a/b")), RefusalCode::Invalid);
}

#[test]
fn labels_are_added_changed_and_removed() {
    let mut it = lab();
    let label = |pairs: &[(&str, &str)]| {
        let pairs = pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        change(VolumeChange::Label(pairs.collect()))
    };
    it.run(label(&[("app", "web"), ("tier", "gold")]));
    it.run(label(&[("app", "db"), ("tier", "")]));
    let expected = BTreeMap::from([("app".to_owned(), "db".to_owned())]);
    assert_eq!(it.state.volumes[&VOL].labels, expected);
    assert_eq!(it.refused(label(&[("a b", "c")])), RefusalCode::Invalid);
}

#[test]
fn a_volume_in_the_trash_cannot_be_used_and_is_restored_unchanged() {
    let mut it = lab();
    let mut before = it.state.volumes[&VOL].clone();
    assert_eq!(it.run(trash(60)), Reply::Done);
    let kept = it.state.volumes[&VOL].trash.unwrap();
    assert_eq!(kept.until_unix_ms - kept.since_unix_ms, 60_000);
    let name = before.name.clone();
    for command in [
        requests::request_attach(VOL, 1),
        Command::GrowVolume {
            volume: VOL,
            size_bytes: 1 << 40,
        },
        requests::snapshot(&[VOL], "s"),
        rename("other"),
    ] {
        assert_eq!(it.refused(command), RefusalCode::NotReady);
    }
    assert_eq!(it.run(restore("")), Reply::Done);
    before.renames += 1; // a repeated deletion must not apply to the restored volume
    assert_eq!(it.state.volumes[&VOL], before);
    it.run(trash(60));
    let mut second = crate::test::volume(&name);
    second.id = VolumeId([9; 16]);
    it.run(Command::CreateVolume(second));
    assert_eq!(it.refused(restore("")), RefusalCode::NameTaken);
    assert_eq!(it.run(restore("back")), Reply::Done);
    assert_eq!(it.state.volume_named("back").unwrap().0, VOL);
}

#[test]
fn the_trash_refuses_an_attached_volume_and_allows_permanent_deletion() {
    let mut it = lab();
    it.attach(1);
    assert_eq!(it.refused(trash(60)), RefusalCode::StillAttached);
    let mut it = lab();
    assert_eq!(it.refused(trash(u64::MAX)), RefusalCode::Invalid);
    it.run(trash(60));
    it.run(requests::delete(VOL, true));
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Deleting);
    assert_eq!(it.refused(restore("")), RefusalCode::NotReady);
}

#[test]
fn the_first_level_has_no_renaming_and_no_trash() {
    let mut it = TestCluster::at_level(Level::FIRST, 3);
    it.ready_volume();
    assert!(!rename("new").is_known_at(Level::FIRST));
    let keep = NewSpaceLimits {
        keep_deleted_s: Some(60),
        ..NewSpaceLimits::default()
    };
    assert!(!Command::SetSpaceLimits(keep).is_known_at(Level::FIRST));
    assert!(Command::SetSpaceLimits(NewSpaceLimits::default()).is_known_at(Level::FIRST));
}
