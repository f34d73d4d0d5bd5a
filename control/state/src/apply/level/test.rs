//! Tests raising the cluster's *level* (the version of metad's state and commands), and which commands and fields each
//! level accepts.

use crate::desired_state::attachments_of_host;
use crate::test::{TestCluster, VOL, server};
use crate::*;
use shardmap::level::{self, Level};
use shardmap::units::{Generation, ServerId, VolumeId};
use std::collections::BTreeSet;

fn raise(level: Level, without: &[u32]) -> Command {
    Command::SetLevel {
        level,
        without: without.iter().map(|id| ServerId(*id)).collect(),
        without_members: BTreeSet::new(),
    }
}

fn first_level() -> TestCluster {
    let mut it = TestCluster::at_level(Level::FIRST, 3);
    it.ready_volume();
    assert_eq!(it.state.level(), Level::FIRST);
    it
}

#[test]
fn levels_are_raised_one_at_a_time_and_never_lowered() {
    let mut it = first_level();
    it.level = Level(12);
    let after_next = Level::FIRST.next().next();
    assert_eq!(it.refused(raise(after_next, &[])), RefusalCode::Invalid);
    assert_eq!(it.refused(raise(Level(12), &[9])), RefusalCode::NotFound);
    assert_eq!(it.run(raise(Level(12), &[])), Reply::Done);
    assert_eq!(it.state.level(), Level(12));
    assert_eq!(it.state.events.back().unwrap().kind, "LevelRaised");
    assert_eq!(it.run(raise(Level(12), &[])), Reply::Done, "again");
    assert_eq!(it.refused(raise(Level::FIRST, &[])), RefusalCode::Invalid);
    it.level = Level(13);
    assert_eq!(it.run(raise(Level(13), &[])), Reply::Done);
    assert_eq!(it.state.level(), Level(13));
}

#[test]
fn commands_of_an_earlier_level_are_applied_and_those_of_a_later_level_refused() {
    let mut it = first_level();
    it.level = Level(12);
    assert_eq!(it.refused(server(4)), RefusalCode::Schema);
    it.run(raise(Level(12), &[]));
    it.level = Level::FIRST;
    assert_eq!(it.run(server(4)), Reply::Server(ServerId(4)));
}

#[test]
fn hosts_do_not_use_a_left_out_server_until_it_registers_again() {
    let mut it = first_level();
    it.attach(1);
    it.level = Level(12);
    let port_of = |it: &TestCluster, server: u32| {
        let ours = attachments_of_host(&it.state, HostId(1)).remove(0);
        let slice = ours.slices.iter().find(|s| s.server == ServerId(server));
        slice.unwrap().address.port()
    };
    let before = it.state.hosts[&HostId(1)].desired_index;
    it.run(raise(Level(12), &[2]));
    let raised = it.state.hosts[&HostId(1)].desired_index;
    assert!(raised > before, "its user hears of it");
    assert_eq!((port_of(&it, 1), port_of(&it, 2)), (4421, 0));
    it.run(server(2));
    assert!(it.state.hosts[&HostId(1)].desired_index > raised);
    assert_eq!(port_of(&it, 2), 4422);
}

#[test]
fn the_last_copy_is_not_left_out() {
    let mut it = first_level();
    it.level = Level(12);
    let all = raise(Level(12), &[1, 2, 3]);
    assert_eq!(it.refused(all), RefusalCode::LastReplica);
    it.run(raise(Level(12), &[1, 2]));
    assert_eq!(it.state.level(), Level(12));
}

#[test]
fn members_of_the_first_release_read_their_commands_and_no_others() {
    let last = Command::CompleteRollback {
        volume: VOL,
        epoch: shardmap::units::Epoch(1),
        rollback: Rollback {
            to: Generation(1),
            before: Generation(2),
        },
    };
    assert!(last.is_known_at(Level::FIRST));
    let first_of_next = raise(Level(12), &[]);
    assert!(!first_of_next.is_known_at(Level::FIRST));
    assert!(first_of_next.is_known_at(Level(12)));
}

#[test]
fn a_field_of_a_later_level_is_omitted_earlier_and_never_silently_lost() {
    let write = |level, state: &State| level::at(level, || postcard::to_vec(state));
    let read = |level, bytes: &[u8]| level::at(level, || postcard::from_bytes::<State>(bytes));
    let mut it = first_level();
    let (old, new) = (Level::FIRST, Level(12));
    let bytes = write(old, &it.state).unwrap();
    assert_eq!(read(old, &bytes).unwrap(), it.state);
    // One byte for each slice, two for each server, three for each store, 15 for the volume, four for the cluster.
    let more = 3 + 2 * 3 + 3 * 3 + 15 + 4;
    assert_eq!(write(new, &it.state).unwrap().len(), bytes.len() + more);
    // Level 13 adds the cluster's schedules, restore time and nine fields of security, and the volume's front end,
    // sector size, run records, `reverted`, S3 replica, flatten and two read numbers.
    assert_eq!(
        write(Level(13), &it.state).unwrap().len(),
        bytes.len() + more + 19
    );
    it.state.servers.get_mut(&ServerId(2)).unwrap().left_out = true;
    assert!(write(old, &it.state).is_err());
    let bytes = write(new, &it.state).unwrap();
    assert_eq!(read(new, &bytes).unwrap(), it.state);
}

#[test]
fn a_volume_can_be_created_at_either_level() {
    let mut it = first_level();
    assert_eq!(it.second_volume(), VolumeId([8; 16]));
    it.level = Level(12);
    it.run(raise(Level(12), &[]));
    it.attach(2);
}

#[test]
fn level_14_wakes_every_server() {
    let mut it = first_level();
    for level in [12, 13, 14].map(Level) {
        let before = it.state.servers.values().map(|s| s.desired_index).max();
        it.level = level;
        assert_eq!(it.run(raise(level, &[])), Reply::Done);
        let after = it.state.servers.values().map(|s| s.desired_index).min();
        assert_eq!(after > before, level == Level(14), "{level}");
    }
}

#[test]
fn a_reservation_that_release_0_4_cannot_decode_is_unknown_at_its_level() {
    let reserve = |reservation| Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::Reserve(reservation),
    };
    assert!(reserve(Reservation::Full).is_known_at(Level(14)));
    assert!(!reserve(Reservation::Guaranteed).is_known_at(Level(14)));
    assert_eq!(reserve(Reservation::Guaranteed).required_level(), Level(15));
}
