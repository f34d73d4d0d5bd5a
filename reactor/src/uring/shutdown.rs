//! Shutdown of the `uring` driver with ops in flight. The kernel must have finished with their
//! memory before it is freed.

use super::UringDriver;
use super::in_flight::{InFlightOp, OpState};
use crate::app::App;
use crate::driver::Op;
use crate::error::Errno;
use crate::slab::{Key, Slab};

/// How long a drain waits before it repeats its cancel requests, in nanoseconds.
const ROUND_NS: u64 = 50_000_000;

/// Returns whether the kernel may still access our memory or descriptors for this op. Device
/// commands are excluded: their payload is in the SQE, and a device may keep them until the ring is
/// closed.
fn must_return(in_flight: &InFlightOp) -> bool {
    in_flight.state == OpState::Kernel && !matches!(in_flight.op, Op::Command { .. })
}

impl UringDriver {
    /// Cancels everything and delivers the completions, within [`super::UringConfig::drain_ms`].
    pub(super) fn drain(&mut self, app: &mut (impl App + ?Sized)) {
        self.draining = true;
        let deadline_ns = self.drain_deadline_ns();
        while (self.waits_for_kernel() || !self.ready.is_empty()) && self.clock_ns() < deadline_ns {
            self.cancel_everything();
            self.run_once_within(app, Some(ROUND_NS));
        }
        for key in self.ops.keys() {
            let abandoned = self
                .ops
                .get(key)
                .is_some_and(|f| matches!(f.op, Op::Command { .. }));
            if abandoned {
                let completion = self.retire(key, Err(Errno::CANCELED));
                app.on_completion(self, completion);
            }
        }
        // Complete the closes that were waiting only for those commands.
        while let Some((key, result)) = self.ready.pop_front() {
            let completion = self.retire(key, result);
            app.on_completion(self, completion);
        }
        if self.ops.len() > 0 {
            tracing::error!(
                ops = self.ops.len(),
                "uring: cancelled ops did not complete"
            );
        }
        self.draining = false;
    }

    fn drain_deadline_ns(&self) -> u64 {
        self.clock_ns() + u64::from(self.config.drain_ms) * 1_000_000
    }

    fn waits_for_kernel(&self) -> bool {
        self.ops.iter().any(|(_, in_flight)| must_return(in_flight))
    }

    fn cancel_everything(&mut self) {
        let keys: Vec<Key> = self.ops.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.cancel_key(key);
        }
    }
}

impl Drop for UringDriver {
    fn drop(&mut self) {
        self.draining = true;
        let deadline_ns = self.drain_deadline_ns();
        while self.waits_for_kernel() && self.clock_ns() < deadline_ns {
            self.cancel_everything();
            self.ready.clear();
            self.enter(Some(ROUND_NS));
            self.ring.reap();
            while let Some(cqe) = self.ring.arrived.pop_front() {
                drop(self.on_cqe(cqe));
            }
        }
        if self.waits_for_kernel() {
            // If the ops were freed, the kernel could write into memory that has been reused. The
            // leaked windows keep the arena mapped, and lent scratch memory is never freed.
            tracing::error!(
                ops = self.ops.len(),
                "uring: leaking ops that are still in flight in the kernel"
            );
            Box::leak(Box::new(std::mem::replace(&mut self.ops, Slab::new(0))));
        }
    }
}
