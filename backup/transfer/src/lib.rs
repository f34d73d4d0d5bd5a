//! Copies whole volumes and snapshots into and out of a cluster, and compares their replicas.
//!
//! - [`import`] and [`export`] convert between volumes and raw disk images, and [`backup_export`] writes a backup as an
//!   image.
//! - [`stream_export`] writes full and incremental snapshot streams, and [`stream_import`] applies them to an image.
//! - [`compare`] checks that the replicas of a snapshot are identical.
//!
//! [`staging`], [`temporary_host`] and [`storaged_pool`] also serve other commands that work directly with the storage
//! servers. Like the backup jobs, all operations fail with a [`backup::jobs::JobError`]. They print nothing, and report
//! notices and progress to an [`Observer`].

pub mod backup_export;
mod base_samples;
mod cluster;
pub mod compare;
mod destination;
pub mod export;
mod file_io;
pub mod import;
mod observer;
mod partial_file;
mod read_access;
mod signals;
pub mod staging;
pub mod storaged_pool;
mod stream;
pub mod stream_export;
pub mod stream_import;
mod target;
mod target_name;
pub mod temporary_host;
mod temporary_snapshot;

pub use cluster::{Cluster, check_complete, full_name, named, not_found};
pub use observer::{Observer, Progress, size};
pub use signals::Signals;
pub use stream::{Header, Summary, Totals};
