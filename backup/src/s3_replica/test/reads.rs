//! Tests reads and presence queries, with and without faults of the bucket.

use super::*;
use crate::format::Page;
use bucket::memory::Faults;
use futures::future::{join, join_all};
use shardmap::dirty::BlockSet;
use shardmap::map::Layout;
use std::collections::BTreeSet;

const SIZE: u64 = 6 * Page::BLOCKS;

/// Returns a history in which each snapshot writes and zeroes a few runs, and the slice at its last snapshot.
fn random_history(random: &mut fastrand::Rng) -> (History, OffloadedSlice) {
    let mut history = History::new(SIZE);
    history.chain.cipher = Cipher::with_key(&[1; 32]);
    history.chain.sizes.map_entries = 4;
    let slices = (1..=4).map(|snapshot| {
        let mut changes = Vec::new();
        for _ in 0..random.usize(..8) {
            let (start, version) = (random_lba(random), snapshot * random.u32(..2));
            changes.extend((start..start + random.u64(1..40)).map(|lba| (lba, version)));
        }
        history.back_up(changes)
    });
    let slice = slices.collect::<Vec<_>>().pop().unwrap();
    (history, slice)
}

/// Returns a block near the boundary of two pages.
fn random_lba(random: &mut fastrand::Rng) -> u64 {
    random.u64(1..5) * Page::BLOCKS - 40 + random.u64(..80)
}

#[test]
fn every_snapshot_reads_its_own_contents_despite_transient_faults() {
    for seed in 0..20 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (history, slice) = random_history(&mut random);
        history.chain.memory.set_faults(Faults {
            busy: 10,
            lost: 10,
            false_not_found: 1,
            ..Faults::default()
        });
        run(&history, 5, async |server| {
            let checks = (0..60).map(|index| {
                let range = range(random_lba(&mut random), random.u32(1..=32));
                server.check(slice, history.snapshots[index % 4].0.generation, range)
            });
            join_all(checks).await;
        });
    }
}

/// Follows `next` through the volume as a client does, and returns the blocks and the number of queries.
async fn changes(
    server: &Server<'_>,
    slice: OffloadedSlice,
    after: Generation,
    upto: Generation,
    first: u64,
) -> (BTreeSet<u64>, u32) {
    let (mut all, mut from, mut queries) = (BlockSet::new(), Some(Lba(first)), 0);
    while let Some(start) = from {
        let window = range(start.0, 16_384);
        let answer = server
            .ask(
                slice,
                BackupQuery::Changes {
                    after,
                    upto,
                    window,
                },
            )
            .await;
        let Ok(BackupData::Changes { blocks, next }) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!(blocks.len_within(window), blocks.len_blocks());
        assert!(next.is_none_or(|next| next >= window.end()));
        all.merge(&blocks);
        (from, queries) = (next, queries + 1);
    }
    let runs = crate::snapshot_reader::runs(&all).into_iter();
    let lbas = runs.flat_map(|(start, count)| start.0..start.0 + u64::from(count));
    (lbas.collect(), queries)
}

#[test]
fn the_changes_between_two_snapshots_are_exactly_the_blocks_that_differ() {
    for seed in 0..20 {
        let (history, mut slice) = random_history(&mut fastrand::Rng::with_seed(seed));
        if seed % 2 == 1 {
            slice.shape = Shape {
                shard_blocks: 1024,
                stride: 2,
                replicas: 1,
                layout: Layout::Ring,
            };
        }
        let mut snapshots = vec![(Generation(0), Contents::new())];
        snapshots.extend(
            history
                .snapshots
                .iter()
                .map(|(o, c)| (o.generation, c.clone())),
        );
        run(&history, 5, async |server| {
            for (index, (after, old)) in snapshots.iter().enumerate() {
                for (upto, new) in &snapshots[index + 1..] {
                    let differs =
                        |lba: &u64| old.get(lba) != new.get(lba) && slice.holds(Lba(*lba));
                    let expected = old.keys().chain(new.keys()).copied().filter(differs);
                    // Some windows are not aligned to pages.
                    let (found, _) = changes(server, slice, *after, *upto, seed % 3 * 1024).await;
                    assert_eq!(found, expected.collect(), "seed {seed}: {after} to {upto}");
                }
            }
        });
    }
}

#[test]
fn unchanged_ranges_cost_no_queries_and_a_full_backup_shows_blocks_that_became_zero() {
    let mut history = History::new(1000 * Page::BLOCKS);
    let first = history.back_up((0..1000).step_by(10).map(|page| (page * Page::BLOCKS, 2)));
    let second = history.back_up([(500 * Page::BLOCKS, 0)]);
    history.chain.begin_full_backup();
    let third = history.back_up([(3, 2)]);
    let [first, second, last] = [first, second, third].map(|s| s.offloaded.generation);
    run(&history, 5, async |server| {
        let expected = (BTreeSet::from([500 * Page::BLOCKS]), 2);
        assert_eq!(changes(server, third, first, second, 0).await, expected);
        assert_eq!(changes(server, third, second, last, 0).await.0.len(), 100);
    });
}

fn small_history() -> (History, OffloadedSlice) {
    let mut history = History::new(SIZE);
    history.chain.cipher = Cipher::with_key(&[1; 32]);
    history.back_up((0..64).map(|lba| (lba, 1)));
    let slice = history.back_up((32..48).map(|lba| (lba, 3)));
    (history, slice)
}

