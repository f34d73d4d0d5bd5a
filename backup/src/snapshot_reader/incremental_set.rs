//! Computes the incremental set of a backup: the blocks that differ between its snapshot and the snapshot of its base,
//! the earlier backup on which it builds. Each store computes its part of the set from its extent map (`read_presence`
//! in `server/store/src/core/control.rs`), and unchanged ranges of the volume cost no requests.
//!
//! [`crate::jobs::create()`] chooses the base, and [`crate::format::upload()`] reads and uploads the blocks.

use futures::future::try_join_all;
use futures::stream::{Stream, TryStreamExt as _, iter, try_unfold};
use shardmap::dirty::BlockSet;
use shardmap::units::{Lba, REGION_BLOCKS, RegionIndex};
use volume::PresentBlocks;
use volume::limits::PRESENCE_REGIONS;

/// The number of consecutive windows that are requested concurrently.
pub(super) const REQUESTS_MAX: usize = 8;
/// The number of blocks that one request covers.
const WINDOW_BLOCKS: u64 = PRESENCE_REGIONS as u64 * REGION_BLOCKS as u64;

/// One item of `SnapshotReader::changed_blocks`: all changed blocks from the `end` of the
/// previous item up to this `end`.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangedBlocks {
    /// The changed blocks. The set may be empty, and spans at most 64 MiB.
    pub blocks: BlockSet,
    /// The first block that is not covered yet. It is a multiple of 4 MiB, and may lie terabytes past `blocks`. In
    /// the last item it is the size of the snapshot.
    pub end: Lba,
}

/// Lists the changes from the window that contains `from` up to `size`. `request_window` returns the changes of the
/// window that starts at a region.
pub fn list_changed_blocks<E, F>(
    from: Lba,
    size: Lba,
    request_window: impl Fn(RegionIndex) -> F + Copy,
) -> impl Stream<Item = Result<ChangedBlocks, E>>
where
    F: Future<Output = Result<PresentBlocks, E>>,
{
    let batch = move |start: u64| async move {
        if start >= size.0 {
            return Ok(None);
        }
        let starts = (0..).map(|window| start + window * WINDOW_BLOCKS);
        let starts = starts
            .take(REQUESTS_MAX)
            .take_while(|start| *start < size.0);
        let answers = try_join_all(starts.map(|start| request_window(region_of(start)))).await?;
        let (mut items, mut end) = (Vec::new(), start);
        let mut empty_until = start;
        for mut answer in answers {
            // If the volume has grown since the snapshot, a store may list zeroes beyond the snapshot's end.
            while let Some(beyond) = answer.blocks.first_run(size, u32::MAX) {
                answer.blocks.remove(beyond);
            }
            end = (end + WINDOW_BLOCKS).min(size.0);
            empty_until = answer.next.map_or(size.0, first_block_of).min(size.0);
            items.push(ChangedBlocks {
                blocks: answer.blocks,
                end: Lba(end),
            });
        }
        let end = end.max(empty_until);
        items.last_mut().expect("at least one window").end = Lba(end);
        Ok(Some((iter(items.into_iter().map(Ok)), end)))
    };
    try_unfold(from.0 - from.0 % WINDOW_BLOCKS, batch).try_flatten()
}

/// Returns the end of the last block that may hold data. Zeroed blocks do not count, because a store may list them
/// beyond the size that the volume had at the snapshot.
pub(super) async fn find_data_end<E, F>(
    size: Lba,
    request_window: impl Fn(RegionIndex) -> F + Copy,
) -> Result<Lba, E>
where
    F: Future<Output = Result<PresentBlocks, E>>,
{
    let request_data = move |region: RegionIndex| async move {
        let mut found = request_window(region).await?;
        found.blocks = found.data();
        Ok::<_, E>(found)
    };
    let mut windows = std::pin::pin!(list_changed_blocks(Lba(0), size, request_data));
    let mut end = Lba(0);
    while let Some(window) = windows.try_next().await? {
        if let Some((start, count)) = runs(&window.blocks).pop() {
            end = Lba(start.0 + u64::from(count));
        }
    }
    Ok(end)
}

