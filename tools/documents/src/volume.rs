//! The state, the health and the document of a volume.

mod attachment;

pub use attachment::{Limits, Rates, clients, throttled_percent};

use crate::s3_replica::S3Replica;
use crate::{unless_empty, unless_zero, word};
use attachment::Attachment;
use control_api::{SliceView, VolumeHealth, VolumeView};
pub use control_health::assessment::state;
use control_health::assessment::{Health, assess};
use control_health::copies::is_usable;
use control_state::Reservation;
use serde::Serialize;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The words that [`state`] can return. `detached,degraded` combines two of them.
pub const STATES: [&str; 13] = [
    "attaching",
    "creating",
    "degraded",
    "deleted",
    "deleting",
    "detached",
    "detaching",
    "failed",
    "online",
    "open",
    "rolling-back",
    "stalled",
    "unknown",
];

/// Returns `healthy`, `degraded` or `unavailable`, or `-` while the volume is being removed.
pub fn health(v: &VolumeView) -> &'static str {
    assess(v).map_or("-", |found| found.health().name())
}

/// Formats the numbers of available and desired full replicas, such as `2/3`, or `1/1+S3` with an S3 replica.
pub fn replicas(v: &VolumeView) -> String {
    let s3 = if v.s3_replica.is_some() { "+S3" } else { "" };
    assess(v).map_or_else(
        || "-".into(),
        |found| format!("{}/{}{s3}", found.available, found.wanted),
    )
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct HealthSummary {
    /// `healthy`, `degraded` or `unavailable`; null while the volume is being removed.
    overall_health: Option<&'static str>,
    /// The report of its host, unless the volume is worse off. Prefer `overallHealth`.
    health: Option<String>,
    health_reason: Option<String>,
    replicas_available: Option<u8>,
    s3_replica: Option<S3Replica>,
}

impl From<&VolumeView> for HealthSummary {
    fn from(v: &VolumeView) -> Self {
        let found = assess(v);
        let overall = found.map(|found| found.health());
        Self {
            overall_health: overall.map(Health::name),
            health: released_health(v.report.as_ref().map(|r| r.health), overall),
            health_reason: found
                .and_then(|found| found.cause)
                .map(|cause| cause.to_string()),
            replicas_available: found.map(|found| found.available),
            s3_replica: v.s3_replica.as_ref().map(S3Replica::from),
        }
    }
}

/// Computes the JSON key `health`. Releases 0.1 and 0.2 gave the host's report there, and scripts compare it with
/// `online`. The report is therefore kept, unless there is none or it is better than the volume's real health.
fn released_health(reported: Option<VolumeHealth>, overall: Option<Health>) -> Option<String> {
    match (reported, overall) {
        (None, _)
        | (
            Some(VolumeHealth::Online | VolumeHealth::Degraded),
            Some(Health::Degraded | Health::Unavailable),
        ) => overall.map(|health| health.name().to_owned()),
        (Some(reported), _) => Some(word(reported)),
    }
}

/// Returns what the volume does with a slow replica: `keep` or `remove`.
pub const fn slow_replicas(v: &VolumeView) -> &'static str {
    if v.keep_slow_replicas {
        "keep"
    } else {
        "remove"
    }
}

/// The part of a volume that one store holds.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Slice {
    nsid: u32,
    store: u32,
    server: String,
    address: String,
    position: u16,
    /// Whether its server has created it.
    confirmed: bool,
    in_sync: bool,
    joining: bool,
    leaving: bool,
    full: bool,
    usable: bool,
    corrupt_blocks: u32,
    lost_blocks: u32,
    slow: bool,
    /// Whether it belongs to the S3 replica.
    s3: bool,
    server_liveness: String,
}

impl Slice {
    fn of(v: &VolumeView, s: &SliceView) -> Self {
        Self {
            nsid: s.nsid.0,
            store: s.store.real_id().0,
            server: s.server_name.clone(),
            address: s.address.to_string(),
            position: s.position,
            confirmed: s.confirmed,
            in_sync: s.in_sync,
            joining: s.joining,
            leaving: s.leaving,
            full: s.full,
            usable: is_usable(v, s),
            corrupt_blocks: s.corrupt_blocks,
            lost_blocks: s.lost_blocks,
            slow: v.slow_stores.contains(&s.store.real_id()),
            s3: s.layer.is_s3(),
            server_liveness: word(s.liveness),
        }
    }
}

