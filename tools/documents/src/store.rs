//! Converts metad's record of a store (a disk or file of a storage server) to a one-word state and to the JSON that
//! `ubsctl -o json` prints.

use control_api::{Liveness, StoreHealth, StoreView};
pub use control_health::findings::needs_initial_scrub;
use control_state::AdminState;
use serde_json::{Value, json};

/// Returns the store's health, such as `online` or `faulted`, or its server's liveness if the server is not reporting.
/// The admin state is appended, as in `online,cordoned`.
pub fn state(s: &StoreView) -> String {
    let is = match (&s.report, s.liveness) {
        (Some(report), Liveness::Online) => format!("{:?}", report.health).to_lowercase(),
        (_, liveness) => format!("{liveness:?}").to_lowercase(),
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

/// Formats a store as `ubsctl store show` prints it.
pub fn to_json(s: &StoreView) -> Value {
    json!({
        "id": s.id.0,
        "uuid": s.uuid,
        "server": s.server_name,
        "pool": s.pool.name(),
        "address": s.address,
        "path": s.report.as_ref().map(|r| &r.path).filter(|path| !path.is_empty()),
        "serial": s.report.as_ref().map(|r| &r.serial).filter(|serial| !serial.is_empty()),
        "state": state(s),
        "sizeBytes": s.size_bytes,
        "usedBytes": s.report.as_ref().map(|r| r.used_bytes),
        "reservedFreeBytes": s.report.as_ref().map(|r| r.reserved_free_bytes),
        "freeSpace": s.report.as_ref().map(|r| r.free_space().name()),
        "largestVolumes": s.largest,
        "metadataPercent": s.report.as_ref().map(|r| r.metadata_percent),
        "checksumJournal": has_checksum_journal(s),
        "promisedBytes": s.provisioned_bytes,
        "slices": s.slices,
        "cordoned": s.admin_state != AdminState::Active,
        "draining": s.admin_state == AdminState::Draining,
        "replacedInSeconds": s.replaced_in_s,
        "slow": s.slow.as_ref().map(|slow| json!({
            "hostCount": slow.host_count,
            "hosts": slow.hosts,
            "evacuated": slow.evacuated,
            "evacuatedInSeconds": slow.evacuated_in_s,
            "obstacle": Some(&slow.obstacle).filter(|text| !text.is_empty()),
        })),
        "scrub": s.report.as_ref().map(|r| json!({
            "passBytes": r.scrub.pass_bytes,
            "passedUnixMs": r.scrub.passed_unix_ms,
            "badBlocks": r.scrub.bad_blocks,
            "initial": r.scrub.initial,
        })),
        "note": s.report.as_ref().map(|r| r.note.clone()),
    })
}