fn region_of(block: u64) -> RegionIndex {
    let region = u32::try_from(block / u64::from(REGION_BLOCKS));
    RegionIndex(region.expect("a volume has at most 16 PiB"))
}

fn first_block_of(region: RegionIndex) -> u64 {
    u64::from(region.0) * u64::from(REGION_BLOCKS)
}

/// Returns the contiguous runs of a set, each as its first block and its length.
pub fn runs(blocks: &BlockSet) -> Vec<(Lba, u32)> {
    let mut runs = Vec::new();
    let mut from = Lba(0);
    while let Some(run) = blocks.first_run(from, u32::MAX) {
        runs.push((run.start(), run.blocks().0));
        from = run.end();
    }
    runs
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{BlockRange, Blocks};
    use std::cell::Cell;
    use std::convert::Infallible;

    /// Scans a volume in which these blocks have changed. Returns the blocks found and the number of requests.
    async fn scan_of(changed: &[u64], from: u64, size: u64) -> (Vec<u64>, usize) {
        let requests = Cell::new(0);
        let request_window = |region| {
            requests.set(requests.get() + 1);
            let start = first_block_of(region);
            assert!(start < size);
            let window = start..start + WINDOW_BLOCKS;
            let mut blocks = BlockSet::new();
            for block in changed.iter().filter(|block| window.contains(*block)) {
                blocks.insert(BlockRange::new(Lba(*block), Blocks(1)).unwrap());
            }
            let next = changed.iter().find(|block| **block >= window.end);
            let next = next.map(|block| region_of(*block));
            std::future::ready(Ok::<_, Infallible>(PresentBlocks {
                blocks,
                next,
                zeroed: BlockSet::new(),
            }))
        };
        let items: Vec<ChangedBlocks> = list_changed_blocks(Lba(from), Lba(size), request_window)
            .try_collect()
            .await
            .unwrap();
        let (mut found, mut covered) = (Vec::new(), 0);
        for item in items {
            for (start, count) in runs(&item.blocks) {
                assert!(covered <= start.0 && start.0 + u64::from(count) <= item.end.0);
                found.extend(start.0..start.0 + u64::from(count));
            }
            assert!(covered < item.end.0);
            covered = item.end.0;
        }
        assert_eq!(covered, size);
        (found, requests.get())
    }

    #[tokio::test]
    async fn the_number_of_requests_does_not_depend_on_the_size() {
        for size in [10 << 18, 10 << 28, 1 << 42] {
            assert_eq!(scan_of(&[], 0, size).await, (vec![], REQUESTS_MAX));
            let changed = vec![7, size / 2 + 5_000, size - 1];
            let expected = (changed.clone(), 2 * REQUESTS_MAX + 1);
            assert_eq!(scan_of(&changed, 0, size).await, expected);
        }
    }

    #[tokio::test]
    async fn the_data_ends_before_later_zeroes() {
        for (windows_with_data, expected) in [(0, 0), (1, 7), (2, WINDOW_BLOCKS + 7)] {
            let request_window = |region| {
                let start = first_block_of(region);
                let mut zeroed = BlockSet::new();
                zeroed.insert(BlockRange::new(Lba(start + 7), Blocks(9)).unwrap());
                let mut blocks = zeroed.clone();
                if start < windows_with_data * WINDOW_BLOCKS {
                    blocks.insert(BlockRange::new(Lba(start + 5), Blocks(2)).unwrap());
                }
                std::future::ready(Ok::<_, Infallible>(PresentBlocks {
                    blocks,
                    zeroed,
                    next: None,
                }))
            };
            let end = find_data_end(Lba(4 * WINDOW_BLOCKS), request_window).await;
            assert_eq!(end, Ok(Lba(expected)));
        }
    }

    #[tokio::test]
    async fn every_block_is_listed_once_and_in_order() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let size = random.u64(1..100 * WINDOW_BLOCKS);
            let count = random.usize(..30);
            let mut changed: Vec<u64> = (0..count).map(|_| random.u64(..size)).collect();
            changed.sort_unstable();
            changed.dedup();
            let from = random.u64(..size);
            let (found, _) = scan_of(&changed, from, size).await;
            changed.retain(|block| *block >= from - from % WINDOW_BLOCKS);
            assert_eq!(found, changed, "seed {seed}");
        }
    }
}
