//! Converts metad's record of a storage server to a one-word state and to the JSON that `ubsctl -o json` prints.

use control_api::ServerView;
use control_state::AdminState;
use serde_json::{Value, json};

/// Returns the server's liveness and admin state, such as `online` or `suspect,cordoned`.
pub fn state(s: &ServerView) -> String {
    let live = format!("{:?}", s.liveness).to_lowercase();
    match s.admin_state {
        AdminState::Active | AdminState::Cordoned if s.maintenance_until_unix_ms > 0 => {
            format!("{live},maintenance")
        }
        AdminState::Active => live,
        AdminState::Cordoned => format!("{live},cordoned"),
        AdminState::Draining => format!("{live},draining"),
    }
}

/// Formats a server as `ubsctl server show` prints it.
pub fn to_json(s: &ServerView) -> Value {
    json!({
        "id": s.id.0,
        "uuid": s.uuid,
        "name": s.name,
        "address": s.address.to_string(),
        "subsystemNqn": s.subsystem_nqn,
        "labels": s.labels,
        "cordoned": s.admin_state != AdminState::Active,
        "draining": s.admin_state == AdminState::Draining,
        "liveness": format!("{:?}", s.liveness).to_lowercase(),
        "stores": s.stores,
        "maintenanceUntilUnixMs": s.maintenance_until_unix_ms,
    })
}
