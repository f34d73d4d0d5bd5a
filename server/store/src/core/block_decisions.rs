//! Lists the blocks that get a checksum without being written, the guesses, and the bad blocks that move, so that the
//! simulator can compare each of these decisions with the damage that it has done.

use super::Core;
use super::format::geometry::Geometry;
use super::status::BadBlock;
use shardmap::units::{Lba, Nsid, VolumeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptedBlock {
    pub location: BadBlock,
    pub checksum: u32,
    pub is_guess: bool,
    /// The block had a checksum, and did not match it.
    pub was_doubtful: bool,
}

/// A guess that the store has recorded. The content may come from a heal, and a crash may keep it from being used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuessedBlock {
    pub nsid: Nsid,
    pub volume: VolumeId,
    pub lba: Lba,
    pub checksum: u32,
}

/// A bad block that was copied together with its stored checksum, and its two offsets on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MovedBadBlock {
    pub nsid: Nsid,
    pub from_bytes: u64,
    pub to_bytes: u64,
}

#[derive(Debug, Default)]
pub struct BlockDecisions {
    pub accepted: Vec<AcceptedBlock>,
    pub guessed: Vec<GuessedBlock>,
    pub moved: Vec<MovedBadBlock>,
}

impl Core {
    pub(crate) const fn geometry(&self) -> &Geometry {
        &self.sb.geometry
    }

    pub(super) fn note_moved_bad_block(&mut self, nsid: Nsid, from: u64, to: u64) {
        let [from_bytes, to_bytes] = [from, to].map(|block| self.block_offset(block));
        let Some(decisions) = &mut self.decisions else {
            return;
        };
        decisions.moved.push(MovedBadBlock {
            nsid,
            from_bytes,
            to_bytes,
        });
    }

    /// Returns the decisions since the previous call. The first call starts the list.
    pub(crate) fn take_block_decisions(&mut self) -> BlockDecisions {
        self.decisions
            .replace(BlockDecisions::default())
            .unwrap_or_default()
    }
}
