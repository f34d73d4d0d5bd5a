//! Decides when a command stops waiting. With `--timeout`, that is after a fixed time. Without it, the wait for a copy
//! lasts as long as the copy advances.

use crate::duration::parse_seconds;
use std::cell::Cell;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const TIMEOUT_DEFAULT_S: u64 = 60;
const TIMEOUT_S_MAX: u64 = 30 * 86_400;

/// Parses `--timeout`: a number of seconds, or a time with a unit.
pub(crate) fn parse_timeout(text: &str) -> Result<u64, String> {
    match text.parse().or_else(|_| parse_seconds(text)) {
        Ok(seconds @ 1..=TIMEOUT_S_MAX) => Ok(seconds),
        _ => {
            Err("use a number of seconds, or a time such as 90s, 10m or 2h, from 1s to 30d".into())
        }
    }
}

#[derive(Debug)]
pub(crate) struct Deadline {
    timeout: Duration,
    follows_progress: bool,
    at: Cell<Instant>,
    /// A hash of the progress that was observed last.
    progress: Cell<Option<u64>>,
}

impl Deadline {
    pub(crate) fn new(timeout_s: Option<u64>) -> Self {
        Self {
            timeout: Duration::from_secs(timeout_s.unwrap_or(TIMEOUT_DEFAULT_S)),
            follows_progress: timeout_s.is_none(),
            at: Cell::new(Instant::now()),
            progress: Cell::new(None),
        }
    }

    /// Restarts the default timeout if the progress of the awaited work has changed.
    pub(crate) fn observe(&self, progress: impl Hash) {
        let mut hasher = DefaultHasher::new();
        progress.hash(&mut hasher);
        let now = Some(hasher.finish());
        if self.progress.replace(now) != now && self.follows_progress {
            self.at.set(Instant::now() + self.timeout);
        }
    }

    /// Waits for `work`, and returns `None` at the deadline.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.at.set(Instant::now() + self.timeout);
        let expired = async {
            while Instant::now() < self.at.get() {
                tokio::time::sleep_until(self.at.get()).await;
            }
        };
        tokio::select! {
            biased;
            ended = work => Some(ended),
            () = expired => None,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_default_timeout_follows_the_progress() {
        for (timeout_s, follows) in [(None, true), (Some(60), false)] {
            let deadline = Deadline::new(timeout_s);
            let is_postponed_by = |progress: u64| {
                deadline.at.set(Instant::now());
                deadline.observe(progress);
                deadline.at.get() > Instant::now()
            };
            assert_eq!([1, 1, 2].map(is_postponed_by), [follows, false, follows]);
        }
    }

    #[test]
    fn a_timeout_has_seconds_or_a_unit() {
        assert_eq!(
            ["90", "90s", "10m", "2h"].map(parse_timeout),
            [90, 90, 600, 7200].map(Ok)
        );
        for wrong in ["0", "0s", "-5", "soon", "31d", ""] {
            assert!(parse_timeout(wrong).is_err(), "{wrong}");
        }
    }
}
