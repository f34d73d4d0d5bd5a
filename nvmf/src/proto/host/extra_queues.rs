//! Opens and closes the *extra* IO queues of an association, which are those after the first, and chooses the queue
//! of each command.
//!
//! The caller asks for an extra queue when commands wait. A connection that fails or is refused before it is open has
//! carried no command, so the association continues. From then on, its loss ends the association.
//!
//! ```text
//! Closed ─► Connecting ─► Confirming ─► Open ─► Draining ─► Closed
//!               └─────────────┴───────────────────────────────▲
//! ```

use super::slots::Purpose;
use super::{Effect, Host, LostReason, Outbox, Phase, Queue, QueueId, QueueState};
use crate::proto::sqe::{Sqe, admin};
use crate::proto::status::Status;

/// The minimum interval between two new queues, in which the effect of the first on latency can show.
const GROWTH_INTERVAL_NS: u64 = 250_000_000;
/// A command that takes longer closes the extra queues. The server is then the bottleneck, and more commands in flight
/// would only come closer to their timeout.
const SLOW_NS: u64 = 500_000_000;
/// How long no queue is opened after such a command.
const SLOW_PAUSE_NS: u64 = 2_000_000_000;
/// How long no queue is opened after a failed attempt.
const FAILURE_PAUSE_NS: u64 = 30_000_000_000;
/// An extra queue is closed when it has been given no command for this long.
const IDLE_NS: u64 = 5_000_000_000;

impl QueueState {
    const fn is_in_setup(self) -> bool {
        matches!(self, Self::Connecting | Self::Confirming)
    }
}

impl Host {
    /// Returns the IO queue for the next command: the first that is at most half full, or else the emptiest. A light
    /// load thus stays on one connection, and the commands of a stuck disk are spread over all.
    pub fn choose_io_queue(&self) -> QueueId {
        let half = usize::from(self.info.queue_depth).div_ceil(2);
        let shortage = |queue: &QueueId| half.saturating_sub(self.free_slots(*queue));
        let best = QueueId::IO.into_iter().min_by_key(shortage);
        best.expect("the list is not empty")
    }

    /// Returns whether this is an extra queue that should have no connection.
    pub fn is_closed(&self, queue: QueueId) -> bool {
        self.state_of(queue) == QueueState::Closed
    }

    fn state_of(&self, queue: QueueId) -> QueueState {
        self.queues[queue.index()].state
    }

    /// Returns the queue that [`super::Event::AddQueue`] would open now, if any.
    pub fn next_extra_queue(&self, now_ns: u64) -> Option<QueueId> {
        if self.phase != Phase::Ready || now_ns < self.add_queue_at_ns {
            return None;
        }
        let mut granted = QueueId::EXTRA.into_iter().take(self.extra_queues_granted);
        let queue = granted.find(|queue| self.is_closed(*queue))?;
        // The Keep Alive of a failed attempt must not confirm the next one.
        let is_busy = self.queues.iter().any(|other| other.state.is_in_setup())
            || self.queues[0].slots.contains(Purpose::Setup);
        (!is_busy).then_some(queue)
    }

    pub(super) fn add_queue(&mut self, now_ns: u64, out: &mut Outbox) {
        let Some(queue) = self.next_extra_queue(now_ns) else {
            return;
        };
        self.queues[queue.index()] = Queue {
            state: QueueState::Connecting,
            used_ns: now_ns,
            ..Queue::new(self.info.queue_depth, self.info.in_capsule_bytes)
        };
        self.pause_growth(now_ns + GROWTH_INTERVAL_NS);
        out.push(Effect::Open { queue });
        self.arm_before(self.close_due_ns(queue), out);
    }

    fn pause_growth(&mut self, until_ns: u64) {
        self.add_queue_at_ns = self.add_queue_at_ns.max(until_ns);
    }

