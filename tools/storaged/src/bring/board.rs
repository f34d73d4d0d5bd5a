//! How far all slices are that are brought something, and what is in the way.

use control_api::NotRestored;
use control_api::client::ResilverLog;
use control_api::wall_clock::unix_ms;
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// A bucket that is silent for less is not worth a word.
const HICCUP_MS: u64 = 3_000;

/// How far a slice is.
#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(super) volume: VolumeId,
    pub(super) store: StoreId,
    pub(super) began: Instant,
    /// Blocks that have come since, and that were missing then.
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) is_over: bool,
    /// The slice is deleted.
    is_gone: bool,
    obstacle: Option<Obstacle>,
    /// What people have heard of last.
    told: String,
}

/// What is in the way.
#[derive(Clone, Debug)]
struct Obstacle {
    since_unix_ms: u64,
    /// With what helps.
    why: String,
    /// It is over when the bucket answers.
    is_silence: bool,
    /// The bucket is still being asked.
    is_fresh: bool,
}

impl State {
    pub(super) fn new(volume: VolumeId, store: StoreId) -> Self {
        Self {
            volume,
            store,
            began: Instant::now(),
            done: 0,
            total: 0,
            is_over: false,
            is_gone: false,
            obstacle: None,
            told: String::new(),
        }
    }

    /// What is in the way now. What was there before may go on under another name.
    fn meets(&mut self, why: &str, [is_silence, is_fresh]: [bool; 2]) {
        let before = self.obstacle.as_ref();
        let before = before.filter(|before| before.is_silence == is_silence);
        self.obstacle = Some(Obstacle {
            since_unix_ms: before.map_or_else(unix_ms, |before| before.since_unix_ms),
            why: why.to_owned(),
            is_silence,
            is_fresh,
        });
    }

    /// What people have not heard of yet, and should.
    pub(super) fn news(&mut self) -> Option<&str> {
        let obstacle = self.obstacle.as_ref().filter(|o| !o.is_fresh)?;
        if obstacle.why == self.told {
            return None;
        }
        self.told.clone_from(&obstacle.why);
        Some(&self.told)
    }

    pub(super) fn trouble(&self, now_unix_ms: u64) -> Option<NotRestored> {
        let lasts = |o: &&Obstacle| !o.is_fresh || o.since_unix_ms + HICCUP_MS <= now_unix_ms;
        let obstacle = self.obstacle.as_ref().filter(lasts)?;
        Some(NotRestored {
            volume: self.volume,
            since_unix_ms: obstacle.since_unix_ms,
            why: obstacle.why.clone(),
        })
    }
}

/// How far all slices are that are brought something.
#[derive(Clone, Debug, Default)]
pub(crate) struct Board(Arc<Mutex<BTreeMap<Nsid, State>>>);

