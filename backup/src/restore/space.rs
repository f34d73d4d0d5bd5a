//! Computes the space that a restored volume needs on each store, and checks that the stores have that much free.

use crate::format::{BackupError, BackupReader, Page};
use bucket::Bucket;
use control_api::StoreView;
use futures::stream::TryStreamExt as _;
use shardmap::map::Shape;
use shardmap::store_reserve::headroom_bytes;
use shardmap::units::{
    BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES, Lba, ShardIndex, StoreId, format_bytes,
};
use std::collections::BTreeMap;
use std::pin::pin;

/// Bytes by store.
pub(super) type ByStore = BTreeMap<StoreId, u64>;

/// The bytes that one replica of the data takes. A store allocates whole extents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    shape: Shape,
    /// By shard number modulo the stride, which determines the stores of a shard.
    bytes: Vec<u64>,
}

impl Footprint {
    fn empty(shape: Shape) -> Self {
        let bytes = vec![0; shape.stride.into()];
        Self { shape, bytes }
    }

    fn at(&mut self, lba: u64) -> &mut u64 {
        let index = self.shape.shard_of(Lba(lba)).0 as usize % self.bytes.len();
        &mut self.bytes[index]
    }

    /// Computes the exact footprint from all maps. Corrupt pages are left out, because they cannot be restored.
    pub(super) async fn exact(
        reader: &BackupReader<'_, impl Bucket>,
        shape: Shape,
    ) -> Result<Self, BackupError> {
        let mut footprint = Self::empty(shape);
        let mut groups = pin!(reader.page_groups());
        while let Some(numbers) = groups.try_next().await? {
            let pages = reader.open_pages(&numbers).await?;
            for extent in pages.iter().flatten().flat_map(Page::extents) {
                *footprint.at(extent * u64::from(EXTENT_BLOCKS)) += u64::from(EXTENT_BYTES);
            }
        }
        Ok(footprint)
    }

    /// Computes an upper bound of the footprint from the directories of the maps alone.
    pub(super) async fn upper_bound(
        reader: &BackupReader<'_, impl Bucket>,
        shape: Shape,
    ) -> Result<Self, BackupError> {
        let mut footprint = Self::empty(shape);
        // Any shard within a page may have all of the page's extents.
        let step = shape.shard_blocks as usize;
        let shard_bytes = u64::from(shape.shard_blocks) * u64::from(BLOCK_BYTES);
        let add = |page: u32, extents: u64| {
            let first = u64::from(page) * Page::BLOCKS;
            for lba in (first..first + Page::BLOCKS).step_by(step) {
                *footprint.at(lba) += (extents * u64::from(EXTENT_BYTES)).min(shard_bytes);
            }
        };
        reader.for_each_extent_bound(add).await?;
        Ok(footprint)
    }

    /// Subtracts an extent that has been written.
    pub(super) fn remove(&mut self, extent: u64) {
        let bytes = self.at(extent * u64::from(EXTENT_BLOCKS));
        *bytes = bytes.saturating_sub(EXTENT_BYTES.into());
    }

    /// Returns the bytes that each store needs, given the stores of each shard.
    pub(super) fn by_store<S: Iterator<Item = StoreId>>(
        &self,
        stores_of: impl Fn(ShardIndex) -> S,
    ) -> ByStore {
        let mut needs = ByStore::new();
        for (shard, bytes) in (0..).zip(&self.bytes) {
            for store in stores_of(ShardIndex(shard)) {
                *needs.entry(store).or_default() += bytes;
            }
        }
        needs
    }
}

/// Describes the stores that lack space, if there are any. `pending` is what other restores are about to write.
/// A store that has not reported its usage is not checked.
pub(super) fn shortage(needs: &ByStore, pending: &ByStore, stores: &[StoreView]) -> Option<String> {
    let shortages = stores.iter().filter_map(|store| {
        let needed = *needs.get(&store.id).filter(|needed| **needed > 0)?;
        let (report, name) = (store.report.as_ref()?, &store.server_name);
        if report.lacks_metadata_pages() {
            let percent = report.metadata_percent;
            return Some(format!(
                "{} on {name} has used {percent} % of its metadata pages",
                store.id
            ));
        }
        let taken = report.taken_bytes() + pending.get(&store.id).unwrap_or(&0);
        let free = match report.is_low() {
            true => 0,
            false => available_bytes(report.size_bytes, taken),
        };
        let [needs, has] =
            [needed.div_ceil(1 << 20), free >> 20].map(|mib| format_bytes(mib << 20));
        (needed > free).then(|| format!("{} on {name} needs {needs} and has {has}", store.id))
    });
    let shortages: Vec<String> = shortages.collect();
    (!shortages.is_empty()).then(|| shortages.join(", "))
}

const fn available_bytes(size_bytes: u64, used_bytes: u64) -> u64 {
    size_bytes.saturating_sub(used_bytes + headroom_bytes(size_bytes))
}

/// The advice that is shown to the operator when space is short.
pub(super) const REMEDY: &str = "delete volumes or snapshots, enlarge the stores (`ubsctl store grow`), cordon them so \
     that others are chosen, or restore with fewer --replicas or a larger --stride";
