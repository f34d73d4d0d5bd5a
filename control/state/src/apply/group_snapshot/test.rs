//! Tests crash-consistent snapshots of several volumes (group snapshots): which host or server may complete each
//! volume's snapshot, and which failures abort the whole group.

use crate::desired_state::attachments_of_host;
use crate::model::GroupStep;
use crate::test::{TestCluster, VOL, requests};
use crate::{Command, HostId, RefusalCode, Reply, VolumeChange};
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, StoreId, VolumeId};
use std::collections::BTreeMap;

const SECOND: VolumeId = VolumeId([8; 16]);

fn create() -> Command {
    requests::snapshot(&[VOL, SECOND], "s")
}

fn hold(volume: VolumeId, epoch: Epoch) -> Command {
    Command::HoldSnapshot {
        volume,
        epoch,
        generation: Generation(1),
    }
}

fn complete(volume: VolumeId, epoch: Epoch, held: bool) -> Command {
    Command::CompleteSnapshot {
        volume,
        epoch,
        generation: Generation(1),
        held,
    }
}

/// Builds two attached volumes with a pending group snapshot.
fn begun() -> (TestCluster, [Epoch; 2]) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    let epochs = [VOL, SECOND].map(|volume| it.attach_volume(volume, 1).epoch);
    assert_eq!(it.run(create()), Reply::Done);
    (it, epochs)
}

fn state(it: &TestCluster, volume: VolumeId) -> Option<SnapshotState> {
    let snapshot = it.state.volumes[&volume].snapshots.get(&Generation(1))?;
    Some(snapshot.state)
}

fn holds(it: &TestCluster) -> [bool; 2] {
    [VOL, SECOND].map(|volume| it.state.volumes[&volume].generations().hold)
}

fn is_abandoned(it: &TestCluster, volume: VolumeId) -> bool {
    let snapshot = it.state.volumes[&volume].snapshots.get(&Generation(1));
    it.state.groups.is_empty() && snapshot.is_none_or(|s| s.aborted)
}

#[test]
fn a_new_holder_does_not_complete_a_finished_part_again() {
    let (mut it, [first, second]) = begun();
    it.run(hold(VOL, first));
    it.run(hold(SECOND, second));
    it.run(complete(VOL, first, true));
    let grant = it.attach_volume(VOL, 1);
    assert_eq!(state(&it, VOL), Some(SnapshotState::Pending));
    assert_eq!(grant.generations.pending(), None);
    let desired = attachments_of_host(&it.state, HostId(1));
    let pending = desired.iter().map(|d| (d.volume, d.generations.pending()));
    let pending = BTreeMap::from_iter(pending);
    assert_eq!(
        [pending[&VOL], pending[&SECOND]],
        [None, Some(Generation(1))]
    );
}

#[test]
fn a_group_is_cut_when_all_volumes_hold_and_complete_when_all_parts_are() {
    let (mut it, [first, second]) = begun();
    assert_eq!(holds(&it), [true, true]);
    let reported = attachments_of_host(&it.state, HostId(1));
    assert!(reported.iter().all(|d| d.generations.hold));
    assert_eq!(it.run(hold(VOL, first)), Reply::Done);
    assert_eq!(it.run(hold(VOL, first)), Reply::Done, "the answer was lost");
    assert_eq!(holds(&it), [true, true]);
    assert_eq!(it.run(hold(SECOND, second)), Reply::Done);
    assert_eq!(holds(&it), [false, false]);
    let woken = it.state.hosts[&HostId(1)].desired_index;
    assert_eq!(woken, it.state.applied_index);
    it.run(complete(SECOND, second, true));
    it.run(complete(SECOND, second, true));
    assert_eq!(state(&it, SECOND), Some(SnapshotState::Pending));
    it.run(complete(VOL, first, true));
    for volume in [VOL, SECOND] {
        assert_eq!(state(&it, volume), Some(SnapshotState::Complete));
    }
    assert!(it.state.groups.is_empty());
}

#[test]
fn a_revert_of_the_last_copy_of_a_finished_part_aborts_the_group() {
    let (mut it, [first, second]) = begun();
    it.run(hold(VOL, first));
    it.run(hold(SECOND, second));
    it.run(complete(VOL, first, true));
    for nsid in it.state.volumes[&VOL].slices.clone() {
        assert!(!is_abandoned(&it, VOL), "another replica has the part");
        let (volume, change) = (VOL, VolumeChange::SliceReverted(nsid));
        it.run(Command::ChangeVolume { volume, change });
    }
    it.run(complete(SECOND, second, true));
    assert_eq!([state(&it, VOL), state(&it, SECOND)], [None, None]);
    assert!(it.state.volumes[&VOL].reverted);
}

