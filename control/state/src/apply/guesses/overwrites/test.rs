//! Tests when overwritten guesses leave the list.

use super::*;
use crate::apply::clone::test::create;
use crate::desired_state::attachments_of_host;
use crate::fixtures::s3_replica::change;
use crate::fixtures::{TestCluster, VOL, requests};
use crate::{Command, GuessedRange, HostId, VolumeChange};

fn ranges(blocks: &[u64]) -> Vec<GuessedRange> {
    let range = |start: &u64| GuessedRange {
        start: *start,
        blocks: 1,
        is_approximate: false,
    };
    blocks.iter().map(range).collect()
}

fn guess(it: &mut TestCluster, generation: u32, blocks: &[u64]) {
    let nsid = it.state.volumes[&VOL].slices[0];
    let (ranges, oldest) = (ranges(blocks), Generation(generation));
    it.run(change(
        VOL,
        VolumeChange::ReportGuesses {
            nsid,
            ranges,
            oldest,
        },
    ));
}

fn snapshot(it: &mut TestCluster) {
    let volume = &it.state.volumes[&VOL];
    let (epoch, head) = (volume.epoch, volume.head.0);
    it.run(requests::snapshot(&[VOL], &format!("s{head}")));
    assert_eq!(it.run(requests::complete(VOL, epoch, head)), Reply::Done);
}

/// Returns an attached volume with snapshot 1, and with guesses of blocks 5, 6 and 9 in generation 2.
fn guessed() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    snapshot(&mut it);
    guess(&mut it, 2, &[5, 6, 9]);
    it
}

/// Returns the host's report that it has overwritten all guesses except these.
fn all_but(it: &TestCluster, blocks: &[u64]) -> Command {
    let desired = &attachments_of_host(&it.state, HostId(1))[0];
    let remaining = HeadGuesses::covering(desired.guesses.version, ranges(blocks));
    let epoch = desired.epoch.unwrap();
    change(VOL, VolumeChange::GuessesOverwritten { epoch, remaining })
}

#[track_caller]
fn listed_after(command: Command, it: &mut TestCluster) -> Vec<u64> {
    let reply = it.run(command);
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    let ranges = it.state.volumes[&VOL].guesses.ranges.iter();
    ranges.flat_map(|range| range.start..range.end()).collect()
}

#[test]
fn overwritten_guesses_leave_the_list_despite_an_older_snapshot() {
    let it = &mut guessed();
    assert_eq!(listed_after(all_but(it, &[6, 7]), it), [6]);
    assert_eq!(listed_after(all_but(it, &[]), it), [0; 0]);
    assert_ne!(it.state.volumes[&VOL].guesses.cleared_index, 0);
}

#[test]
fn a_snapshot_and_its_clone_keep_an_overwritten_guess_listed() {
    let (it, clone) = (&mut guessed(), VolumeId([9; 16]));
    snapshot(it);
    it.run(create(clone, "copy", VOL, 2));
    it.confirm_all();
    assert_eq!(listed_after(all_but(it, &[]), it), [5, 6, 9]);
    snapshot(it);
    guess(it, 4, &[9]);
    assert_eq!(
        listed_after(requests::delete_snapshot(VOL, 2), it),
        [5, 6, 9]
    );
    it.delete(clone);
    assert_eq!(it.state.volumes[&VOL].guesses.ranges, ranges(&[9]));
}

#[test]
fn a_guess_that_an_older_clone_may_have_stays_listed() {
    let (it, clone) = (&mut guessed(), VolumeId([9; 16]));
    it.run(create(clone, "copy", VOL, 1));
    it.confirm_all();
    guess(it, 1, &[1]);
    it.delete(clone);
    it.run(requests::delete_snapshot(VOL, 1));
    assert_eq!(listed_after(all_but(it, &[]), it), [1, 5, 6, 9]);
}

#[test]
fn an_overwrite_counts_neither_after_a_new_guess_nor_from_a_fenced_host() {
    let it = &mut guessed();
    let late = all_but(it, &[]);
    guess(it, 2, &[5]);
    assert_eq!(listed_after(late, it), [5, 6, 9]);
    let late = all_but(it, &[]);
    it.run(Command::ForceDetach { volume: VOL });
    assert_eq!(listed_after(late, it), [5, 6, 9]);
}

#[test]
fn a_rollback_gives_the_head_the_guesses_of_its_snapshot() {
    for (to, listed) in [(1, &[][..]), (2, &[5, 6, 9]), (3, &[9])] {
        let (it, volume) = (&mut guessed(), VOL);
        snapshot(it);
        it.run(all_but(it, &[9]));
        snapshot(it);
        it.run(Command::ClearDesiredAttachment { volume });
        it.run(Command::ForceDetach { volume });
        let (to, keep_as) = (Generation(to), "before".into());
        assert_eq!(
            listed_after(
                Command::RollBack {
                    volume,
                    to,
                    keep_as
                },
                it
            ),
            [5, 6, 9]
        );
        let in_head = it.state.volumes[&VOL].guesses.in_head();
        assert_eq!(
            in_head,
            HeadGuesses::covering(in_head.version, ranges(listed))
        );
    }
}
