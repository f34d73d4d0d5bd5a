//! Names the snapshots that backup jobs take, and deletes them when they are no longer needed. A job deletes only the
//! snapshots that metad or the bucket records as created by a backup to that bucket.

use super::{Cluster, Observer, Owner, SnapshotInfo};
use crate::format::Snapshot;
use crate::mechanism::{Mechanism, enabled};
use uuid::Uuid;

fn name_prefix(bucket: &str) -> String {
    format!("backup-{bucket}-")
}

/// Returns `backup-BUCKET-NUMBER`, with a suffix if another snapshot has that name.
pub(super) fn unused_name(bucket: &str, number: u32, existing: &[SnapshotInfo]) -> String {
    let plain = format!("{}{number}", name_prefix(bucket));
    let with_suffix = (1..=existing.len()).map(|suffix| format!("{plain}-{suffix}"));
    let mut names = std::iter::once(plain.clone()).chain(with_suffix);
    names
        .find(|name| existing.iter().all(|other| other.record.name != *name))
        .expect("there are more candidates than snapshots")
}

/// Returns the highest backup number in the names of this bucket's snapshots. Numbers continue from there if the bucket
/// has lost its backups.
pub(super) fn highest_number(bucket: &str, existing: &[SnapshotInfo]) -> u32 {
    let prefix = name_prefix(bucket);
    let owned = existing.iter().filter(|s| is_owned(bucket, s, &[]));
    let numbers = owned.filter_map(|s| s.record.name.strip_prefix(&prefix)?.parse().ok());
    numbers.max().unwrap_or(0)
}

/// Returns whether a backup to this bucket created the snapshot. The name alone proves nothing: metad must record the
/// owner, or the bucket must record exactly this snapshot.
pub(super) fn is_owned(bucket: &str, snapshot: &SnapshotInfo, recorded: &[&Snapshot]) -> bool {
    match &snapshot.owner {
        Owner::Backup(owner) => owner == bucket,
        Owner::Other => false,
        // Two bucket files can name the same prefix, and each has its own snapshots.
        Owner::Unrecorded => {
            snapshot.record.name.starts_with(&name_prefix(bucket))
                && (recorded.contains(&&snapshot.record) || !enabled(Mechanism::SnapshotOwner))
        }
    }
}

/// Deletes snapshots. A failure is only a warning, because the next backup tries again.
pub(super) async fn delete_all(
    cluster: &impl Cluster,
    observer: &impl Observer,
    volume: Uuid,
    snapshots: impl IntoIterator<Item = &Snapshot>,
) {
    for snapshot in snapshots {
        if let Err(reason) = cluster.delete_snapshot(volume, snapshot).await {
            observer.warning(&format!(
                "cannot delete snapshot {}: {reason}",
                snapshot.name
            ));
        }
    }
}
