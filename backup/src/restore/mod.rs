//! Restores a backup into a new volume, exports it as a raw image, reads parts of it, or verifies it. This module
//! prints nothing.
//!
//! A restore begins with [`plan()`], which chooses the options of the volume and checks that its data fits. Then either
//! [`fill()`] writes the data from this process, or [`start_instant`] leaves that to the storage servers
//! ([`crate::instant_restore`]).

mod export;
mod full;
mod instant;
mod options;
mod plan;
mod random_access;
mod space;
#[cfg(test)]
mod test;
mod verify;
mod volume_writer;

use crate::format::Blocks;
pub use export::export;
pub use full::fill;
pub use instant::{start_instant, wait_for_servers};
pub use options::{Overrides, check_labels};
pub use plan::{Mode, Plan, plan};
pub use random_access::CachedReader;
use shardmap::units::EXTENT_BLOCKS;
pub use verify::{SAMPLE_EXTENTS, Verified, verify_all, verify_sample};
pub use volume_writer::{HostIdentity, VolumeWriter};

/// How far a backup has been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The position in the volume.
    pub block: u64,
    /// The number of bytes read so far. Blocks of zeroes are not stored in a backup, and do not count.
    pub data_bytes: u64,
}

impl Progress {
    fn advance(&mut self, batch: &[Blocks]) {
        for blocks in batch {
            self.block = (blocks.extent + 1) * u64::from(EXTENT_BLOCKS);
            self.data_bytes += blocks.data.len() as u64;
        }
    }
}
