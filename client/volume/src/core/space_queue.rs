//! Decides how long the writes that a full store has refused wait for space, and when they are tried again (rule Y5).
//!
//! The replicator never sees a waiting write. Such a write therefore holds no lock, and delays neither a snapshot nor a
//! detach.
//!
//! The numbered rules are in `docs/internals/replication-space.md`.

use super::OpId;
use shardmap::units::Moment;
use std::collections::{BTreeMap, VecDeque};

/// The interval between retries.
const RETRY_MS: u64 = 250;
/// How many writes are retried in each interval. That is at most 2 MiB/s to a store that is still full.
const RETRIES: usize = 4;
/// After a write has timed out, refused writes fail at once until there is a pause of this length between them. They
/// were queued behind that write, and would otherwise wait the whole time again, one queue after the other.
const BACKLOG_MS: u64 = 1_000;

/// The writes of one volume that wait for space.
#[derive(Debug, Default)]
pub struct SpaceQueue {
    wait_ms: u64,
    /// The writes that wait, in the order of their next retry.
    waiting: VecDeque<OpId>,
    /// The deadlines of those writes, and of the ones that are being retried. `None` for a cancelled write.
    deadlines: BTreeMap<OpId, Option<Moment>>,
    /// How many writes may be retried now.
    retries: usize,
    backlog_until: Moment,
    due: Option<Moment>,
}

impl SpaceQueue {
    /// Creates a queue in which a write waits for this long. With zero, it fails at once.
    pub fn new(wait_ms: u64) -> Self {
        Self {
            wait_ms,
            ..Self::default()
        }
    }

    /// Returns the number of writes that have been refused and have not ended.
    pub fn len(&self) -> usize {
        self.deadlines.len()
    }

    pub fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    /// Returns when [`Self::on_timer`] must be called.
    pub const fn due(&self) -> Option<Moment> {
        self.due
    }

    /// Handles a write that has failed for lack of space. Returns whether it waits; otherwise the caller fails it.
    pub fn on_refused(&mut self, op: OpId, now: Moment) -> bool {
        let wait_ms = if now < self.backlog_until {
            0
        } else {
            self.wait_ms
        };
        let deadline = self.deadlines.remove(&op);
        let Some(deadline) = deadline.unwrap_or_else(|| Some(now.plus_ms(wait_ms))) else {
            return false;
        };
        if now >= deadline {
            self.backlog_until = now.plus_ms(BACKLOG_MS);
            return false;
        }
        self.deadlines.insert(op, Some(deadline));
        // Unused retries would submit this write again before its front end can cancel it.
        self.retries = self.retries.min(self.waiting.len());
        self.waiting.push_back(op);
        self.due.get_or_insert(now.plus_ms(RETRY_MS));
        true
    }

    /// Handles any other result of a request. The end of a retry shows that space has returned, so two more follow.
    pub fn on_ended(&mut self, op: OpId) {
        if self.deadlines.remove(&op).is_some() {
            self.retries += 2;
        }
    }

    /// Allows the next retries. Returns the writes that have timed out, which the caller fails.
    pub fn on_timer(&mut self, now: Moment) -> Vec<OpId> {
        let is_late = |op: &OpId| self.deadlines[op] <= Some(now);
        let (late, waiting): (VecDeque<OpId>, _) = self.waiting.iter().copied().partition(is_late);
        self.waiting = waiting;
        for op in &late {
            self.deadlines.remove(op);
            self.backlog_until = now.plus_ms(BACKLOG_MS);
        }
        self.retries = RETRIES.min(self.waiting.len());
        self.due = (!self.waiting.is_empty()).then(|| now.plus_ms(RETRY_MS));
        late.into()
    }

    /// Returns the write to retry now, if there is one.
    pub fn next_retry(&self) -> Option<OpId> {
        self.waiting.front().copied().filter(|_| self.retries > 0)
    }

    /// Records that the write of [`Self::next_retry`] was submitted again.
    pub fn on_retried(&mut self) {
        self.waiting.pop_front();
        self.retries -= 1;
    }

