//! Derives the state and the health of a volume from metad's record, and converts the record to the JSON that
//! `ubsctl -o json` prints.

use crate::s3_replica;
use control_api::{ExportClient, SliceView, VolumeHealth, VolumeRates, VolumeView};
pub use control_health::assessment::state;
use control_health::assessment::{Health, assess};
use control_health::copies::is_usable;
use control_state::Reservation;
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;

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

/// Adds the keys that describe the volume's health to a JSON object.
pub fn add_health(object: &mut Value, v: &VolumeView) {
    let found = assess(v);
    let overall = found.map(|found| found.health());
    object["overallHealth"] = overall.map(Health::name).into();
    object["health"] = released_health(v.report.as_ref().map(|r| r.health), overall).into();
    object["healthReason"] = found
        .and_then(|found| found.cause)
        .map(|cause| cause.to_string())
        .into();
    object["replicasAvailable"] = found.map(|found| found.available).into();
    object["s3Replica"] = v.s3_replica.as_ref().map(s3_replica::to_json).into();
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
        (Some(reported), _) => Some(format!("{reported:?}").to_lowercase()),
    }
}

fn slice_to_json(v: &VolumeView, s: &SliceView) -> Value {
    json!({
        "nsid": s.nsid.0,
        "store": s.store.real_id().0,
        "server": s.server_name,
        "address": s.address.to_string(),
        "position": s.position,
        "confirmed": s.confirmed,
        "inSync": s.in_sync,
        "joining": s.joining,
        "leaving": s.leaving,
        "full": s.full,
        "usable": is_usable(v, s),
        "corruptBlocks": s.corrupt_blocks,
        "lostBlocks": s.lost_blocks,
        "slow": v.slow_stores.contains(&s.store.real_id()),
        "s3": s.layer.is_s3(),
        "serverLiveness": format!("{:?}", s.liveness).to_lowercase(),
    })
}

/// Formats a volume as `ubsctl volume show` prints it.
pub fn to_json(v: &VolumeView) -> Value {
    let slices: Vec<Value> = v.slices.iter().map(|s| slice_to_json(v, s)).collect();
    let mut document = json!({
        "id": v.id.to_string(),
        "name": v.name,
        "sizeBytes": v.map.size_bytes(),
        "shardBytes": u64::from(v.map.shape.shard_blocks) * 4096,
        "sectorSize": v.sector_size.bytes(),
        "replicas": v.map.replicas(),
        "minInSync": v.min_in_sync,
        "slowReplicas": slow_replicas(v),
        "stride": v.map.stride(),
        "domain": v.domain,
        "layout": format!("{:?}", v.map.shape.layout).to_lowercase(),
        "openAccess": v.open_access,
        "phase": format!("{:?}", v.phase).to_lowercase(),
        "state": state(v),
        "desiredOn": v.desired_on,
        "attachedOn": v.held_by,
        "via": v.via.name(),
        "maintainedBy": v.resilver_server,
        "device": v.report.as_ref().map(|r| r.device.clone()),
        "note": v.report.as_ref().map(|r| r.note.clone()),
        "epoch": v.epoch.0,
        "seq": v.seq.0,
        "headGeneration": v.head.0,
        "snapshots": v.snapshots,
        "pendingSnapshot": v.pending_snapshot,
        "pendingFor": v.pending_for,
        "rollsBackTo": v.rolls_back_to,
        "restoresFrom": Some(&v.restores_from).filter(|s| !s.is_empty()),
        "growingToBytes": Some(v.growing_to * u64::from(BLOCK_BYTES)).filter(|b| *b > 0),
        "shows": Some(&v.shows).filter(|s| !s.is_empty()),
        "cloneOf": Some(&v.clone_of).filter(|s| !s.is_empty()),
        "labels": v.labels,
        "deletedUnixMs": v.trash.map(|t| t.since_unix_ms),
        "keptUntilUnixMs": v.trash.map(|t| t.until_unix_ms),
        "slices": slices,
    });
    document["unfinished"] = v.unfinished.operation().into();
    document["guessedBytes"] = v.guesses.bytes.into();
    document["durableChecksums"] = v.has_durable_checksums().into();
    document["durableChecksumsSetting"] = v.durable_checksums.to_string().into();
    document["reservedBytes"] = v.reserved_bytes().into();
    document["reservesFullSize"] =
        matches!(v.reservation, Reservation::Full | Reservation::Guaranteed).into();
    document["reservationExcludesSnapshots"] = (v.reservation == Reservation::Guaranteed).into();
    document["autoStride"] = v.auto_stride.into();
    document["unreservedStores"] = v.unreserved_stores.iter().map(|store| store.0).collect();
    document["pool"] = v.pool.name().into();
    document["changingPool"] = v.changing_pool.into();
    add_hosts(&mut document, v);
    add_limits(&mut document, v);
    add_flatten(&mut document, v);
    add_health(&mut document, v);
    document
}

