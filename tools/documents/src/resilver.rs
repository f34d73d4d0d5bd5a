//! Converts metad's record of a resilver, which resynchronizes a stale replica, to a one-word state and to the JSON
//! that `ubsctl -o json` prints.

use control_api::{ResilverOutcome, ResilverReport, ResilverView};
use serde_json::{Value, json};

/// Estimates the remaining seconds from the recent rate, rounded up. Returns `None` if the resilver is not running or
/// has no rate.
pub fn eta_s(report: &ResilverReport) -> Option<u64> {
    let left = report.total_bytes.saturating_sub(report.done_bytes);
    let running = report.outcome == ResilverOutcome::Running;
    (running && report.bytes_per_s > 0).then(|| left.div_ceil(report.bytes_per_s))
}

/// Returns `running`, `complete` or `failed`.
pub fn state(r: &ResilverView) -> String {
    format!("{:?}", r.report.outcome).to_lowercase()
}

/// Formats a resilver as an item of `ubsctl resilver ls`.
pub fn to_json(r: &ResilverView) -> Value {
    let report = r.report;
    json!({
        "volume": r.volume_name,
        "volumeId": report.volume.to_string(),
        "store": report.store.real_id().0,
        "storeName": r.store_name,
        "state": state(r),
        "doneBytes": report.done_bytes,
        "totalBytes": report.total_bytes,
        "bytesPerSecond": report.bytes_per_s,
        "etaSeconds": eta_s(&report),
        "startedUnixMs": report.started_unix_ms,
        "endedUnixMs": report.ended_unix_ms,
    })
}