/// A storaged would complete the parts with the data of the images, which may be from different times.
#[test]
fn a_revert_of_detached_volumes_aborts_their_group_from_level_14() {
    for level in [13, 14] {
        let mut it = TestCluster::at_level(Level(level), 3);
        it.ready_volume();
        it.second_volume();
        assert_eq!(it.run(create()), Reply::Done);
        for store in [1, 2, 3].map(StoreId) {
            it.run(Command::ReportReverted { store });
        }
        let abandoned = [VOL, SECOND].map(|volume| is_abandoned(&it, volume));
        assert_eq!(abandoned, [level == 14; 2]);
    }
}

#[test]
fn a_holder_that_released_writes_too_early_aborts_the_group() {
    let (mut it, [first, second]) = begun();
    it.run(hold(VOL, first));
    it.run(hold(SECOND, second));
    it.run(complete(SECOND, second, true));
    it.run(complete(VOL, first, false));
    assert_eq!([state(&it, VOL), state(&it, SECOND)], [None, None]);
    assert_eq!(it.run(create()), Reply::Done, "the name is free");
    let kinds = it.state.events.iter().map(|e| e.kind.as_str());
    assert_eq!(kinds.filter(|k| *k == "SnapshotAbandoned").count(), 2);
}

#[test]
fn the_snapshots_of_an_aborted_group_are_completed_and_then_deleted() {
    let (mut it, [first, second]) = begun();
    it.run(hold(VOL, first));
    it.run(complete(VOL, first, false)); // the others never held
    assert_eq!(state(&it, VOL), None);
    assert_eq!(state(&it, SECOND), Some(SnapshotState::Pending));
    assert!(is_abandoned(&it, SECOND) && holds(&it) == [false, false]);
    let one = requests::snapshot(&[SECOND], "s");
    assert_eq!(it.refused(one.clone()), RefusalCode::NotReady);
    it.run(complete(SECOND, second, true));
    assert_eq!(state(&it, SECOND), None);
    assert_eq!(it.run(one), Reply::Done);
}

/// After each of these events, it is unknown whether writes were held throughout.
#[test]
fn a_group_is_aborted_when_an_incomplete_part_loses_its_holder() {
    type End = fn(Epoch) -> Command;
    let ends: [(&str, End); 3] = [
        ("restart of the holder", |_| requests::attach(VOL, 1)),
        ("detach", |epoch| Command::Detach { volume: VOL, epoch }),
        ("force", |_| Command::ForceDetach { volume: VOL }),
    ];
    for (what, end) in ends {
        let (mut it, [first, second]) = begun();
        it.run(hold(VOL, first));
        it.run(hold(SECOND, second));
        it.run(end(first));
        assert!(
            is_abandoned(&it, VOL) && is_abandoned(&it, SECOND),
            "{what}"
        );
        let (mut it, [first, second]) = begun();
        it.run(hold(VOL, first));
        it.run(hold(SECOND, second));
        it.run(complete(VOL, first, true));
        it.run(end(first));
        assert!(
            !is_abandoned(&it, SECOND),
            "{what}, but its part was complete"
        );
    }
}

#[test]
fn a_fenced_holder_holds_nothing() {
    let (mut it, [first, second]) = begun();
    it.run(hold(SECOND, second));
    it.run(Command::ForceDetach { volume: VOL });
    let late = it.run(hold(VOL, first));
    assert!(matches!(late, Reply::Fenced { .. }));
    assert!(is_abandoned(&it, SECOND));
}

/// Builds two volumes. The first is attached, and the second is unfenced after a forced detach.
fn with_unfenced() -> (TestCluster, Epoch) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    it.attach_volume(SECOND, 1);
    it.run(Command::ForceDetach { volume: SECOND });
    let first = it.attach_volume(VOL, 1).epoch;
    (it, first)
}

/// Starts an offline resilver of the volume, and returns its epoch.
fn begin_offline_resilver(it: &mut TestCluster, volume: VolumeId) -> Epoch {
    let server = it.state.volumes[&volume].offline_resilver.unwrap().server;
    it.granted(requests::begin_offline_resilver(volume, server))
        .epoch
}

