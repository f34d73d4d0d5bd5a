//! Tests that a volume that an orchestrator such as Kubernetes attaches is formatted only once, and never over data.

use crate::apply::clone::test::create;
use crate::test::{TestCluster, VOL, requests};
use crate::*;
use shardmap::units::{Epoch, Generation, StoreId, VolumeId};
use std::collections::BTreeSet;

const CLONE: VolumeId = VolumeId([9; 16]);

const fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume {
        volume: VOL,
        change,
    }
}

const fn publish(host: u32) -> Command {
    change(VolumeChange::Publish(HostId(host)))
}

fn release(host: Option<u32>, force: bool) -> Command {
    let host = host.map(HostId);
    change(VolumeChange::Release { host, force })
}

const fn record(epoch: Epoch, content: Content) -> Command {
    change(VolumeChange::Content { epoch, content })
}

fn snapshot(it: &mut TestCluster) {
    it.run(requests::snapshot(&[VOL], "s"));
}

fn complete(it: &mut TestCluster, epoch: Epoch) {
    it.run(requests::complete(VOL, epoch, 1));
}

/// Builds a volume that is published to host 1 and attached there.
fn published() -> (TestCluster, Epoch) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(publish(1));
    let attach = requests::attach(VOL, 1);
    let grant = it.granted(attach);
    (it, grant.epoch)
}

fn content(it: &TestCluster) -> Content {
    it.state.volumes[&VOL].content
}

#[test]
fn a_volume_may_be_formatted_until_its_holder_records_its_content() {
    let (mut it, epoch) = published();
    assert_eq!(content(&it), Content::Empty);
    let newer = Epoch(epoch.0 + 1);
    assert_eq!(it.run(record(newer, Content::Xfs)), Reply::Fenced { epoch });
    assert_eq!(content(&it), Content::Empty);
    assert_eq!(it.run(record(epoch, Content::Ext4)), Reply::Done);
    assert_eq!(content(&it), Content::Ext4);
    assert_eq!(
        it.refused(record(epoch, Content::Empty)),
        RefusalCode::Invalid
    );
}

#[test]
fn a_manual_attach_makes_the_content_unknown() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    assert_eq!(content(&it), Content::Empty);
    it.attach(1);
    assert_eq!(content(&it), Content::Unknown);
}

#[test]
fn a_clone_inherits_the_content_of_its_snapshot() {
    let (mut it, epoch) = published();
    it.run(record(epoch, Content::Ext4));
    snapshot(&mut it);
    complete(&mut it, epoch);
    it.run(create(CLONE, "c", VOL, 1));
    assert_eq!(it.state.volumes[&CLONE].content, Content::Ext4);
}

/// The snapshot was requested while the volume was empty, and taken after it had been written to.
#[test]
fn what_was_written_while_a_snapshot_was_pending_is_never_formatted() {
    let (mut it, epoch) = published();
    snapshot(&mut it);
    it.run(record(epoch, Content::Ext4));
    complete(&mut it, epoch);
    it.run(create(CLONE, "c", VOL, 1));
    assert_eq!(it.state.volumes[&CLONE].content, Content::Unknown);
}

#[test]
fn a_restored_metad_does_not_know_what_was_written_since() {
    let (mut it, epoch) = published();
    snapshot(&mut it);
    complete(&mut it, epoch);
    it.run(Command::BeginLineage { lineage: 2 });
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.content, Content::Unknown);
    assert_eq!(volume.snapshots[&Generation(1)].content, Content::Unknown);
    assert_eq!((volume.published, volume.desired), (None, None));
}

#[test]
fn a_late_release_does_not_detach_another_host() {
    let (mut it, epoch) = published();
    it.run(release(Some(1), false));
    it.run(Command::Detach { volume: VOL, epoch });
    it.run(publish(2));
    for force in [false, true] {
        assert_eq!(it.run(release(Some(1), force)), Reply::Done);
        let volume = &it.state.volumes[&VOL];
        assert_eq!(volume.desired, Some(HostId(2)));
        assert_eq!(volume.published, Some(HostId(2)));
    }
    assert_eq!(it.run(release(None, false)), Reply::Done);
    assert_eq!(it.state.volumes[&VOL].desired, None);
}

