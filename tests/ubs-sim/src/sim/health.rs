//! Checks in every seed that the leader never reports a volume as healthy while one of its replicas is missing.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::Task;
use control_api::VolumeView;
use control_api::health::{Health, assess};
use control_leader::Page;
use control_state::{Phase, Volume};
use shardmap::units::{ReplicaId, VolumeId};
use uuid::Uuid;

const CHECK_EVERY_NS: u64 = 3_000_000_000;
/// The leader may notice this much later than `suspect_after_ms` that a server is down, because it commits a batch of
/// commands before it checks its timeouts.
const LATE_MS: u64 = 2_000;

impl Sim {
    /// Returns the health that `ubsctl volume ls` would show, or `None` while metad is down or the volume is being
    /// deleted.
    pub(crate) fn reported_health(&self, id: VolumeId) -> Option<Health> {
        let assessment = assess(&self.volume_view(id)?).filter(|_| self.metad.up)?;
        Some(assessment.health())
    }

    /// Returns the leader's description of a volume.
    pub(crate) fn volume_view(&self, id: VolumeId) -> Option<VolumeView> {
        let name = Uuid::from_bytes(id.0).to_string();
        let (views, _) = self.leader_view().volumes(&name, Page::ALL)?;
        views.into_iter().next()
    }

    pub(crate) fn check_health_later(&mut self) {
        self.schedule(CHECK_EVERY_NS, Task::CheckHealth);
    }

    pub(crate) fn check_health(&mut self) {
        self.check_health_later();
        let volumes = self.metad.state.volumes.iter();
        let short = volumes.filter(|(_, volume)| self.lacks_a_replica(volume));
        let short: Vec<VolumeId> = short.map(|(id, _)| *id).collect();
        for id in short {
            match self.reported_health(id) {
                None => {}
                Some(Health::Degraded) => self.rare.note(Rare::ReportedDegraded),
                Some(Health::Unavailable) => self.rare.note(Rare::ReportedUnavailable),
                Some(Health::Healthy) => {
                    self.log_volume_state(id);
                    let name = self.metad.state.volume_name(id);
                    self.fail(format!(
                        "volume {name} lacks a replica, and the leader reports it as healthy"
                    ));
                }
            }
        }
    }

    /// Returns whether some shard has too few replicas that are in sync and on a server that is running, or was until
    /// recently. An S3 replica is no longer required once the operator has removed it, although its slices leave later.
    fn lacks_a_replica(&self, volume: &Volume) -> bool {
        let now_ns = self.world.now_ns();
        let notice_ns = (self.leader.config.suspect_after_ms + LATE_MS) * 1_000_000;
        let counts = |store: ReplicaId| {
            let down_since_ns = self.servers[self.bay_of(store).server].down_since_ns;
            volume.isr.contains(&store) && down_since_ns.is_none_or(|at| now_ns < at + notice_ns)
        };
        let (map, wants_s3) = (&volume.map, volume.wanted_s3_replica().is_some());
        let is_short = |shard| {
            let places = map.groups_of_shard(shard);
            let available = places.filter(|place| map.stores_of_group(*place).any(counts));
            let (s3, full): (Vec<_>, Vec<_>) = available.partition(|at| at.replica_set.is_s3());
            full.len() < usize::from(map.replicas()) || wants_s3 && s3.is_empty()
        };
        volume.phase != Phase::Deleting && map.existing_period().any(is_short)
    }
}
