//! The state and the document of a store, a disk or file of a storage server.

use crate::{unless_empty, word};
use control_api::{Liveness, StoreHealth, StoreView};
pub use control_health::findings::needs_initial_scrub;
use control_state::AdminState;
use serde::Serialize;
use utoipa::ToSchema;

/// Returns the store's health, such as `online` or `faulted`, or its server's liveness if the server is not reporting.
/// The admin state is appended, as in `online,cordoned`.
pub fn state(s: &StoreView) -> String {
    let is = match (&s.report, s.liveness) {
        (Some(report), Liveness::Online) => word(report.health),
        (_, liveness) => word(liveness),
    };
    match s.admin_state {
        AdminState::Active => is,
        AdminState::Cordoned => format!("{is},cordoned"),
        AdminState::Draining => format!("{is},draining"),
    }
}

/// Returns whether the store has the checksum journal. That is unknown unless its storaged has reported it as online.
pub fn has_checksum_journal(s: &StoreView) -> Option<bool> {
    let report = s.report.as_ref()?;
    (report.health == StoreHealth::Online).then_some(report.checksum_journal)
}

/// The values that its server reports are null until it has done so.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Store {
    id: u32,
    uuid: String,
    server: String,
    pool: String,
    address: Option<String>,
    path: Option<String>,
    serial: Option<String>,
    /// Such as `online`, `faulted` or `online,draining`.
    state: String,
    size_bytes: u64,
    used_bytes: Option<u64>,
    /// Reserved for volumes, and still unused.
    reserved_free_bytes: Option<u64>,
    free_space: Option<&'static str>,
    largest_volumes: Vec<LargeVolume>,
    metadata_percent: Option<u8>,
    checksum_journal: Option<bool>,
    /// The provisioned size of its slices.
    promised_bytes: u64,
    slices: u32,
    cordoned: bool,
    draining: bool,
    /// When the replicas of an offline store are rebuilt elsewhere.
    replaced_in_seconds: Option<u64>,
    slow: Option<Slowness>,
    scrub: Option<Scrub>,
    note: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct LargeVolume {
    name: String,
    /// Allocated or reserved, whichever is more, with its snapshots.
    bytes: u64,
    snapshots: u32,
    deleted: bool,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Slowness {
    /// The number of hosts that report the store as slow.
    host_count: u32,
    hosts: Vec<String>,
    evacuated: bool,
    evacuated_in_seconds: Option<u64>,
    /// Why the store is not evacuated.
    obstacle: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Scrub {
    pass_bytes: u64,
    passed_unix_ms: u64,
    bad_blocks: u64,
    initial: bool,
}

impl From<&StoreView> for Store {
    fn from(s: &StoreView) -> Self {
        let report = s.report.as_ref();
        let largest = s.largest.iter().map(|v| LargeVolume {
            name: v.name.clone(),
            bytes: v.bytes,
            snapshots: v.snapshots,
            deleted: v.deleted,
        });
        Self {
            id: s.id.0,
            uuid: s.uuid.to_string(),
            server: s.server_name.clone(),
            pool: s.pool.name().to_owned(),
            address: s.address.map(|address| address.to_string()),
            path: report.and_then(|r| unless_empty(&r.path)),
            serial: report.and_then(|r| unless_empty(&r.serial)),
            state: state(s),
            size_bytes: s.size_bytes,
            used_bytes: report.map(|r| r.used_bytes),
            reserved_free_bytes: report.map(|r| r.reserved_free_bytes),
            free_space: report.map(|r| r.free_space().name()),
            largest_volumes: largest.collect(),
            metadata_percent: report.map(|r| r.metadata_percent),
            checksum_journal: has_checksum_journal(s),
            promised_bytes: s.provisioned_bytes,
            slices: s.slices,
            cordoned: s.admin_state != AdminState::Active,
            draining: s.admin_state == AdminState::Draining,
            replaced_in_seconds: s.replaced_in_s,
            slow: s.slow.as_ref().map(|slow| Slowness {
                host_count: slow.host_count,
                hosts: slow.hosts.clone(),
                evacuated: slow.evacuated,
                evacuated_in_seconds: slow.evacuated_in_s,
                obstacle: unless_empty(&slow.obstacle),
            }),
            scrub: report.map(|r| Scrub {
                pass_bytes: r.scrub.pass_bytes,
                passed_unix_ms: r.scrub.passed_unix_ms,
                bad_blocks: r.scrub.bad_blocks,
                initial: r.scrub.initial,
            }),
            note: report.map(|r| r.note.clone()),
        }
    }
}
