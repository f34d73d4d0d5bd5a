//! Tests rule V23 with metad's state machine: a replica is not deleted while the newest stamp lists it as in sync.

use crate::desired_slices::DesiredSlices;
use crate::event::Request;
use control_state::desired_state::slices_of_server;
use control_state::fixtures::{TestCluster, VOL, server, store};
use control_state::{Command, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{MembershipSeq, Nsid, ReplicaId, ServerId, StoreId};

/// Moves a replica from store 2 to store 4. The host is lost before it stamps the membership without store 2.
fn moved(level: Level) -> TestCluster {
    let mut it = TestCluster::at_level(level, 3);
    it.ready_volume();
    it.run(server(4));
    it.run(store(4, 4));
    let (volume, epoch) = (VOL, it.attach(1).epoch);
    for isr in [vec![1, 2, 3, 4], vec![1, 3, 4]] {
        let (from, to) = (ReplicaId(2), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        assert_eq!(
            it.run(Command::ChangeVolume { volume, change }),
            Reply::Done
        );
        let (seq, new_isr) = (
            it.state.volumes[&VOL].seq,
            isr.into_iter().map(ReplicaId).collect(),
        );
        let reply = it.run(Command::SetIsr {
            volume,
            epoch,
            seq,
            new_isr,
        });
        assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}");
    }
    it.run(Command::ForceDetach { volume });
    it
}

/// Starts the storaged of one server. Returns it with its only slice.
fn storaged(it: &TestCluster, number: u32) -> (DesiredSlices, Nsid) {
    let desired = slices_of_server(&it.state, ServerId(number));
    let (mut slices, nsid) = (DesiredSlices::default(), desired[0].nsid);
    slices.registered(0, StoreId(number));
    slices.set_desired(desired);
    (slices, nsid)
}

fn deletes_old_slice(it: &TestCluster) -> bool {
    let (mut slices, nsid) = storaged(it, 2);
    slices.due_requests()
        == [Request::Remove {
            store_index: 0,
            nsid,
        }]
}

fn reports(slices: &mut DesiredSlices) -> Vec<Command> {
    slices.due_requests();
    slices.take_commands()
}

#[test]
fn a_departed_replica_is_deleted_only_after_a_member_is_stamped_without_it() {
    let mut it = moved(Level(14));
    assert!(!deletes_old_slice(&it));
    assert!(
        it.state.volumes[&VOL].offline_resilver.is_some(),
        "a storaged must stamp the members"
    );
    let seq = it.state.volumes[&VOL].seq;
    let (mut member, nsid) = storaged(&it, 1);
    member.on_stamped(0, nsid, MembershipSeq(seq.0 - 1));
    assert_eq!(reports(&mut member), []);

    let before = it.state.servers[&ServerId(2)].desired_index;
    member.on_stamped(0, nsid, seq);
    assert_eq!(it.run(reports(&mut member).remove(0)), Reply::Done);
    assert!(it.state.servers[&ServerId(2)].desired_index > before);
    assert!(deletes_old_slice(&it));
    assert_eq!(it.state.volumes[&VOL].offline_resilver, None);
}

#[test]
fn an_older_stamp_or_that_of_a_former_member_releases_nothing() {
    let mut it = moved(Level(14));
    let newest = it.state.volumes[&VOL].seq;
    for (number, seq) in [(1, MembershipSeq(newest.0 - 1)), (2, newest)] {
        let (volume, nsid) = (VOL, storaged(&it, number).1);
        let change = VolumeChange::SliceStamped { nsid, seq };
        it.run(Command::ChangeVolume { volume, change });
        assert!(!deletes_old_slice(&it));
    }
}

#[test]
fn a_stamp_that_is_still_awaited_is_reported_again_only_after_the_answer() {
    let it = moved(Level(14));
    let seq = it.state.volumes[&VOL].seq;
    let (mut member, nsid) = storaged(&it, 1);
    for expected in [1, 0] {
        member.on_stamped(0, nsid, seq);
        member.retry();
        assert_eq!(reports(&mut member).len(), expected);
    }
    member.stamps.on_answer(nsid, seq);
    member.retry();
    assert_eq!(reports(&mut member).len(), 1);
}

#[test]
fn at_level_13_a_departed_replica_is_deleted_at_once() {
    assert!(deletes_old_slice(&moved(Level(13))));
}
