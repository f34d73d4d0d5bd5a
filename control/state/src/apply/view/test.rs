//! Tests of creating and deleting views.

use crate::desired_state::{attachments_of_host, slices_of_server};
use crate::test::{TestCluster, VOL, requests};
use crate::{Command, HostId, Origin, RefusalCode, Reply};
use shardmap::units::{Generation, ServerId, VolumeId};

const VIEW: VolumeId = VolumeId([9; 16]);

fn create(name: &str, volume: VolumeId, generation: u32) -> Command {
    Command::CreateView {
        id: VIEW,
        name: name.into(),
        origin: Origin {
            volume,
            generation: Generation(generation),
        },
    }
}

/// A volume with one snapshot, complete or not.
fn with_snapshot(complete: bool) -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "s"));
    if complete {
        it.run(requests::complete(VOL, epoch, 1));
    }
    it
}

#[test]
fn a_view_is_ready_at_once_and_reads_the_slices_of_the_volume() {
    let mut it = with_snapshot(true);
    let provisioned = it.state.provisioned_bytes();
    assert_eq!(it.run(create("old", VOL, 1)), Reply::Volume(VIEW));
    assert_eq!(
        it.state.provisioned_bytes(),
        provisioned,
        "it costs nothing"
    );
    let grant = it.attach_volume(VIEW, 2);
    assert_eq!(grant.view, Some(Generation(1)));
    assert_eq!(grant.map, it.state.volumes[&VOL].map);
    let holder = it.attach(1);
    assert_eq!((holder.view, &holder.slices), (None, &grant.slices));
    assert_eq!(grant.slices.len(), 3);
    let desired = attachments_of_host(&it.state, HostId(2));
    assert_eq!(desired[0].slices, grant.slices);
    let slices = slices_of_server(&it.state, ServerId(1));
    assert!(slices.iter().all(|s| s.volume == VOL));
}

#[test]
fn a_view_needs_a_complete_snapshot_and_cannot_have_snapshots() {
    let mut it = with_snapshot(false);
    assert_eq!(it.refused(create("old", VOL, 1)), RefusalCode::NotReady);
    let mut it = with_snapshot(true);
    assert_eq!(it.refused(create("old", VOL, 2)), RefusalCode::NotFound);
    assert_eq!(
        it.refused(create("old", VolumeId([5; 16]), 1)),
        RefusalCode::NotFound
    );
    assert_eq!(it.refused(create("v", VOL, 1)), RefusalCode::NameTaken);
    assert_eq!(
        it.refused(create("not a name", VOL, 1)),
        RefusalCode::Invalid
    );
    it.run(create("old", VOL, 1));
    assert_eq!(
        it.refused(requests::snapshot(&[VIEW], "s")),
        RefusalCode::Invalid
    );
}

#[test]
fn a_snapshot_cannot_be_deleted_while_it_has_a_view() {
    let mut it = with_snapshot(true);
    it.run(create("old", VOL, 1));
    let declare_lost = requests::delete_snapshot(VOL, 1);
    assert_eq!(it.refused(declare_lost.clone()), RefusalCode::StillUsed);
    it.run(Command::ForceDetach { volume: VOL });
    assert_eq!(
        it.refused(requests::delete(VOL, true)),
        RefusalCode::StillUsed
    );
    assert_eq!(it.run(requests::delete(VIEW, true)), Reply::Done);
    assert!(!it.state.volumes.contains_key(&VIEW));
    assert_eq!(it.run(declare_lost), Reply::Done);
}

#[test]
fn a_view_needs_no_verification_after_a_restore() {
    let mut it = with_snapshot(true);
    it.run(create("old", VOL, 1));
    it.run(Command::BeginLineage { lineage: 9 });
    let verified = [VOL, VIEW].map(|id| it.state.volumes[&id].verified);
    assert_eq!(verified, [false, true]);
}
