//! Lists the blocks that differ between two offloaded snapshots, by comparing the maps of their backups.

use super::access::BucketState;
use super::backups::{Backups, OpenBackup, ReadError, page_of};
use crate::format::{LeaseClock, Page};
use crate::instant_restore::Connector;
use futures::future::try_join;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Lba};
use std::rc::Rc;
use storaged_core::offload::{BackupData, OffloadedSlice};

/// Returns a superset of the slice's blocks in `window` that differ between two snapshots, including those that became
/// zero. If `after` is zero, returns the blocks of `upto` that are not zero.
pub(super) async fn between<C: Connector, W: LeaseClock>(
    backups: &Backups<'_, C, W>,
    bucket: &Rc<BucketState<C::Client>>,
    slice: &OffloadedSlice,
    after: Generation,
    upto: Generation,
    window: BlockRange,
) -> Result<BackupData, ReadError> {
    let newer = backups.of_snapshot(bucket, slice, upto).await?;
    let older = match after {
        Generation(0) => None,
        _ => Some(backups.of_snapshot(bucket, slice, after).await?),
    };
    let (newer, older) = (&*newer, older.as_deref());
    let first_change = async |from| {
        let in_newer = first_unshared(backups, newer, older, from);
        let Some(older) = older else {
            return in_newer.await;
        };
        let in_older = first_unshared(backups, older, Some(newer), from);
        let (a, b) = try_join(in_newer, in_older).await?;
        Ok(a.into_iter().chain(b).min())
    };
    let mut changed = BlockSet::new();
    for number in page_of(window.start().0)..=page_of(window.end().0 - 1) {
        if first_change(number).await? != Some(number) {
            continue;
        }
        let page = backups.page(newer, number);
        changed.merge(&match older {
            None => page.await?.blocks(),
            Some(older) => {
                let (new, old) = try_join(page, backups.page(older, number)).await?;
                new.difference(&old)
            }
        });
    }
    let mut held = BlockSet::new();
    let shards = window.split_at_multiples(slice.shape.shard_blocks);
    (shards.filter(|part| slice.holds(part.start()))).for_each(|part| held.insert(part));
    changed.intersect(&held);
    let next = first_change(page_of(window.end().0)).await?;
    Ok(BackupData::Changes {
        blocks: changed,
        next: next.map(|number| Lba(u64::from(number) * Page::BLOCKS).max(window.end())),
    })
}

async fn first_unshared<C: Connector, W: LeaseClock>(
    backups: &Backups<'_, C, W>,
    backup: &OpenBackup<C::Client>,
    other: Option<&OpenBackup<C::Client>>,
    from: u32,
) -> Result<Option<u32>, ReadError> {
    let access = backups.buckets.access(&backup.client);
    let (reader, other) = (
        backup.reader.share(&access),
        other.map(|o| o.reader.record()),
    );
    let first = reader.first_page_not_shared(other, from).await;
    backups.note_memory(backup);
    first.map_err(|error| backups.failed(backup, error))
}
