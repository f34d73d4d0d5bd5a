//! Limits how many commands the target admits from one connection before it sends replies.
//!
//! One receive can deliver a host's whole queue. If the target executed all of it before it sent the first reply, the
//! host would be idle while the server works, and the server would be idle while the host works. So a connection
//! pauses after a batch of commands, and resumes at the end of the next event loop iteration, after the
//! replies that are ready by then have been submitted. It never waits for the backend.
//!
//! A timer that is due immediately causes that iteration. It is armed only while there is such work.

use super::limits::BATCH_COMMANDS_MAX;
use super::purpose::Purpose;
use super::{Namespaces, Target};
use reactor::Driver;
use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct Batches {
    /// The connections that have paused in this iteration.
    paused: Vec<u32>,
    /// The connections that paused in an earlier iteration.
    due: VecDeque<u32>,
    timer_armed: bool,
    /// Whether the timer has fired in this iteration. A program may end an iteration more than once.
    timer_fired: bool,
}

impl Batches {
    /// Handles the timer, which means that a new iteration has begun.
    pub(super) fn on_next_iteration(&mut self) {
        (self.timer_armed, self.timer_fired) = (false, true);
    }

    /// Removes a connection that is closing, so that its number can be reused.
    pub(super) fn remove(&mut self, connection: u32) {
        self.paused.retain(|other| *other != connection);
        self.due.retain(|other| *other != connection);
    }
}

impl Target {
    /// Pauses the connection if its batch is full and more input is staged.
    pub(super) fn pause_if_batch_is_full(&mut self, connection: u32) {
        let link = self.link_mut(connection);
        if link.batch_commands >= link.batch_size
            && !link.closing
            && !link.receiver.staged().is_empty()
        {
            link.paused = true;
            self.batches.paused.push(connection);
            self.counters.batch_pauses += 1;
        }
    }

    /// Admits the next batch of each connection that paused in an earlier iteration. Returns true if there was any.
    pub(super) fn resume_paused(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
    ) -> bool {
        if !std::mem::take(&mut self.batches.timer_fired) {
            return false;
        }
        let any = !self.batches.due.is_empty();
        while let Some(connection) = self.batches.due.pop_front() {
            let link = self.link_mut(connection);
            (link.paused, link.batch_commands) = (false, 0);
            link.batch_size = (2 * link.batch_size).min(BATCH_COMMANDS_MAX);
            self.process_input(io, namespaces, connection);
        }
        any
    }

    /// Requests another iteration if a connection is paused, or if commands were admitted at the end of this one. The
    /// backend may have answered those at once, and no completion would then follow to get their replies sent.
    pub(super) fn request_iteration(&mut self, io: &mut dyn Driver, admitted_late: bool) {
        self.batches.due.extend(self.batches.paused.drain(..));
        let wanted = admitted_late || !self.batches.due.is_empty();
        if wanted && !self.batches.timer_armed {
            self.batches.timer_armed = true;
            io.arm(self.token(0, Purpose::NextIteration), io.now_ns());
        }
    }
}