#[test]
fn only_the_first_holder_of_an_unfenced_volume_may_complete_its_part() {
    let (mut it, first) = with_unfenced();
    it.run(create());
    it.run(hold(VOL, first));
    assert_eq!(holds(&it), [true, true], "its host may still write");
    let epoch = begin_offline_resilver(&mut it, SECOND);
    it.run(hold(SECOND, epoch));
    assert_eq!(holds(&it), [false, false]);
    it.run(complete(SECOND, epoch, true));
    let part = it.state.volumes[&SECOND].pending_part().unwrap();
    assert_eq!(part.step, GroupStep::Complete);
    // The holder may detach before the other parts are complete, and a later holder changes nothing.
    let volume = SECOND;
    it.run(Command::Detach { volume, epoch });
    assert_eq!(it.state.volumes[&SECOND].offline_resilver, None);
    it.attach_volume(SECOND, 1);
    it.run(complete(VOL, first, true));
    assert_eq!(state(&it, SECOND), Some(SnapshotState::Complete));
    // Another holder has opened all its stores, so the previous host is fenced.
    assert!(!it.state.volumes[&SECOND].unfenced);
}

#[test]
fn a_cleanly_detached_volume_counts_as_held() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    let epoch = it.attach_volume(SECOND, 1).epoch;
    it.run(Command::ClearDesiredAttachment { volume: SECOND });
    let volume = SECOND;
    it.run(Command::Detach { volume, epoch });
    let first = it.attach_volume(VOL, 1).epoch;
    it.run(create());
    it.run(hold(VOL, first));
    assert_eq!(holds(&it), [false, false]);
    // A holder that attaches after the cut has no writes to hold, and may be replaced.
    begin_offline_resilver(&mut it, SECOND);
    let second = it.attach_volume(SECOND, 1).epoch;
    it.run(complete(SECOND, second, false));
    it.run(complete(VOL, first, true));
    assert_eq!(state(&it, VOL), Some(SnapshotState::Complete));
}

#[test]
fn a_host_that_attaches_before_the_cut_must_hold_its_writes() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    let first = it.attach_volume(VOL, 1).epoch;
    it.run(create());
    let second = it.attach_volume(SECOND, 1).epoch;
    it.run(hold(VOL, first));
    assert_eq!(holds(&it), [true, true]);
    it.run(hold(SECOND, second));
    assert_eq!(holds(&it), [false, false]);
    it.run(complete(SECOND, second, false));
    assert!(is_abandoned(&it, VOL));
}

#[test]
fn detached_volumes_are_cut_at_once_and_completed_one_by_one() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    it.run(create());
    assert_eq!(holds(&it), [false, false]);
    for volume in [VOL, SECOND] {
        assert_eq!(state(&it, VOL), Some(SnapshotState::Pending));
        let epoch = begin_offline_resilver(&mut it, volume);
        it.run(complete(volume, epoch, false));
    }
    assert_eq!(state(&it, VOL), Some(SnapshotState::Complete));
}

/// A storaged may still hold the volume after a rollback or the previous snapshot.
#[test]
fn a_storaged_that_is_about_to_detach_does_not_abort_the_group() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    let first = it.attach_volume(VOL, 1).epoch;
    let nsid = it.state.volumes[&SECOND].slices[0];
    let store = it.state.slices[&nsid].store;
    it.run(Command::ReportBlankSlice {
        store: store.real_id(),
        nsid,
    });
    let (volume, epoch) = (SECOND, begin_offline_resilver(&mut it, SECOND));
    it.run(create());
    it.run(Command::Detach { volume, epoch });
    it.run(hold(VOL, first));
    assert_eq!(holds(&it), [false, false]);
    let epoch = begin_offline_resilver(&mut it, SECOND);
    it.run(complete(SECOND, epoch, false));
    it.run(complete(VOL, first, true));
    assert_eq!(state(&it, VOL), Some(SnapshotState::Complete));
}

#[test]
fn a_host_that_takes_a_volume_from_a_storaged_aborts_the_group() {
    let (mut it, _) = with_unfenced();
    it.run(create());
    begin_offline_resilver(&mut it, SECOND);
    let (volume, host) = (SECOND, HostId(1));
    it.run(Command::SetDesiredAttachment { volume, host });
    assert!(is_abandoned(&it, VOL));
}

#[test]
fn a_pending_group_is_deleted_by_any_of_its_names_and_with_any_of_its_volumes() {
    let (mut it, [first, _]) = begun();
    let rm = requests::delete_snapshot(VOL, 1);
    assert_eq!(it.run(rm.clone()), Reply::Done);
    assert!(is_abandoned(&it, VOL) && is_abandoned(&it, SECOND));
    assert_eq!(it.refused(rm), RefusalCode::NotReady, "it is being ended");
    it.run(complete(VOL, first, false));
    assert_eq!(state(&it, VOL), None);

    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.second_volume();
    it.run(create());
    let (volume, with_snapshots) = (SECOND, true);
    it.run(requests::delete(volume, with_snapshots));
    assert!(is_abandoned(&it, VOL));
}