    /// Handles the answer to the Connect of an extra queue, or to the Keep Alive that confirms it.
    pub(super) fn on_extra_setup_done(&mut self, now_ns: u64, status: Status, out: &mut Outbox) {
        let in_setup = |queue: &QueueId| self.state_of(*queue).is_in_setup();
        let Some(queue) = QueueId::EXTRA.into_iter().find(in_setup) else {
            return; // the connection failed during the Keep Alive
        };
        if !status.is_success() {
            let phase = Phase::Connecting(queue);
            self.close_extra(
                now_ns,
                queue,
                Some(LostReason::Refused { phase, status }),
                out,
            );
        } else if self.state_of(queue) == QueueState::Connecting {
            self.queue(queue).state = QueueState::Confirming;
            let sqe = Sqe::new(admin::KEEP_ALIVE, 0, 0);
            self.issue_internal(now_ns, Purpose::Setup, sqe, 0, out);
        } else {
            let opened = self.queue(queue);
            (opened.state, opened.used_ns) = (QueueState::Open, now_ns);
            self.arm_before(self.close_due_ns(queue), out);
        }
    }

    pub(super) fn on_disconnected(&mut self, now_ns: u64, reason: LostReason, out: &mut Outbox) {
        if let LostReason::OpenFailed { queue, .. }
        | LostReason::HandshakeFailed { queue, .. }
        | LostReason::Socket { queue, .. }
        | LostReason::PeerClosed { queue }
        | LostReason::NoBuffers { queue } = reason
        {
            match self.state_of(queue) {
                QueueState::Closed => return,
                QueueState::Connecting | QueueState::Confirming => {
                    return self.close_extra(now_ns, queue, Some(reason), out);
                }
                QueueState::Open | QueueState::Draining => {}
            }
        }
        self.end_association(reason, None, out);
    }

    /// Closes extra queues after an IO command has completed: all if it was slow, and those that are now drained.
    pub(super) fn shrink_after_io(&mut self, now_ns: u64, sent_ns: u64, out: &mut Outbox) {
        let is_slow = now_ns.saturating_sub(sent_ns) > SLOW_NS;
        if is_slow {
            self.pause_growth(now_ns + SLOW_PAUSE_NS);
        }
        for queue in QueueId::EXTRA {
            let state = self.state_of(queue);
            if state == QueueState::Draining || is_slow && state == QueueState::Open {
                self.drain_extra(now_ns, queue, out);
            }
        }
    }

    /// Returns when the setup of an extra queue times out, or when it becomes idle.
    pub(super) fn close_due_ns(&self, queue: QueueId) -> u64 {
        let timeout_ns = match self.state_of(queue) {
            QueueState::Connecting => self.config.connect_timeout_ns,
            QueueState::Open => IDLE_NS,
            QueueState::Closed | QueueState::Confirming | QueueState::Draining => u64::MAX,
        };
        self.queues[queue.index()]
            .used_ns
            .saturating_add(timeout_ns)
    }

    pub(super) fn close_due_queues(&mut self, now_ns: u64, out: &mut Outbox) {
        for queue in QueueId::EXTRA {
            if now_ns < self.close_due_ns(queue) {
                continue;
            }
            if self.state_of(queue) == QueueState::Open {
                self.drain_extra(now_ns, queue, out);
            } else {
                let phase = Phase::Connecting(queue);
                self.close_extra(
                    now_ns,
                    queue,
                    Some(LostReason::ConnectTimeout { phase }),
                    out,
                );
            }
        }
    }

    fn drain_extra(&mut self, now_ns: u64, queue: QueueId, out: &mut Outbox) {
        self.queue(queue).state = QueueState::Draining;
        if self.in_flight(queue) == 0 {
            self.close_extra(now_ns, queue, None, out);
        }
    }

    fn close_extra(
        &mut self,
        now_ns: u64,
        queue: QueueId,
        failure: Option<LostReason>,
        out: &mut Outbox,
    ) {
        assert!(!self.queue(queue).slots.contains(Purpose::User));
        *self.queue(queue) = Queue::closed();
        // The server must have freed the queue ID before it is used again.
        self.pause_growth(now_ns + failure.map_or(GROWTH_INTERVAL_NS, |_| FAILURE_PAUSE_NS));
        out.push(Effect::Close { queue, failure });
    }
}
