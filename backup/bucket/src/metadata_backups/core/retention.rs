//! Retention of metadata backups. It keeps a number of backups and does not expire them by age, so a wrong clock
//! deletes nothing that is needed.

use super::MetadataBackupId;
use crate::retention_tier;
use std::collections::BTreeSet;

const KEEP_NEWEST: usize = 100;
/// The retention tiers: the length of a period in seconds, and the number of periods whose last backup is kept.
const TIERS: [(u64, usize); 2] = [(3_600, 48), (86_400, 30)];

/// Returns the oldest metadata backup that retention does not keep.
pub fn oldest_expired(backups: &BTreeSet<MetadataBackupId>) -> Option<MetadataBackupId> {
    let newest = || backups.iter().rev();
    let mut kept: BTreeSet<MetadataBackupId> = newest().take(KEEP_NEWEST).copied().collect();
    let dated: Vec<_> = newest().map(|backup| (*backup, backup.at_unix_s)).collect();
    for (seconds, count) in TIERS {
        kept.extend(retention_tier::kept(
            &dated,
            count,
            |at| at / seconds,
            2 * seconds,
        ));
    }
    // Keep the last backup of each level and each lineage: a release reads only the levels that it knows, and a lineage
    // may have been started by mistake.
    kept.extend(last_of_each(newest(), |backup| backup.level));
    kept.extend(last_of_each(newest(), |backup| backup.lineage));
    backups.difference(&kept).next().copied()
}

fn last_of_each<'a, K: Ord>(
    newest_first: impl Iterator<Item = &'a MetadataBackupId>,
    key: impl Fn(&MetadataBackupId) -> K,
) -> impl Iterator<Item = MetadataBackupId> {
    let mut seen = BTreeSet::new();
    newest_first
        .copied()
        .filter(move |backup| seen.insert(key(backup)))
}