#[test]
fn a_forced_release_fences_the_host() {
    let (mut it, epoch) = published();
    assert_eq!(it.run(release(Some(1), true)), Reply::Done);
    let volume = &it.state.volumes[&VOL];
    assert_eq!((volume.attachment, volume.desired), (None, None));
    assert!(volume.epoch > epoch);
}

#[test]
fn a_retired_volume_is_deleted_with_its_last_snapshot_and_clone() {
    let (mut it, epoch) = published();
    snapshot(&mut it);
    complete(&mut it, epoch);
    let retire = change(VolumeChange::Retire);
    assert_eq!(it.refused(retire.clone()), RefusalCode::StillAttached);
    it.run(release(None, false));
    it.run(Command::Detach { volume: VOL, epoch });
    assert_eq!(it.run(retire), Reply::Done);
    assert_eq!(it.refused(publish(1)), RefusalCode::NotReady);
    let name = it.state.volumes[&VOL].name.clone();
    assert!(it.state.volumes[&VOL].is_deleted(), "its name is free");

    assert_eq!(it.run(create(CLONE, &name, VOL, 1)), Reply::Volume(CLONE));
    it.confirm_all();
    let (volume, generation) = (VOL, Generation(1));
    it.run(Command::DeleteSnapshot { volume, generation });
    assert_eq!(
        it.state.volumes[&VOL].phase,
        Phase::Ready,
        "a clone shows it"
    );
    it.delete(CLONE);
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Deleting);
}

fn keep_deleted(it: &mut TestCluster) {
    it.run(Command::SetSpaceLimits(NewSpaceLimits {
        keep_deleted_s: Some(60),
        ..NewSpaceLimits::default()
    }));
}

fn until(it: &TestCluster) -> Option<u64> {
    it.state.volumes[&VOL].trash.map(|kept| kept.until_unix_ms)
}

#[test]
fn a_retired_volume_can_be_restored_during_the_trash_retention() {
    let retire = change(VolumeChange::Retire);
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    keep_deleted(&mut it);
    assert_eq!(it.run(retire.clone()), Reply::Done);
    assert_eq!(until(&it), Some(60_001));
    assert!(!it.state.volumes[&VOL].retired, "it has no snapshot");
    it.run(change(VolumeChange::Restore(String::new())));

    it.run(publish(1));
    let attach = requests::attach(VOL, 1);
    let grant = it.granted(attach);
    snapshot(&mut it);
    complete(&mut it, grant.epoch);
    it.run(release(None, false));
    let (volume, epoch) = (VOL, grant.epoch);
    it.run(Command::Detach { volume, epoch });
    it.run(retire);
    assert_eq!(until(&it), Some(60_001));
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it.delete(CLONE);
    let generation = Generation(1);
    let delete = Command::DeleteSnapshot { volume, generation };
    let mut late = it.clone();
    it.run(delete.clone());
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Ready);
    assert!(!it.state.volumes[&VOL].retired, "it is in the trash alone");

    late.state.volumes.get_mut(&VOL).unwrap().trash = Some(Trash::default());
    let mut wrong_clock = late.clone();
    wrong_clock.run(delete.clone());
    assert_eq!(wrong_clock.state.volumes[&VOL].phase, Phase::Ready);
    for elapsed_ms in [0, 60_000] {
        late.run(Command::CountRetention { elapsed_ms });
    }
    late.run(delete);
    assert_eq!(late.state.volumes[&VOL].phase, Phase::Deleting);
}

#[test]
fn a_clone_does_not_wait_for_offline_servers_if_others_have_its_data() {
    let (mut it, epoch) = published();
    snapshot(&mut it);
    complete(&mut it, epoch);
    let without = |stores: &[u32]| {
        let avoid: BTreeSet<StoreId> = stores.iter().map(|s| StoreId(*s)).collect();
        let Command::CreateClone {
            id, name, origin, ..
        } = create(CLONE, "c", VOL, 1)
        else {
            unreachable!()
        };
        Command::CreateClone {
            id,
            name,
            origin,
            avoid,
        }
    };
    let mut all_away = it.clone();
    all_away.run(without(&[1, 2, 3]));
    assert_eq!(all_away.state.volumes[&CLONE].isr.len(), 3);
    it.run(without(&[2]));
    assert_eq!(it.state.volumes[&CLONE].isr, crate::test::replicas(&[1, 3]));
}
