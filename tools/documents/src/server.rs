//! The state and the document of a storage server.

use crate::word;
use control_api::ServerView;
use control_state::AdminState;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Returns the server's liveness and admin state, such as `online` or `suspect,cordoned`.
pub fn state(s: &ServerView) -> String {
    let live = word(s.liveness);
    match s.admin_state {
        AdminState::Active | AdminState::Cordoned if s.maintenance_until_unix_ms > 0 => {
            format!("{live},maintenance")
        }
        AdminState::Active => live,
        AdminState::Cordoned => format!("{live},cordoned"),
        AdminState::Draining => format!("{live},draining"),
    }
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Server {
    id: u32,
    uuid: String,
    name: String,
    address: String,
    subsystem_nqn: String,
    labels: BTreeMap<String, String>,
    /// Whether it receives no new replicas.
    cordoned: bool,
    /// Whether its replicas move to other servers. The drain is complete when its stores have no slices.
    draining: bool,
    /// `online`, `suspect`, `offline` or `unknown`.
    liveness: String,
    stores: u32,
    /// When maintenance mode ends, or 0.
    maintenance_until_unix_ms: u64,
}

impl From<&ServerView> for Server {
    fn from(s: &ServerView) -> Self {
        Self {
            id: s.id.0,
            uuid: s.uuid.to_string(),
            name: s.name.clone(),
            address: s.address.to_string(),
            subsystem_nqn: s.subsystem_nqn.clone(),
            labels: s.labels.clone(),
            cordoned: s.admin_state != AdminState::Active,
            draining: s.admin_state == AdminState::Draining,
            liveness: word(s.liveness),
            stores: s.stores,
            maintenance_until_unix_ms: s.maintenance_until_unix_ms,
        }
    }
}
