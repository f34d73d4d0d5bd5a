//! Decides which slices a server flattens, and when it reports them to metad as independent (ADR 0048).
//!
//! A slice is flattened if it has a parent on its store and metad wants it to be independent. That also covers a store
//! that returns after metad has finished the flatten without it. Each store flattens one slice at a time, so that its
//! count of the needed space holds. A slice whose step fails pauses until the next retry, and lets the others proceed.

use crate::event::Request;
use crate::rollback::LOSS_REPORTS_SINCE;
use control_state::{Command, DesiredSlice, VolumeChange};
use shardmap::level::Level;
use shardmap::units::Nsid;
use std::collections::{BTreeMap, BTreeSet};
use store::FlattenProgress;

const LOSS_NEEDS_UPGRADE: &str = "some blocks are unreadable, and metad cannot report their loss before the upgrade is \
                                  finished; run `ubsctl upgrade finish`";

/// The state of a slice that is being flattened, or whose volume still waits for other slices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlattenStatus {
    pub progress: FlattenProgress,
    /// Why the last attempt failed. Empty once the flatten has advanced again.
    pub problem: String,
    store_index: usize,
    is_paused: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Flattens {
    /// The slices that have a parent on their store.
    linked: BTreeSet<Nsid>,
    statuses: BTreeMap<Nsid, FlattenStatus>,
    /// The slice with a step in flight, by the index of its store.
    running: BTreeMap<usize, Nsid>,
    /// Independent slices that were reported to metad, which still lists them with a parent.
    reported: BTreeSet<Nsid>,
    /// Those of them whose report metad has refused.
    refused: BTreeSet<Nsid>,
    /// The lost bytes of each independent slice that has any.
    losses: BTreeMap<Nsid, u64>,
    /// Whether the cluster's level lets metad report a loss.
    can_report_losses: bool,
}

impl Flattens {
    /// Records whether a slice has a parent, after its store has created, found or removed it.
    pub(crate) fn observe(&mut self, nsid: Nsid, has_parent: bool, lost_bytes: u64) {
        self.set_loss(nsid, if has_parent { 0 } else { lost_bytes });
        if has_parent {
            self.linked.insert(nsid);
            self.reported.remove(&nsid);
            self.statuses.remove(&nsid);
        } else {
            self.linked.remove(&nsid);
        }
    }

    pub(crate) fn is_linked(&self, nsid: Nsid) -> bool {
        self.linked.contains(&nsid)
    }

    fn set_loss(&mut self, nsid: Nsid, lost_bytes: u64) {
        if lost_bytes > 0 {
            self.losses.insert(nsid, lost_bytes);
        } else {
            self.losses.remove(&nsid);
        }
    }

    pub(crate) fn set_level(&mut self, level: Level) {
        self.can_report_losses = level >= LOSS_REPORTS_SINCE;
    }

    /// Compares an existing slice with its desired state, and returns the report that metad needs, if any.
    pub(crate) fn review(&mut self, slice: &DesiredSlice, store_index: usize) -> Option<Command> {
        let nsid = slice.nsid;
        let is_linked = self.linked.contains(&nsid);
        if slice.remove || !is_linked && slice.parent.is_none() {
            self.statuses.remove(&nsid);
            self.reported.remove(&nsid);
        } else if !is_linked {
            let (volume, change) = (slice.volume, self.report(nsid, store_index)?);
            return Some(Command::ChangeVolume { volume, change });
        } else if slice.independent {
            self.statuses.entry(nsid).or_default().store_index = store_index;
        } else {
            self.statuses.remove(&nsid);
        }
        None
    }

