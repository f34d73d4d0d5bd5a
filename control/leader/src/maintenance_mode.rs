//! Takes servers out of maintenance mode when its time has expired.

use crate::LeaderView;
use control_api::Liveness;
use control_state::Command;
use shardmap::units::ServerId;
use std::collections::BTreeSet;

impl LeaderView<'_> {
    pub(crate) fn end_maintenance_mode(&self, unix_ms: u64) -> Vec<Command> {
        let servers = self.state.servers.iter();
        let due = servers.filter(|(_, s)| (1..=unix_ms).contains(&s.paused_until_unix_ms));
        let ends = due.map(|(id, _)| Command::PauseServer {
            server: *id,
            until_unix_ms: 0,
            silent: BTreeSet::new(),
        });
        ends.collect()
    }

    /// The servers that are suspect or offline, or have not reported to this leader yet.
    pub(crate) fn servers_not_online(&self) -> BTreeSet<ServerId> {
        let servers = self.state.servers.keys().copied();
        servers
            .filter(|id| self.server_liveness(*id) != Liveness::Online)
            .collect()
    }
}
