//! Servers that are still said to be worked on when the time for that is up are treated like all others again.

use super::node::Node;
use super::views::Scene;
use control_api::Liveness;
use control_api::wall_clock::unix_ms;
use control_state::Command;
use shardmap::units::ServerId;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) async fn end(node: &Rc<Node>) {
    let now = unix_ms();
    let due: Vec<ServerId> = node.scene(|scene| {
        let servers = scene.state.servers.iter();
        let due = servers.filter(|(_, s)| (1..=now).contains(&s.paused_until_unix_ms));
        due.map(|(id, _)| *id).collect()
    });
    for server in due {
        let end = Command::PauseServer {
            server,
            until_unix_ms: 0,
            silent: BTreeSet::new(),
        };
        if !node.propose(end).await {
            return; // no majority: looked for again
        }
    }
}

impl Scene<'_> {
    /// Servers that this leader does not know to serve.
    pub(super) fn unheard_of(&self) -> BTreeSet<ServerId> {
        let servers = self.state.servers.keys().copied();
        servers
            .filter(|id| self.server_liveness(*id) != Liveness::Online)
            .collect()
    }
}
