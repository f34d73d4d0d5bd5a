//! Applies a retention policy to the backups of a volume in a bucket.

use super::core::Policy;
use crate::jobs::BackupTime;
use std::collections::BTreeSet;

/// Returns the numbers of the backups to keep. The policy applies only to the backups that the named `schedule` made,
/// or with `None` only to those that no named schedule made. All other backups are kept.
pub fn kept_backups(policy: &Policy, schedule: Option<&str>, all: &[BackupTime]) -> BTreeSet<u32> {
    let (own, others): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|backup| backup.schedule.as_deref() == schedule);
    // A backup whose time cannot be read counts as dated in the future, which the calendar tiers keep.
    let times: Vec<u64> = own
        .iter()
        .map(|backup| backup.created_unix_ms.unwrap_or(u64::MAX))
        .collect();
    let kept = own
        .into_iter()
        .zip(policy.keeps(&times))
        .filter_map(|(backup, keep)| keep.then_some(backup));
    kept.chain(others).map(|backup| backup.number).collect()
}
