//! How the event loop waits: the sleep timeout, and the optional busy polling before it sleeps.

use super::ring::Wait;
use super::{DOORBELL_TAG, UringDriver};
use io_uring::{opcode, types};
use std::os::fd::AsRawFd;

impl UringDriver {
    /// Submits, sleeps if there is nothing to deliver, and samples the clock.
    pub(super) fn enter(&mut self, at_most_ns: Option<u64>) {
        self.arm_doorbell();
        let start_ns = self.clock_ns();
        let wait = self.wait(start_ns, at_most_ns);
        if wait == Wait::No {
            self.ring.enter(Wait::No);
        } else if let Some(spin_ns) = self.spin.begin() {
            if !self.busy_poll(start_ns, spin_ns, wait) {
                self.sleep(self.wait(self.clock_ns(), at_most_ns));
            }
        } else {
            self.sleep(wait);
        }
        self.now_ns = self.clock_ns();
        if wait != Wait::No {
            self.spin.waited(self.now_ns - start_ns);
        }
    }

    fn sleep(&mut self, wait: Wait) {
        let may_sleep = self.doorbells.park();
        self.ring.enter(if may_sleep { wait } else { Wait::No });
        self.doorbells.unpark();
    }

    /// Busy-polls for completions, and returns true if there is something to handle. The kernel
    /// sets a flag in the ring when it has deferred work, so polling needs no system call.
    fn busy_poll(&mut self, start_ns: u64, spin_ns: u64, wait: Wait) -> bool {
        self.ring.enter(Wait::No);
        let until_ns = match wait {
            Wait::AtMost(ns) => start_ns + spin_ns.min(ns),
            Wait::No | Wait::Forever => start_ns + spin_ns,
        };
        let found = loop {
            if self.ring.has_work() {
                // Run the deferred work. Completions that are already queued stay in the queue.
                self.ring.enter(Wait::No);
                break true;
            }
            if self.doorbells.any_rung() {
                break true;
            }
            if self.clock_ns() >= until_ns {
                break false;
            }
            std::hint::spin_loop();
        };
        self.spin.record_poll(found, self.clock_ns() - start_ns);
        found
    }

    fn wait(&self, now_ns: u64, at_most_ns: Option<u64>) -> Wait {
        if !self.ready.is_empty() || !self.ring.arrived.is_empty() {
            return Wait::No;
        }
        let next_ns = self.timers.next_ns();
        let timer = next_ns.map(|at_ns| at_ns.saturating_sub(now_ns));
        match (timer, at_most_ns) {
            (Some(0), _) | (_, Some(0)) => Wait::No,
            (None, None) => Wait::Forever,
            (Some(ns), None) | (None, Some(ns)) => Wait::AtMost(ns),
            (Some(a), Some(b)) => Wait::AtMost(a.min(b)),
        }
    }

    /// Arms the multishot poll on the doorbells' eventfd, unless it is armed. The poll ends only if
    /// the completion queue overflows.
    fn arm_doorbell(&mut self) {
        if self.doorbell_armed || self.doorbells.len() == 0 {
            return;
        }
        let readable = u32::from(libc::POLLIN.unsigned_abs());
        let fd = types::Fd(self.doorbell_event.as_raw_fd());
        let entry = opcode::PollAdd::new(fd, readable)
            .multi(true)
            .build()
            .user_data(DOORBELL_TAG);
        // SAFETY: a poll points to no memory.
        unsafe { self.ring.push(&entry) };
        self.doorbell_armed = true;
    }
}
