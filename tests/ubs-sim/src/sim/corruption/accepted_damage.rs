//! The wrong contents that stores have legally accepted, and that reads may therefore return.

use control_state::GuessedRange;
use reactor::sim::SECTOR_BYTES;
use shardmap::generations::Rollback;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct Guesses {
    /// The accepted wrong contents of each block. They apply to all volumes, because clones inherit them.
    pub(super) wrong: BTreeMap<u64, Vec<[u8; 4096]>>,
    /// The number of guesses, including the right ones.
    pub(crate) count: u64,
    /// The checksums of all guesses of each block of a volume.
    pub(super) checksums: BTreeMap<(VolumeId, u64), Vec<u32>>,
    /// Each version of a list that a host has received.
    pub(super) tracked: BTreeMap<(VolumeId, u64), Vec<GuessedRange>>,
    /// The blocks that a host has reported as overwritten.
    pub(super) overwritten: BTreeSet<(VolumeId, u64)>,
    /// The completed rollbacks, oldest first.
    pub(super) rollbacks: Vec<(VolumeId, Rollback)>,
}

impl Guesses {
    pub(crate) fn has_block(&self, block: u64, bytes: &[u8]) -> bool {
        let contents = self.wrong.get(&block);
        contents.is_some_and(|all| all.iter().any(|content| content == bytes))
    }

    /// Like `has_block`, for one sector, which outlasts writes to the other sectors of its block.
    pub(crate) fn has_sector(&self, sector: u64, bytes: &[u8]) -> bool {
        let mut contents = self.wrong.get(&(sector / 8)).into_iter().flatten();
        contents
            .any(|content| content.chunks(SECTOR_BYTES).nth((sector % 8) as usize) == Some(bytes))
    }
}
