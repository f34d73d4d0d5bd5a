//! Backups of volumes to a bucket, and restores from it.
//!
//! [`mod@format`] reads and writes the objects of a backup. [`reader`] reads snapshots, and their changes, from the
//! storage servers. [`jobs`] creates, finds and deletes backups.
//! [`restore`] restores, exports and verifies them, and [`instant_restore`] is the storage server's part of a restore.

pub mod format;
pub mod instant_restore;
pub mod jobs;
mod mechanism;
pub mod reader;
pub mod restore;
pub mod schedule;
#[cfg(test)]
mod test_backups;
#[cfg(test)]
mod virtual_time;
