//! Converts metad's record of an S3 replica, which keeps its older data in a bucket, to a one-word state and to the
//! JSON that `ubsctl -o json` prints.

use control_api::S3ReplicaView;
use control_health::s3_replica::problem_text;
pub use control_health::s3_replica::state;
use serde_json::{Value, json};

/// Formats an S3 replica as the key `s3Replica` of a volume.
pub fn to_json(replica: &S3ReplicaView) -> Value {
    let gateways = replica.gateways.iter().map(|store| store.0);
    json!({
        "bucket": replica.bucket,
        "state": state(replica),
        "gatewayStores": gateways.collect::<Vec<_>>(),
        "localBytes": replica.local_bytes,
        "reservedBytes": replica.reserved_bytes,
        "backupUnixMs": Some(replica.backup_unix_ms).filter(|ms| *ms > 0),
        "backupGeneration": replica.generation.0,
        "offloadedGeneration": replica.offloaded.0,
        "changed": replica.changed,
        "damaged": replica.damaged,
        "problem": problem_text(replica),
        "unproved": replica.unproved,
    })
}
