//! Compares the leader's reports with the truth, in every seed. A healthy volume must have all its copies, and servers
//! that may stop must leave every volume available.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use control_api::{S3ReplicaView, VolumeView};
use control_health::assessment::{Health, assess};
use control_health::guards::stop;
use control_leader::Page;
use control_state::{CorruptSlice, Phase, Volume};
use shardmap::units::{ReplicaId, ServerId, VolumeId};
use std::collections::BTreeSet;
use storaged_core::offload::PROOF_MS;
use uuid::Uuid;

const CHECK_EVERY_NS: u64 = 3_000_000_000;
/// The leader may notice this much later than `suspect_after_ms` that a server is down, because it commits a batch of
/// commands before it checks its timeouts.
const LATE_MS: u64 = 2_000;
/// Within this time, the leader has new reports from all daemons.
const RECOVERY_REPORTED_S: u64 = 45;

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

    /// Returns the leader's description of a volume's S3 replica, which costs less than that of the whole volume.
    pub(crate) fn s3_replica_view(&self, id: VolumeId) -> Option<S3ReplicaView> {
        self.leader_view()
            .s3_replica(id, self.metad.state.volumes.get(&id)?)
    }

    /// Logs the leader's description of a volume, and the corrupt blocks that the servers know of.
    pub(crate) fn log_reported_health(&mut self, id: VolumeId) {
        let view = self.volume_view(id);
        let assessment = view.as_ref().and_then(assess);
        self.log(format_args!("the leader reports {assessment:?}: {view:?}"));
        for server in 0..self.servers.len() {
            let apps = self.servers[server].apps();
            let healers: Vec<_> = apps
                .map(|app| format!("{:?}", app.borrow().healing()))
                .collect();
            self.log(format_args!("server {server} has {}", healers.join(", ")));
        }
    }

    pub(crate) fn check_health_later(&mut self) {
        self.schedule(CHECK_EVERY_NS, Task::CheckHealth);
    }

    pub(crate) fn check_health(&mut self) {
        self.check_health_later();
        self.check_can_stop();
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

    /// Checks that the leader withdraws every warning about the main volume, which has recovered and has no data left.
    pub(crate) fn check_is_reported_as_healthy(&mut self) {
        let map = &self.main_volume().map;
        let is_placed = |group| map.stores_of_group(group).next().is_some();
        let has_places =
            |shard| map.replicas_in_distinct_domains(shard, is_placed) >= map.replicas().into();
        if self.lacks_a_replica(self.main_volume()) || !map.existing_period().all(has_places) {
            return; // the operator has drained the targets of a requested replica
        }
        let is_healthy = |sim: &Self| sim.reported_health(VOLUME) == Some(Health::Healthy);
        if self.finding.is_none() && !self.run_to(RECOVERY_REPORTED_S, is_healthy) {
            self.log_reported_health(VOLUME);
            let assessment = self.volume_view(VOLUME).as_ref().and_then(assess);
            self.fail(format!(
                "the volume has recovered, and the leader reports {assessment:?}"
            ));
        }
    }

    /// Returns whether a copy can be read, or could until so recently that the leader need not know better.
    fn is_readable_copy(&self, volume: &Volume, store: ReplicaId) -> bool {
        let bay = self.bay_of(store);
        let server = bay.server;
        let notice_ms = self.leader.config.suspect_after_ms + LATE_MS;
        let is_recent = |since_ns: Option<u64>, ms: u64| {
            since_ns.is_none_or(|at| self.world.now_ns() < at + ms * 1_000_000)
        };
        volume.isr.contains(&store)
            && !volume.reverted_stores.contains(&store)
            && is_recent(self.servers[server].down_since_ns, notice_ms)
            && is_recent(self.disk(bay).failed_since_ns, notice_ms)
            && !self.has_refused_block(
                volume,
                store,
                self.world.now_ns().saturating_sub(notice_ms * 1_000_000),
            )
            && (volume.s3_replica.is_none()
                || !volume.map.is_s3_store(store)
                || is_recent(self.without_bucket_since_ns(server), PROOF_MS + notice_ms))
    }

    /// Returns whether a storaged knows of corrupt blocks in an in-sync slice that the volume reads.
    pub(crate) fn storaged_reports_corruption(&self, id: VolumeId) -> bool {
        let mut slices = self
            .volume_view(id)
            .into_iter()
            .flat_map(|view| view.slices);
        slices.any(|slice| {
            let mut stats = self.servers[self.bay_of(slice.store).server].stats.iter();
            let is_damaged = |it: &CorruptSlice| {
                it.nsid == slice.nsid && (it.corrupt_blocks > 0 || it.lost_blocks > 0)
            };
            slice.in_sync && stats.any(|stats| stats.corrupt_slices().iter().any(is_damaged))
        })
    }

    /// Checks the answers of `ubsctl server can-stop`.
    fn check_can_stop(&mut self) {
        let volumes = self.metad.state.volumes.iter();
        let wrong = volumes
            .filter(|(_, v)| self.metad.up && v.phase != Phase::Deleting && v.origin.is_none())
            .find_map(|(id, v)| Some((*id, self.wrongly_stoppable(*id, v)?)));
        if let Some((id, servers)) = wrong {
            self.log_volume_state(id);
            let name = self.metad.state.volume_name(id);
            self.fail(format!(
                "can-stop allows stopping {servers:?}, without which volume {name} is unavailable"
            ));
        }
    }

    /// Returns servers that the volume needs and that may stop. Tries each server with a readable copy, and all of them
    /// together.
    fn wrongly_stoppable(&self, id: VolumeId, volume: &Volume) -> Option<Vec<ServerId>> {
        let map = &volume.map;
        let readable = map
            .slots()
            .filter(|(_, store)| self.is_readable_copy(volume, *store));
        let copies: Vec<_> = readable
            .map(|(slot, store)| {
                (
                    map.group_of_slot(slot),
                    self.metad.state.stores[&store.real_id()].server,
                )
            })
            .collect();
        let is_needed = |stopped: &Vec<ServerId>| {
            let remains = |group| {
                copies
                    .iter()
                    .any(|(of, server)| *of == group && !stopped.contains(server))
            };
            map.existing_period().any(|shard| {
                map.usable_replicas(shard, remains) < usize::from(volume.min_in_sync.max(1))
            })
        };
        let servers: BTreeSet<ServerId> = copies.iter().map(|(_, server)| *server).collect();
        let requests = servers
            .iter()
            .map(|server| vec![*server])
            .chain([servers.iter().copied().collect()]);
        let view = self.volume_view(id)?;
        requests
            .filter(is_needed)
            .find(|stopped| stop::objection(&view, stopped).is_none())
    }

    /// Returns whether some shard has too few readable copies. An S3 replica is no longer required once the operator has
    /// removed it, although its slices leave later.
    fn lacks_a_replica(&self, volume: &Volume) -> bool {
        let counts = |store| self.is_readable_copy(volume, store);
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
