//! Decides which S3 slices and unfinished instant restores metad can record, and with which backups (rule T27).

use crate::inventory::Slice;
use crate::report::Obstacle;
use crate::survey::Found;
use control_state::{AdoptedBackups, S3Backup, State};
use shardmap::generations::FIRST_GENERATION;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

pub(crate) const fn reads_from_backup(slice: &Slice) -> bool {
    slice.s3 || slice.restoring
}

/// Returns whether the inventory names a backup that fits the slice, and the volume's record if there is one.
pub(crate) fn is_known(state: &State, slice: &Slice) -> bool {
    let Some(backup) = slice.backup.as_ref().filter(|_| state.level() >= Level(15)) else {
        return false;
    };
    let record = state.volumes.get(&VolumeId(slice.volume.into_bytes()));
    let fits = |record: &control_state::Volume| match slice.s3 {
        true => record
            .s3_replica
            .iter()
            .all(|it| it.bucket == backup.bucket()),
        false => record
            .instant_restore
            .iter()
            .any(|it| it.backup == backup.address),
    };
    // A slice that lacks the backup's snapshot has missed the writes before it.
    backup.generation < slice.head && record.is_none_or(fits)
}

/// Returns whether a slice still fetches a snapshot that a member has deleted. The backup may be deleted too.
pub(crate) fn has_missed_end_of_restore(slice: &Slice, members: &[Found<'_>]) -> bool {
    let has_ended = |it: &Found<'_>| it.slice.s3 || !it.slice.snapshots.contains(&FIRST_GENERATION);
    slice.restoring && members.iter().any(has_ended)
}

/// Returns the backups that these usable slices read from.
pub(crate) fn of_slices(slices: &[Found<'_>]) -> Result<AdoptedBackups, Obstacle> {
    let all = || slices.iter().map(|found| found.slice);
    let s3 = || all().filter(|it| it.s3).filter_map(|it| it.backup.as_ref());
    let restoring = || all().filter(|it| it.restoring);
    let buckets: BTreeSet<_> = s3().map(S3Backup::bucket).collect();
    let mut sources: BTreeSet<_> = restoring()
        .filter_map(|it| Some(&it.backup.as_ref()?.address))
        .collect();
    if buckets.len() + sources.len() > 1 {
        return Err(Obstacle::Contradiction("backups"));
    }
    Ok(AdoptedBackups {
        s3: s3().max_by_key(|it| (it.generation, &it.address)).cloned(),
        instant_restore: sources.pop_first().cloned().unwrap_or_default(),
        restoring: restoring().map(|it| it.nsid).collect(),
    })
}
