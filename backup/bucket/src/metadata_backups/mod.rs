//! Metadata backups (images) of metad's state: their names, their retention, and when the leader uploads one.
//!
//! The leader uploads the whole state a few seconds after the first change that is not backed up. No log is stored with
//! it, so any single backup is enough for a restore.

mod catalog;
pub mod core;

pub use catalog::{
    ClusterBackups, frame_backup, last_lineage, list_backups, list_clusters, read, record_lineage,
    rehearse_lineage,
};

#[cfg(test)]
mod test;
