//! The state and the document of an S3 replica, which keeps its older data in a bucket.

use crate::unless_zero;
use control_api::S3ReplicaView;
use control_health::s3_replica::problem_text;
pub use control_health::s3_replica::state;
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct S3Replica {
    bucket: String,
    state: &'static str,
    /// The stores that hold its recent writes.
    gateway_stores: Vec<u32>,
    local_bytes: u64,
    reserved_bytes: u64,
    backup_unix_ms: Option<u64>,
    backup_generation: u32,
    offloaded_generation: u32,
    /// Whether the volume was written to since that backup.
    changed: bool,
    damaged: bool,
    problem: Option<String>,
    unproved: bool,
}

impl From<&S3ReplicaView> for S3Replica {
    fn from(replica: &S3ReplicaView) -> Self {
        Self {
            bucket: replica.bucket.clone(),
            state: state(replica),
            gateway_stores: replica.gateways.iter().map(|store| store.0).collect(),
            local_bytes: replica.local_bytes,
            reserved_bytes: replica.reserved_bytes,
            backup_unix_ms: unless_zero(replica.backup_unix_ms),
            backup_generation: replica.generation.0,
            offloaded_generation: replica.offloaded.0,
            changed: replica.changed,
            damaged: replica.damaged,
            problem: problem_text(replica),
            unproved: replica.unproved,
        }
    }
}
