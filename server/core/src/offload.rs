//! Decides when an S3 slice replaces its local data with a backup (an *offload*), and which backups it protects from
//! deletion with *pins*. This module performs no IO: `backup::s3_replica` accesses the bucket.
//!
//! ```text
//! metad names a backup ──► open it ──► check it ──► pin it and the backups of the older snapshots
//!                                                        │
//!                        remove the older pins ◄── offload in the store
//! ```
//!
//! A failed step is reported as the slice's problem, and the sequence starts again after a backoff. Every step can be
//! repeated, so a restart also starts from the beginning. A slice that has no work reads the record of its backup every
//! two minutes (a *probe*), because metad counts it only while it is proved readable.

mod backup_reads;
mod bucket_tasks;
mod checks;
mod slice;
#[cfg(test)]
mod test;

use self::slice::{Desired, Local, S3Slice, Work};
use crate::event::{Effect, Request};
use control_state::DesiredSlice;
use shardmap::units::{Generation, Moment, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::SliceState;

pub use self::slice::{PROOF_MS, SavedS3Slice};
pub use backup_reads::{
    BackupData, BackupQuery, BackupRead, BackupReadAnswer, BackupReadFault, BackupReadId,
    OffloadedSlice,
};
pub use bucket_tasks::{
    BackupSummary, BucketAction, BucketEvent, BucketProblem, BucketReply, BucketTask,
};
pub use store::{BackupJob, Offloaded};

/// The maximum number of slices of one bucket that have a step in flight. Each bucket has its own limit, so that a slow
/// bucket does not delay the others.
const IN_FLIGHT_MAX: usize = 4;

/// The state of an S3 slice, for the report to metad.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3SliceStatus {
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// Zero before the first offload.
    pub offloaded: Generation,
    /// The cause and the remedy of a problem, and when it began.
    pub problem: Option<(String, Moment)>,
    /// An object that the slice needs is lost or corrupt.
    pub damaged: bool,
    /// The slice has read the bucket within [`PROOF_MS`].
    pub is_proved: bool,
}

/// The local data of an S3 slice, as its store reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct S3SliceUsage {
    pub local_bytes: u64,
    /// A block was written or zeroed after the offloaded snapshot.
    pub changed: bool,
}

/// The S3 slices of a server.
#[derive(Debug, Default)]
pub(crate) struct Offloads {
    slices: BTreeMap<Nsid, S3Slice>,
    /// The state that was last saved.
    saved: BTreeMap<Nsid, SavedS3Slice>,
    /// The problem that was last logged for each slice.
    logged: BTreeMap<Nsid, String>,
    /// Whether metad has sent a list yet.
    has_list: bool,
}

impl Offloads {
    pub(crate) fn new(saved: BTreeMap<Nsid, SavedS3Slice>) -> Self {
        let slices = saved.iter();
        let slices = slices.map(|(nsid, saved)| (*nsid, S3Slice::new(saved.clone())));
        Self {
            slices: slices.collect(),
            saved,
            ..Self::default()
        }
    }

    /// Returns the entry of a slice, and creates it if necessary. Returns `None` if a slice of another volume has the
    /// ID, which can happen after a restore of metad.
    fn entry(&mut self, nsid: Nsid, volume: VolumeId) -> Option<&mut S3Slice> {
        let new = || {
            S3Slice::new(SavedS3Slice {
                volume,
                bucket: String::new(),
                removed: false,
                damaged_object: None,
            })
        };
        let slice = self.slices.entry(nsid).or_insert_with(new);
        if slice.saved.volume != volume && slice.local.is_none() && !slice.is_busy() {
            *slice = new();
        }
        (slice.saved.volume == volume).then_some(slice)
    }

    pub(crate) fn set_desired(&mut self, slices: &[DesiredSlice]) {
        self.has_list = true;
        let mut unlisted: BTreeSet<Nsid> = self.slices.keys().copied().collect();
        for desired in slices {
            let Some(backup) = &desired.s3 else { continue };
            let Some(slice) = self.entry(desired.nsid, desired.volume) else {
                continue;
            };
            unlisted.remove(&desired.nsid);
            if let Some((bucket, _)) = backup.address.split_once(':') {
                bucket.clone_into(&mut slice.saved.bucket);
            }
            slice.set_desired(Some(Desired {
                backup: backup.clone(),
                generations: desired.generations.clone().filter(|_| !desired.remove),
            }));
        }
        for nsid in unlisted {
            let slice = self.slices.get_mut(&nsid).expect("it was listed above");
            slice.set_desired(None);
        }
    }

    /// Records the slices that a store had when it opened.
    pub(crate) fn on_store_opened(&mut self, store_index: usize, slices: &[SliceState]) {
        for state in slices.iter().filter(|state| state.spec.s3) {
            self.on_found(
                store_index,
                state.spec.nsid,
                state.spec.volume,
                state.offloaded,
            );
        }
    }

    fn on_found(
        &mut self,
        store_index: usize,
        nsid: Nsid,
        volume: VolumeId,
        offloaded: Option<Offloaded>,
    ) {
        if let Some(slice) = self.entry(nsid, volume) {
            slice.set_local(Some(Local {
                store_index,
                offloaded,
            }));
        }
    }

    pub(crate) fn on_store_closed(&mut self, store_index: usize) {
        let is_here =
            |slice: &&mut S3Slice| slice.local.is_some_and(|l| l.store_index == store_index);
        for slice in self.slices.values_mut().filter(is_here) {
            slice.set_local(None);
        }
    }

