//! The document of a pool of stores.

use control_api::{PoolView, VolumeView};
use serde::Serialize;
use utoipa::ToSchema;

/// Counts the volumes of the pool that are not deleted.
pub fn volume_count(p: &PoolView, volumes: &[VolumeView]) -> usize {
    volumes
        .iter()
        .filter(|v| v.pool == p.pool && !v.is_deleted())
        .count()
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    name: String,
    stores: u32,
    servers: u32,
    size_bytes: u64,
    used_bytes: u64,
    /// The sizes of all replicas.
    provisioned_bytes: u64,
    volumes: usize,
    /// How much more data fits. Only the status has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) free_data_bytes: Option<u64>,
}

impl Pool {
    pub fn of(p: &PoolView, volumes: &[VolumeView]) -> Self {
        Self {
            name: p.pool.name().to_owned(),
            stores: p.stores,
            servers: p.servers,
            size_bytes: p.size_bytes,
            used_bytes: p.used_bytes,
            provisioned_bytes: p.provisioned_bytes,
            volumes: volume_count(p, volumes),
            free_data_bytes: None,
        }
    }
}
