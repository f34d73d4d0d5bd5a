//! Chooses the blocks by which an import recognizes the base snapshot of an incremental stream.

use crate::stream::BaseSample;
use backup::snapshot_reader::{Fault, READS_MAX, SnapshotReader, runs};
use futures::stream::{StreamExt as _, TryStreamExt as _, iter};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use std::pin::pin;

/// The samples come from this many parts of the volume. These limits make the cost independent of its size.
const SECTIONS: u64 = 8;
const WINDOWS_PER_SECTION: usize = 32;
const SAMPLES_PER_SECTION: usize = 16;

/// Samples the blocks below `end` that were written after the snapshot `earlier`, but not after `base`. They
/// distinguish the base from `earlier` and from all older snapshots.
pub(crate) async fn between(
    reader: &SnapshotReader,
    earlier: Generation,
    base: Generation,
    end: Lba,
) -> Result<Vec<BaseSample>, Fault> {
    let (mut chosen, mut next) = (Vec::new(), Lba(0));
    for section in 0..SECTIONS {
        next = next.max(Lba(end.0 / SECTIONS * section));
        if next >= end {
            break;
        }
        let mut windows = pin!(
            reader
                .changed_blocks(earlier, next)
                .take(WINDOWS_PER_SECTION)
        );
        while let Some(mut window) = windows.try_next().await? {
            window.blocks.remove_before(next);
            next = window.end;
            let blocks = unchanged_since(reader, base, window.blocks, end).await?;
            if !blocks.is_empty() {
                chosen.extend(
                    blocks
                        .iter()
                        .step_by(blocks.len().div_ceil(SAMPLES_PER_SECTION)),
                );
                break;
            }
        }
    }
    let read = |lba: Lba| async move {
        let range = BlockRange::new(lba, Blocks(1)).expect("a block of the snapshot");
        match reader.read(range).await {
            Err(Fault::Unreadable(_)) => Ok(None), // the stream does not need this block
            block => Ok(Some(BaseSample::of(lba, &block?))),
        }
    };
    let samples: Result<Vec<_>, Fault> = iter(chosen)
        .map(read)
        .buffered(READS_MAX)
        .try_collect()
        .await;
    Ok(samples?.into_iter().flatten().collect())
}

/// Returns blocks of one window that lie below `end` and have not changed since `base`.
async fn unchanged_since(
    reader: &SnapshotReader,
    base: Generation,
    mut blocks: BlockSet,
    end: Lba,
) -> Result<Vec<Lba>, Fault> {
    let Some(first) = blocks.first() else {
        return Ok(Vec::new());
    };
    let changed = pin!(reader.changed_blocks(base, first)).try_next().await?;
    let changed = changed.expect("the block is within the snapshot");
    blocks.subtract(&changed.blocks);
    let all = runs(&blocks)
        .into_iter()
        .flat_map(|(start, count)| start.0..start.0 + u64::from(count));
    Ok(all
        .map(Lba)
        .take_while(|lba| *lba < end.min(changed.end))
        .collect())
}