/// The progress of `volume flatten`.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Flatten {
    copied_bytes: u64,
    total_bytes: u64,
    replicas_done: u32,
    replicas: u32,
    problem: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// Its UUID.
    id: String,
    name: String,
    /// The precondition of a deletion or a rollback. Compare it only for equality.
    revision: String,
    size_bytes: u64,
    /// Set until a growth is complete.
    growing_to_bytes: Option<u64>,
    shard_bytes: u64,
    sector_size: u32,
    replicas: u8,
    min_in_sync: u8,
    /// `keep` or `remove`.
    slow_replicas: &'static str,
    stride: u16,
    auto_stride: bool,
    /// The failure domain.
    domain: String,
    layout: String,
    pool: String,
    changing_pool: bool,
    open_access: bool,
    /// `creating`, `ready`, `rollingback` or `deleting`.
    phase: String,
    /// Such as `detached`, `attaching` or `online`.
    state: String,
    /// The server that resilvers the detached volume.
    maintained_by: String,
    epoch: u64,
    seq: u64,
    head_generation: u32,
    snapshots: u32,
    pending_snapshot: String,
    pending_for: String,
    /// The snapshot that a running rollback returns to, or empty.
    rolls_back_to: String,
    /// The backup that a running instant restore reads.
    restores_from: Option<String>,
    /// The snapshot that a view shows.
    shows: Option<String>,
    clone_of: Option<String>,
    clone_depth: u8,
    flatten: Option<Flatten>,
    labels: BTreeMap<String, String>,
    /// Set while the volume is in the trash.
    deleted_unix_ms: Option<u64>,
    kept_until_unix_ms: Option<u64>,
    slices: Vec<Slice>,
    /// The import, restore or rollback that has left partial contents.
    unfinished: Option<&'static str>,
    guessed_bytes: u64,
    durable_checksums: bool,
    /// `on`, `off` or `auto`.
    durable_checksums_setting: String,
    /// For each replica.
    reserved_bytes: u64,
    reserves_full_size: bool,
    reservation_excludes_snapshots: bool,
    unreserved_stores: Vec<u32>,
    #[serde(flatten)]
    attachment: Attachment,
    #[serde(flatten)]
    limits: Limits,
    #[serde(flatten)]
    health: HealthSummary,
}

impl From<&VolumeView> for Volume {
    fn from(v: &VolumeView) -> Self {
        Self {
            id: v.id.to_string(),
            name: v.name.clone(),
            revision: v.revision().to_string(),
            size_bytes: v.map.size_bytes(),
            growing_to_bytes: unless_zero(v.growing_to * u64::from(BLOCK_BYTES)),
            shard_bytes: u64::from(v.map.shape.shard_blocks) * u64::from(BLOCK_BYTES),
            sector_size: v.sector_size.bytes(),
            replicas: v.map.replicas(),
            min_in_sync: v.min_in_sync,
            slow_replicas: slow_replicas(v),
            stride: v.map.stride(),
            auto_stride: v.auto_stride,
            domain: v.domain.clone(),
            layout: word(v.map.shape.layout),
            pool: v.pool.name().to_owned(),
            changing_pool: v.changing_pool,
            open_access: v.open_access,
            phase: word(v.phase),
            state: state(v),
            maintained_by: v.resilver_server.clone(),
            epoch: v.epoch.0,
            seq: v.seq.0,
            head_generation: v.head.0,
            snapshots: v.snapshots,
            pending_snapshot: v.pending_snapshot.clone(),
            pending_for: v.pending_for.clone(),
            rolls_back_to: v.rolls_back_to.clone(),
            restores_from: unless_empty(&v.restores_from),
            shows: unless_empty(&v.shows),
            clone_of: unless_empty(&v.clone_of),
            clone_depth: v.clone_depth,
            flatten: v.flatten.as_ref().map(|flatten| Flatten {
                copied_bytes: flatten.copied_bytes,
                total_bytes: flatten.total_bytes,
                replicas_done: flatten.replicas_done,
                replicas: flatten.replicas,
                problem: unless_empty(&flatten.problem),
            }),
            labels: v.labels.clone(),
            deleted_unix_ms: v.trash.map(|t| t.since_unix_ms),
            kept_until_unix_ms: v.trash.map(|t| t.until_unix_ms),
            slices: v.slices.iter().map(|s| Slice::of(v, s)).collect(),
            unfinished: v.unfinished.operation(),
            guessed_bytes: v.guesses.bytes,
            durable_checksums: v.has_durable_checksums(),
            durable_checksums_setting: v.durable_checksums.to_string(),
            reserved_bytes: v.reserved_bytes(),
            reserves_full_size: matches!(
                v.reservation,
                Reservation::Full | Reservation::Guaranteed
            ),
            reservation_excludes_snapshots: v.reservation == Reservation::Guaranteed,
            unreserved_stores: v.unreserved_stores.iter().map(|store| store.0).collect(),
            attachment: v.into(),
            limits: v.into(),
            health: v.into(),
        }
    }
}

/// The result of deleting volumes, snapshots or other objects.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = Deleted)]
pub struct Deletion {
    pub deleted: Vec<String>,
    /// The objects that did not exist, or were already deleted.
    pub absent: Vec<String>,
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_key_health_keeps_its_released_values_unless_they_hide_a_problem() {
        use Health::{Degraded, Healthy, Unavailable};
        for (reported, overall, expected) in [
            (Some(VolumeHealth::Online), Healthy, "online"),
            (Some(VolumeHealth::Attaching), Healthy, "attaching"),
            (Some(VolumeHealth::Failed), Unavailable, "failed"),
            (Some(VolumeHealth::Online), Degraded, "degraded"),
            (Some(VolumeHealth::Degraded), Unavailable, "unavailable"),
            (None, Healthy, "healthy"),
            (None, Unavailable, "unavailable"),
        ] {
            let shown = released_health(reported, Some(overall));
            assert_eq!(shown.as_deref(), Some(expected));
        }
    }
}
