//! Tracks the progress and the current error of each instant restore on a storage server, one per slice (a store's part
//! of a volume). The server reports this status to metad.

use super::error::Error;
use super::requests::RequestObserver;
use control_api::client::ResilverLog;
use control_api::wall_clock::unix_ms;
use control_api::{NotRestored, ResilverReport};
use control_state::DesiredSlice;
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Failing requests that are still being retried are reported after this long.
const REPORT_DELAY_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    Complete,
    Deleted,
}

#[derive(Debug)]
struct State {
    volume: VolumeId,
    store: StoreId,
    began: Instant,
    done_blocks: u64,
    /// Grows while the maps are read.
    total_blocks: u64,
    phase: Phase,
    problem: Option<Problem>,
    /// The message of the last event.
    last_event: String,
}

#[derive(Debug)]
struct Problem {
    since_unix_ms: u64,
    message: String,
    /// The problem ends with the next response of the bucket.
    is_unreachable: bool,
    /// The request is still being retried.
    is_retrying: bool,
}

impl State {
    /// Records a problem. A problem of the same kind as the previous one keeps its start time.
    fn set_problem(&mut self, error: &Error, is_retrying: bool) {
        let is_unreachable = matches!(error, Error::Unreachable(..));
        let previous = self.problem.as_ref();
        let previous = previous.filter(|previous| previous.is_unreachable == is_unreachable);
        self.problem = Some(Problem {
            since_unix_ms: previous.map_or_else(unix_ms, |previous| previous.since_unix_ms),
            message: error.to_string(),
            is_unreachable,
            is_retrying,
        });
    }

    fn take_event(&mut self) -> Option<(VolumeId, String)> {
        let problem = self.problem.as_ref().filter(|p| !p.is_retrying)?;
        if problem.message == self.last_event {
            return None;
        }
        self.last_event.clone_from(&problem.message);
        Some((self.volume, problem.message.clone()))
    }

    fn reported_problem(&self, now_unix_ms: u64) -> Option<NotRestored> {
        let is_reportable =
            |p: &&Problem| !p.is_retrying || p.since_unix_ms + REPORT_DELAY_MS <= now_unix_ms;
        let problem = self.problem.as_ref().filter(is_reportable)?;
        Some(NotRestored {
            volume: self.volume,
            since_unix_ms: problem.since_unix_ms,
            reason: problem.message.clone(),
        })
    }
}

#[derive(Debug, Default)]
struct Inner {
    slices: BTreeMap<Nsid, State>,
    log: ResilverLog,
}

/// The status of all restores of a server. Clones share it, also between threads.
#[derive(Clone, Debug, Default)]
pub struct Statuses(Arc<Mutex<Inner>>);

impl Statuses {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts to track a slice, from zero.
    pub(super) fn begin(&self, slice: &DesiredSlice) -> Status {
        let state = State {
            volume: slice.volume,
            store: slice.store,
            began: Instant::now(),
            done_blocks: 0,
            total_blocks: 0,
            phase: Phase::Running,
            problem: None,
            last_event: String::new(),
        };
        self.lock().slices.insert(slice.nsid, state);
        Status {
            all: self.clone(),
            nsid: slice.nsid,
        }
    }

    /// Returns the progress of running and recently ended restores.
    pub fn reports(&self, now_unix_ms: u64) -> Vec<ResilverReport> {
        let Inner { slices, log } = &mut *self.lock();
        slices.retain(|_, state| {
            // The desired state does not tell the server which replica ID the volume uses.
            let key = (state.volume, state.store.first_replica());
            let blocks = [state.done_blocks, state.total_blocks];
            let [done, total] = blocks.map(|blocks| blocks * u64::from(BLOCK_BYTES));
            match state.phase {
                Phase::Deleted => log.abort(state.volume, now_unix_ms),
                Phase::Complete => log.complete(key, (done, total), now_unix_ms),
                // `backup restore` takes the first report as proof that the server can read the backup.
                Phase::Running if total > 0 => {
                    let rate = done / state.began.elapsed().as_secs().max(1);
                    log.on_progress(key, (done, total), rate, now_unix_ms);
                }
                Phase::Running => {}
            }
            state.phase == Phase::Running
        });
        log.reports()
    }

    /// Returns the problems for which no event has been raised yet.
    pub fn take_events(&self) -> Vec<(VolumeId, String)> {
        let mut inner = self.lock();
        let states = inner.slices.values_mut();
        states.filter_map(State::take_event).collect()
    }

    /// Returns the current problems of the restores on a store.
    pub fn problems(&self, store: StoreId, now_unix_ms: u64) -> Vec<NotRestored> {
        let inner = self.lock();
        let states = inner.slices.values().filter(|s| s.store == store);
        states
            .filter_map(|state| state.reported_problem(now_unix_ms))
            .collect()
    }
}

