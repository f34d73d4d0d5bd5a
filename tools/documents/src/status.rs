//! The summary of a cluster that `ubsctl status` shows, and its document.

use crate::pool::Pool;
use crate::{s3_replica, volume};
use control_api::{Liveness, PoolView};
use control_health::assessment::{Health, assess};
use control_health::capacity::PoolCapacity;
use control_health::findings::{self, Finding, health, needing_attention};
use control_health::listings::Listings;
use control_health::members::MemberReply;
use control_state::{AdminState, DataPathPolicy, SecurityMode, WireMode};
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

pub const fn wire_name(wire: WireMode) -> &'static str {
    match wire {
        WireMode::Clear => "clear",
        WireMode::Encrypted => "encrypted",
    }
}

pub const fn mode_name(mode: SecurityMode) -> &'static str {
    match mode {
        SecurityMode::Off => "off",
        SecurityMode::Optional => "optional",
        SecurityMode::Required => "required",
    }
}

/// Returns the addresses of the members that have not answered.
pub fn silent_members(members: &[MemberReply]) -> Vec<String> {
    let silent = members.iter().filter(|(_, status)| status.is_err());
    silent.map(|(address, _)| address.clone()).collect()
}

pub fn attention(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(|f| f.found.clone()).collect()
}

#[derive(Debug)]
pub struct Summary {
    pub members: Vec<MemberReply>,
    pub listings: Listings,
    /// The warnings and problems, the worst first.
    pub findings: Vec<Finding>,
    pub policy: DataPathPolicy,
}

impl Summary {
    pub fn new(members: Vec<MemberReply>, listings: Listings, policy: DataPathPolicy) -> Self {
        let findings = needing_attention(findings::of_cluster(&members, &listings));
        Self {
            members,
            listings,
            findings,
            policy,
        }
    }

    /// Returns the names of the servers in this state.
    pub fn servers(&self, admin_state: AdminState) -> Vec<String> {
        let such = self
            .listings
            .servers
            .iter()
            .filter(|s| s.admin_state == admin_state);
        such.map(|s| s.name.clone()).collect()
    }

    pub fn volumes_with(&self, health: Health) -> usize {
        let live = self.listings.volumes.iter().filter(|v| !v.is_deleted());
        live.filter_map(assess)
            .filter(|found| found.health() == health)
            .count()
    }

    /// Counts the volumes in each state.
    pub fn states(&self) -> BTreeMap<String, usize> {
        count(self.listings.volumes.iter().map(volume::state))
    }

    /// Counts the S3 replicas in each state.
    pub fn s3_replica_states(&self) -> BTreeMap<String, usize> {
        let live = self.listings.volumes.iter().filter(|v| !v.is_deleted());
        count(
            live.flat_map(|v| &v.s3_replica)
                .map(|replica| s3_replica::state(replica).to_owned()),
        )
    }
}

fn count(words: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for word in words {
        *counts.entry(word).or_insert(0) += 1;
    }
    counts
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    cluster: Cluster,
    /// `ok`, `attention` or `critical`.
    health: &'static str,
    /// The warnings and problems, the worst first.
    attention: Vec<String>,
    leader: Leader,
    members: usize,
    silent_members: Vec<String>,
    security: Security,
    servers: usize,
    servers_online: usize,
    /// Includes the servers that are draining.
    servers_cordoned: Vec<String>,
    servers_draining: Vec<String>,
    stores: usize,
    size_bytes: u64,
    used_bytes: u64,
    /// The provisioned size of all replicas.
    promised_bytes: u64,
    /// How much more data fits.
    free_data_bytes: u64,
    pools: Vec<Pool>,
    /// The number of volumes in each state.
    volumes: BTreeMap<String, usize>,
    volume_health: BTreeMap<String, usize>,
    s3_replicas: BTreeMap<String, usize>,
    resilvers_running: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Cluster {
    name: String,
    uuid: String,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Leader {
    id: u64,
    address: String,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Security {
    /// `off`, `optional` or `required`.
    mode: &'static str,
    /// `clear` or `encrypted`.
    wire: &'static str,
}

impl From<&Summary> for Status {
    fn from(summary: &Summary) -> Self {
        let s = &summary.listings;
        let pool = |p: &PoolView| {
            let capacity = PoolCapacity::of(&p.pool, &s.stores, s.cluster.space.high_water_percent);
            let mut pool = Pool::of(p, &s.volumes);
            pool.free_data_bytes = Some(capacity.free_data_bytes());
            pool
        };
        let pools = Vec::from_iter(PoolView::list(&s.stores).iter().map(pool));
        let not_active =
            [AdminState::Cordoned, AdminState::Draining].map(|state| summary.servers(state));
        let volume_health =
            Health::ALL.map(|health| (health.name().to_owned(), summary.volumes_with(health)));
        Self {
            cluster: Cluster {
                name: s.cluster.name.clone(),
                uuid: s.cluster.uuid.to_string(),
            },
            health: health(&summary.findings),
            attention: attention(&summary.findings),
            leader: Leader {
                id: s.cluster.leader.id,
                address: s.cluster.leader.address.clone(),
            },
            members: s.cluster.members.len(),
            silent_members: silent_members(&summary.members),
            security: Security {
                mode: mode_name(summary.policy.mode),
                wire: wire_name(summary.policy.wire),
            },
            servers: s.servers.len(),
            servers_online: s
                .servers
                .iter()
                .filter(|s| s.liveness == Liveness::Online)
                .count(),
            servers_cordoned: not_active.concat(),
            servers_draining: summary.servers(AdminState::Draining),
            stores: s.stores.len(),
            size_bytes: s.stores.iter().map(|s| s.size_bytes).sum(),
            used_bytes: s
                .stores
                .iter()
                .flat_map(|s| &s.report)
                .map(|r| r.used_bytes)
                .sum(),
            promised_bytes: s.stores.iter().map(|s| s.provisioned_bytes).sum(),
            free_data_bytes: pools.iter().filter_map(|p| p.free_data_bytes).sum(),
            pools,
            volumes: summary.states(),
            volume_health: volume_health.into(),
            s3_replicas: summary.s3_replica_states(),
            resilvers_running: s.resilvers.running.len(),
        }
    }
}
