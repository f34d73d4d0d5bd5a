//! What the leader contributes to the dashboard and to the metrics of its process.

use super::node::Node;
use super::page::Page;
use super::views::Scene;
use control_api::health::{Assessment, HealthSummary, assess};
use control_api::wall_clock::unix_ms;
use control_api::{MoveView, ServerView, StoreView};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

/// The cluster as the leader sees it now.
#[derive(Debug, Default)]
pub struct ClusterHealth {
    pub servers: Vec<ServerView>,
    pub stores: Vec<StoreView>,
    /// The id, name and health of each volume that is not deleted.
    pub volumes: Vec<(VolumeId, String, Assessment)>,
    pub moves: Vec<MoveView>,
}

impl Scene<'_> {
    pub(super) fn health_summary(&self) -> HealthSummary {
        let schedules: Vec<_> = self.state.schedules().cloned().collect();
        HealthSummary::of(self.live_volumes(), &schedules, unix_ms())
    }
}

impl Node {
    /// Returns `None` unless this member is the leader, because only the leader receives reports.
    pub fn cluster_health(&self) -> Option<ClusterHealth> {
        if !self.is_leader() {
            return None;
        }
        self.scene(|scene| {
            let volumes = scene.live_volumes();
            let volumes = volumes.filter_map(|v| assess(&v).map(|found| (v.id, v.name, found)));
            let moves = match scene.state.level() >= Level(12) {
                true => scene.moves(&BTreeSet::new(), false, None).ok()?,
                false => Vec::new(),
            };
            Some(ClusterHealth {
                servers: scene.servers("", Page::ALL)?.0,
                stores: scene.stores("", Page::ALL)?.0,
                volumes: volumes.collect(),
                moves,
            })
        })
    }
}
