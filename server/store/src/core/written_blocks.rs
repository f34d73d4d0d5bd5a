//! The recent and the changed blocks of one slice, which refine its write-intent bits (rule P1).
//!
//! ```text
//! write ──► current ──Settle──► previous ──Settle──► settling ──durable──► missed, or dropped if all are in sync
//!           └──────────────────── recent ───────────────────┘
//!           └──────────────────────────── changed ──────────────────────────────┘
//! ```
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::format::written::SavedChunk;
use super::written_set::{CHUNK, REGION, WrittenBlockSet, narrow};
use ::slice::Presence;
use ::slice::recovery::WrittenSet;
use ::slice::wire::DATA_BYTES_MAX;
use roaring::RoaringBitmap;
use shardmap::units::{BlockRange, RegionIndex};
use std::mem::take;
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct WrittenBlocks {
    current: WrittenBlockSet,
    previous: WrittenBlockSet,
    settling: WrittenBlockSet,
    missed: WrittenBlockSet,
    /// The session that sent the last Settle, identified by its first tick.
    session: Option<u64>,
    /// The sets were journaled by a clean stop, and have been replayed.
    pub(super) is_replayed: bool,
}

impl WrittenBlocks {
    /// Records a finished write to blocks of one region.
    pub(super) fn record(&mut self, range: BlockRange) {
        if self.missed.is_empty() {
            self.current.append(range);
        } else {
            // A store is out of sync, so the blocks will be kept. Indexing a second of writes at once would delay IO.
            self.current.insert(range.start().0..range.end().0);
        }
    }

    /// Records that any block of these regions may differ from other replicas.
    pub(super) fn record_regions(&mut self, regions: &RoaringBitmap) {
        self.current.insert_regions(regions);
    }

    /// Handles the arrival of a Settle, and returns whether it covers any block. The first of a session covers none.
    pub(super) fn begin_settle(&mut self, session: Option<u64>) -> bool {
        if std::mem::replace(&mut self.session, session) != session {
            self.current.merge(take(&mut self.previous));
            self.current.merge(take(&mut self.settling));
        }
        assert!(self.settling.is_empty(), "one Settle at a time");
        self.settling = take(&mut self.previous);
        self.previous = take(&mut self.current);
        !self.settling.is_empty()
    }

    pub(super) fn finish_settle(&mut self, all_in_sync: bool) {
        let settled = take(&mut self.settling);
        if all_in_sync {
            self.missed = WrittenBlockSet::default();
        } else {
            self.missed.merge(settled);
        }
    }

    fn parts(&self, set: WrittenSet) -> impl Iterator<Item = &WrittenBlockSet> {
        let missed = (set == WrittenSet::Changed).then_some(&self.missed);
        [&self.current, &self.previous, &self.settling]
            .into_iter()
            .chain(missed)
    }

    fn for_each_part(&mut self, change: impl FnMut(&mut WrittenBlockSet)) {
        let parts = [
            &mut self.current,
            &mut self.previous,
            &mut self.settling,
            &mut self.missed,
        ];
        parts.into_iter().for_each(change);
    }

    pub(super) fn remove_regions(&mut self, regions: &RoaringBitmap) {
        self.for_each_part(|part| part.remove_regions(regions));
    }

    pub(super) fn round_to_regions(&mut self) {
        self.for_each_part(WrittenBlockSet::round_to_regions);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.parts(WrittenSet::Changed)
            .map(WrittenBlockSet::memory_bytes)
            .sum()
    }

    /// Returns the members of a set in a window that is not empty, numbered from `base`.
    pub(super) fn within(&self, set: WrittenSet, window: &Range<u64>, base: u64) -> RoaringBitmap {
        let parts = self.parts(set).map(|part| part.within(window, base));
        parts.fold(RoaringBitmap::new(), |all, part| all | part)
    }

    /// Returns as much of a set as fits into one response, from a region on.
    pub(super) fn read(
        &mut self,
        set: WrittenSet,
        from: RegionIndex,
        size_blocks: u64,
    ) -> Presence {
        self.for_each_part(WrittenBlockSet::index_log);
        let next_region = |lba: u64| {
            let from = (lba < size_blocks).then(|| narrow(lba / REGION))?;
            let next = self
                .parts(set)
                .filter_map(|part| part.next_region(from))
                .min();
            next.filter(|region| u64::from(*region) * REGION < size_blocks)
        };
        let base = u64::from(from.0) * REGION;
        let (mut blocks, mut bytes, mut next) = (RoaringBitmap::new(), 0, next_region(base));
        while let Some(start) = next.map(|region| u64::from(region) * REGION)
            && start - base <= u32::MAX.into()
        {
            // Each window becomes one container of the bitmap. Its header grows by at most 8 bytes in a larger bitmap.
            let end = base + (start - base + 1).next_multiple_of(CHUNK);
            let mut container = self.within(set, &(start..end.min(size_blocks)), base);
            container.optimize();
            bytes += container.serialized_size() + 8;
            if bytes > DATA_BYTES_MAX as usize {
                break;
            }
            blocks |= &container;
            next = next_region(end);
        }
        Presence {
            from,
            blocks,
            zeroed: RoaringBitmap::new(),
            next: next.map(RegionIndex),
        }
    }

    /// Returns both sets in their stored form. The session must have ended.
    pub(super) fn save(&mut self) -> Vec<SavedChunk> {
        self.current.merge(take(&mut self.previous));
        self.current.merge(take(&mut self.settling));
        let mut saved = self.current.save(false);
        saved.extend(self.missed.save(true));
        saved
    }

    pub(super) fn load(&mut self, saved: SavedChunk) {
        match saved.is_settled {
            true => self.missed.load(saved),
            false => self.current.load(saved),
        }
    }
}
