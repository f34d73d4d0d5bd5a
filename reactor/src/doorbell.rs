//! Doorbells: waking a sleeping reactor from another thread, with no system call if it is awake.
//!
//! # Why no wake-up is lost
//! The ringing thread stores `any_rung` and then loads `parked`. Before it sleeps, the reactor stores
//! `parked` and then loads `any_rung`. All four accesses are sequentially consistent, so at least one
//! of the following holds in their total order:
//!
//! * The ringing thread's load follows the reactor's store. The thread sees `parked` and writes to
//!   the eventfd, which the driver always polls, so the sleep ends.
//! * The reactor's load follows the ringing thread's store. The reactor sees `any_rung` and does not
//!   sleep.
//!
//! If several threads see `parked`, the one whose swap clears it writes to the eventfd. That write
//! is enough for all of them, because the reactor checks every `rung` once it is awake.
//!
//! A thread sets its doorbell's `rung` before `any_rung`, and the reactor clears `any_rung` before it checks the
//! doorbells. So the reactor either sees that `rung`, or finds `any_rung` set again.
//!
//! Messages that a thread enqueued before ringing are visible when `Rung` is delivered. The
//! reactor's swap of `rung` reads that thread's store or a later one in the same modification
//! order, and all of these are read-modify-writes, so they form one release sequence.

use crate::driver::{Doorbell, Token};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The wake-up state that a reactor shares with the threads that ring it.
struct Waker {
    parked: AtomicBool,
    /// Spares the reactor a scan of all doorbells in every iteration.
    any_rung: AtomicBool,
    write_eventfd: Box<dyn Fn() -> std::io::Result<()> + Send + Sync>,
}

impl Waker {
    fn wake_if_parked(&self) {
        if self.parked.load(SeqCst) && self.parked.swap(false, SeqCst) {
            // EAGAIN would mean that the counter is full of unread wake-ups, so the reactor would
            // still wake.
            let written = (self.write_eventfd)();
            debug_assert!(written.is_ok(), "ring the eventfd: {written:?}");
        }
    }
}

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

pub(crate) struct Doorbells {
    waker: Arc<Waker>,
    doorbells: Vec<DoorbellState>,
}

impl Doorbells {
    /// Creates the doorbells of a driver whose sleep ends when `write_eventfd` is called.
    pub(crate) fn new(
        write_eventfd: impl Fn() -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let waker = Arc::new(Waker {
            parked: AtomicBool::new(false),
            any_rung: AtomicBool::new(false),
            write_eventfd: Box::new(write_eventfd),
        });
        Self {
            waker,
            doorbells: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, token: Token) -> Doorbell {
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
            waker.any_rung.store(true, SeqCst);
            waker.wake_if_parked();
        })
    }

    /// Announces that the reactor is about to sleep, so that ringing writes to the eventfd. Returns
    /// false if a doorbell was already rung, in which case the reactor must not sleep.
    pub(crate) fn park(&self) -> bool {
        self.waker.parked.store(true, SeqCst);
        !self.any_rung()
    }

    pub(crate) fn any_rung(&self) -> bool {
        self.waker.any_rung.load(SeqCst)
    }

    /// Returns the indexes of the doorbells that may have been rung since the last call, which are all or none. The
    /// caller must [`take`](Self::take) each of them.
    pub(crate) fn begin_scan(&self) -> Range<usize> {
        if self.any_rung() && self.waker.any_rung.swap(false, SeqCst) {
            0..self.len()
        } else {
            0..0
        }
    }

    /// Announces that the reactor is awake, so that ringing needs no system call.
    pub(crate) fn unpark(&self) {
        self.waker.parked.store(false, SeqCst);
    }

    pub(crate) fn len(&self) -> usize {
        self.doorbells.len()
    }

    /// Clears a doorbell and returns its token if it was rung since the last call.
    pub(crate) fn take(&self, index: usize) -> Option<Token> {
        let bell = &self.doorbells[index];
        // The load avoids a locked instruction for doorbells that were not rung. It may miss a
        // concurrent ring, but `park` will see that one.
        (bell.rung.load(SeqCst) && bell.rung.swap(false, SeqCst)).then_some(bell.token)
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
        let mut doorbells = Doorbells::new(|| Ok(()));
        let kept = doorbells.add(token(0));
        for index in 1..100 {
            drop(doorbells.add(token(index)));
        }
        assert_eq!(doorbells.len(), 2);
        kept.ring();
        assert_eq!(doorbells.take(0), Some(token(0)));
    }

    #[test]
    fn a_ring_during_a_scan_prevents_sleep_and_causes_another_scan() {
        let mut doorbells = Doorbells::new(|| Ok(()));
        let bells = [0, 1].map(|index| doorbells.add(token(index)));
        assert!(doorbells.begin_scan().is_empty());
        bells[1].ring();
        assert_eq!(doorbells.begin_scan(), 0..2);
        assert_eq!(doorbells.take(0), None);
        bells[0].ring();
        assert_eq!(doorbells.take(1), Some(token(1)));
        assert!(!doorbells.park());
        assert_eq!(doorbells.begin_scan(), 0..2);
        assert_eq!(doorbells.take(0), Some(token(0)));
        assert!(doorbells.park());
    }

    #[test]
    fn a_ring_is_delivered_after_its_doorbell_is_dropped() {
        let mut doorbells = Doorbells::new(|| Ok(()));
        doorbells.add(token(1)).ring();
        let _other = doorbells.add(token(2));
        assert_eq!(doorbells.take(0), Some(token(1)));
        assert_eq!(doorbells.len(), 2);
    }
}
