//! The state and the document of a host, a machine that uses volumes.

use crate::word;
use control_api::HostView;
use serde::Serialize;
use utoipa::ToSchema;

/// Returns the host's liveness, such as `online`, or `standard` for a standard NVMe host, which sends no reports.
pub fn state(h: &HostView) -> String {
    if h.standard {
        return "standard".into();
    }
    word(h.liveness)
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    id: u32,
    uuid: String,
    name: String,
    host_nqn: String,
    /// Whether it uses a standard NVMe/TCP initiator instead of clientd.
    standard: bool,
    /// `online`, `suspect`, `offline` or `unknown`.
    liveness: String,
    volumes: u32,
}

impl From<&HostView> for Host {
    fn from(h: &HostView) -> Self {
        Self {
            id: h.id.0,
            uuid: h.uuid.to_string(),
            name: h.name.clone(),
            host_nqn: h.host_nqn.clone(),
            standard: h.standard,
            liveness: word(h.liveness),
            volumes: h.volumes,
        }
    }
}
