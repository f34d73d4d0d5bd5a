//! The host's command timeouts and keep-alives, driven by one timer per association.
//!
//! The timer is lazy. It is armed no later than the earliest possible deadline, and moved only when
//! that deadline becomes earlier. When it fires, the state machine checks what is actually due. The
//! timer of a busy association therefore fires once per timeout period, and that of an idle one
//! once per half keep-alive timeout.

use super::slots::Purpose;
use super::{Effect, Host, LostReason, Outbox, Phase, QueueId};
use crate::proto::sqe::{Sqe, admin};

impl Host {
    /// Ensures that the timer fires no later than `at_ns`.
    pub(super) fn arm_before(&mut self, at_ns: u64, out: &mut Outbox) {
        if at_ns < self.armed_ns {
            self.armed_ns = at_ns;
            out.push(Effect::Arm { at_ns });
        }
    }

    /// Re-arms the timer for the actual next deadline.
    pub(super) fn rearm(&mut self, out: &mut Outbox) {
        let at_ns = self.next_due_ns();
        if at_ns != self.armed_ns && at_ns != u64::MAX {
            self.armed_ns = at_ns;
            out.push(Effect::Arm { at_ns });
        }
    }

    fn next_due_ns(&self) -> u64 {
        let commands = self.queues.iter().map(|queue| queue.slots.deadline_ns());
        let closes = QueueId::EXTRA.map(|queue| self.close_due_ns(queue));
        let due = commands.chain(closes).fold(u64::MAX, u64::min);
        match self.phase {
            Phase::Ready => due.min(self.keep_alive_due_ns()),
            Phase::AwaitingReady => due.min(self.poll_at_ns).min(self.connect_due_ns()),
            Phase::Lost => u64::MAX,
            Phase::Idle
            | Phase::Opening(_)
            | Phase::Initializing(_)
            | Phase::Connecting(_)
            | Phase::ReadingCapabilities
            | Phase::Enabling
            | Phase::Identifying
            | Phase::SettingQueues
            | Phase::SettingEvents => due.min(self.connect_due_ns()),
        }
    }

    pub(super) fn connect_due_ns(&self) -> u64 {
        self.started_ns
            .saturating_add(self.config.connect_timeout_ns)
    }

    /// Postpones the next Keep Alive, because the controller has received an IO command. Sending
    /// the command is not enough: it may be queued behind a capsule that waits for a buffer.
    pub(super) fn on_io_completed(&mut self, now_ns: u64, deadline_ns: u64, out: &mut Outbox) {
        let sent_ns = deadline_ns.saturating_sub(self.config.io_deadline_ns);
        if self.traffic_keeps_alive {
            self.last_alive_ns = self.last_alive_ns.max(sent_ns);
        }
        self.shrink_after_io(now_ns, sent_ns, out);
    }

    fn keep_alive_due_ns(&self) -> u64 {
        match self.config.kato_ms {
            0 => u64::MAX,
            kato_ms => self
                .last_alive_ns
                .saturating_add(u64::from(kato_ms) * 1_000_000 / 2),
        }
    }

    pub(super) fn on_timer(&mut self, now_ns: u64, out: &mut Outbox) {
        self.armed_ns = u64::MAX;
        for queue in QueueId::ALL {
            if let Some(command) = self.queues[queue.index()].slots.overdue(now_ns) {
                let (opcode, nsid) = (command.opcode, command.nsid);
                let reason = LostReason::Deadline {
                    queue,
                    opcode,
                    nsid,
                };
                return self.end_association(reason, None, out);
            }
        }
        if self.phase != Phase::Ready {
            if now_ns >= self.connect_due_ns() {
                let reason = LostReason::ConnectTimeout { phase: self.phase };
                return self.end_association(reason, None, out);
            }
            if self.phase == Phase::AwaitingReady && now_ns >= self.poll_at_ns {
                self.poll_status(now_ns, out);
            }
        } else if now_ns >= self.keep_alive_due_ns() {
            self.keep_alive(now_ns, out);
        }
        self.close_due_queues(now_ns, out);
        self.rearm(out);
    }

    fn keep_alive(&mut self, now_ns: u64, out: &mut Outbox) {
        self.last_alive_ns = now_ns;
        if !self.queues[0].slots.contains(Purpose::KeepAlive) {
            let sqe = Sqe::new(admin::KEEP_ALIVE, 0, 0);
            self.issue_internal(now_ns, Purpose::KeepAlive, sqe, 0, out);
        }
    }
}
