//! Tests that rolling a volume back to a snapshot writes each differing block once, with the snapshot's contents, and
//! writes no other block.

use super::*;
use proptest::prelude::*;
use shardmap::units::{Blocks, Generation};
use volume::HostFault;

/// Two windows and part of a third.
const SIZE_BLOCKS: u64 = 2 * WINDOW_BLOCKS + 5_000;

fn set(runs: &[(u64, u32)]) -> BlockSet {
    let mut set = BlockSet::new();
    for (start, blocks) in runs {
        set.insert(BlockRange::new(Lba(*start), Blocks(*blocks)).unwrap());
    }
    set
}

/// Returns the blocks of a set that lie in one window.
fn window(of: &BlockSet, from: RegionIndex) -> BlockSet {
    let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
    let blocks = u32::try_from(WINDOW_BLOCKS).unwrap();
    of.clone()
        .take(BlockRange::new(Lba(start), Blocks(blocks)).unwrap())
}

/// Runs a rollback to its end, completing operations in the order that `draw` chooses. A piece reads as zeroes if it
/// overlaps `zeroes`. Returns the blocks that were copied, zeroed, and read as zeroes.
fn run(
    (differing, present, zeroes): (&BlockSet, &BlockSet, &BlockSet),
    mut draw: impl FnMut(usize) -> usize,
) -> [BlockSet; 3] {
    let mut it = RollbackPlan::new(SIZE_BLOCKS, Level::NEWEST);
    let [mut copied, mut zeroed, mut zeroes_read] = std::array::from_fn(|_| BlockSet::new());
    let (mut in_flight, mut is_flushed) = (Vec::new(), false);
    while !it.is_done() {
        while let Some(operation) = it.next_operation() {
            in_flight.push(operation);
            let pieces = |a: &&Operation| {
                matches!(
                    a,
                    Operation::Read(..) | Operation::Write(..) | Operation::Zero(..)
                )
            };
            assert!(in_flight.iter().filter(pieces).count() <= PIECES_MAX);
        }
        let nth = draw(in_flight.len());
        let once = |into: &mut BlockSet, range: BlockRange| {
            assert!(!into.intersects(range), "{range:?} twice");
            into.insert(range);
        };
        match in_flight.swap_remove(nth) {
            Operation::ListChanged(from) => it.on_blocks(window(differing, from)),
            Operation::ListPresent(from) => it.on_blocks(window(present, from)),
            Operation::Read(id, range) if draw(4) == 0 => {
                assert!(range.blocks().0 <= COPY_BLOCKS_MAX);
                it.put_back(id);
            }
            Operation::Read(id, range) => {
                let is_zero = zeroes.intersects(range);
                if is_zero {
                    zeroes_read.insert(range);
                }
                it.on_read(id, is_zero);
            }
            Operation::Write(id, range) => {
                once(&mut copied, range);
                it.on_written(id);
            }
            Operation::Zero(id, range) => {
                once(&mut zeroed, range);
                it.on_written(id);
            }
            Operation::MarkLost(..) | Operation::Pause => panic!("every block is readable"),
            Operation::Finish => {
                assert!(
                    is_flushed,
                    "the record is cleared before the data is durable"
                );
                it.on_flushed();
            }
            Operation::Flush => {
                assert!(in_flight.is_empty(), "durable before all is written");
                is_flushed = true;
                it.on_flushed();
            }
        }
    }
    assert_eq!(it.next_operation(), None);
    assert!(is_flushed, "done before it is durable");
    [copied, zeroed, zeroes_read]
}

fn any_set() -> impl Strategy<Value = BlockSet> {
    let run = (0..SIZE_BLOCKS - 100, 1u32..100);
    proptest::collection::vec(run, 0..20).prop_map(|runs| set(&runs))
}

proptest! {
    #[test]
    fn what_differs_is_written_once_as_the_snapshot_has_it_and_nothing_else(
        differing in any_set(),
        present in any_set(),
        zeroes in any_set(),
        seed in any::<u64>(),
    ) {
        let mut prng = reactor::sim::Prng::new(seed);
        let draw = |n: usize| usize::try_from(prng.below(n as u64)).unwrap();
        let [copied, zeroed, zeroes_read] = run((&differing, &present, &zeroes), draw);
        let (mut to_copy, mut to_zero) = (differing.clone(), differing);
        to_copy.intersect(&present);
        to_copy.subtract(&zeroes_read);
        to_zero.subtract(&present);
        to_zero.merge(&zeroes_read);
        prop_assert!(copied == to_copy && zeroed == to_zero);
    }
}