    /// Records that an open store has created, grown or confirmed an S3 slice.
    pub(crate) fn on_created(&mut self, store_index: usize, nsid: Nsid, volume: VolumeId) {
        if self.slices.get(&nsid).is_none_or(|s| s.local.is_none()) {
            self.on_found(store_index, nsid, volume, None);
        }
    }

    /// Records that a store has durably removed a slice. Only then may its pins be removed: a slice that is merely
    /// missing may be on a disk that returns, here or on another server.
    pub(crate) fn on_removed(&mut self, nsid: Nsid, volume: VolumeId) {
        if let Some(slice) = self.slices.get_mut(&nsid)
            && slice.saved.volume == volume
        {
            slice.set_local(None);
            slice.saved.removed = !slice.saved.bucket.is_empty();
            slice.saved.damaged_object = None;
        }
    }

    /// Records that a reverted store has deleted a held slice (rule B22). The pins stay, because the recreated slice
    /// needs them.
    pub(crate) fn on_discarded(&mut self, store_index: usize, nsid: Nsid) {
        if let Some(slice) = self.slices.get_mut(&nsid)
            && slice.local.is_some_and(|l| l.store_index == store_index)
        {
            slice.set_local(None);
        }
    }

    pub(crate) fn on_offloaded(&mut self, now: Moment, nsid: Nsid, result: Result<(), String>) {
        let slice = self.slices.get_mut(&nsid).expect("a busy slice is kept");
        slice.on_offloaded(now, result);
    }

    pub(crate) fn on_bucket(&mut self, now: Moment, nsid: Nsid, event: BucketEvent) {
        let slice = self.slices.get_mut(&nsid);
        match event {
            BucketEvent::Done(result) => {
                let slice = slice.expect("a busy slice is kept");
                slice.on_bucket_done(now, result);
            }
            BucketEvent::ReadFailed {
                offloaded,
                snapshot,
                problem,
            } => {
                if let Some(slice) = slice {
                    slice.on_read_failed(now, offloaded, snapshot, problem);
                }
            }
        }
    }

    /// Saves the state if it has changed, and starts the steps that are due.
    pub(crate) fn advance(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if self.has_list {
            self.slices.retain(|_, slice| !slice.is_obsolete());
        }
        let known = || {
            self.slices
                .iter()
                .filter(|(_, s)| !s.saved.bucket.is_empty())
        };
        if !known().map(|(nsid, s)| (nsid, &s.saved)).eq(&self.saved) {
            self.saved = known().map(|(nsid, s)| (*nsid, s.saved.clone())).collect();
            out.push(Effect::SaveS3Slices(self.saved.clone()));
        }
        self.start_steps(now, out);
        self.log_problems(out);
    }

    fn start_steps(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let mut in_flight: BTreeMap<&str, usize> = BTreeMap::new();
        for (nsid, saved) in &self.saved {
            *in_flight.entry(&saved.bucket).or_default() +=
                usize::from(self.slices[nsid].is_busy());
        }
        for (nsid, saved) in &self.saved {
            let slice = self
                .slices
                .get_mut(nsid)
                .expect("the saved state is current");
            slice.on_time(now);
            let count = in_flight.entry(&saved.bucket).or_default();
            if *count >= IN_FLIGHT_MAX {
                continue;
            }
            let Some(work) = slice.start() else { continue };
            *count += 1;
            out.push(match work {
                Work::Bucket(action) => Effect::Bucket(BucketTask {
                    nsid: *nsid,
                    volume: saved.volume,
                    bucket: saved.bucket.clone(),
                    action,
                }),
                Work::Offload {
                    store_index,
                    offloaded,
                    snapshots,
                } => Effect::Request(Request::Offload {
                    store_index,
                    nsid: *nsid,
                    offloaded,
                    snapshots,
                }),
            });
        }
    }

    fn log_problems(&mut self, out: &mut Vec<Effect>) {
        let problems = self.slices.iter();
        let problems = problems.filter_map(|(nsid, slice)| Some((*nsid, slice.problem()?.0)));
        let before = std::mem::replace(&mut self.logged, problems.collect());
        for (nsid, message) in &self.logged {
            if before.get(nsid) != Some(message) {
                out.push(Effect::S3Problem(*nsid, message.clone()));
            }
        }
    }

    pub(crate) fn next_due(&self) -> Option<Moment> {
        self.slices.values().filter_map(S3Slice::next_due).min()
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = &str> {
        self.saved.values().map(|slice| slice.bucket.as_str())
    }

    pub(crate) fn bucket_of(&self, nsid: Nsid) -> Option<&str> {
        Some(&self.saved.get(&nsid)?.bucket)
    }

    pub(crate) fn statuses(&self, store_index: usize) -> Vec<S3SliceStatus> {
        let here = |slice: &S3Slice| slice.local.is_some_and(|l| l.store_index == store_index);
        let slices = self.slices.iter().filter(|(_, slice)| here(slice));
        let statuses = slices.map(|(nsid, slice)| S3SliceStatus {
            nsid: *nsid,
            volume: slice.saved.volume,
            offloaded: slice.offloaded().map(|o| o.generation).unwrap_or_default(),
            problem: slice.problem(),
            damaged: slice.is_damaged(),
            is_proved: slice.is_proved(),
        });
        statuses.collect()
    }
}