#[test]
fn a_lost_or_corrupt_object_is_an_error_and_never_zeroes() {
    for (kind, is_lost) in [
        ("/p0", true),
        ("/p0", false),
        ("/m0", true),
        ("/m0", false),
        ("/point", true),
        ("/point", false),
    ] {
        let (history, slice) = small_history();
        let objects = history.chain.memory.objects().into_keys();
        let object = objects.rev().find(|name| name.contains(kind)).unwrap();
        match is_lost {
            true => history.chain.memory.tamper(&object, None),
            false => history.chain.corrupt(&object, 80),
        }
        run(&history, 5, async |server| {
            let read = whole(slice.offloaded.generation, range(32, 4));
            assert_eq!(
                server.ask(slice, read).await,
                Err(BackupReadFault::Damaged),
                "{object}"
            );
            let problem = server.read_problems.take().remove(0);
            assert!(
                problem.message.contains("backup create --full"),
                "{problem:?}"
            );
            assert_eq!(problem.damaged_object.as_ref(), Some(&object));
            if kind == "/p0" {
                server
                    .check(slice, slice.offloaded.generation, range(0, 32))
                    .await;
            }
        });
    }
}

#[test]
fn a_read_outlasts_a_short_outage_and_reports_a_long_one() {
    let (history, slice) = small_history();
    let (memory, snapshot) = (&history.chain.memory, slice.offloaded.generation);
    run(&history, 5, async |server| {
        memory.set_offline(true);
        let recover = async {
            server.sleep(10).await;
            memory.set_offline(false);
        };
        join(server.check(slice, snapshot, range(0, 1)), recover).await;
        memory.set_offline(true);
        server.check(slice, snapshot, range(1, 1)).await;
        let read = server.ask(slice, whole(snapshot, range(32, 1))).await;
        assert_eq!(read, Err(BackupReadFault::Unavailable));
        let problem = server.read_problems.take().remove(0);
        assert!(
            problem.message.contains("bucket b cannot be reached"),
            "{problem:?}"
        );
        memory.set_offline(false);
        server.check(slice, snapshot, range(32, 1)).await;
    });
}

#[test]
fn a_corrected_bucket_file_takes_effect_at_the_next_read() {
    let (history, slice) = small_history();
    let snapshot = slice.offloaded.generation;
    run(&history, 5, async |server| {
        let wrong = Ok(Cipher::with_key(&[2; 32]));
        for (key, remedy) in [
            (Err("no file".into()), "buckets/b.toml"),
            (wrong, "key_file"),
        ] {
            *server.key.borrow_mut() = key;
            let read = server.ask(slice, whole(snapshot, range(0, 1))).await;
            assert_eq!(read, Err(BackupReadFault::Unavailable));
            let problem = server.read_problems.take().remove(0);
            assert!(problem.message.contains(remedy), "{problem:?}");
        }
        *server.key.borrow_mut() = Ok(history.chain.cipher.clone());
        server.check(slice, snapshot, range(0, 1)).await;
    });
}

#[test]
fn reads_of_the_old_and_the_new_backup_do_not_mix_while_a_slice_moves() {
    let (mut history, old) = small_history();
    history.chain.older_snapshots = Some(Vec::new());
    let new = history.back_up((0..64).map(|lba| (lba, 5)));
    let [before, after] = [old, new].map(|slice| slice.offloaded.generation);
    run(&history, 5, async |server| {
        join(
            server.check(old, before, range(16, 32)),
            server.check(new, after, range(16, 32)),
        )
        .await;
        // The new backup does not list the snapshot that was offloaded before. That is no fault of the bucket.
        let read = server.ask(new, whole(before, range(16, 1))).await;
        assert_eq!(read, Err(BackupReadFault::Unavailable));
        assert_eq!(server.read_problems.take(), []);
    });
}

#[test]
fn concurrent_reads_of_a_frame_share_their_requests_and_an_idle_gateway_sends_none() {
    let (history, slice) = small_history();
    run(&history, 5, async |server| {
        server
            .check_all(slice, 16, std::iter::repeat_n(range(0, 4), 16))
            .await;
        // The record, the directory and the page of both layers, and one frame.
        assert_eq!(server.counters.gets.get(), 6);
        let requests = history.chain.memory.requests();
        server.sleep(3000).await;
        assert_eq!(history.chain.memory.requests(), requests);
    });
}

#[test]
fn a_slow_bucket_has_a_bounded_queue_and_does_not_delay_another() {
    let (history, slice) = small_history();
    run(&history, 5, async |server| {
        let other = OffloadedSlice {
            volume: VolumeId([9; 16]),
            ..slice
        };
        let read = whole(slice.offloaded.generation, range(0, 1));
        let mut slow: Vec<_> = (0..600).map(|_| server.send("slow", other, read)).collect();
        assert_eq!(
            slow.pop().unwrap().await,
            Ok(Err(BackupReadFault::Unavailable))
        );
        server
            .check(slice, slice.offloaded.generation, range(0, 1))
            .await;
        assert!(server.network.clock.elapsed() < Duration::from_millis(100));
    });
}