impl Board {
    pub(super) fn all(&self) -> MutexGuard<'_, BTreeMap<Nsid, State>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, nsid: Nsid, change: impl FnOnce(&mut State)) {
        if let Some(state) = self.all().get_mut(&nsid) {
            change(state);
        }
    }

    pub(super) fn expects(&self, nsid: Nsid, blocks: u64) {
        self.change(nsid, |state| state.total += blocks);
    }

    pub(super) fn has_come(&self, nsid: Nsid, blocks: u64) {
        self.change(nsid, |state| {
            state.done = (state.done + blocks).min(state.total);
        });
    }

    pub(super) fn is_over(&self, nsid: Nsid) {
        self.change(nsid, |state| state.is_over = true);
    }

    pub(super) fn is_gone(&self, nsid: Nsid) {
        self.change(nsid, |state| (state.is_gone, state.obstacle) = (true, None));
    }

    /// Notes how far all are, and forgets those that have ended.
    pub(super) fn report(&self, log: &mut ResilverLog, now_unix_ms: u64) {
        self.all().retain(|_, state| {
            let of = (state.volume, state.store);
            let [done, total] = [state.done, state.total].map(|b| b * u64::from(BLOCK_BYTES));
            if state.is_gone {
                log.give_up(state.volume, now_unix_ms);
            } else if state.is_over {
                log.complete(of, (done, total), now_unix_ms);
            } else if total > 0 {
                // Who restores the volume takes this for a sign that the backup was found.
                let rate = done / state.began.elapsed().as_secs().max(1);
                log.moved(of, (done, total), rate, now_unix_ms);
            }
            !state.is_over && !state.is_gone
        });
    }

    /// Something was given up, and is begun anew later.
    pub(super) fn failed(&self, nsid: Nsid, why: &str, is_silence: bool) {
        self.change(nsid, |state| {
            if state.obstacle.as_ref().is_none_or(|o| o.is_fresh || o.why != why) {
                tracing::warn!(volume = %state.volume, %nsid, why, "not restored; it is tried again");
            }
            state.meets(why, [is_silence, false]);
        });
    }

    /// Nothing is in the way any more. What is still to come is told anew.
    pub(super) fn goes_on(&self, nsid: Nsid) {
        self.change(nsid, |state| {
            (state.obstacle, state.total) = (None, state.done);
        });
    }

    /// The bucket did not answer, and is asked again.
    pub(super) fn is_silent(&self, nsid: Nsid, why: &str) {
        self.change(nsid, |state| {
            // What was given up, or has another cause, says more.
            if state.obstacle.as_ref().is_none_or(|o| o.is_fresh) {
                state.meets(why, [true, true]);
            }
        });
    }

    /// The bucket has answered.
    pub(super) fn answers(&self, nsid: Nsid) {
        self.change(nsid, |state| {
            state.obstacle.take_if(|obstacle| obstacle.is_silence);
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::ResilverOutcome;

    const NSID: Nsid = Nsid(7);

    fn board() -> Board {
        let board = Board::default();
        let state = State::new(VolumeId([1; 16]), StoreId(2));
        board.all().insert(NSID, state);
        board
    }

    fn trouble(board: &Board, in_ms: u64) -> Option<String> {
        let trouble = board.all()[&NSID].trouble(unix_ms() + in_ms);
        trouble.map(|trouble| trouble.why)
    }

    #[test]
    fn a_silent_bucket_is_told_after_some_seconds_and_until_it_answers() {
        let board = board();
        board.is_silent(NSID, "refused");
        assert_eq!(trouble(&board, 0), None, "a hiccup");
        assert_eq!(trouble(&board, HICCUP_MS), Some("refused".into()));
        assert_eq!(board.all().get_mut(&NSID).unwrap().news(), None);
        let since = board.all()[&NSID].trouble(u64::MAX).unwrap().since_unix_ms;
        board.failed(NSID, "away", true);
        board.is_silent(NSID, "refused");
        let now = board.all()[&NSID].trouble(0).unwrap();
        assert_eq!((now.why.as_str(), now.since_unix_ms), ("away", since));
        assert_eq!(board.all().get_mut(&NSID).unwrap().news(), Some("away"));
        assert_eq!(board.all().get_mut(&NSID).unwrap().news(), None, "told");
        board.answers(NSID);
        assert_eq!(trouble(&board, HICCUP_MS), None);
    }

    #[test]
    fn what_is_brought_to_a_slice_that_is_deleted_runs_no_more() {
        let (board, mut log) = (board(), ResilverLog::default());
        board.expects(NSID, 5);
        let mut outcome = |now_unix_ms| {
            board.report(&mut log, now_unix_ms);
            log.reports()[0].outcome
        };
        assert_eq!(outcome(1), ResilverOutcome::Running);
        board.is_gone(NSID);
        assert_eq!(outcome(2), ResilverOutcome::Failed);
        assert!(board.all().is_empty());
    }

    #[test]
    fn what_is_begun_again_is_not_counted_twice() {
        let board = board();
        board.expects(NSID, 5);
        board.has_come(NSID, 2);
        board.goes_on(NSID);
        board.expects(NSID, 3);
        let all = board.all();
        assert_eq!((all[&NSID].done, all[&NSID].total), (2, 5));
    }

    #[test]
    fn damage_stays_though_the_bucket_answers() {
        let board = board();
        board.failed(NSID, "damaged", false);
        board.is_silent(NSID, "refused");
        board.answers(NSID);
        assert_eq!(trouble(&board, 0), Some("damaged".into()));
        board.goes_on(NSID);
        assert_eq!(trouble(&board, HICCUP_MS), None);
    }
}
