//! Simulates a planned stop of clientd. The real [`host::Host`] decides when the process exits.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::{Party, Task};
use host::Event;
use reactor::sim::Prng;
use shardmap::units::VolumeId;

/// A salt that gives the planned stops a random stream of their own.
const STOP_SALT: u64 = 0x686f_7374_2073_746f;
/// The longest time between the decision to exit and the exit, during which the reactors keep running.
const EXIT_NS_MAX: u64 = 1_000_000;
const RESTART_NS_MAX: u64 = 1_000_000_000;

impl Sim {
    /// Returns random numbers that depend only on the seed, the host and its current start of clientd.
    fn stop_prng(&self, index: usize) -> Prng {
        let host = &self.hosts[index];
        Prng::new(host.reactor_seed ^ STOP_SALT ^ u64::from(host.boot_id) << 32)
    }

    /// Returns whether this clientd gets a stop request instead of being killed, which one in three does.
    pub(crate) fn is_stop_planned(&self, index: usize) -> bool {
        !self.is_host_suspended(index) && self.stop_prng(index).chance(1, 3)
    }

    /// Asks clientd to stop, like `SIGTERM`.
    pub(crate) fn stop_host(&mut self, index: usize) {
        self.log_fault(format_args!("host {index}: stop requested"));
        self.step_host(index, Event::Stop);
    }

    pub(crate) fn schedule_host_exit(&mut self, index: usize, timed_out: &[VolumeId]) {
        if !timed_out.is_empty() {
            self.rare.note(Rare::StopTimedOut);
        }
        let after_ns = self.stop_prng(index).within(0, EXIT_NS_MAX);
        let exit = Task::Exit(Party::Host(index), self.hosts[index].boot_id);
        self.schedule(after_ns, exit);
    }

    /// Ends the process, which has the same effect as killing it, and schedules the start of the next one.
    pub(crate) fn on_host_exit(&mut self, index: usize) {
        self.log(format_args!("host {index}: exits"));
        self.crash_host(index, false);
        let after_ns = self.stop_prng(index).within(0, RESTART_NS_MAX);
        self.schedule(after_ns, Task::Boot(Party::Host(index)));
    }
}
