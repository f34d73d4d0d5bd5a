//! What the leader contributes to the dashboard and to the metrics of its process.

use super::node::Node;
use control_leader::ClusterHealth;

impl Node {
    /// Returns `None` unless this member is the leader, because only the leader receives reports.
    pub fn cluster_health(&self) -> Option<ClusterHealth> {
        if !self.is_leader() {
            return None;
        }
        self.with_view(|view| view.cluster_health())
    }
}
