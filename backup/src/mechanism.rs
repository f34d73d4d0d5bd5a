//! The safety mechanisms of the backup jobs, each of which a test can switch off.
//!
//! A canary test disables one mechanism and expects the oracle to fail, which shows that the seeded tests exercise it.
//! Outside this crate's tests every mechanism is always enabled.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mechanism {
    /// Before the commit, a backup compares the objects that it needs with a listing.
    InventoryCheck,
    /// That comparison includes the sizes of the objects.
    SizeCheck,
    /// That comparison treats archived objects as lost.
    ArchiveCheck,
    /// Before the commit, a backup checks that its snapshot still exists.
    SnapshotCheck,
    /// A backup refuses to drop encryption or to change the key.
    KeyCheck,
    /// An interrupted full backup is resumed from its checkpoint.
    Resume,
    /// A "not found" response is trusted only if a listing confirms it.
    ConfirmNotFound,
    /// An empty page does not end a listing.
    CompleteListing,
    /// A sweep stops at a backup that it cannot read.
    StopAtUnreadable,
    /// Retention deletes nothing if the newest backup cannot be restored.
    NewestCheck,
    /// Only snapshots that a backup created are deleted.
    SnapshotOwner,
    /// A name never selects another cluster's backups for deletion.
    ClusterCheck,
    /// Sparse packs are sent again, so that they can be deleted.
    Compaction,
    /// Backups can be deleted from a bucket that accepts no writes.
    DeleteWhenFull,
}

#[cfg(not(test))]
pub(crate) const fn enabled(_: Mechanism) -> bool {
    true
}

#[cfg(test)]
thread_local! {
    pub(crate) static DISABLED: std::cell::Cell<Option<Mechanism>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn enabled(mechanism: Mechanism) -> bool {
    DISABLED.get() != Some(mechanism)
}
