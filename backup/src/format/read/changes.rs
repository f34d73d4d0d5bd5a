//! Compares two backups of a volume without reading their data, and tells which objects a backup needs.

use super::BackupReader;
use crate::format::map::Map;
use crate::format::{BackupError, BackupRecord, Job, Object};
use bucket::Bucket;
use futures::future::try_join_all;
use std::collections::BTreeSet;

impl<B: Bucket> BackupReader<'_, B> {
    /// Returns the first page at or after `from` that is in a map which `other` does not have. If neither of two
    /// backups has such a page, they are equal from that page on.
    pub async fn first_page_not_shared(
        &self,
        other: Option<&BackupRecord>,
        from: u32,
    ) -> Result<Option<u32>, BackupError> {
        let others = other.iter().flat_map(|record| &record.layers);
        let others = others.flat_map(|layer| &layer.maps);
        let shared: &BTreeSet<_> = &others.map(|map| (map.job, map.number)).collect();
        let is_candidate =
            |map: &&Map| map.last_page >= from && !shared.contains(&(map.job, map.number));
        let layers = self.record.layers.iter();
        let maps = layers.filter_map(|layer| layer.maps.iter().find(is_candidate));
        let first_page = |map| async move {
            let directory = self.directory(map).await?;
            let first = directory.entry_counts(from).next();
            Ok::<_, BackupError>(first.map(|(number, _)| number))
        };
        let pages = try_join_all(maps.map(first_page)).await?;
        Ok(pages.into_iter().flatten().min())
    }
}

impl BackupRecord {
    /// Returns whether the object of a job is one of the backup's maps, or a pack that one of them refers to.
    pub fn refers_to(&self, job: Job, object: Object) -> bool {
        let mut maps = self.layers.iter().flat_map(|layer| &layer.maps);
        if let Object::Map(number) = object {
            maps.any(|map| (map.job, map.number) == (job, number))
        } else if let Object::Pack(number) = object {
            let mut runs = maps.flat_map(|map| &map.packs);
            runs.any(|run| run.job == job && run.first <= number && number - run.first < run.count)
        } else {
            false
        }
    }
}
