//! Tests of the state after metad was restored from a backup.

mod lost_commands;

use crate::desired_state::{attachments_of_host, slices_of_server, was_restored_between};
use crate::test::{TestCluster, VOL, replicas, requests, server};
use crate::{Command, HostId, RefusalCode, Reply, VolumeChange, limits};
use shardmap::generations::SnapshotState::{Complete, Pending};
use shardmap::generations::VolumeGenerations;
use shardmap::grant::StoreFindings;
use shardmap::level::Level;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, MembershipSeq, ServerId};

/// Builds a state at the start of a new lineage, restored from a backup with three in-sync stores at seq 1.
fn restored() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    assert_eq!(it.run(Command::BeginLineage { lineage: 2 }), Reply::Done);
    it
}

fn verify(epoch: Epoch, found_seq: u64, isr: &[u32]) -> Command {
    verify_with(&VolumeGenerations::default(), epoch, found_seq, isr)
}

fn verify_with(found: &VolumeGenerations, epoch: Epoch, found_seq: u64, isr: &[u32]) -> Command {
    Command::VerifyMembership {
        volume: VOL,
        epoch,
        seq: MembershipSeq(1),
        found: StoreFindings {
            size_blocks: 0,
            seq: MembershipSeq(found_seq),
            generations: found.clone(),
            unfinished: Unfinished::Nothing,
        },
        isr: replicas(isr),
    }
}

#[test]
fn after_a_restore_epochs_exceed_all_earlier_ones_and_no_volume_is_attached() {
    let mut it = restored();
    let old = Epoch::new(1, 1 << 40).unwrap();
    assert!(it.state.volumes[&VOL].epoch > old);
    assert_eq!(it.state.volumes[&VOL].attachment, None);
    assert_eq!(it.state.last_ids.nsid, 3 + limits::NSIDS_SKIPPED);
    let grant = it.attach(1);
    assert_eq!(grant.epoch, Epoch::new(2, 1).unwrap());
    assert_eq!((grant.verified, grant.held_since), (false, grant.epoch));
    let again = Command::BeginLineage { lineage: 2 };
    assert_eq!(it.refused(again), RefusalCode::Invalid);
    for slice in slices_of_server(&it.state, ServerId(1)) {
        assert!(
            slice.confirmed,
            "a recreated slice must not appear complete"
        );
    }
}

#[test]
fn desired_members_are_cleared_with_the_lost_history() {
    let mut it = TestCluster::with_servers(1);
    let (member, address) = (2, String::new());
    let leaves = Command::SetMember {
        member,
        address,
        last_incarnation: 0,
        if_not_exists: false,
    };
    assert_eq!(it.run(leaves), Reply::Done);
    assert_eq!(it.run(Command::BeginLineage { lineage: 2 }), Reply::Done);
    assert!(it.state.cluster.as_ref().unwrap().members.is_empty());
}

#[test]
fn daemons_that_have_seen_more_of_the_lost_history_are_woken() {
    let mut it = restored();
    let seen = 1 << 40; // a log that was much longer than the backup's
    let woken = |it: &TestCluster| {
        let servers = it.state.servers.values().map(|s| s.desired_index);
        servers
            .chain(it.state.hosts.values().map(|h| h.desired_index))
            .collect::<Vec<_>>()
    };
    let first = woken(&it);
    assert!(first.iter().all(|turn| *turn > seen), "{first:?}");
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    let host = HostId(1);
    assert!(it.state.hosts[&host].desired_index > first[3]);
}

#[test]
fn every_server_learns_of_a_restore_exactly_once() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(server(4)); // without a store
    let turns = |it: &TestCluster| {
        let servers = it.state.servers.iter();
        servers
            .map(|(id, s)| (*id, s.desired_index))
            .collect::<Vec<_>>()
    };
    let before = turns(&it);
    it.run(Command::BeginLineage { lineage: 2 });
    let begun = turns(&it);
    it.run(server(5)); // wakes all
    let later = turns(&it);
    assert_eq!((before.len(), later.len()), (4, 5));
    for (((id, before), (_, begun)), (_, later)) in before.into_iter().zip(begun).zip(later) {
        assert!(was_restored_between(before, begun), "{id}");
        assert!(later > begun && !was_restored_between(begun, later), "{id}");
    }
}

#[test]
fn the_holder_of_a_deleted_volume_is_fenced_from_level_13() {
    for level in [Level(12), Level(13)] {
        let mut it = TestCluster::at_level(level, 3);
        let epoch = Epoch::new(1, 1).unwrap();
        let shrink = requests::set_isr(VOL, epoch, 1, replicas(&[1, 2]));
        for request in [shrink, verify(epoch, 4, &[2])] {
            if level == Level(12) {
                assert_eq!(it.refused(request), RefusalCode::NotFound);
            } else {
                assert_eq!(it.run(request), Reply::Fenced { epoch });
            }
        }
    }
}

