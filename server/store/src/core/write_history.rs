//! Records which regions of a slice are being written and at which tick each was last written. The store uses this to
//! decide which write-intent bits it may clear (rule M2).
//!
//! There is one bitmap of regions per tick, so a query combines a few bitmaps instead of visiting every region.

use crate::limits::HISTORY_TICKS_MAX;
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use std::collections::{BTreeMap, VecDeque};

/// The writes to a slice since the store was opened.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    /// The regions written at each tick, oldest first. The first entry also includes those of earlier ticks, which
    /// makes them look more recent than they are. That can delay the clearing of a bit, but never allows it too early.
    written: VecDeque<(u64, RoaringBitmap)>,
    /// The number of writes in flight, per region.
    in_flight: BTreeMap<u32, u32>,
}

impl WriteHistory {
    /// Records that a region is written at `tick`, the slice's current tick.
    pub(super) fn record(&mut self, region: u32, tick: u64) {
        if let Some((newest, regions)) = self.written.back_mut() {
            assert!(*newest <= tick, "ticks never decrease");
            if *newest == tick {
                regions.insert(region);
                return;
            }
        }
        self.written.push_back((tick, [region].into()));
        if self.written.len() > HISTORY_TICKS_MAX {
            let (_, oldest) = self.written.pop_front().expect("not empty");
            self.written[0].1 |= oldest;
        }
    }

    /// Records the start of a write.
    pub(super) fn enter(&mut self, region: u32, tick: u64) {
        self.record(region, tick);
        *self.in_flight.entry(region).or_default() += 1;
    }

    /// Records the end of a write.
    pub(super) fn leave(&mut self, region: u32) {
        let writes = self.in_flight.get_mut(&region).expect("entered before");
        *writes -= 1;
        if *writes == 0 {
            self.in_flight.remove(&region);
        }
    }

    /// Returns those of `regions` that have no write in flight and were last written before tick `before`.
    pub(super) fn settled(&self, mut regions: RoaringBitmap, before: u64) -> RoaringBitmap {
        for (tick, written) in &self.written {
            if *tick >= before && enabled(Mechanism::Tick) {
                regions -= written;
            }
        }
        for region in self.in_flight.keys() {
            regions.remove(*region);
        }
        regions
    }

    /// Selects the `marks` to clear: those that are settled since tick `before`. If more than `keep_max` would remain,
    /// adds the least recently written of those that are settled since `tick`.
    pub(super) fn select(
        &self,
        marks: &RoaringBitmap,
        before: u64,
        tick: u64,
        keep_max: u64,
    ) -> RoaringBitmap {
        let mut selected = self.settled(marks.clone(), before);
        let ticks = self.written.iter().map(|(at, _)| *at);
        for at in ticks.filter(|at| (before..tick).contains(at)) {
            let excess = (marks.len() - selected.len()).saturating_sub(keep_max);
            if excess == 0 {
                break;
            }
            let older = self.settled(marks - &selected, at + 1);
            selected.extend(
                older
                    .iter()
                    .take(usize::try_from(excess).unwrap_or(usize::MAX)),
            );
        }
        selected
    }

    /// Forgets the past writes of all regions except `marked`. The others have no bit that could be cleared.
    pub(super) fn retain(&mut self, marked: &RoaringBitmap) {
        self.written.retain_mut(|(_, regions)| {
            *regions &= marked;
            !regions.is_empty()
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_region_is_never_settled_too_early_and_recent_ticks_are_exact(
            writes in proptest::collection::vec((0u32..24, 0u64..2, prop::bool::weighted(0.9)), 1..80),
        ) {
            let (mut history, mut tick) = (WriteHistory::default(), 0);
            let (mut last, mut in_flight) = (BTreeMap::new(), RoaringBitmap::new());
            for (region, advance, ends) in writes {
                tick += advance;
                history.enter(region, tick);
                last.insert(region, tick);
                if ends {
                    history.leave(region);
                } else {
                    in_flight.insert(region);
                }
            }
            prop_assert!(history.written.len() <= HISTORY_TICKS_MAX);
            for before in 0..=tick + 1 {
                let is_old = |r: &u32| last.get(r).is_none_or(|at| *at < before);
                let expected = (0..24).filter(is_old).collect::<RoaringBitmap>() - &in_flight;
                let settled = history.settled((0..24).collect(), before);
                prop_assert!(settled.is_subset(&expected));
                if before + HISTORY_TICKS_MAX as u64 > tick + 1 {
                    prop_assert_eq!(settled, expected);
                }
            }
        }
    }

    #[test]
    fn the_least_recently_written_regions_are_selected_first() {
        let mut history = WriteHistory::default();
        for (region, tick) in [(9, 1), (0, 1), (7, 2), (8, 2), (0, 3), (5, 4)] {
            history.record(region, tick);
        }
        let marks = RoaringBitmap::from([0, 5, 7, 8, 9]);
        let select = |keep_max| Vec::from_iter(history.select(&marks, 0, 4, keep_max));
        assert_eq!(select(5), [0u32; 0]);
        assert_eq!(select(4), [9]);
        assert_eq!(select(3), [7, 9]);
        assert_eq!(select(0), [0, 7, 8, 9], "5 was written since the tick");
    }
}
