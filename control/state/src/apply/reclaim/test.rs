//! Tests the reclaim of devices that are not the disks of virtual machines. The backup requests the volume on host 1.

use crate::fixtures::requests::{attach, attach_for_vm, reclaim, reclaim_device, release};
use crate::fixtures::{TestCluster, VOL};
use crate::{Command, HostId, RefusalCode, Reply, VolumeChange};
use shardmap::device::Via;
use shardmap::level::Level;
use shardmap::units::Epoch;

fn old(counter: u64) -> Epoch {
    Epoch::new(1, counter).unwrap()
}

fn by(host: u32) -> Command {
    reclaim_device(VOL, host, old(9), old(7))
}

fn restored() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    assert_eq!(it.run(Command::BeginLineage { lineage: 2 }), Reply::Done);
    it
}

#[test]
fn a_reclaim_replaces_the_request_of_the_backup_and_continues_the_attachment() {
    assert_eq!(by(1).required_level(), Level(15));
    for (host, other) in [(1, 2), (2, 1)] {
        let mut it = restored();
        let grant = it.granted(by(host));
        assert_eq!((grant.held_since, grant.via), (old(7), Via::Nbd));
        let volume = &it.state.volumes[&VOL];
        assert_eq!((volume.desired, volume.vm), (Some(HostId(host)), false));
        assert_eq!(it.refused(by(other)), RefusalCode::AttachedElsewhere);
        assert_eq!(it.granted(attach(VOL, host)).held_since, old(7));
    }
}

#[test]
fn a_guest_reclaims_a_volume_that_the_backup_requests_without_vm() {
    for host in [1, 2] {
        let mut it = restored();
        it.granted(reclaim(VOL, host, old(9), &[]));
        assert!(it.state.volumes[&VOL].vm);
    }
}

#[test]
fn a_reclaim_does_not_replace_the_request_of_an_orchestrator_or_of_a_guest() {
    let publish = Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::Publish(HostId(2)),
    };
    for request in [publish, attach_for_vm(VOL, 2, false)] {
        let mut it = restored();
        it.run(release(VOL, 1, false));
        assert_eq!(it.run(request), Reply::Done);
        assert_eq!(it.refused(by(1)), RefusalCode::AttachedElsewhere);
    }
}

#[test]
fn a_force_detached_host_cannot_reclaim_whether_metad_records_it_or_not() {
    let cases = [
        (1, Command::ForceDetach { volume: VOL }),
        (1, release(VOL, 1, true)),
        (2, release(VOL, 2, true)),
    ];
    for (host, command) in cases {
        let mut it = restored();
        assert_eq!(it.run(command), Reply::Done);
        assert_eq!(it.refused(by(host)), RefusalCode::NotDesired);
    }
}