    /// Returns the report of an independent slice, unless it was sent or has a loss that metad cannot report yet.
    fn report(&mut self, nsid: Nsid, store_index: usize) -> Option<VolumeChange> {
        let change = match self.losses.get(&nsid).copied() {
            None => VolumeChange::SliceFlattened(nsid),
            Some(lost_bytes) if self.can_report_losses => {
                VolumeChange::SliceFlattenedWithLoss { nsid, lost_bytes }
            }
            Some(_) => {
                let status = self.statuses.entry(nsid).or_default();
                (status.store_index, status.problem) = (store_index, LOSS_NEEDS_UPGRADE.into());
                return None;
            }
        };
        self.reported.insert(nsid).then_some(change)
    }

    /// Stops flattening the slices that metad no longer lists.
    pub(crate) fn retain(&mut self, is_listed: impl Fn(&Nsid) -> bool) {
        self.statuses.retain(|nsid, _| is_listed(nsid));
        self.reported.retain(is_listed);
    }

    /// Has the independent slices reported again, because metad may have lost the reports.
    pub(crate) fn forget_reports(&mut self) {
        self.reported.clear();
    }

    pub(crate) fn on_report_refused(&mut self, nsid: Nsid) {
        self.refused.insert(nsid);
    }

    pub(crate) fn on_store_closed(&mut self, store_index: usize) {
        self.statuses.retain(|_, s| s.store_index != store_index);
    }

    /// Resumes the slices whose last step has failed, and returns those that must be reviewed to repeat their report.
    pub(crate) fn retry(&mut self) -> Vec<Nsid> {
        self.statuses.values_mut().for_each(|s| s.is_paused = false);
        let refused = std::mem::take(&mut self.refused).into_iter();
        refused.filter(|nsid| self.reported.remove(nsid)).collect()
    }

    /// Returns the next step for a store that has none in flight.
    pub(crate) fn next_request(&mut self) -> Option<Request> {
        let (nsid, status) = self.statuses.iter().find(|(nsid, s)| {
            let is_due = !s.is_paused && self.linked.contains(nsid);
            is_due && !self.running.contains_key(&s.store_index)
        })?;
        let (nsid, store_index) = (*nsid, status.store_index);
        self.running.insert(store_index, nsid);
        Some(Request::Flatten { store_index, nsid })
    }

    /// Handles the result of a step. Returns true if the slice has become independent.
    pub(crate) fn on_step(&mut self, nsid: Nsid, result: Result<FlattenProgress, String>) -> bool {
        self.running.retain(|_, running| *running != nsid);
        let is_complete = result.as_ref().is_ok_and(|progress| progress.is_complete);
        if let Ok(progress) = &result {
            self.set_loss(nsid, progress.lost_bytes);
        }
        match (self.statuses.get_mut(&nsid), result) {
            (None, _) => {}
            (Some(status), Err(problem)) => (status.problem, status.is_paused) = (problem, true),
            (Some(status), Ok(progress)) => {
                // A store that lacks space counts again at each retry, which does not end the problem.
                if is_complete || progress.copied_bytes > status.progress.copied_bytes {
                    status.problem.clear();
                }
                status.progress = progress;
            }
        }
        is_complete && self.linked.remove(&nsid)
    }

