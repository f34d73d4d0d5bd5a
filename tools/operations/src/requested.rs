//! Finds out whether a request has changed what metad is asked to do with a volume.

use crate::{Failure, Session};
use control_api::{S3ReplicaState, VolumeView};

/// Returns the settings and the requested attachment of a volume, without the state of the work on them.
fn requested(v: &VolumeView) -> impl PartialEq + '_ {
    let s3_replica = v.s3_replica.as_ref();
    let s3_replica = s3_replica.filter(|it| it.state != S3ReplicaState::Removing);
    let replicas = (v.map.replicas(), v.min_in_sync, &v.domain, &v.pool);
    let stride = (v.map.stride(), v.auto_stride);
    let device = (v.sector_size, v.iops_max, v.bytes_per_s_max);
    let stores = (v.keep_slow_replicas, v.reservation, v.durable_checksums);
    let pair = v.pair.as_ref().map(|it| (&it.target, &it.leaving));
    // The options of an attachment remain until its detach has finished, but are no longer requested.
    let options = (!v.desired_on.is_empty()).then_some((v.via, v.vm));
    let attachment = (&v.desired_on, options, pair);
    let bucket = s3_replica.map(|it| &it.bucket);
    (replicas, stride, device, stores, attachment, bucket)
}

/// Returns whether a volume is no longer requested as it was `before`.
pub fn differs(before: &VolumeView, now: &VolumeView) -> bool {
    requested(now) != requested(before)
}

/// Reads the volumes again, and returns whether any of them [`differs`].
pub async fn has_changed(session: &Session, before: &[VolumeView]) -> Result<bool, Failure> {
    for before in before {
        let now = session.volume_by_id(before.id).await?;
        if now.is_none_or(|now| differs(before, &now)) {
            return Ok(true);
        }
    }
    Ok(false)
}
