//! The state and the document of a resilver, which resynchronizes a stale replica.

use crate::word;
use control_api::{ResilverOutcome, ResilverReport, ResilverView};
use serde::Serialize;
use utoipa::ToSchema;

/// Estimates the remaining seconds from the recent rate, rounded up. Returns `None` if the resilver is not running or
/// has no rate.
pub fn eta_s(report: &ResilverReport) -> Option<u64> {
    let left = report.total_bytes.saturating_sub(report.done_bytes);
    let running = report.outcome == ResilverOutcome::Running;
    (running && report.bytes_per_s > 0).then(|| left.div_ceil(report.bytes_per_s))
}

/// Returns `running`, `complete` or `failed`.
pub fn state(r: &ResilverView) -> String {
    word(r.report.outcome)
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resilver {
    volume: String,
    volume_id: String,
    store: u32,
    store_name: String,
    /// `running`, `complete` or `failed`.
    state: String,
    done_bytes: u64,
    total_bytes: u64,
    bytes_per_second: u64,
    eta_seconds: Option<u64>,
    started_unix_ms: u64,
    ended_unix_ms: u64,
}

impl From<&ResilverView> for Resilver {
    fn from(r: &ResilverView) -> Self {
        let report = r.report;
        Self {
            volume: r.volume_name.clone(),
            volume_id: report.volume.to_string(),
            store: report.store.real_id().0,
            store_name: r.store_name.clone(),
            state: state(r),
            done_bytes: report.done_bytes,
            total_bytes: report.total_bytes,
            bytes_per_second: report.bytes_per_s,
            eta_seconds: eta_s(&report),
            started_unix_ms: report.started_unix_ms,
            ended_unix_ms: report.ended_unix_ms,
        }
    }
}
