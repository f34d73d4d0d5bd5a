//! The record of an unfinished export: which blocks the image has, and from which version of the volume. It lets a
//! later run continue the image, with the same disks or with those of another server. This module performs no IO.

use crate::freshness::Version;
use crate::guesses::Guesses;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use uuid::Uuid;

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Record {
    format: u32,
    pub(super) cluster: Uuid,
    /// `UUID` or `UUID@GENERATION`.
    pub(super) target: String,
    pub(super) size_blocks: u64,
    /// The newest version that any run has read from.
    pub(super) newest: Version,
    /// The number of blocks of that version that had no checksum.
    pub(super) unverified_blocks: u64,
    /// The guessed blocks among them.
    #[serde(default, skip_serializing_if = "Guesses::is_empty")]
    pub(super) guesses: Guesses,
    /// The byte ranges in which a store of any run has guessed some blocks without recording which.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) approximate_guesses: Vec<Range<u64>>,
    /// Some blocks of the newest version come from a disk that has lost a write of its metadata.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_lost_write: bool,
    /// Maps the first block of each copied range to its end and its version. The ranges do not overlap.
    copied: BTreeMap<u64, (u64, Version)>,
    /// The state in which the stores with the newest version were read, by UUID. Empty for a snapshot.
    stores: BTreeMap<Uuid, StoreState>,
}

/// The values of which at least one changes before a host can write to a stopped store again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct StoreState {
    pub(super) epoch: u64,
    /// Changes each time a storaged opens the store. A host that only reconnects keeps its epoch.
    pub(super) open_id: u64,
}

/// The reason why the blocks that were copied earlier may be outdated, although the version is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outdated {
    #[error(
        "store {0} has been in use since an earlier run read it, so the volume may have changed"
    )]
    StoreUsed(Uuid),
    #[error(
        "store {0} shows that the volume was attached again, so the data of the earlier runs may be outdated (begin \
         with this store next time)"
    )]
    AttachedAgain(Uuid),
}

impl Record {
    pub(super) fn new(cluster: Uuid, target: String, size_blocks: u64) -> Self {
        Self {
            format: FORMAT,
            cluster,
            target,
            size_blocks,
            newest: Version::default(),
            unverified_blocks: 0,
            guesses: Guesses::default(),
            approximate_guesses: Vec::new(),
            has_lost_write: false,
            copied: BTreeMap::new(),
            stores: BTreeMap::new(),
        }
    }

    /// Returns whether a record that was read from a file is consistent.
    pub(super) fn is_valid(&self) -> bool {
        let mut previous_end = 0;
        let mut ranges = self.copied.iter();
        self.format == FORMAT
            && self
                .guesses
                .0
                .last()
                .is_none_or(|lba| *lba < self.size_blocks)
            && ranges.all(|(start, (end, version))| {
                let follows = std::mem::replace(&mut previous_end, *end) <= *start;
                follows && start < end && *end <= self.size_blocks && *version <= self.newest
            })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copied.is_empty()
    }

    /// Notes that a run reads from this version.
    pub(super) fn observe(&mut self, version: Version) {
        if version > self.newest {
            (self.newest, self.unverified_blocks) = (version, 0);
            self.guesses = Guesses::default();
            self.has_lost_write = false;
            self.stores.clear();
        }
    }

    pub(super) fn add_approximate_guesses(&mut self, ranges: Vec<Range<u64>>) {
        let all = &mut self.approximate_guesses;
        all.extend(ranges);
        all.sort_by_key(|range| (range.start, range.end));
        all.dedup();
    }

    /// Notes the stores from which a run reads the newest version. Fails if the volume may have been written since an
    /// earlier run.
    pub(super) fn observe_stores(
        &mut self,
        stores: BTreeMap<Uuid, StoreState>,
    ) -> Result<(), Outdated> {
        let last_epoch = self.stores.values().map(|state| state.epoch).max();
        for (store, now) in &stores {
            if self.stores.get(store).is_some_and(|then| then != now) {
                return Err(Outdated::StoreUsed(*store));
            }
            if last_epoch.is_some_and(|epoch| now.epoch > epoch) {
                return Err(Outdated::AttachedAgain(*store));
            }
        }
        self.stores.extend(stores);
        Ok(())
    }

    /// Iterates over the copied ranges that overlap `blocks`.
    fn overlapping(&self, blocks: &Range<u64>) -> impl Iterator<Item = (Range<u64>, Version)> {
        let before = self.copied.range(..blocks.start).next_back();
        let before = before.filter(|(_, (end, _))| *end > blocks.start);
        let all = before.into_iter().chain(self.copied.range(blocks.clone()));
        all.map(|(start, (end, version))| (*start..*end, *version))
    }

