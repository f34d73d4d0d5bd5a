//! The target's deadline timer, and the timeout of connections that hold buffers without making progress.
//!
//! A connection is *stalled* if it holds buffers, and its host has neither taken one send nor completed the data of one
//! command for [`STALL_NS`]. The keep-alive timeout does not cover this, because the host may disable it or keep its
//! admin queue busy. Time that the target spends waiting for its backend or for a free buffer does not count.
//!
//! One timer serves these deadlines and those of the state machine. The data path only records times. It moves the
//! timer only if that would fire more than [`STALL_NS`] later, which an ordinary keep-alive timeout rules out.

use super::limits::{STALL_NS, SUSPENDED_NS};
use super::purpose::Purpose;
use super::{Namespaces, Target};
use crate::proto::controller::{CloseReason, Need};
use reactor::{Driver, TimerId};

#[derive(Debug, Default)]
pub(super) struct Timeouts {
    timer: Option<TimerId>,
    /// The time for which the timer was last armed. It is kept when the timer fires.
    armed_ns: Option<u64>,
    /// Whether a connection may have begun to wait for its host in this iteration.
    may_stall: bool,
}

impl Timeouts {
    pub(super) fn on_timer(&mut self) {
        self.timer = None;
    }

    /// Ensures that the connections are checked within [`STALL_NS`].
    pub(super) fn watch_for_stall(&mut self) {
        self.may_stall = true;
    }
}

impl Target {
    /// Closes the stalled connections and re-arms the timer, if a deadline has changed or passed. This runs at the end
    /// of an iteration, so it sees the progress that the completions of that iteration have reported.
    pub(super) fn update_timer(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces) {
        let (now_ns, armed_ns) = (io.now_ns(), self.timeouts.armed_ns);
        let check_ns = std::mem::take(&mut self.timeouts.may_stall).then_some(now_ns + STALL_NS);
        let is_too_late =
            check_ns.is_some_and(|at_ns| armed_ns.is_none_or(|armed_ns| armed_ns > at_ns));
        if !self.core.take_deadlines_changed() && !is_too_late {
            return;
        }
        if armed_ns.is_some_and(|armed_ns| now_ns > armed_ns.saturating_add(SUSPENDED_NS)) {
            for link in self.links.iter_mut().flatten() {
                (link.send_ns, link.incoming_ns) = (now_ns, now_ns);
            }
        }
        let stall_ns = self.close_stalled(io, namespaces);
        // The deadlines that those closes have changed are read below.
        self.core.take_deadlines_changed();
        if let Some(timer) = self.timeouts.timer.take() {
            io.disarm(timer);
        }
        let at_ns = [self.core.deadline_ns(), stall_ns, check_ns]
            .into_iter()
            .flatten()
            .min();
        let token = self.token(0, Purpose::Deadline);
        self.timeouts.timer = at_ns.map(|at_ns| io.arm(token, at_ns));
        self.timeouts.armed_ns = at_ns;
    }

    /// Closes the stalled connections, and returns the earliest time at which another one can become stalled.
    fn close_stalled(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
    ) -> Option<u64> {
        let mut earliest_ns = None;
        for connection in (0..).take(self.links.len()) {
            let Some(at_ns) = self
                .waiting_since_ns(connection)
                .map(|since_ns| since_ns + STALL_NS)
            else {
                continue;
            };
            if at_ns <= io.now_ns() {
                self.counters.connections_stalled += 1;
                self.core.abort(
                    io.now_ns(),
                    connection,
                    CloseReason::Stalled,
                    &mut self.effects,
                );
                self.perform_effects(io, namespaces);
            } else {
                earliest_ns = Some(at_ns.min(earliest_ns.unwrap_or(u64::MAX)));
            }
        }
        earliest_ns
    }

    /// Returns since when the connection's buffers have been waiting for the host, if they are.
    fn waiting_since_ns(&self, connection: u32) -> Option<u64> {
        let link = self.links[connection as usize]
            .as_ref()
            .filter(|link| !link.closing)?;
        let expects_data = link.incoming_buffers > 0;
        let is_sending = !link.sender.is_idle() && (link.sender.has_payload() || expects_data);
        let is_receiving =
            expects_data && !link.is_backpressured() && self.core.need(connection) != Need::Buffer;
        let since_ns = [
            is_sending.then_some(link.send_ns),
            is_receiving.then_some(link.incoming_ns),
        ];
        since_ns.into_iter().flatten().min()
    }
}
