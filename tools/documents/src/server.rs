//! The state and the JSON document of a storage server.

use control_api::ServerView;
use control_state::Standing;
use serde_json::{Value, json};

/// Returns the server's liveness and admin state, such as `online` or `suspect,cordoned`.
pub fn state(s: &ServerView) -> String {
    let live = format!("{:?}", s.liveness).to_lowercase();
    match s.standing {
        Standing::Active | Standing::Cordoned if s.paused_until_unix_ms > 0 => {
            format!("{live},maintenance")
        }
        Standing::Active => live,
        Standing::Cordoned => format!("{live},cordoned"),
        Standing::Draining => format!("{live},draining"),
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
        "cordoned": s.standing != Standing::Active,
        "draining": s.standing == Standing::Draining,
        "liveness": format!("{:?}", s.liveness).to_lowercase(),
        "stores": s.stores,
        "maintenanceUntilUnixMs": s.paused_until_unix_ms,
    })
}
