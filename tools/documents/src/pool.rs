//! Converts the totals of a pool of stores to the JSON that `ubsctl -o json` prints.

use control_api::{PoolView, VolumeView};
use serde_json::{Value, json};

/// Counts the volumes of the pool that are not deleted.
pub fn volume_count(p: &PoolView, volumes: &[VolumeView]) -> usize {
    volumes
        .iter()
        .filter(|v| v.pool == p.pool && !v.is_deleted())
        .count()
}

/// Formats a pool as `ubsctl pool ls` prints it.
pub fn to_json(p: &PoolView, volumes: &[VolumeView]) -> Value {
    json!({
        "name": p.pool.name(),
        "stores": p.stores,
        "servers": p.servers,
        "sizeBytes": p.size_bytes,
        "usedBytes": p.used_bytes,
        "provisionedBytes": p.provisioned_bytes,
        "volumes": volume_count(p, volumes),
    })
}
