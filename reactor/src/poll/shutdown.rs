//! Shutdown of the `poll` driver with ops in flight. Worker threads must have finished with an op's buffer and file
//! before these are released.

use super::PollDriver;
use super::handles::OpState;
use super::workers::WORKERS_DOORBELL;
use crate::app::App;
use crate::slab::Slab;

impl PollDriver {
    /// Cancels everything and delivers the completions, within [`super::PollConfig::drain_ms`].
    pub(super) fn drain(&mut self, app: &mut (impl App + ?Sized)) {
        let deadline_ns = self.begin_drain();
        while self.ops.len() > 0 && self.clock_ns() < deadline_ns {
            self.run_once_until(app, Some(deadline_ns));
        }
        if self.ops.len() > 0 {
            tracing::error!(ops = self.ops.len(), "poll: cancelled ops did not complete");
        }
        self.draining = false;
    }

    /// Cancels all ops and refuses new ones. Returns the deadline for the running calls.
    fn begin_drain(&mut self) -> u64 {
        self.draining = true;
        for key in self.ops.keys() {
            self.cancel_key(key);
        }
        self.clock_ns() + u64::from(self.config.drain_ms) * 1_000_000
    }

    fn has_running_calls(&self) -> bool {
        let mut ops = self.ops.iter();
        ops.any(|(_, in_flight)| matches!(in_flight.state, OpState::OnFile(_)))
    }
}

impl Drop for PollDriver {
    fn drop(&mut self) {
        let deadline_ns = self.begin_drain();
        while self.has_running_calls() && self.clock_ns() < deadline_ns {
            // There is no app to deliver these to, and they would keep the driver from sleeping.
            self.ready.clear();
            self.wait_for_events(Some(deadline_ns));
            self.runnable.clear();
            for index in self.doorbells.begin_scan().skip(WORKERS_DOORBELL + 1) {
                self.doorbells.take(index);
            }
            self.collect_call_results();
        }
        if self.has_running_calls() {
            // A worker thread could otherwise write into memory that has been reused, or through a descriptor that
            // now names another file. The leaked windows keep the arena mapped.
            tracing::error!("poll: leaking files and buffers that worker threads still use");
            let ops = std::mem::replace(&mut self.ops, Slab::new(0));
            let handles = std::mem::replace(&mut self.handles.0, Slab::new(0));
            Box::leak(Box::new((ops, handles)));
        }
    }
}
