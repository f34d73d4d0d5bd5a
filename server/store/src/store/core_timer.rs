//! The timer for the core's deadline. An armed timer is left alone unless the deadline has moved before it: if it expires
//! early, it is armed again. A busy store therefore touches it about once a second.

use super::Store;
use crate::api::StoreEvent;
use crate::core::io::Event as CoreEvent;
use reactor::{Driver, Token};

/// `Token::value` of the timer.
pub(super) const CORE_TIMER: u64 = u64::MAX - 2;

impl Store {
    pub(super) fn arm_core_timer(&mut self, io: &mut dyn Driver) {
        if let Some(deadline) = self.core.deadline()
            && self
                .core_timer
                .as_ref()
                .is_none_or(|(_, armed)| deadline < *armed)
        {
            self.disarm_core_timer(io);
            let token = Token {
                owner: self.token_owner,
                index: self.index,
                value: CORE_TIMER,
            };
            self.core_timer = Some((io.arm(token, deadline.0), deadline));
        }
    }

    pub(super) fn disarm_core_timer(&mut self, io: &mut dyn Driver) {
        if let Some((timer, _)) = self.core_timer.take() {
            io.disarm(timer);
        }
    }

    pub(super) fn on_core_timer(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.core_timer = None;
        self.step(io, CoreEvent::Timer, out);
    }
}
