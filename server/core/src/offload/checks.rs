//! Checks that a backup may replace the local data of an S3 slice.

use super::BackupSummary;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, VolumeId};
use std::collections::BTreeMap;
use store::BackupJob;

const REMEDY: &str = "make a new backup with `ubsctl backup create`";

/// Checks that a backup is the one that metad describes, and that it covers every older snapshot that the volume has.
/// Returns the backup of each of these snapshots and of `generation`.
pub(super) fn backups_of_snapshots(
    summary: &BackupSummary,
    volume: VolumeId,
    generation: Generation,
    generations: &VolumeGenerations,
) -> Result<BTreeMap<Generation, BackupJob>, String> {
    let number = summary.backup.job.number;
    if (summary.volume, summary.backup.generation) != (volume, generation) {
        return Err(format!(
            "backup {number} holds generation {} of volume {}, but metad expects generation {} of volume {volume}; \
             {REMEDY}",
            summary.backup.generation.0, summary.volume, generation.0
        ));
    }
    let Some(listed) = &summary.older_snapshots else {
        return Err(format!(
            "backup {number} does not list the backups of the older snapshots; {REMEDY}"
        ));
    };
    // The list may also name snapshots that were deleted since. Their backups need not exist any more.
    let mut backups = BTreeMap::from([(generation, summary.backup.job)]);
    for (older, _) in generations.snapshots.range(..generation) {
        let Some(job) = listed.get(older) else {
            return Err(format!(
                "backup {number} lists no backup of the older snapshot with generation {}; {REMEDY}",
                older.0
            ));
        };
        backups.insert(*older, *job);
    }
    Ok(backups)
}
