//! Starts the target's receives, and lends large staging buffers to busy connections.
//!
//! Every connection owns a small staging slot. A connection whose receives fill that slot borrows a large one, so that
//! many small writes arrive in one receive. Loans are limited to a share of the arena. If a connection cannot get one,
//! a current borrower returns its slot, so the loans rotate. A timer reclaims unneeded loans every second, and runs
//! only while there are loans.

use super::Target;
use super::buffers::large_slots_are_scarce;
use super::limits::{STAGING_BYTES_LENT, STAGING_RECLAIM_NS, STAGING_SHARE};
use super::purpose::Purpose;
use super::receiver::Receiver;
use crate::proto::controller::Need;
use reactor::{Arena, BufMut, Driver};

#[derive(Debug, Default)]
pub(super) struct StagingLoans {
    lent: u32,
    /// Whether a connection needed a loan when none was available.
    has_waiter: bool,
    /// Whether the reclaim timer is armed.
    timer_armed: bool,
}

impl StagingLoans {
    /// Lends the receiver a large staging slot if it needs one, or reclaims its loan if another connection is waiting.
    fn adjust(&mut self, arena: &Arena, receiver: &mut Receiver) {
        if receiver.has_loan() {
            if self.has_waiter {
                self.has_waiter = false;
                self.end(receiver);
            }
        } else if receiver.take_was_full() {
            match self.lend(arena) {
                Some(loan) => receiver.borrow(loan),
                None => self.has_waiter = true,
            }
        }
    }

    fn lend(&mut self, arena: &Arena) -> Option<BufMut> {
        // A connection cannot return its loan while a capsule in it waits, so a loan must not take the last slots.
        if self.lent >= arena.slot_count(STAGING_BYTES_LENT) / STAGING_SHARE
            || large_slots_are_scarce(arena)
        {
            return None;
        }
        let loan = arena.take(STAGING_BYTES_LENT)?;
        self.lent += 1;
        Some(loan)
    }

    /// Reclaims the receiver's loan, if it has one and can return it now.
    fn end(&mut self, receiver: &mut Receiver) {
        if receiver.give_back().is_some() {
            self.lent -= 1;
        }
    }

    #[cfg(test)]
    pub(super) fn is_unused(&self) -> bool {
        self.lent == 0
    }

    /// Ends the loan of a closed connection, whose staging buffer is about to be dropped.
    pub(super) fn release(&mut self, receiver: &Receiver) {
        self.lent -= u32::from(receiver.has_loan());
    }
}

impl Target {
    /// Starts a receive, unless one is in flight, or the connection is closing, paused, backpressured or waiting for a
    /// buffer.
    pub(super) fn receive(&mut self, io: &mut dyn Driver, connection: u32) {
        let token = self.token(connection, Purpose::Receive);
        let Some(link) = self.links[connection as usize].as_mut() else {
            return;
        };
        if link.closing || link.paused || link.receiver.is_in_flight() || link.is_backpressured() {
            return;
        }
        let need = self.core.need(connection);
        if need == Need::Buffer {
            return;
        }
        if link.is_admitted() {
            self.loans.adjust(io.arena(), &mut link.receiver);
        }
        let socket = link.socket;
        // While a large payload is expected, stage little, so that most of it is received without a copy.
        let busy = link.large_capsules || self.core.expects_data(connection);
        let op = match need {
            Need::Payload {
                slot: Some(slot),
                offset_bytes,
                len_bytes,
            } => {
                let buffer = link.held.lend(slot);
                link.receiver
                    .receive_direct(socket, slot, buffer, offset_bytes, len_bytes, busy)
            }
            Need::Header { .. }
            | Need::Payload { slot: None, .. }
            | Need::Digest { .. }
            | Need::Nothing
            | Need::Buffer => link.receiver.receive_staged(socket, busy),
        };
        self.counters.receives += 1;
        link.receiving = Some(io.submit(token, op));
        self.arm_reclaim_timer(io);
    }

    fn arm_reclaim_timer(&mut self, io: &mut dyn Driver) {
        if self.loans.lent > 0 && !self.loans.timer_armed {
            self.loans.timer_armed = true;
            let at_ns = io.now_ns() + STAGING_RECLAIM_NS;
            io.arm(self.token(0, Purpose::ReclaimStaging), at_ns);
        }
    }

    /// Reclaims a loan after the receive that used it was cancelled.
    pub(super) fn end_loan(&mut self, connection: u32) {
        if let Some(link) = self.links[connection as usize].as_mut() {
            self.loans.end(&mut link.receiver);
        }
    }

    /// Reclaims the loans of connections that have not needed them since the last check. An idle connection has its
    /// slot in a pending receive, which is cancelled and then restarted.
    pub(super) fn reclaim_idle_loans(&mut self, io: &mut dyn Driver) {
        self.loans.timer_armed = false;
        for link in self.links.iter_mut().flatten() {
            if !link.receiver.has_loan() || link.receiver.take_was_full() || link.closing {
                continue;
            }
            self.loans.end(&mut link.receiver);
            if link.receiver.is_in_flight() {
                link.reclaiming = true;
                io.cancel(link.receiving.expect("in flight"));
            }
        }
        self.arm_reclaim_timer(io);
    }
}
