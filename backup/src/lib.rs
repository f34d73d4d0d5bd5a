//! Backups of volumes to a bucket, and restores from it.
//!
//! [`mod@format`] reads and writes the objects of a backup. [`reader`] reads snapshots, and their changes, from the
//! storage servers. [`jobs`] creates, finds and deletes backups.

pub mod format;
pub mod jobs;
mod mechanism;
pub mod reader;
#[cfg(test)]
mod virtual_time;
