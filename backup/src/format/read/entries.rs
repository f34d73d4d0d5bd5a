//! Reads the entries that remain when the layers of a backup are merged, including those for zeroed blocks.

use super::BackupReader;
use crate::format::BackupError;
use crate::format::map::{Entry, Map};
use bucket::Bucket;
use futures::future::try_join_all;
use futures::stream::{Stream, TryStreamExt as _};

impl<B: Bucket> BackupReader<'_, B> {
    /// Returns the entries without the blocks that newer layers cover, ordered by extent, for a group of pages at a
    /// time.
    pub(in crate::format) fn merged_entries(
        &self,
    ) -> impl Stream<Item = Result<Vec<Entry>, BackupError>> {
        self.page_groups()
            .and_then(move |numbers| async move { self.merge_group(&numbers).await })
    }

    async fn merge_group(&self, numbers: &[u32]) -> Result<Vec<Entry>, BackupError> {
        let covers_any = |map: &&Map| {
            let range = map.first_page..=map.last_page;
            numbers.iter().any(|number| range.contains(number))
        };
        let reads = self.maps().filter(covers_any).map(|map| async move {
            let directory = self.directory(map).await?;
            self.read_entries(map, &directory, numbers).await
        });
        let pages = try_join_all(reads).await?.into_iter().flatten();
        let mut all: Vec<Entry> = pages.flat_map(|(_, entries)| entries).collect();
        // The sort is stable, so the entries of an extent stay in the order of their layers.
        all.sort_by_key(|entry| entry.extent);
        for extent in all.chunk_by_mut(|a, b| a.extent == b.extent) {
            let mut covered = 0;
            for entry in extent {
                *entry = entry.without(covered);
                covered |= entry.covered();
            }
        }
        all.retain(|entry| entry.covered() != 0);
        Ok(all)
    }
}
