//! Lists and reads the backups of metad's state in a bucket, and finds the clusters that they belong to. It also
//! records the number of each new *lineage*, the history that a restore begins, so that no two restores use the same
//! number.

use super::core::{MetadataBackupId, directory};
use crate::frame::{self, FrameError, Header, Kind};
use crate::listing::uuids;
use crate::{Bucket, Fault, Part, list_all};
use bytes::Bytes;
use std::collections::BTreeSet;
use uuid::Uuid;

pub async fn list_backups(
    bucket: &impl Bucket,
    cluster: Uuid,
) -> Result<BTreeSet<MetadataBackupId>, Fault> {
    let directory = directory(cluster);
    let found = list_all(bucket, &directory).await?;
    let names = found.iter().filter_map(|f| f.name.strip_prefix(&directory));
    // Ignore objects with other names: ublkstor did not write them.
    Ok(names.filter_map(|name| name.parse().ok()).collect())
}

/// A cluster that has metadata backups in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterBackups {
    pub cluster: Uuid,
    /// The cluster's name, taken from the newest readable backup.
    pub name: String,
    /// Never empty.
    pub backups: BTreeSet<MetadataBackupId>,
}

/// Returns the clusters that have at least one readable metadata backup in the bucket. `name_in` extracts the cluster's
/// name from the content of a backup.
pub async fn list_clusters(
    bucket: &impl Bucket,
    name_in: impl Fn(&Bytes) -> Option<String>,
) -> Result<Vec<ClusterBackups>, Fault> {
    let mut clusters = Vec::new();
    for cluster in uuids(bucket, "").await? {
        let backups = list_backups(bucket, cluster).await?;
        for backup in backups.iter().rev() {
            let content = match read(bucket, cluster, *backup).await {
                Ok(content) => content.ok(),
                Err(Fault::NotFound(_)) => None, // deleted since the listing
                Err(fault) => return Err(fault),
            };
            if let Some(name) = content.as_ref().and_then(&name_in) {
                clusters.push(ClusterBackups {
                    cluster,
                    name,
                    backups,
                });
                break;
            }
        }
    }
    Ok(clusters)
}

fn lineage_object(cluster: Uuid, lineage: u16) -> String {
    format!("{cluster}/lineage/{lineage:05}")
}

/// Returns the highest lineage of the cluster that the bucket has a record or a backup of.
pub async fn last_lineage(bucket: &impl Bucket, cluster: Uuid) -> Result<u16, Fault> {
    let recorded = list_all(bucket, &format!("{cluster}/lineage/")).await?;
    let recorded = recorded
        .iter()
        .filter_map(|f| f.name.rsplit('/').next()?.parse().ok());
    let backups = list_backups(bucket, cluster).await?;
    let uploaded = backups.last().map(|backup| backup.lineage);
    Ok(recorded.chain(uploaded).max().unwrap_or(0))
}

/// Records the start of a lineage, so that no other restore uses its number. Fails with [`Fault::AlreadyExists`] if the
/// number is taken.
pub async fn record_lineage(
    bucket: &impl Bucket,
    cluster: Uuid,
    lineage: u16,
    origin: &str,
) -> Result<(), Fault> {
    let name = lineage_object(cluster, lineage);
    bucket
        .put_if_absent(&name, lineage_record(cluster, origin))
        .await
}

/// Makes the requests with which a restore records its lineage, on a name that is not a lineage number, and deletes
/// that object. A drill therefore fails where a restore would.
pub async fn rehearse_lineage(bucket: &impl Bucket, cluster: Uuid) -> Result<(), Fault> {
    last_lineage(bucket, cluster).await?;
    let name = format!("{cluster}/lineage/drill");
    match bucket
        .put_if_absent(&name, lineage_record(cluster, "drill"))
        .await
    {
        Ok(()) | Err(Fault::AlreadyExists(_)) => {}
        Err(fault) => return Err(fault),
    }
    // A restore deletes nothing, so the drill does not depend on this.
    if let Err(fault) = bucket.delete(&name).await {
        tracing::warn!("the drill cannot delete its test object {name} from the bucket: {fault}");
    }
    Ok(())
}

fn lineage_record(cluster: Uuid, origin: &str) -> Bytes {
    let mut object = frame::begin(&Header::plain(Kind::Lineage, cluster));
    object.extend_from_slice(origin.as_bytes());
    frame::finish(object)
}

/// Wraps a metadata backup in the object framing, ready for upload.
pub fn frame_backup(cluster: Uuid, content: &[u8]) -> Bytes {
    let mut object = frame::begin(&Header::plain(Kind::MetadataBackup, cluster));
    object.extend_from_slice(content);
    frame::finish(object)
}

/// Reads a metadata backup. The inner error describes how it is corrupt.
pub async fn read(
    bucket: &impl Bucket,
    cluster: Uuid,
    backup: MetadataBackupId,
) -> Result<Result<Bytes, FrameError>, Fault> {
    let object = bucket.get(&backup.object(cluster), Part::All).await?;
    Ok(frame::open(&object, Kind::MetadataBackup, cluster).map(|(_, content)| content))
}
