//! Chooses the slices whose epochs and stamps a store reports, so that a reverted metad notices its loss (rule T24).
//!
//! A reverted metad has lost its newest commands, so the slices that changed last are the best evidence.

use control_state::SliceCounters;
use store::SliceState;

/// The counters of the slices of one store that were opened or stamped last, oldest first.
#[derive(Debug, Default)]
pub struct RecentCounters(Vec<SliceCounters>);

impl RecentCounters {
    /// A store does not record when a slice changed, so this prefers the slices that were attached most often.
    pub fn on_store_opened(&mut self, slices: &[SliceState]) {
        let mut all: Vec<_> = slices.iter().map(counters_of).collect();
        all.sort_unstable_by_key(|slice| (slice.epoch, slice.nsid));
        self.0 = all[all.len().saturating_sub(SliceCounters::REPORTED_MAX)..].to_vec();
    }

    pub fn on_opened_or_stamped(&mut self, slice: &SliceState) {
        self.insert(counters_of(slice));
    }

    fn insert(&mut self, counters: SliceCounters) {
        if self.0.contains(&counters) {
            return;
        }
        self.0.retain(|other| other.nsid != counters.nsid);
        if self.0.len() == SliceCounters::REPORTED_MAX {
            self.0.remove(0);
        }
        self.0.push(counters);
    }

    pub fn report(&self) -> Vec<SliceCounters> {
        self.0.clone()
    }
}

const fn counters_of(slice: &SliceState) -> SliceCounters {
    SliceCounters {
        nsid: slice.spec.nsid,
        volume: slice.spec.volume,
        epoch: slice.epoch,
        seq: slice.stamp.seq,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Epoch, MembershipSeq, Nsid, VolumeId};

    #[test]
    fn the_report_is_limited_to_the_slices_that_changed_last() {
        let counters = |nsid, epoch| SliceCounters {
            nsid: Nsid(nsid),
            volume: VolumeId([1; 16]),
            epoch: Epoch(epoch),
            seq: MembershipSeq(1),
        };
        let mut recent = RecentCounters::default();
        (1..=200).for_each(|nsid| recent.insert(counters(nsid, 1)));
        recent.insert(counters(100, 2));
        recent.insert(counters(150, 1)); // a host has reconnected
        let report = recent.report();
        assert_eq!(report.len(), SliceCounters::REPORTED_MAX);
        assert!(report.ends_with(&[counters(200, 1), counters(100, 2)]));
        assert!(!report.contains(&counters(100, 1)));
    }
}
