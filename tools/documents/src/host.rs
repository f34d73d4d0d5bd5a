//! A client host.

use control_api::HostView;
use serde_json::{Value, json};

/// `online` …, or `standard` for a host that reports to nobody.
pub fn state(h: &HostView) -> String {
    if h.standard {
        return "standard".into();
    }
    format!("{:?}", h.liveness).to_lowercase()
}

/// As an item of `ubsctl host ls`.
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
