//! A replica being brought up to date.

use control_api::{ResilverOutcome, ResilverReport, ResilverView};
use serde_json::{Value, json};

/// Seconds that are left at the rate so far; `None` if it does not run or has not moved yet.
pub fn eta_s(report: &ResilverReport) -> Option<u64> {
    let left = report.total_bytes.saturating_sub(report.done_bytes);
    let running = report.outcome == ResilverOutcome::Running;
    left.checked_div(report.bytes_per_s).filter(|_| running)
}

/// `running`, `complete`, `failed`.
pub fn state(r: &ResilverView) -> String {
    format!("{:?}", r.report.outcome).to_lowercase()
}

/// As an item of `ubsctl resilver ls`.
pub fn to_json(r: &ResilverView) -> Value {
    let report = r.report;
    json!({
        "volume": r.volume_name,
        "volumeId": report.volume.to_string(),
        "store": report.store.disk().0,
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