    /// Ends the wait of a write. Returns true if the caller must fail it now. One that is being retried fails at its next
    /// refusal.
    pub fn cancel(&mut self, op: OpId) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|other| *other != op);
        let was_waiting = self.waiting.len() < before;
        if was_waiting {
            self.deadlines.remove(&op);
        } else if let Some(deadline) = self.deadlines.get_mut(&op) {
            *deadline = None;
        }
        was_waiting
    }

    /// Lets no write wait from now on. Returns the waiting ones, which the caller fails.
    pub fn close(&mut self) -> Vec<OpId> {
        std::mem::take(self).waiting.into()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    fn with_waiting(count: u64) -> SpaceQueue {
        let mut queue = SpaceQueue::new(60_000);
        (0..count).for_each(|op| assert!(queue.on_refused(OpId(op), at(0))));
        queue
    }

    fn retry_all(queue: &mut SpaceQueue) -> Vec<u64> {
        let retry = || queue.next_retry().inspect(|_| queue.on_retried());
        std::iter::from_fn(retry).map(|op| op.0).collect()
    }

    #[test]
    fn waiting_writes_take_turns_and_each_success_releases_two_more() {
        let mut queue = with_waiting(10);
        assert_eq!(
            (retry_all(&mut queue), queue.due()),
            (vec![], Some(at(250)))
        );
        assert_eq!(queue.on_timer(at(250)), []);
        assert_eq!(retry_all(&mut queue), [0, 1, 2, 3]);
        (0..4).for_each(|op| assert!(queue.on_refused(OpId(op), at(251))));
        assert_eq!(retry_all(&mut queue), [0; 0]);

        queue.on_timer(at(500));
        assert_eq!(retry_all(&mut queue), [4, 5, 6, 7]);
        (4..7).for_each(|op| queue.on_ended(OpId(op)));
        assert_eq!(retry_all(&mut queue), [8, 9, 0, 1, 2, 3]);
        queue.on_timer(at(750));
        assert_eq!(queue.due(), None, "an idle volume needs no timer");
    }

    #[test]
    fn other_requests_release_no_retry() {
        let mut queue = with_waiting(1);
        queue.on_ended(OpId(7));
        assert_eq!(queue.next_retry(), None);
    }

    #[test]
    fn unused_retries_do_not_carry_over_to_a_new_write() {
        let mut queue = with_waiting(2);
        queue.on_timer(at(250));
        assert!(queue.cancel(OpId(1)));
        assert_eq!(retry_all(&mut queue), [0]);
        queue.on_ended(OpId(0));
        assert!(queue.on_refused(OpId(2), at(9_000)));
        assert_eq!(queue.next_retry(), None);
    }

    #[test]
    fn a_retry_keeps_the_first_deadline() {
        let mut queue = with_waiting(1);
        queue.on_timer(at(59_000));
        assert_eq!(retry_all(&mut queue), [0]);
        assert!(queue.on_refused(OpId(0), at(59_001)));
        assert!(queue.on_refused(OpId(1), at(59_001)));
        assert_eq!(queue.on_timer(at(60_000)), [OpId(0)]);
        assert_eq!(queue.len(), 1, "the later write has its own deadline");
    }

    #[test]
    fn the_backlog_behind_a_timeout_fails_at_once_and_a_later_write_waits_again() {
        let mut queue = with_waiting(1);
        queue.on_timer(at(60_000));
        assert!(!queue.on_refused(OpId(1), at(60_900)));
        assert!(!queue.on_refused(OpId(2), at(61_800)));
        assert!(queue.on_refused(OpId(3), at(62_800)));
    }

    #[test]
    fn a_cancelled_write_is_never_retried_and_is_no_timeout() {
        let mut queue = with_waiting(2);
        assert!(queue.cancel(OpId(0)));
        queue.on_timer(at(250));
        assert_eq!(retry_all(&mut queue), [1]);
        assert!(!queue.cancel(OpId(1)), "the replicator has it");
        assert!(!queue.on_refused(OpId(1), at(251)));
        assert!(queue.is_empty());
        assert!(queue.on_refused(OpId(2), at(252)));
    }

    #[test]
    fn nothing_waits_in_a_closed_queue() {
        let mut queue = with_waiting(6);
        queue.on_timer(at(250));
        retry_all(&mut queue);
        assert_eq!(queue.close(), [OpId(4), OpId(5)]);
        assert!(!queue.on_refused(OpId(0), at(5_000)));
        assert!(queue.is_empty());
    }
}
