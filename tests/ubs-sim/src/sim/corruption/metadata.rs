//! Knows the areas of a store's disk and the copies of its metadata, and decides which metadata may be corrupted.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};
use std::cmp::Reverse;
use std::ops::Range;
use store::Store;
use store::core::format::geometry::{ALL_SUPERBLOCK_OFFSETS, Geometry, JOURNAL_OFFSET, Segment};
use store::core::format::journal::{RecordCopy, claimed_bytes, decode};
use store::core::format::open_history::OPEN_HISTORY_OFFSETS;
use store::core::format::page::PAGE_BYTES;
use store::core::format::parity::{PARITY_BYTES, PARITY_OFFSETS};
use store::limits::RECORD_BYTES_MAX;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The distance between a segment table and its mirror.
const TABLE_MIRROR_BYTES: u64 = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Area {
    /// The superblock, the open history, the segment table and the parity.
    Header,
    Journal,
    Directory,
    Pages,
    Checksums,
    Data,
}

impl Area {
    /// All areas, each as often as it should be corrupted.
    pub(super) const WEIGHTED: [Self; 10] = [
        Self::Header,
        Self::Journal,
        Self::Journal,
        Self::Directory,
        Self::Pages,
        Self::Checksums,
        Self::Data,
        Self::Data,
        Self::Data,
        Self::Data,
    ];

    pub(super) const fn rare_path(self) -> Rare {
        match self {
            Self::Header | Self::Directory | Self::Pages => Rare::MetadataCorrupted,
            Self::Journal => Rare::JournalCorrupted,
            Self::Checksums => Rare::ChecksumsCorrupted,
            Self::Data => Rare::DataCorrupted,
        }
    }

    fn ranges(self, geometry: &Geometry) -> Vec<Range<u64>> {
        let range =
            |start: u64, count: u32, bytes: u32| start..start + u64::from(count) * u64::from(bytes);
        let of_segment = |it: &Segment| match self {
            Self::Header => 0..JOURNAL_OFFSET,
            Self::Journal => JOURNAL_OFFSET..JOURNAL_OFFSET + geometry.journal_bytes,
            Self::Directory => range(it.directory_offset, it.directory_pages, 2 * BLOCK_BYTES),
            Self::Pages => range(it.pages_offset, it.pages, 2 * PAGE_BYTES),
            Self::Checksums => range(it.checksums_offset, it.checksum_blocks, BLOCK_BYTES),
            Self::Data => range(it.data_offset, it.extents, EXTENT_BYTES),
        };
        let segments = std::iter::once(geometry.first()).chain(geometry.growths());
        let mut ranges: Vec<_> = segments.map(of_segment).collect();
        ranges.dedup();
        ranges
    }
}

/// Returns the blocks of the other copy of a structure, in an area whose second half has the second copies.
fn in_other_half(area: &Range<u64>, offset_bytes: u64, structure_bytes: u64) -> Vec<u64> {
    let len_bytes = area.end - area.start;
    let other = (offset_bytes - area.start + len_bytes / 2) % len_bytes;
    let start = area.start + other / structure_bytes * structure_bytes;
    (start..start + structure_bytes)
        .step_by(BLOCK_BYTES as usize)
        .collect()
}

fn parity_blocks() -> impl Iterator<Item = u64> {
    let blocks = |start| (start..start + u64::from(PARITY_BYTES)).step_by(BLOCK_BYTES as usize);
    PARITY_OFFSETS.into_iter().flat_map(blocks)
}

impl Sim {
    /// Notes the layout of an open store, and whether all its metadata has two copies at this moment.
    pub(crate) fn note_metadata(&mut self, bay: Bay) {
        let inspect = |it: &Store| {
            (
                it.geometry().clone(),
                it.has_checksum_journal(),
                it.has_redundant_metadata(),
            )
        };
        let found = self
            .disk(bay)
            .store
            .and_then(|store| self.with_store(store, inspect));
        if let Some((geometry, has_feature, is_redundant)) = found {
            let ledger = &mut self.disk_mut(bay).ledger;
            (ledger.geometry, ledger.is_redundant) =
                (has_feature.then_some(geometry), is_redundant);
        }
    }

    fn ranges_of(&self, bay: Bay, area: Area) -> Vec<Range<u64>> {
        let geometry = self.disk(bay).ledger.geometry.as_ref();
        geometry.map(|it| area.ranges(it)).unwrap_or_default()
    }

    /// Returns the offsets of the written pages of an area, the newest first.
    pub(crate) fn newest_pages(&self, bay: Bay, area: Area) -> Vec<u64> {
        let medium = self.medium(bay);
        let ranges = self.ranges_of(bay, area).into_iter();
        let mut pages: Vec<_> = ranges.flat_map(|range| medium.histories(range)).collect();
        pages.sort_by_key(|(_, history)| Reverse(history.written_ns));
        pages.into_iter().map(|(offset, _)| offset).collect()
    }

