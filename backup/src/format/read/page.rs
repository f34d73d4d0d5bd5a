//! Reads one `Page` of a backup's block index, which locates the data of 64 MiB of the volume. It combines the entries
//! of the full backup and of its increments (*layers*), so that each block comes from the newest layer that has it.

use super::{BackupReader, Batch, REQUESTS_MAX};
use crate::format::BackupError;
use crate::format::map::{Directory, Entry, Map, PAGE_EXTENTS, Piece};
use crate::format::read::batch::block_runs;
use bucket::Bucket;
use futures::future::try_join_all;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, EXTENT_BLOCKS};

/// The location of the data of 64 MiB of a volume.
#[derive(Debug)]
pub struct Page {
    number: u32,
    /// The visible blocks of each frame, ordered by extent.
    pub(super) pieces: Vec<Piece>,
}

impl Page {
    /// The number of blocks that a page covers.
    pub const BLOCKS: u64 = PAGE_EXTENTS * EXTENT_BLOCKS as u64;

    pub const fn number(&self) -> u32 {
        self.number
    }

    /// Returns the blocks that are not zero.
    pub fn blocks(&self) -> BlockSet {
        let mut all = BlockSet::new();
        for piece in &self.pieces {
            block_runs(piece.frame.extent, piece.blocks).for_each(|run| all.insert(run));
        }
        all
    }

    /// Returns the extents that hold data, in ascending order.
    pub fn extents(&self) -> Vec<u64> {
        let mut extents: Vec<u64> = self.pieces.iter().map(|piece| piece.frame.extent).collect();
        extents.dedup();
        extents
    }

    /// Returns the frames for which `is_wanted` accepts the extent and at least one run of blocks.
    pub fn batch(&self, is_wanted: impl Fn(u64, BlockRange) -> bool) -> Batch {
        let pieces = self.pieces.iter().copied().filter(|piece| {
            let extent = piece.frame.extent;
            block_runs(extent, piece.blocks).any(|run| is_wanted(extent, run))
        });
        Batch::new(pieces.collect())
    }
}

/// A page to which layers are added, from the newest to the oldest.
struct Overlay {
    page: Page,
    /// For each extent, the blocks that newer layers already cover.
    covered: Vec<u16>,
}

impl Overlay {
    fn new(number: u32) -> Self {
        let pieces = Vec::new();
        Self {
            page: Page { number, pieces },
            covered: vec![0; usize::try_from(PAGE_EXTENTS).expect("1024")],
        }
    }

    fn add(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            let index = usize::try_from(entry.extent % PAGE_EXTENTS).expect("below 1024");
            let visible = entry.without(self.covered[index]);
            self.covered[index] |= visible.covered();
            self.page.pieces.extend(visible.piece);
        }
    }

    fn finish(mut self) -> Page {
        self.page.pieces.sort_by_key(|piece| piece.frame.extent);
        self.page
    }
}

impl<B: Bucket> BackupReader<'_, B> {
    /// Reads one page. Its layers are read concurrently.
    ///
    /// # Errors
    /// A map cannot be read.
    pub async fn open_page(&self, number: u32) -> Result<Page, BackupError> {
        Ok(self.open_group(&[number]).await?.remove(0))
    }

    /// Reads a group of pages, given in ascending order. The result for a corrupt page is an error of its own.
    ///
    /// # Errors
    /// A failure of the bucket.
    pub async fn open_pages(
        &self,
        numbers: &[u32],
    ) -> Result<Vec<Result<Page, BackupError>>, BackupError> {
        match self.open_group(numbers).await {
            Err(error) if error.is_object_error() => {}
            pages => return Ok(pages?.into_iter().map(Ok).collect()),
        }
        let mut pages = Vec::new();
        for number in numbers {
            match self.open_page(*number).await {
                Err(error) if !error.is_object_error() => return Err(error),
                page => pages.push(page),
            }
        }
        Ok(pages)
    }

    /// Returns the visible blocks of all frames, ordered by extent, for a group of pages at a time.
    pub(in crate::format) fn live_pieces(
        &self,
    ) -> impl Stream<Item = Result<Vec<Piece>, BackupError>> {
        self.page_groups().and_then(move |numbers| async move {
            let pages = self.open_group(&numbers).await?;
            Ok(pages.into_iter().flat_map(|page| page.pieces).collect())
        })
    }

    async fn open_group(&self, numbers: &[u32]) -> Result<Vec<Page>, BackupError> {
        let covers_any = |map: &&Map| {
            let range = map.first_page..=map.last_page;
            numbers.iter().any(|number| range.contains(number))
        };
        // Directories first: if one is corrupt, no request is spent on the other layers.
        let maps: Vec<_> = self.maps().filter(covers_any).collect();
        let directories = try_join_all(maps.iter().map(|map| self.directory(map))).await?;
        let reads: Vec<_> = (maps.iter().zip(&directories))
            .map(|(map, directory)| self.read_entries(map, directory, numbers))
            .collect();
        let mut layers = std::pin::pin!(stream::iter(reads).buffered(REQUESTS_MAX));
        let mut overlays: Vec<Overlay> = numbers.iter().copied().map(Overlay::new).collect();
        while let Some(pages) = layers.try_next().await? {
            for (index, entries) in pages {
                overlays[index].add(entries);
            }
        }
        Ok(overlays.into_iter().map(Overlay::finish).collect())
    }

    /// Returns the entries that one map has for these pages, by index into `numbers`.
    pub(super) async fn read_entries(
        &self,
        map: &Map,
        directory: &Directory,
        numbers: &[u32],
    ) -> Result<Vec<(usize, Vec<Entry>)>, BackupError> {
        let name = self.map_name(map);
        let records: Vec<_> = (numbers.iter().enumerate())
            .filter_map(|(index, number)| Some((index, directory.find(*number)?)))
            .collect();
        let start = records.iter().map(|(_, record)| record.range().start).min();
        let end = records.iter().map(|(_, record)| record.range().end).max();
        let Some((start, end)) = start.zip(end) else {
            return Ok(Vec::new());
        };
        let bytes = self.get_range(&name, start..end).await?;
        let relative = |offset: u64| usize::try_from(offset - start).expect("it is in memory");
        let object_cipher = self.cipher.for_object(&name);
        let size_extents = self
            .record
            .volume
            .size_blocks
            .div_ceil(EXTENT_BLOCKS.into());
        let mut pages = Vec::new();
        for (index, record) in records {
            let bytes = &bytes[relative(record.range().start)..relative(record.range().end)];
            let entries = directory.read_page(record, bytes, &object_cipher);
            let entries = entries.map_err(|what| BackupError::corrupt(&name, what))?;
            if entries.iter().any(|entry| entry.extent >= size_extents) {
                let what = "it has blocks beyond the end of the volume";
                return Err(BackupError::corrupt(&name, what));
            }
            pages.push((index, entries));
        }
        Ok(pages)
    }
}
