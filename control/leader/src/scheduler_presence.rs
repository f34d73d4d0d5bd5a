//! Tracks whether a scheduler runs, so that a schedule that nothing runs is reported before its first run is missed.

use crate::{Leader, LeaderView, Program};
use control_api::{PERIODIC_SCHEDULER_PROGRAM, SCHEDULER_PROGRAM};
use shardmap::level::Level;
use shardmap::units::Moment;

/// A scheduler reads the schedules every 15 s, and systemd restarts it after 10 s.
const SERVICE_TIMEOUT_MS: u64 = 120_000;
/// The interval of an operator's timer is unknown, so a daily one is enough.
const PERIODIC_TIMEOUT_MS: u64 = 25 * 3_600_000;

impl Leader {
    /// Records that a program has read the schedules.
    pub fn on_schedules_read(&mut self, now: Moment, program: &Program) {
        let timeout_ms = match program.name.split_once('/') {
            Some((SCHEDULER_PROGRAM, _)) => SERVICE_TIMEOUT_MS,
            Some((PERIODIC_SCHEDULER_PROGRAM, _)) => PERIODIC_TIMEOUT_MS,
            _ => return,
        };
        let until = &mut self.health.scheduler_until;
        *until = now.plus_ms(timeout_ms).max(*until);
    }
}

impl LeaderView<'_> {
    /// Computes [`control_api::SchedulesView::no_scheduler_s`]. Below level 15, a scheduler may be too old to name itself.
    pub fn no_scheduler_s(&self) -> u64 {
        let until = self.health.scheduler_until;
        match self.state.level() >= Level(15) && self.now >= until {
            true => 1 + self.now.since_ns(until) / 1_000_000_000,
            false => 0,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::Config;
    use control_state::fixtures::TestCluster;

    #[test]
    fn only_a_scheduler_counts_and_only_for_a_while() {
        let it = TestCluster::with_servers(1);
        let at = |s: u64| Moment(0).plus_ms(1000 * s);
        let missed_s = |name: &str| {
            let mut leader = Leader::new(Config::default(), at(100));
            leader.on_schedules_read(at(110), &Program::new(name.into(), 15));
            [110, 229, 240].map(|s| leader.view(&it.state, at(s)).no_scheduler_s())
        };
        assert_eq!(missed_s("ubsctl 0.5.0"), [11, 130, 141]);
        assert_eq!(missed_s("ubsctl-scheduler/0.5.0"), [0, 0, 11]);
        assert_eq!(missed_s("ubsctl-scheduler-once/0.5.0"), [0, 0, 0]);
    }
}