    /// Records that a page is being corrupted.
    pub(super) fn note_corrupted(&mut self, bay: Bay, offset_bytes: u64) {
        let written_ns = self.medium(bay).history(offset_bytes).written_ns;
        self.disk_mut(bay)
            .corrupted
            .insert((offset_bytes, written_ns));
    }

    /// Returns whether a page was corrupted, and has not been overwritten durably. A torn page does not count.
    fn is_corrupt(&self, bay: Bay, offset_bytes: u64) -> bool {
        let medium = self.medium(bay);
        let now = medium.history(offset_bytes);
        let mut earlier = self
            .disk(bay)
            .corrupted
            .range((offset_bytes, 0)..=(offset_bytes, u64::MAX));
        medium.may_be_damaged(offset_bytes)
            && earlier.any(|(_, written_ns)| !now.is_damaged || *written_ns == now.written_ns)
    }

    /// Returns the pages that share the parity with a page, if the store may need the parity because it lacks mirrors.
    fn parity_group(&self, bay: Bay, area: Area, offset_bytes: u64) -> Vec<u64> {
        let areas = match area {
            _ if self.disk(bay).ledger.is_redundant => return Vec::new(),
            Area::Directory | Area::Pages => vec![area],
            Area::Header if parity_blocks().any(|at| at == offset_bytes) => {
                vec![Area::Directory, Area::Pages]
            }
            Area::Header | Area::Journal | Area::Checksums | Area::Data => return Vec::new(),
        };
        let pages = areas.into_iter().flat_map(|it| self.newest_pages(bay, it));
        pages.chain(parity_blocks()).collect()
    }

    /// Locates the other copy of a journal record, if a page belongs to a valid copy. It ignores the end of the ring.
    fn other_record_copy(&self, bay: Bay, offset_bytes: u64) -> Option<Range<u64>> {
        let store = self.disk(bay).uuid.into_bytes();
        (0..u64::from(RECORD_BYTES_MAX) / BLOCK).find_map(|blocks_back| {
            let start = offset_bytes - blocks_back * BLOCK;
            let len_bytes = claimed_bytes(&self.content(bay, start), store)?;
            let mut bytes = vec![0; len_bytes as usize];
            self.medium(bay).peek(start, &mut bytes);
            let len_bytes = u64::from(len_bytes);
            let other = match decode(&bytes, store).ok()?.0.copy {
                RecordCopy::Only => return None,
                RecordCopy::First => start + len_bytes,
                RecordCopy::Second => start - len_bytes,
            };
            (offset_bytes < start + len_bytes).then_some(other..other + len_bytes)
        })
    }

    /// Returns whether a page holds metadata whose redundancy an earlier corruption has used up.
    pub(super) fn is_last_copy(&self, bay: Bay, area: Area, offset_bytes: u64) -> bool {
        let medium = self.medium(bay);
        let mut ranges = self.ranges_of(bay, area).into_iter();
        let range = ranges
            .find(|it| it.contains(&offset_bytes))
            .expect("the page is in the area");
        let others = match area {
            Area::Header => {
                let mut all = [ALL_SUPERBLOCK_OFFSETS, OPEN_HISTORY_OFFSETS].into_iter();
                let copies = all.find(|copies| copies.contains(&offset_bytes));
                copies.map_or_else(|| vec![offset_bytes ^ TABLE_MIRROR_BYTES], Vec::from)
            }
            // Both copies of a record are in one write, unless they wrap around the ring or an open has repaired one.
            Area::Journal => {
                let written_ns = medium.history(offset_bytes).written_ns;
                let wrap = |at: u64| (at - range.start).min(range.end - at);
                let may_wrap =
                    |at: u64| wrap(at) + wrap(offset_bytes) <= 2 * u64::from(RECORD_BYTES_MAX);
                let pages = medium
                    .histories(range.clone())
                    .filter(|(at, it)| it.written_ns == written_ns || may_wrap(*at));
                let other = self
                    .other_record_copy(bay, offset_bytes)
                    .unwrap_or_default();
                pages
                    .map(|(at, _)| at)
                    .chain(other.step_by(BLOCK_BYTES as usize))
                    .collect()
            }
            Area::Directory => in_other_half(&range, offset_bytes, BLOCK),
            Area::Pages => in_other_half(&range, offset_bytes, PAGE_BYTES.into()),
            Area::Checksums | Area::Data => Vec::new(),
        };
        others
            .into_iter()
            .chain(self.parity_group(bay, area, offset_bytes))
            .any(|at| at != offset_bytes && self.is_corrupt(bay, at))
    }
}