/// Returns the clients of the volume's NBD exports, each with the name of its host.
pub fn clients(v: &VolumeView) -> Vec<(&str, &ExportClient)> {
    let mut clients = Vec::new();
    for host in v.hosts() {
        if let Some(report) = v.report_of(host) {
            clients.extend(report.clients.iter().map(|client| (host, client)));
        }
    }
    clients
}

fn add_hosts(document: &mut Value, v: &VolumeView) {
    let mut hosts = v.hosts();
    hosts.sort_unstable();
    document["hosts"] = hosts.into();
    document["vm"] = v.vm.into();
    document["migration"] = v.pair.as_ref().map_or(Value::Null, |pair| {
        let device = pair.standby_report.as_ref().map(|report| &report.device);
        json!({
            "source": pair.source,
            "target": pair.target,
            "standby": pair.standby,
            "standbyDevice": device.filter(|device| !device.is_empty()),
            "switchoverRequested": pair.requested,
            "switchovers": pair.switchovers,
            "sinceUnixMs": pair.since_unix_ms,
        })
    });
    let clients = clients(v).into_iter().map(|(host, client)| {
        json!({
            "host": host,
            "program": client.name,
            "pid": Some(client.pid).filter(|pid| *pid > 0),
            "knownSizeBytes": Some(client.size_bytes).filter(|bytes| *bytes > 0),
            "connected": client.connected,
        })
    });
    document["clients"] = clients.collect();
}

/// Adds the limits on the volume's IO to a JSON object. A limit that is not set is `null`.
pub fn add_limits(object: &mut Value, v: &VolumeView) {
    object["iopsMax"] = Some(v.iops_max).filter(|max| *max > 0).into();
    object["bytesPerSecondMax"] = Some(v.bytes_per_s_max).filter(|max| *max > 0).into();
}

/// Formats the volume's current IO rates. They are `null` if it is detached, or if its host does not report.
pub fn rates(v: &VolumeView) -> Value {
    v.rates().map_or(Value::Null, |rates| {
        json!({
            "readIops": rates.read_iops,
            "writeIops": rates.write_iops,
            "readBytesPerSecond": rates.read_bytes_per_s,
            "writeBytesPerSecond": rates.write_bytes_per_s,
            "meanLatencyMicros": rates.latency_us(),
            "throttledPercent": throttled_percent(&rates),
        })
    })
}

/// Returns the share of the time in which a request waited for a limit, rounded up so that a short wait is visible.
pub const fn throttled_percent(rates: &VolumeRates) -> u64 {
    rates.throttled_ms_per_s.div_ceil(10)
}

/// Returns what the volume does with a slow replica: `keep` or `remove`.
pub const fn slow_replicas(v: &VolumeView) -> &'static str {
    if v.keep_slow_replicas {
        "keep"
    } else {
        "remove"
    }
}

fn add_flatten(document: &mut Value, v: &VolumeView) {
    document["cloneDepth"] = json!(v.clone_depth);
    document["flatten"] = v.flatten.as_ref().map_or(Value::Null, |flatten| {
        json!({
            "copiedBytes": flatten.copied_bytes,
            "totalBytes": flatten.total_bytes,
            "replicasDone": flatten.replicas_done,
            "replicas": flatten.replicas,
            "problem": Some(&flatten.problem).filter(|s| !s.is_empty()),
        })
    });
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
