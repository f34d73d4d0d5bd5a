//! Defines how a backup job is told which of a volume's backups to keep, and implements the retention policy of
//! `--keep N`, which keeps the newest N backups.

use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupTime {
    pub number: u32,
    /// `None` if the backup's objects are corrupt or archived. A time-based policy should keep such a backup.
    pub created_unix_ms: Option<u64>,
    /// The named schedule that made the backup, if its record or its claim can be read.
    pub schedule: Option<String>,
}

/// Receives all backups of a volume, oldest first, and returns the numbers of those to keep.
/// The newest backup is kept whatever the function returns.
pub type Retention<'a> = &'a dyn Fn(&[BackupTime]) -> BTreeSet<u32>;

/// Returns the policy of `--keep N`. It neither counts nor deletes the backups of named schedules.
pub fn keep_newest(count: u32) -> impl Fn(&[BackupTime]) -> BTreeSet<u32> {
    move |all| {
        let newest = all.iter().rev().filter(|backup| backup.schedule.is_none());
        let scheduled = all.iter().filter(|backup| backup.schedule.is_some());
        newest
            .take(count as usize)
            .chain(scheduled)
            .map(|backup| backup.number)
            .collect()
    }
}
