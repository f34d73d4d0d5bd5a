//! Keeps a point readable and its packs well used: many layers become one, and blocks of which a pack has hardly any
//! others left are sent anew, from the cluster.

use super::map::Piece;
use super::point::Layer;
use super::read::Reader;
use super::send::{Maps, Sender};
use super::{BackupError, Job, Object, Place};
use bucket::{Bucket, list_all};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Lba};
use std::collections::BTreeMap;

/// An extent in more frames than this is sent anew.
const PIECES_MAX: usize = 4;

/// Blocks that are better sent anew, now that all maps are read anyway.
pub(super) async fn to_send_anew<B: Bucket>(
    bucket: &B,
    place: &Place,
    point: &Reader<'_, B>,
) -> Result<BlockSet, BackupError> {
    let mut used: BTreeMap<(Job, u32), u64> = BTreeMap::new();
    for page in point.pages() {
        for piece in point
            .page(page)
            .await?
            .iter()
            .filter_map(|(_, entry)| entry.piece)
        {
            *used.entry((piece.job, piece.pack)).or_default() += share(&piece);
        }
    }
    let found = list_all(bucket, &place.prefix()).await?;
    let sizes = found.iter().filter_map(|found| {
        let (job, Object::Pack(number)) = place.parse(&found.name)? else {
            return None;
        };
        Some(((job, number), found.bytes))
    });
    let sizes: BTreeMap<(Job, u32), u64> = sizes.collect();
    let is_sparse = |piece: &Piece| {
        let pack = (piece.job, piece.pack);
        // One that somebody else has deleted is sent anew.
        let size = sizes.get(&pack).copied().unwrap_or(u64::MAX);
        used.get(&pack)
            .is_some_and(|used| used.saturating_mul(2) < size)
    };
    let mut anew = BlockSet::new();
    for page in point.pages() {
        let entries = point.page(page).await?;
        for extent in entries.chunk_by(|(_, a), (_, b)| a.extent == b.extent) {
            let pieces = || extent.iter().filter_map(|(_, entry)| entry.piece);
            let scattered = pieces().count() > PIECES_MAX;
            let chosen = pieces().filter(|piece| scattered || is_sparse(piece));
            chosen.for_each(|piece| insert(&mut anew, &piece));
        }
    }
    Ok(anew)
}

/// What the blocks that count take of a pack.
fn share(piece: &Piece) -> u64 {
    let of = |blocks: u16| u64::from(blocks.count_ones());
    u64::from(piece.frame.length) * of(piece.blocks) / of(piece.frame.blocks)
}

fn insert(set: &mut BlockSet, piece: &Piece) {
    let first = piece.frame.extent * u64::from(EXTENT_BLOCKS);
    let blocks = (0..16).filter(|block| piece.blocks >> block & 1 == 1);
    let ranges = blocks.filter_map(|block| BlockRange::new(Lba(first + block), Blocks(1)));
    ranges.for_each(|range| set.insert(range));
}

/// One layer that says what all but the newest one say where that says nothing. There is nothing below it, so that it
/// need not name what is zero.
pub(super) async fn below_newest<'a, B: Bucket>(
    point: &Reader<'_, B>,
    mut maps: Maps,
    sender: &mut Sender<'a, B>,
) -> Result<Layer, BackupError> {
    for page in point.pages() {
        let entries = point.page(page).await?;
        for (_, mut entry) in entries.into_iter().filter(|(layer, _)| *layer > 0) {
            entry.zero = 0;
            if entry.known() != 0
                && let Some(map) = maps.push(&entry)
            {
                sender.send(map).await?;
            }
        }
    }
    if let Some(map) = maps.end() {
        sender.send(map).await?;
    }
    sender.finish().await?;
    Ok(maps.finish().1)
}
