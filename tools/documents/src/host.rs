//! Converts metad's record of a host (a machine that uses volumes) to a one-word state and to the JSON that
//! `ubsctl -o json` prints.

use control_api::HostView;
use serde_json::{Value, json};

/// Returns the host's liveness, such as `online`, or `standard` for a standard NVMe host, which sends no reports.
pub fn state(h: &HostView) -> String {
    if h.standard {
        return "standard".into();
    }
    format!("{:?}", h.liveness).to_lowercase()
}

/// Formats a host as an item of `ubsctl host ls`.
pub fn to_json(h: &HostView) -> Value {
    json!({
        "id": h.id.0,
        "uuid": h.uuid,
        "name": h.name,
        "hostNqn": h.host_nqn,
        "standard": h.standard,
        "liveness": format!("{:?}", h.liveness).to_lowercase(),
        "volumes": h.volumes,
    })
}
