//! Retention: the choice of the backups to keep.

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupTime {
    pub number: u32,
    /// `None` if the backup's objects are corrupt or archived. A policy that goes by time should keep such a backup.
    pub created_unix_ms: Option<u64>,
}

/// Receives all backups of a volume, oldest first, and returns the numbers of those to keep.
/// The newest backup is kept whatever the function returns.
pub type Retention<'a> = &'a dyn Fn(&[BackupTime]) -> BTreeSet<u32>;

/// The policy of `--keep N`.
pub fn keep_newest(count: u32) -> impl Fn(&[BackupTime]) -> BTreeSet<u32> {
    move |all| {
        let newest = all.iter().rev().take(count as usize);
        newest.map(|backup| backup.number).collect()
    }
}
