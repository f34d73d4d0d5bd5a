//! Defines `BackupSource`, the interface through which a backup lists and reads the changed blocks of a snapshot.
//! [`crate::jobs::SnapshotSource`] implements it for a real cluster.

use super::{ReadError, UnreadablePolicy};
use futures::stream::Stream;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};

pub trait BackupSource {
    type Error: ReadError;

    /// Returns the blocks from `from` on that may differ from the snapshot of generation `after`. For generation 0
    /// these are the blocks that may not be zero. The sets come in ascending order, and no extent is split between two
    /// of them.
    fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, Self::Error>>;

    /// Reads blocks of one extent.
    fn read(&self, range: BlockRange) -> impl Future<Output = Result<Vec<u8>, Self::Error>>;
}

/// Returns the extents of a set in ascending order, each with its blocks: bit i is block i.
pub(super) fn extents(set: BlockSet) -> impl Iterator<Item = (u64, u16)> {
    let unit = u64::from(EXTENT_BLOCKS);
    let mut from = Lba(0);
    std::iter::from_fn(move || {
        let extent = set.first_run(from, 1)?.start().0 / unit;
        let (end, mut blocks) = ((extent + 1) * unit, 0);
        while let Some(run) = set.first_run(from, EXTENT_BLOCKS)
            && run.start().0 < end
        {
            from = Lba(run.end().0.min(end));
            blocks = (run.start().0..from.0).fold(blocks, |all, lba| all | 1_u16 << (lba % unit));
        }
        Some((extent, blocks))
    })
}

/// Reads some blocks of an extent with one request, unless that finds an unreadable block.
pub(super) async fn read_blocks<S: BackupSource>(
    source: &S,
    policy: &UnreadablePolicy,
    extent: u64,
    blocks: u16,
) -> Result<Vec<u8>, S::Error> {
    if blocks == 0 {
        return Ok(Vec::new());
    }
    let first = blocks.trailing_zeros();
    let count = u16::BITS - blocks.leading_zeros() - first;
    let start = Lba(extent * u64::from(EXTENT_BLOCKS) + u64::from(first));
    let range = BlockRange::new(start, Blocks(count)).expect("inside the volume");
    let is_needed = |lba: Lba| blocks >> (lba.0 % u64::from(EXTENT_BLOCKS)) & 1 == 1;
    let bytes = policy
        .read(range, is_needed, async |range| source.read(range).await)
        .await?;
    if count == blocks.count_ones() {
        return Ok(bytes);
    }
    let each = (first..).zip(bytes.chunks(BLOCK_BYTES as usize));
    let wanted = each.filter(|(block, _)| blocks >> block & 1 == 1);
    Ok(Vec::from_iter(wanted.map(|(_, bytes)| bytes)).concat())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_set_is_split_into_extents() {
        let mut set = BlockSet::new();
        for (start, count) in [(3, 2), (15, 18), (40, 1)] {
            set.insert(BlockRange::new(Lba(start), Blocks(count)).unwrap());
        }
        let found: Vec<_> = extents(set).collect();
        assert_eq!(found, [(0, 0x8018), (1, 0xffff), (2, 0x0101)]);
    }
}
