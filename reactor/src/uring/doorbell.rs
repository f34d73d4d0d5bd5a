//! Doorbells: waking a sleeping reactor from another thread, with no system call if it is awake.
//!
//! # Why no wake-up is lost
//! The ringing thread stores `rung` and then loads `parked`. Before it sleeps, the reactor stores
//! `parked` and then loads `rung`. All four accesses are sequentially consistent, so at least one
//! of the following holds in their total order:
//!
//! * The ringing thread's load follows the reactor's store. The thread sees `parked` and writes to
//!   the eventfd, which the ring always polls, so the sleep ends.
//! * The reactor's load follows the ringing thread's store. The reactor sees `rung` and does not
//!   sleep.
//!
//! If several threads see `parked`, the one whose swap clears it writes to the eventfd. That write
//! is enough for all of them, because the reactor checks every `rung` once it is awake.
//!
//! Messages that a thread enqueued before ringing are visible when `Rung` is delivered. The
//! reactor's swap of `rung` reads that thread's store or a later one in the same modification
//! order, and all of these are read-modify-writes, so they form one release sequence.

use crate::driver::{Doorbell, Token};
use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The wake-up state that a reactor shares with the threads that ring it.
pub(super) struct Waker {
    parked: AtomicBool,
    event: OwnedFd,
}

impl Waker {
    fn wake_if_parked(&self) {
        if self.parked.load(SeqCst) && self.parked.swap(false, SeqCst) {
            // EAGAIN would mean that the counter is full of unread wake-ups, so the reactor would
            // still wake.
            let written = rustix::io::write(&self.event, &ONE);
            debug_assert!(written.is_ok(), "ring the eventfd: {written:?}");
        }
    }
}

/// The value 1 in the format that an eventfd expects: eight bytes in host order.
#[allow(
    clippy::host_endian_bytes,
    reason = "eventfd(2) is defined in host order"
)]
const ONE: [u8; 8] = 1u64.to_ne_bytes();

struct DoorbellState {
    token: Token,
    rung: Arc<AtomicBool>,
}

impl DoorbellState {
    /// Returns true if all `Doorbell` clones are dropped and no event is pending.
    fn is_abandoned(&mut self) -> bool {
        Arc::get_mut(&mut self.rung).is_some_and(|rung| !*rung.get_mut())
    }
}

pub(super) struct Doorbells {
    pub(super) waker: Arc<Waker>,
    doorbells: Vec<DoorbellState>,
}

impl Doorbells {
    pub(super) fn new() -> Result<Self, rustix::io::Errno> {
        let event = eventfd(0, EventfdFlags::CLOEXEC)?;
        let waker = Arc::new(Waker {
            parked: AtomicBool::new(false),
            event,
        });
        Ok(Self {
            waker,
            doorbells: Vec::new(),
        })
    }

    pub(super) fn add(&mut self, token: Token) -> Doorbell {
        let rung = Arc::new(AtomicBool::new(false));
        let bell = DoorbellState {
            token,
            rung: rung.clone(),
        };
        let free_index = self
            .doorbells
            .iter_mut()
            .position(DoorbellState::is_abandoned);
        match free_index {
            Some(free_index) => self.doorbells[free_index] = bell,
            None => self.doorbells.push(bell),
        }
        let waker = self.waker.clone();
        Doorbell::new(move || {
            rung.swap(true, SeqCst);
            waker.wake_if_parked();
        })
    }

    /// Announces that the reactor is about to sleep, so that ringing writes to the eventfd. Returns
    /// false if a doorbell was already rung, in which case the reactor must not sleep.
    pub(super) fn park(&self) -> bool {
        self.waker.parked.store(true, SeqCst);
        !self.any_rung()
    }

    pub(super) fn any_rung(&self) -> bool {
        self.doorbells.iter().any(|bell| bell.rung.load(SeqCst))
    }

    /// Announces that the reactor is awake, so that ringing needs no system call.
    pub(super) fn unpark(&self) {
        self.waker.parked.store(false, SeqCst);
    }

    pub(super) fn len(&self) -> usize {
        self.doorbells.len()
    }

    /// Clears a doorbell and returns its token if it was rung since the last call.
    pub(super) fn take(&self, index: usize) -> Option<Token> {
        let bell = &self.doorbells[index];
        // The load avoids a locked instruction for doorbells that were not rung. It may miss a
        // concurrent ring, but `park` will see that one.
        (bell.rung.load(SeqCst) && bell.rung.swap(false, SeqCst)).then_some(bell.token)
    }

    pub(super) fn event(&self) -> &OwnedFd {
        &self.waker.event
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn token(index: u32) -> Token {
        Token {
            owner: 1,
            index,
            value: 0,
        }
    }

    #[test]
    fn the_slot_of_a_dropped_doorbell_is_reused() {
        let mut doorbells = Doorbells::new().unwrap();
        let kept = doorbells.add(token(0));
        for index in 1..100 {
            drop(doorbells.add(token(index)));
        }
        assert_eq!(doorbells.len(), 2);
        kept.ring();
        assert_eq!(doorbells.take(0), Some(token(0)));
    }

    #[test]
    fn a_ring_is_delivered_after_its_doorbell_is_dropped() {
        let mut doorbells = Doorbells::new().unwrap();
        doorbells.add(token(1)).ring();
        let _other = doorbells.add(token(2));
        assert_eq!(doorbells.take(0), Some(token(1)));
        assert_eq!(doorbells.len(), 2);
    }
}