#[test]
fn identical_snapshots_cost_one_listing_per_window_and_a_flush() {
    let mut it = RollbackPlan::new(SIZE_BLOCKS, Level::NEWEST);
    for from in [0, PRESENCE_REGIONS, 2 * PRESENCE_REGIONS] {
        assert_eq!(
            it.next_operation(),
            Some(Operation::ListChanged(RegionIndex(from)))
        );
        assert_eq!(it.next_operation(), None);
        it.on_blocks(BlockSet::new());
    }
    assert_eq!(it.progress(), RollbackProgress::Percent(100));
    assert_eq!(it.next_operation(), Some(Operation::Flush));
    assert_eq!(it.next_operation(), None);
    it.on_flushed();
    assert_eq!(it.next_operation(), Some(Operation::Finish));
    assert!(!it.is_done());
    it.on_flushed();
    assert!(it.is_done());
}

/// Rolls back blocks 0 to 99 and one block of the last window. `fault` gives the error of a read after so many pauses.
/// Checks that each block is either written or recorded as lost, and returns the latter and the number of pauses.
fn run_with_errors(mut fault: impl FnMut(BlockRange, u64) -> Option<HostFault>) -> (BlockSet, u64) {
    let all = set(&[(0, 100), (SIZE_BLOCKS - 1, 1)]);
    let mut it = RollbackPlan::new(SIZE_BLOCKS, Level::NEWEST);
    let (mut left, mut lost, mut pauses) = (all.clone(), BlockSet::new(), 0);
    for _ in 0..10_000 {
        let Some(operation) = it.next_operation() else {
            break;
        };
        match operation {
            Operation::ListChanged(from) | Operation::ListPresent(from) => {
                it.on_blocks(window(&all, from))
            }
            Operation::Read(id, range) => match fault(range, pauses) {
                None => it.on_read(id, false),
                Some(HostFault::Medium) => it.on_unreadable(id).unwrap(),
                Some(_) => it.put_back(id),
            },
            Operation::Write(id, range) | Operation::MarkLost(id, range) => {
                assert!(left.contains_all(range), "{range:?} twice");
                left.remove(range);
                if let Operation::MarkLost(..) = operation {
                    assert_eq!(range.blocks().0, 1);
                    lost.insert(range);
                }
                it.on_written(id);
            }
            Operation::Zero(..) => panic!("the snapshot has no zeroes"),
            Operation::Pause => {
                assert_eq!(it.next_operation(), None);
                pauses += 1;
                it.on_paused();
                assert_eq!(it.progress(), RollbackProgress::Retrying(left.len_blocks()));
            }
            Operation::Flush | Operation::Finish => {
                assert!(left.is_empty());
                it.on_flushed();
            }
        }
    }
    assert_eq!(it.lost(), &lost);
    (lost, pauses)
}

#[test]
fn only_blocks_that_stay_unreadable_for_six_minutes_are_recorded_as_lost() {
    let (bad, healed) = (set(&[(31, 2), (SIZE_BLOCKS - 1, 1)]), set(&[(33, 1)]));
    let (lost, pauses) = run_with_errors(|range, pauses| {
        let fails = bad.intersects(range) || healed.intersects(range) && pauses < ROUNDS;
        fails.then_some(HostFault::Medium)
    });
    assert_eq!((lost, pauses * RETRY_PAUSE_MS), (bad, 360_000));
}

#[test]
fn the_retries_end_with_a_transient_error() {
    let outcome = run_with_errors(|_, pauses| (pauses < 3).then_some(HostFault::Medium));
    assert_eq!(outcome, (BlockSet::new(), 3));
}

#[test]
fn a_block_is_not_lost_while_a_replica_has_not_answered() {
    let mut faults = (0..ROUNDS)
        .map(|_| HostFault::Medium)
        .chain([HostFault::Failed; 100]);
    let outcome = run_with_errors(|range, _| (range.start().0 == 0).then(|| faults.next())?);
    assert_eq!(outcome, (BlockSet::new(), ROUNDS));
}

