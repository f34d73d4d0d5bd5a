//! Provides the cluster's health to metad's dashboard and metrics. Only the leader has it, because only the leader
//! receives the daemons' health reports.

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