    /// Returns the parts of `blocks` that have not been copied.
    pub(super) fn gaps(&self, blocks: &Range<u64>) -> Vec<Range<u64>> {
        let (mut gaps, mut at) = (Vec::new(), blocks.start);
        for (copied, _) in self.overlapping(blocks) {
            gaps.push(at..copied.start);
            at = copied.end;
        }
        gaps.push(at..blocks.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    /// Records blocks of a gap as copied.
    pub(super) fn insert(&mut self, blocks: Range<u64>, version: Version) {
        let (mut start, mut end) = (blocks.start, blocks.end);
        if let Some((before, range)) = self.copied.range(..start).next_back()
            && *range == (start, version)
        {
            start = *before;
        }
        if let Some(&(after_end, after_version)) = self.copied.get(&end)
            && after_version == version
        {
            self.copied.remove(&end);
            end = after_end;
        }
        self.copied.insert(start, (end, version));
    }

    /// Turns the parts of `blocks` that were copied from a version before `version` into gaps.
    pub(super) fn discard_older(&mut self, blocks: &Range<u64>, version: Version) {
        let older = self.overlapping(blocks).filter(|(_, own)| *own < version);
        for (copied, own) in older.collect::<Vec<_>>() {
            self.copied.remove(&copied.start);
            let outside = [copied.start..blocks.start, blocks.end..copied.end];
            for part in outside.into_iter().filter(|part| !part.is_empty()) {
                self.copied.insert(part.start, (part.end, own));
            }
        }
    }

    /// Returns the number of blocks that were copied from an older version than the newest.
    pub(super) fn stale_blocks(&self) -> u64 {
        let stale = self.copied.iter().filter(|(_, (_, v))| *v < self.newest);
        stale.map(|(start, (end, _))| end - start).sum()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn version(seq: u64) -> Version {
        Version { seq, in_sync: true }
    }

    #[test]
    fn a_continued_export_keeps_the_approximate_guesses_of_earlier_runs() {
        let mut record = Record::new(Uuid::nil(), "v".into(), 100);
        record.add_approximate_guesses(vec![4..6, 8..9]);
        let mut record: Record =
            serde_json::from_slice(&serde_json::to_vec(&record).unwrap()).unwrap();
        record.add_approximate_guesses(vec![0..2, 4..6]);
        assert_eq!(record.approximate_guesses, [0..2, 4..6, 8..9]);
    }

    #[test]
    fn the_record_agrees_with_a_version_for_each_block() {
        const SIZE: usize = 40;
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let mut record = Record::new(Uuid::nil(), String::new(), SIZE as u64);
            let mut model = [None; SIZE];
            for _ in 0..8 {
                let start = random.usize(..SIZE);
                let (end, new) = (random.usize(start + 1..=SIZE), version(random.u64(..4)));
                let blocks = start as u64..end as u64;
                record.observe(new);
                record.discard_older(&blocks, new);
                let copies = random.bool();
                for gap in record.gaps(&blocks).into_iter().filter(|_| copies) {
                    record.insert(gap, new);
                }
                for block in model[start..end].iter_mut().filter(|b| **b < Some(new)) {
                    *block = copies.then_some(new);
                }
                let gaps: Vec<u64> = record
                    .gaps(&(0..SIZE as u64))
                    .into_iter()
                    .flatten()
                    .collect();
                let empty = (0..).zip(model).filter(|(_, block)| block.is_none());
                assert_eq!(gaps, empty.map(|(lba, _)| lba).collect::<Vec<u64>>());
                let stale = model.iter().flatten().filter(|v| **v < record.newest);
                assert_eq!(record.stale_blocks(), stale.count() as u64);
                assert!(record.is_valid());
            }
        }
    }

    #[test]
    fn adjacent_ranges_of_one_version_are_merged() {
        let mut record = Record::new(Uuid::nil(), String::new(), 9);
        for blocks in [0..3, 6..9, 3..6] {
            record.insert(blocks, Version::default());
        }
        assert_eq!(record.copied.len(), 1);
    }

    #[test]
    fn overlapping_and_excessive_ranges_are_invalid() {
        for ranges in [[(0, 5), (4, 6)], [(0, 5), (8, 10)], [(0, 5), (7, 7)]] {
            let mut record = Record::new(Uuid::nil(), String::new(), 9);
            let ranges = ranges.map(|(start, end)| (start, (end, Version::default())));
            record.copied.extend(ranges);
            assert!(!record.is_valid(), "{ranges:?}");
        }
    }
}