#[test]
fn no_block_is_lost_if_the_disks_have_failed_as_a_whole() {
    let mut it = RollbackPlan::new(WINDOW_BLOCKS, Level::NEWEST);
    for _ in 0..2 {
        it.next_operation().unwrap();
        it.on_blocks(set(&[(0, 1025)]));
    }
    for _ in 0..2000 {
        match it.next_operation() {
            Some(Operation::Pause) => it.on_paused(),
            Some(Operation::Read(id, range)) => {
                if it.on_unreadable(id).is_err() {
                    return assert_eq!(range.start(), Lba(1024));
                }
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("the rollback does not stop");
}

#[test]
fn no_block_is_lost_if_the_disks_fail_as_a_whole_midway() {
    let mut it = RollbackPlan::new(WINDOW_BLOCKS, Level::NEWEST);
    for _ in 0..2 {
        it.next_operation().unwrap();
        it.on_blocks(set(&[(0, 100_000)]));
    }
    for _ in 0..100_000 {
        match it.next_operation() {
            Some(Operation::Pause) => it.on_paused(),
            Some(Operation::Read(id, range)) if range.start() == Lba(0) => it.on_read(id, false),
            Some(Operation::Write(id, _)) => it.on_written(id),
            Some(Operation::Read(id, _)) => {
                if let Err(reason) = it.on_unreadable(id) {
                    return assert_eq!(reason, StopReason::TooManyUnreadable(65_536));
                }
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("the rollback does not stop");
}

/// Rolls back one readable block and these, which stay unreadable. Returns the blocks that were recorded as lost. Checks
/// that a rollback that stops has used all its retries and has recorded nothing.
fn run_unreadable(blocks: &BlockSet, level: Level) -> Result<BlockSet, StopReason> {
    let mut it = RollbackPlan::new(WINDOW_BLOCKS, level);
    let mut lost = BlockSet::new();
    let readable = Lba(WINDOW_BLOCKS - 1);
    let mut changed = set(&[(readable.0, 1)]);
    changed.merge(blocks);
    for _ in 0..100_000 {
        match it.next_operation().unwrap() {
            Operation::ListChanged(_) | Operation::ListPresent(_) => it.on_blocks(changed.clone()),
            Operation::Read(id, range) if range.start() == readable => it.on_read(id, false),
            Operation::Write(id, range) if range.start() == readable => it.on_written(id),
            Operation::Read(id, _) => {
                if let Err(reason) = it.on_unreadable(id) {
                    assert_eq!((it.round, lost.len_blocks()), (ROUNDS, 0));
                    return Err(reason);
                }
            }
            Operation::MarkLost(id, block) => {
                lost.insert(block);
                it.on_written(id);
            }
            Operation::Pause => it.on_paused(),
            Operation::Flush | Operation::Finish => return Ok(lost),
            Operation::Write(..) | Operation::Zero(..) => panic!("the block is unreadable"),
        }
    }
    panic!("the rollback does not end");
}

#[test]
fn blocks_are_recorded_as_lost_in_more_extents_than_a_store_lists() {
    let mut lost = set(&Vec::from_iter((0..500).map(|nth| (nth * 16, 1))));
    lost.merge(&set(&[(9_000, 2_000)]));
    assert_eq!(run_unreadable(&lost, Level::NEWEST), Ok(lost));
}

#[test]
fn blocks_are_recorded_as_lost_only_from_level_14() {
    let block = set(&[(7, 1)]);
    assert_eq!(
        run_unreadable(&block, Level(13)),
        Err(StopReason::UpgradeUnfinished)
    );
    assert_eq!(run_unreadable(&block, Level(14)), Ok(block.clone()));
}

#[test]
fn only_a_rollback_without_lost_blocks_is_reported_as_a_success() {
    let (to, before) = (Generation(1), Generation(2));
    let report = |lost: &BlockSet| {
        completion_command(VolumeId([1; 16]), Epoch(3), Rollback { to, before }, lost)
    };
    assert!(matches!(
        report(&BlockSet::new()),
        Command::CompleteRollback { .. }
    ));
    let Command::ChangeVolume { change, .. } = report(&set(&[(7, 2)])) else {
        panic!("the loss is not reported")
    };
    assert!(matches!(
        change,
        VolumeChange::RolledBackWithLoss {
            lost_bytes: 8192,
            ..
        }
    ));
}

/// Returns the status of a volume on stores 1 to 3 with this in-sync set.
fn status(isr: &[u32]) -> VolumeStatus {
    let store = |id| {
        let state = match isr.contains(&id) {
            true => volume::StoreState::InSync,
            false => volume::StoreState::Out,
        };
        let status = volume::StoreStatus {
            state,
            incarnation: None,
            dirty_blocks: 0,
            outstanding: 0,
            slow: false,
            removal_requested: false,
            full: false,
        };
        (ReplicaId(id), status)
    };
    VolumeStatus {
        epoch: Epoch(1),
        seq: shardmap::units::MembershipSeq(1),
        isr: isr.iter().copied().map(ReplicaId).collect(),
        generations: shardmap::generations::VolumeGenerations::default(),
        serving: true,
        regions_to_reconcile: 0,
        resilver_steps: 0,
        failed_attempts: 0,
        leaving_stores: 0,
        stores: (1..=3).map(store).collect(),
        counters: volume::VolumeCounters::default(),
        waiting_writes: 0,
    }
}

#[test]
fn a_rollback_without_space_waits_until_another_store_has_joined() {
    let wait = ResilverWait::new(&status(&[1]));
    assert!(!wait.is_over(&status(&[1])));
    assert!(wait.is_over(&status(&[1, 2])));
    let healthy = status(&[1, 2, 3]);
    assert!(ResilverWait::new(&healthy).is_over(&healthy));
}
