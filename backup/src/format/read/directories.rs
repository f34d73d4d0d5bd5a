//! Locates the pages of a backup's block index. Each index object (*map*) has a *directory* that lists its pages.
//! Directories are read from the bucket on demand, and the recent ones are cached.

use super::{BackupReader, REQUESTS_MAX};
use crate::format::map::{Directory, Map, PAGE_EXTENTS};
use crate::format::{BackupError, Job};
use bucket::Bucket;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::OnceCell;

/// The maximum number of cached directories, which allows several for each layer.
const CACHED_MAX: usize = 64;
/// The number of pages in a group. The entries of a group are read with one request per map. A decoded page takes at
/// most 1.3 MiB.
const GROUP_PAGES: usize = 16;

/// A directory, or the reason why it is corrupt. Concurrent readers share one request.
type Slot = Arc<OnceCell<Result<Arc<Directory>, String>>>;

/// The cache, by job and map number. The most recently used directory comes first.
#[derive(Debug, Default)]
pub(super) struct Directories(Mutex<VecDeque<((Job, u32), Slot)>>);

impl Directories {
    pub(super) fn memory_bytes(&self) -> usize {
        let cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let loaded = cached
            .iter()
            .filter_map(|(_, slot)| slot.get()?.as_ref().ok());
        loaded.map(|directory| directory.memory_bytes()).sum()
    }

    fn slot(&self, map: &Map) -> Slot {
        let key = (map.job, map.number);
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let index = cached.iter().position(|(other, _)| *other == key);
        let found = index.and_then(|index| cached.remove(index));
        let slot = found.map_or_else(Slot::default, |(_, slot)| slot);
        cached.push_front((key, Arc::clone(&slot)));
        cached.truncate(CACHED_MAX);
        slot
    }
}

impl<B: Bucket> BackupReader<'_, B> {
    pub(super) async fn directory(&self, map: &Map) -> Result<Arc<Directory>, BackupError> {
        let load = || async {
            match self.load_directory(map).await {
                Ok(directory) => Ok(Ok(Arc::new(directory))),
                Err(BackupError::Corrupt { what, .. }) => Ok(Err(what)),
                Err(error) => Err(error),
            }
        };
        let slot = self.directories.slot(map);
        let cached = slot.get_or_try_init(load).await?.clone();
        cached.map_err(|what| BackupError::corrupt(&self.map_name(map), what))
    }

    async fn load_directory(&self, map: &Map) -> Result<Directory, BackupError> {
        let name = self.map_name(map);
        let corrupt = |what| BackupError::corrupt(&name, what);
        let range = map.directory().map_err(corrupt)?;
        let bytes = self.get_range(&name, range).await?;
        let directory = map.read_directory(&bytes, &self.cipher.for_object(&name));
        directory.map_err(corrupt)
    }

    /// Returns the numbers of the pages that any layer has, in ascending order and in groups for [`Self::open_pages`].
    /// The stream ends after an error.
    pub fn page_groups(&self) -> impl Stream<Item = Result<Vec<u32>, BackupError>> {
        stream::try_unfold(Some(0), move |from| async move {
            let Some(from) = from else { return Ok(None) };
            let group = self.page_group(from).await?;
            let next = group.last().map(|last| last.checked_add(1));
            Ok(next.map(|next| (group, next)))
        })
    }

    async fn page_group(&self, from: u32) -> Result<Vec<u32>, BackupError> {
        let layers = self.record.layers.iter();
        let layers = layers.map(|layer| self.first_pages(&layer.maps, from));
        let mut numbers = futures::future::try_join_all(layers).await?.concat();
        numbers.sort_unstable();
        numbers.dedup();
        numbers.truncate(GROUP_PAGES);
        Ok(numbers)
    }

    /// Returns the first pages of one layer at or after `from`: at least a full group, if the layer has that many.
    async fn first_pages(&self, maps: &[Map], from: u32) -> Result<Vec<u32>, BackupError> {
        let mut numbers = Vec::new();
        for map in &maps[maps.partition_point(|map| map.last_page < from)..] {
            match self.directory(map).await {
                Ok(directory) => {
                    let listed = directory.entry_counts(from).map(|(number, _)| number);
                    numbers.extend(listed.take(GROUP_PAGES));
                }
                // The map may have any page in its range. Opening the page reports the error.
                Err(error) if error.is_object_error() => {
                    numbers.extend((map.first_page.max(from)..=map.last_page).take(GROUP_PAGES));
                }
                Err(error) => return Err(error),
            }
            if numbers.len() >= GROUP_PAGES {
                break;
            }
        }
        Ok(numbers)
    }

    /// Chooses one of the pages that the layers have. Returns `None` if the backup is empty.
    pub async fn random_page(
        &self,
        random: &mut fastrand::Rng,
    ) -> Result<Option<u32>, BackupError> {
        // The length of a directory is proportional to its number of pages.
        let weight = |map: &Map| u64::from(map.directory_bytes);
        let total: u64 = self.maps().map(&weight).sum();
        let (target, mut sum) = (random.u64(..total.max(1)), 0);
        let chosen = self.maps().find(|map| {
            sum += weight(map);
            sum > target
        });
        let Some(map) = chosen else {
            return Ok(None);
        };
        let directory = self.directory(map).await?;
        let numbers: Vec<u32> = directory.pages().collect();
        Ok(random.choice(numbers))
    }

    /// Calls `visit` with a page and an upper bound of the extents that one layer has in it, for all pages of all
    /// layers. Only the directories are read.
    pub async fn for_each_extent_bound(
        &self,
        mut visit: impl FnMut(u32, u64),
    ) -> Result<(), BackupError> {
        let directories = stream::iter(self.maps()).map(|map| self.load_directory(map));
        let mut directories = std::pin::pin!(directories.buffer_unordered(REQUESTS_MAX));
        while let Some(directory) = directories.try_next().await? {
            for (number, entries) in directory.entry_counts(0) {
                visit(number, u64::from(entries).min(PAGE_EXTENTS));
            }
        }
        Ok(())
    }
}
