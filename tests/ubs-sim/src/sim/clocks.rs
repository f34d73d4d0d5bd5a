//! Simulates clocks that jump forward in a running process, as in a virtual machine that was paused or migrated.
//!
//! Deadlines then expire although no peer was late, and leases end early. This checks that timeouts decide only when
//! something is attempted, never whether it is safe.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::{Party, Task};
use reactor::sim::Prng;

/// A salt that gives clock jumps a random stream of their own.
const JUMP_SALT: u64 = 0x6a75_6d70_0000_0000;
/// The seeds, modulo 16, in which clocks jump. This residue had no known seeds when the fault was added.
const JUMP_SEED_RESIDUE: u64 = 14;
const PAUSE_NS: (u64, u64) = (1_000_000_000, 40_000_000_000);
/// The sizes of jumps: shorter than any timeout, longer than some, and longer than all.
const JUMPS_NS: [(u64, u64); 3] = [
    (1_000_000, 400_000_000),
    (400_000_000, 10_000_000_000),
    (10_000_000_000, 200_000_000_000),
];

/// Decides when clocks jump.
pub(crate) struct ClockJumps(Option<Prng>);

impl ClockJumps {
    pub(crate) fn draw(seed: u64) -> Self {
        let jumps = seed % 16 == JUMP_SEED_RESIDUE;
        Self(jumps.then(|| Prng::new(seed ^ JUMP_SALT)))
    }
}

impl Sim {
    /// Schedules the next possible clock jump.
    pub(crate) fn schedule_clock_jump(&mut self) {
        if let Some(prng) = &mut self.jumps.0 {
            let pause_ns = prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause_ns, Task::ClockJump);
        }
    }

    pub(crate) fn on_clock_jump(&mut self) {
        if self.faults_ended || self.recorder.is_some() {
            return;
        }
        let prng = self.jumps.0.as_mut().expect("this seed has clock jumps");
        let all = self.servers.len() + self.hosts.len();
        let (nth, sort) = (index(prng, all), index(prng, JUMPS_NS.len()));
        let by_ns = prng.within(JUMPS_NS[sort].0, JUMPS_NS[sort].1);
        let (party, nodes) = match nth.checked_sub(self.servers.len()) {
            None => (Party::Server(nth), self.nodes_of(nth)),
            Some(host) => (Party::Host(host), self.hosts[host].running_nodes().to_vec()),
        };
        if !nodes.is_empty() && nodes.iter().all(|node| self.world.is_running(*node)) {
            self.log_fault(format_args!(
                "the clock of {party:?} jumps by {} ms",
                by_ns / 1_000_000
            ));
            self.rare.note(Rare::ClockJumped);
            for node in nodes {
                self.world.jump_clock(node, by_ns);
            }
            if let Party::Host(host) = party {
                let now_ns = self.world.now_ns();
                self.hosts[host].clock_jumps_ns.push((now_ns, by_ns));
            }
        }
        self.schedule_clock_jump();
    }

    /// Returns how far a host's clock has advanced since a moment of the world's time.
    pub(crate) fn elapsed_on_host_ns(&self, host: usize, since_ns: u64) -> u64 {
        let host = &self.hosts[host];
        let jumps = host
            .clock_jumps_ns
            .iter()
            .filter(|(at_ns, _)| *at_ns >= since_ns);
        let elapsed_ns =
            self.world.now_ns() - since_ns + jumps.map(|(_, by_ns)| by_ns).sum::<u64>();
        elapsed_ns + elapsed_ns.div_ceil(1_000_000) * u64::from(host.fast_ppm)
    }
}
