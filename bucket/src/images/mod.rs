//! Metadata backups (images) of metad's state: their names, their retention, and when the leader uploads one.
//!
//! The leader uploads the whole state a few seconds after the first change that is not backed up. No log is stored with
//! it, so any single backup is enough for a restore.

pub mod core;
mod find;

pub use find::{Known, images, known, last_lineage, read, record_lineage, rehearse_lineage, seal};

#[cfg(test)]
mod test;