/// Updates the status of one slice.
#[derive(Debug)]
pub(super) struct Status {
    all: Statuses,
    nsid: Nsid,
}

impl Status {
    fn update(&self, update: impl FnOnce(&mut State)) {
        if let Some(state) = self.all.lock().slices.get_mut(&self.nsid)
            && state.phase == Phase::Running
        {
            update(state);
        }
    }

    /// Records that the backup is open. The blocks that are still missing are counted again from now on.
    pub(super) fn attempt_began(&self) {
        self.update(|state| (state.problem, state.total_blocks) = (None, state.done_blocks));
    }

    pub(super) fn add_missing(&self, blocks: u64) {
        self.update(|state| state.total_blocks += blocks);
    }

    pub(super) fn add_done(&self, blocks: u64) {
        self.update(|state| {
            state.done_blocks = (state.done_blocks + blocks).min(state.total_blocks);
        });
    }

    pub(super) fn completed(&self) {
        self.update(|state| {
            (state.phase, state.problem) = (Phase::Complete, None);
            state.done_blocks = state.total_blocks;
        });
    }

    pub(super) fn deleted(&self) {
        self.update(|state| (state.phase, state.problem) = (Phase::Deleted, None));
    }

    /// Records that an attempt, or a fetch for a host, has failed.
    pub(super) fn failed(&self, error: &Error) {
        self.update(|state| {
            let (reason, problem) = (error.to_string(), state.problem.as_ref());
            if problem.is_none_or(|p| p.is_retrying || p.message != reason) {
                let (volume, nsid) = (state.volume, self.nsid);
                tracing::warn!(%volume, %nsid, why = reason, "instant restore failed, and will be retried");
            }
            state.set_problem(error, false);
        });
    }
}

impl RequestObserver for Status {
    /// This does not replace the problem of a failed attempt or fetch.
    fn request_failed(&self, error: &Error) {
        self.update(|state| {
            if state.problem.as_ref().is_none_or(|p| p.is_retrying) {
                state.set_problem(error, true);
            }
        });
    }

    fn bucket_answered(&self) {
        self.update(|state| drop(state.problem.take_if(|p| p.is_unreachable)));
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::instant_restore::test::desired_slice;
    use control_api::ResilverOutcome;

    fn start() -> (Statuses, Status) {
        let all = Statuses::default();
        let status = all.begin(&desired_slice(7, 1024, String::new()));
        (all, status)
    }

    fn unreachable(reason: &str) -> Error {
        Error::Unreachable("b".into(), reason.into())
    }

    fn problem(all: &Statuses, in_ms: u64) -> Option<NotRestored> {
        all.problems(StoreId(1), unix_ms() + in_ms).pop()
    }

    #[test]
    fn an_unreachable_bucket_is_reported_after_a_delay_and_until_it_answers() {
        let (all, status) = start();
        let before = unix_ms();
        status.request_failed(&unreachable("refused"));
        assert_eq!(all.problems(StoreId(1), before), []);
        let first = problem(&all, REPORT_DELAY_MS).unwrap();
        assert!(first.reason.contains("refused"));
        assert_eq!(all.take_events(), []);
        status.failed(&unreachable("timed out"));
        status.request_failed(&unreachable("refused"));
        let second = problem(&all, 0).unwrap();
        assert!(second.reason.contains("timed out"));
        assert_eq!(second.since_unix_ms, first.since_unix_ms);
        assert_eq!((all.take_events().len(), all.take_events().len()), (1, 0));
        status.bucket_answered();
        assert_eq!(problem(&all, REPORT_DELAY_MS), None);
    }

    #[test]
    fn the_restore_of_a_deleted_slice_ends() {
        let (all, status) = start();
        status.add_missing(5);
        assert_eq!(all.reports(1)[0].outcome, ResilverOutcome::Running);
        status.deleted();
        assert_eq!(all.reports(2)[0].outcome, ResilverOutcome::Failed);
        assert!(all.lock().slices.is_empty());
    }

    #[test]
    fn a_second_attempt_does_not_count_blocks_twice() {
        let (all, status) = start();
        status.add_missing(5);
        status.add_done(2);
        status.attempt_began();
        status.add_missing(3);
        let report = all.reports(1)[0];
        assert_eq!((report.done_bytes, report.total_bytes), (2 << 12, 5 << 12));
    }

    #[test]
    fn other_problems_remain_although_the_bucket_answers() {
        let (all, status) = start();
        status.failed(&Error::Config("no key".into()));
        status.request_failed(&unreachable("refused"));
        status.bucket_answered();
        assert_eq!(problem(&all, 0).unwrap().reason, "no key");
        status.attempt_began();
        assert_eq!(problem(&all, REPORT_DELAY_MS), None);
    }
}
