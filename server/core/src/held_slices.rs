//! Asks metad for its decision on each held slice of a reverted store, one at a time, and repeats the question while
//! the slice must wait (rule B21).

use crate::event::{Answer, Request};
use control_state::{DesiredSlice, HeldImage, HeldReport, Reply};
use shardmap::units::{Moment, Nsid, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::SliceState;

/// The pause between two rounds of questions doubles within these limits.
const PAUSE_MS: (u64, u64) = (250, 4000);
/// Each waiting slice adds this to the pause, which limits the load on the leader.
const PAUSE_MS_PER_SLICE: u64 = 5;

/// The index of a store, and a slice on it.
pub(crate) type Location = (usize, Nsid);

/// A slice as it was when its store opened.
#[derive(Debug)]
struct Opened {
    volume: VolumeId,
    /// `None` if the slice is incomplete.
    image: Option<HeldImage>,
    parent: Option<Nsid>,
    is_deleted_on_discard: bool,
    is_held: bool,
}

#[derive(Debug, Default)]
pub(crate) struct HeldSlices {
    slices: BTreeMap<Location, Opened>,
    /// The slices that read from each slice when their store opened.
    clones: BTreeMap<Location, Vec<Nsid>>,
    due: BTreeSet<Location>,
    /// The slices for the next round.
    waiting: BTreeSet<Location>,
    /// A question is in flight.
    is_asking: bool,
    /// Its slice, unless the store has closed since. The answer would not apply to another image.
    asked: Option<Location>,
    /// The decisions that the stores are applying: whether each slice is kept.
    releasing: BTreeMap<Location, bool>,
    pause_ms: u64,
    next_round: Option<Moment>,
}

impl HeldSlices {
    pub(crate) fn on_store_opened(&mut self, index: usize, slices: &[SliceState]) {
        self.on_store_closed(index);
        self.slices.retain(|(at, _), _| *at != index);
        self.clones.retain(|(at, _), _| *at != index);
        self.releasing.retain(|(at, _), _| *at != index);
        for slice in slices {
            let image = HeldImage {
                head: slice.head,
                stamp_seq: slice.stamp.seq,
                epoch: slice.epoch,
            };
            let opened = Opened {
                volume: slice.spec.volume,
                image: (!slice.incomplete).then_some(image),
                parent: slice.spec.parent.map(|it| it.nsid),
                is_deleted_on_discard: slice.spec.is_deleted_on_discard(),
                is_held: slice.held,
            };
            if let Some(parent) = opened.parent {
                self.clones
                    .entry((index, parent))
                    .or_default()
                    .push(slice.spec.nsid);
            }
            self.slices.insert((index, slice.spec.nsid), opened);
        }
        self.pause_ms = 0;
    }

    pub(crate) fn on_store_closed(&mut self, index: usize) {
        self.asked.take_if(|(at, _)| *at == index);
    }

    pub(crate) fn is_held(&self, at: Location) -> bool {
        self.slices.get(&at).is_some_and(|it| it.is_held)
    }

    pub(crate) fn is_releasing(&self, at: Location) -> bool {
        self.releasing.contains_key(&at)
    }

    /// Returns the slices that read from this one when its store opened, and still exist.
    pub(crate) fn clones_of(&self, at: Location) -> impl Iterator<Item = Nsid> {
        let clones = self.clones.get(&at).into_iter().flatten().copied();
        clones.filter(move |clone| self.slices.contains_key(&(at.0, *clone)))
    }

    /// Schedules a question, unless the slice is already waiting for one.
    pub(crate) fn review(&mut self, at: Location) {
        if !self.waiting.contains(&at) && self.asked != Some(at) {
            self.due.insert(at);
        }
    }

    /// Schedules a question about every held slice, including those that metad does not list.
    pub(crate) fn review_all(&mut self) {
        let held = self.slices.iter().filter(|(_, it)| it.is_held);
        for at in Vec::from_iter(held.map(|(at, _)| *at)) {
            self.review(at);
        }
    }

    pub(crate) const fn next_due(&self) -> Option<Moment> {
        self.next_round
    }

    /// Returns the next slice to ask about. Clones have higher IDs, and go before their parents.
    pub(crate) fn next_slice(&mut self, now: Moment) -> Option<Location> {
        if self.next_round.take_if(|at| *at <= now).is_some() {
            self.due.append(&mut self.waiting);
        }
        if self.is_asking {
            return None;
        }
        if self.due.is_empty() && !self.waiting.is_empty() && self.next_round.is_none() {
            self.pause_ms = (self.pause_ms * 2).clamp(PAUSE_MS.0, PAUSE_MS.1);
            let pause_ms = self.pause_ms + PAUSE_MS_PER_SLICE * self.waiting.len() as u64;
            self.next_round = Some(now.plus_ms(pause_ms));
        }
        self.due.pop_last()
    }

    /// Returns the question about a slice, if it needs one. `listed` is its entry in metad's list.
    pub(crate) fn ask(
        &mut self,
        at: Location,
        store: StoreId,
        listed: Option<&DesiredSlice>,
        has_clones: bool,
    ) -> Option<HeldReport> {
        let opened = self.slices.get(&at);
        let (volume, opened) = match listed.filter(|it| it.store == store) {
            Some(listed) => {
                let opened = opened.filter(|it| it.volume == listed.volume);
                let is_held = listed.held || opened.is_some_and(|it| it.is_held);
                (is_held && !listed.remove).then_some((listed.volume, opened))?
            }
            // Any other leftover is in the way of no resilver, and stays held (rule B26).
            None => (
                opened
                    .filter(|it| it.is_held && it.parent.is_some())?
                    .volume,
                opened,
            ),
        };
        if self.is_releasing(at) {
            return None;
        }
        (self.is_asking, self.asked) = (true, Some(at));
        Some(HeldReport {
            store,
            nsid: at.1,
            volume,
            image: opened.and_then(|it| it.image),
            is_flagged: opened.is_some_and(|it| it.is_held),
            has_clones,
            sources: BTreeSet::new(),
            found: None,
        })
    }

    /// Returns the request that applies metad's answer, if there is anything to apply.
    pub(crate) fn on_answer(&mut self, report: &HeldReport, answer: &Answer) -> Option<Request> {
        self.is_asking = false;
        let at @ (store_index, nsid) = self.asked.take()?;
        let Answer::Reply(Reply::Kept(kept)) = answer else {
            self.waiting.insert(at);
            return None;
        };
        let keep = kept.contains(&nsid);
        (report.is_flagged && self.is_held(at)).then(|| {
            self.releasing.insert(at, keep);
            Request::Release {
                store_index,
                nsid,
                keep,
            }
        })
    }

    /// Handles a store's answer. Returns `None` if the slice is still held.
    pub(crate) fn on_released(&mut self, at: Location, is_done: bool) -> Option<Released> {
        let keep = self.releasing.remove(&at)?;
        let slice = self.slices.get_mut(&at)?;
        if !is_done {
            self.waiting.insert(at);
            return None;
        }
        slice.is_held = false;
        slice.image = slice.image.filter(|_| keep);
        Some(match (keep, slice.is_deleted_on_discard) {
            (true, _) => Released::Kept,
            (false, false) => Released::Incomplete,
            (false, true) => Released::Removed,
        })
    }

    pub(crate) fn on_removed(&mut self, at: Location) {
        let parent = self.slices.remove(&at).and_then(|it| it.parent);
        self.due
            .extend(parent.and_then(|parent| self.waiting.take(&(at.0, parent))));
    }
}

/// What has become of a held slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    Kept,
    Incomplete,
    Removed,
}
