//! Reads volumes from the disks of stopped storage servers, without metad and without storaged. All calls block, and
//! nothing here writes to a store.

pub mod disks;
pub mod source;

pub use disks::{Disk, DiskError, Disks};
pub use source::{BlockSource, ReadError};
