//! Compares the wall clocks of the servers and hosts with the leader's.

use crate::LeaderView;
use crate::events::daemon_name;
use control_api::{CLOCK_DIFFERENCE_MS_MAX, DaemonClock};

/// If the leader's own clock is wrong, all daemons differ.
const LISTED_MAX: usize = 5;

impl LeaderView<'_> {
    pub fn differing_clocks(&self, leader_unix_ms: u64) -> Vec<DaemonClock> {
        self.health
            .clocks(self.now)
            .filter(|(_, unix_ms)| unix_ms.abs_diff(leader_unix_ms) > CLOCK_DIFFERENCE_MS_MAX)
            .take(LISTED_MAX)
            .map(|(daemon, unix_ms)| DaemonClock {
                name: daemon_name(self.state, daemon).1,
                unix_ms,
            })
            .collect()
    }
}

#[cfg(test)]
mod test {
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_state::fixtures::TestCluster;
    use shardmap::units::Moment;

    #[test]
    fn a_wrong_clock_is_listed_until_a_heartbeat_corrects_it() {
        let (it, mut health) = (TestCluster::with_servers(3), HealthReports::new(10, 30));
        for (server, unix_ms) in [(1, 0), (2, 900_000), (3, 5_000)] {
            let mut report = server_report(server, Vec::new());
            report.unix_ms = unix_ms;
            health.on_report(Moment(0), 1, report);
        }
        let listed = view(&it.state, &health, 7).differing_clocks(900_007);
        assert_eq!((listed.len(), listed[0].unix_ms), (1, 5_007));
        let mut heartbeat = server_report(3, Vec::new());
        (heartbeat.unix_ms, heartbeat.contents) = (900_000, None);
        health.on_report(Moment(0), 1, heartbeat);
        assert_eq!(view(&it.state, &health, 7).differing_clocks(900_007), []);
    }
}
