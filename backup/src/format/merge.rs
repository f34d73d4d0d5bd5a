//! Merges the upper layers of a backup's block index into one, and leaves the lowest layer as it is.
//!
//! The lowest layer describes the whole volume, with up to 512 MiB of maps per TiB. Rewriting it whenever a backup has
//! too many layers would send more maps than data if the backups are frequent and small.

use super::inventory::Inventory;
use super::record::Layer;
use super::{BackupError, BackupReader, BackupWriter};
use bucket::Bucket;
use futures::stream::StreamExt as _;
use std::pin::pin;

/// All layers are merged once the upper ones have this fraction of the size of the lowest.
const UPPER_FRACTION: u64 = 4;

/// Returns whether the upper layers are small enough to be merged without the lowest.
pub(super) fn has_small_upper_layers(layers: &[Layer]) -> bool {
    let bytes = |layer: &Layer| -> u64 {
        let maps = layer.maps.iter();
        maps.map(|map| u64::from(map.directory_offset) + u64::from(map.directory_bytes))
            .sum()
    };
    layers.split_last().is_some_and(|(lowest, upper)| {
        upper.len() > 1 && upper.iter().map(bytes).sum::<u64>() * UPPER_FRACTION < bytes(lowest)
    })
}

/// Replaces the writer's upper layers, which `upper` reads, by one. The writer's usage must agree with `inventory`.
/// After an error the writer has an incomplete layer.
pub(super) async fn merge_upper_layers(
    upper: &BackupReader<'_, impl Bucket>,
    writer: &mut BackupWriter<'_, impl Bucket>,
    inventory: &Inventory,
) -> Result<(), BackupError> {
    let pack_bytes_before = inventory.audit(&writer.layers).pack_bytes;
    let mut groups = pin!(upper.merged_entries());
    while let Some(entries) = writer.uploads.during(groups.next()).await? {
        for entry in entries? {
            writer.push(&entry).await?;
        }
    }
    writer.layers.drain(..writer.layers.len() - 1);
    writer.end_layer().await?;
    // The merged layer no longer refers to packs whose blocks have all been replaced.
    let freed_bytes = pack_bytes_before - inventory.audit(&writer.layers).pack_bytes;
    if let Some(usage) = &mut writer.usage {
        usage.pack_bytes = usage.pack_bytes.saturating_sub(freed_bytes);
        usage.garbage_bytes_max = usage.garbage_bytes_max.saturating_sub(freed_bytes);
    }
    Ok(())
}