#[test]
fn an_unverified_membership_changes_only_by_verification() {
    let mut it = restored();
    let epoch = it.attach(1).epoch;
    let is_told_unverified =
        |it: &TestCluster| attachments_of_host(&it.state, HostId(1))[0].unverified;
    assert!(is_told_unverified(&it));
    let shrink = requests::set_isr(VOL, epoch, 1, replicas(&[1, 2]));
    assert_eq!(it.refused(shrink), RefusalCode::NotReady);
    let old = Epoch::new(1, 1).unwrap();
    assert_eq!(it.run(verify(old, 4, &[2])), Reply::Fenced { epoch });
    assert_eq!(it.refused(verify(epoch, 4, &[9])), RefusalCode::Invalid);
    assert_eq!(it.refused(verify(epoch, 4, &[])), RefusalCode::LastReplica);
    let new = MembershipSeq(2 << 48);
    assert_eq!(it.run(verify(epoch, 4, &[2])), Reply::IsrSet(new));
    let volume = &it.state.volumes[&VOL];
    assert_eq!((&volume.isr, volume.verified), (&replicas(&[2]), true));
    assert!(!is_told_unverified(&it));
    let lost_answer = it.run(verify(epoch, 4, &[2]));
    assert_eq!(lost_answer, Reply::IsrSet(new));
    let (seq, isr) = (new, replicas(&[2]));
    assert_eq!(
        it.run(verify(epoch, 4, &[1, 2])),
        Reply::Stale { seq, isr },
        "once verified, stamps decide nothing"
    );
}

/// The backup has snapshot 1, and 2 is pending. Since then, 1 was deleted, 3 was created, and 4 is pending.
#[test]
fn snapshots_that_were_made_since_the_backup_are_found_and_those_that_were_deleted_go() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    for (name, generation) in [("a", 1), ("restored-3", 2)] {
        let volumes = [VOL].into();
        let name = name.into();
        assert_eq!(
            it.run(Command::CreateSnapshot { volumes, name }),
            Reply::Done
        );
        if generation == 1 {
            it.run(requests::complete(VOL, epoch, 1));
        }
    }
    it.run(Command::BeginLineage { lineage: 2 });
    let delete = requests::delete_snapshot(VOL, 1);
    assert_eq!(it.refused(delete.clone()), RefusalCode::NotReady);
    let epoch = it.attach(1).epoch;
    let now = VolumeGenerations::of(5, [(2, Complete), (3, Complete), (4, Pending)]);
    it.run(verify_with(&now, epoch, 1, &[1, 2, 3]));
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.generations(), now);
    let names = volume.snapshots.values().map(|s| s.name.as_str());
    let names: Vec<_> = names.collect();
    assert_eq!(names, ["restored-3", "restored-3-1", "restored-4"]);
    assert_eq!(it.refused(delete), RefusalCode::NotFound);
}

/// The backup retains two deleted snapshots for a resilver, and the stores have since dropped the first.
#[test]
fn a_retained_snapshot_stays_only_if_the_stores_still_have_it() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    for generation in [1, 2] {
        it.run(requests::snapshot(&[VOL], "s"));
        it.run(requests::complete(VOL, epoch, generation));
        let (volume, change) = (VOL, VolumeChange::DeleteAndRetain(Generation(generation)));
        assert_eq!(
            it.run(Command::ChangeVolume { volume, change }),
            Reply::Done
        );
    }
    it.run(Command::BeginLineage { lineage: 2 });
    let epoch = it.attach(1).epoch;
    let now = VolumeGenerations::of(3, [(2, Complete)]);
    it.run(verify_with(&now, epoch, 1, &[1, 2, 3]));
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.generations(), now);
    assert!(volume.snapshots.is_empty(), "it has no name");
}

#[test]
fn a_snapshot_that_was_pending_in_the_backup_covers_a_lost_growth() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "mon"));
    it.run(requests::complete(VOL, epoch, 1));
    it.run(requests::snapshot(&[VOL], "tue"));
    it.run(Command::BeginLineage { lineage: 2 });
    let grant = it.attach(1);
    let (before, mut generations) = (grant.map.size_blocks, grant.generations);
    generations.snapshots.insert(Generation(2), Complete);
    it.run(Command::VerifyMembership {
        volume: VOL,
        epoch: grant.epoch,
        seq: grant.seq,
        found: StoreFindings {
            size_blocks: 2 * before,
            seq: grant.seq,
            generations,
            unfinished: Unfinished::Nothing,
        },
        isr: grant.isr,
    });
    let sizes = [1, 2].map(|g| it.state.volumes[&VOL].snapshot_blocks(Generation(g)));
    assert_eq!(sizes, [before, 2 * before]);
}
