//! Backups of volumes to a bucket, and restores from it.
//!
//! [`mod@format`] reads and writes the objects of a backup. [`reader`] reads snapshots, and their changes, from the
//! storage servers.

pub mod format;
pub mod reader;