    pub(crate) fn statuses(&self, index: usize) -> impl Iterator<Item = (Nsid, &FlattenStatus)> {
        let here = self.statuses.iter();
        let here = here.filter(move |(_, status)| status.store_index == index);
        here.map(|(nsid, status)| (*nsid, status))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::test::deletion::slice;
    use control_state::SliceParent;
    use shardmap::units::Generation;

    const COMPLETE: FlattenProgress = FlattenProgress {
        copied_bytes: 1,
        total_bytes: 1,
        is_complete: true,
        lost_bytes: 0,
    };

    fn clone(nsid: u32, independent: bool) -> DesiredSlice {
        let parent = SliceParent {
            nsid: Nsid(1),
            generation: Generation(1),
        };
        DesiredSlice {
            parent: Some(parent),
            awaits_inventory: false,
            awaited_stamp: shardmap::units::MembershipSeq(0),
            durable_checksums: false,
            guesses_cleared_index: 0,
            held: false,
            independent,
            ..slice(nsid, false)
        }
    }

    fn step(nsid: u32) -> Option<Request> {
        let (store_index, nsid) = (0, Nsid(nsid));
        Some(Request::Flatten { store_index, nsid })
    }

    fn linked(nsids: &[u32]) -> Flattens {
        let mut it = Flattens::default();
        nsids
            .iter()
            .for_each(|nsid| it.observe(Nsid(*nsid), true, 0));
        it
    }

    #[test]
    fn a_slice_is_flattened_on_request_and_then_reported_once() {
        let mut it = linked(&[5]);
        assert_eq!(it.review(&clone(5, false), 0), None);
        assert_eq!(it.next_request(), None);
        assert_eq!(it.review(&clone(5, true), 0), None);
        assert_eq!((it.next_request(), it.next_request()), (step(5), None));
        assert!(!it.on_step(Nsid(5), Ok(FlattenProgress::default())));
        assert_eq!(it.next_request(), step(5));
        assert!(it.on_step(Nsid(5), Ok(COMPLETE)));
        assert!(it.review(&clone(5, true), 0).is_some());
        assert_eq!(it.review(&clone(5, true), 0), None);
        assert_eq!(it.next_request(), None);
        it.on_report_refused(Nsid(5));
        assert_eq!((it.retry(), it.retry()), (vec![Nsid(5)], vec![]));
        assert!(it.review(&clone(5, true), 0).is_some());
        it.forget_reports();
        let before_the_flatten = clone(5, false);
        assert!(it.review(&before_the_flatten, 0).is_some());
    }

    #[test]
    fn a_loss_is_reported_from_level_14_and_also_after_a_restart() {
        let (nsid, lost_bytes) = (Nsid(5), 8192);
        let mut running = linked(&[5]);
        let progress = FlattenProgress {
            lost_bytes,
            ..COMPLETE
        };
        assert!(running.on_step(nsid, Ok(progress)));
        let mut restarted = Flattens::default();
        restarted.observe(nsid, false, lost_bytes);
        for mut it in [running, restarted] {
            let slice = clone(5, true);
            it.set_level(Level(13));
            assert_eq!(it.review(&slice, 0), None);
            assert_eq!(it.statuses(0).next().unwrap().1.problem, LOSS_NEEDS_UPGRADE);
            assert_eq!(it.next_request(), None);
            it.set_level(Level(14));
            let volume = slice.volume;
            let change = VolumeChange::SliceFlattenedWithLoss { nsid, lost_bytes };
            let report = Command::ChangeVolume { volume, change };
            assert_eq!(it.review(&slice, 0), Some(report));
        }
    }

    #[test]
    fn a_slice_that_metad_no_longer_lists_as_a_clone_is_flattened_without_a_report() {
        let mut it = linked(&[5]);
        let ordinary = DesiredSlice {
            parent: None,
            ..clone(5, true)
        };
        it.review(&ordinary, 0);
        assert_eq!(it.next_request(), step(5));
        it.on_step(Nsid(5), Ok(COMPLETE));
        assert_eq!(it.review(&ordinary, 0), None);
        assert_eq!(it.statuses(0).count(), 0);
    }

    #[test]
    fn a_failed_slice_waits_for_the_retry_and_does_not_block_the_next() {
        let mut it = linked(&[5, 6]);
        it.review(&clone(5, true), 0);
        it.review(&clone(6, true), 0);
        assert_eq!((it.next_request(), it.next_request()), (step(5), None));
        it.on_step(Nsid(5), Err("no space".into()));
        assert_eq!(it.next_request(), step(6));
        it.on_step(Nsid(6), Ok(COMPLETE));
        assert_eq!(it.next_request(), None);
        it.retry();
        assert_eq!(it.next_request(), step(5));
        it.on_step(Nsid(5), Ok(FlattenProgress::default()));
        assert_eq!(it.statuses(0).next().unwrap().1.problem, "no space");
    }
}
