//! The questions that a reactor asks about the offloaded part of an S3 slice, and their answers. `backup::s3_replica`
//! answers them from the bucket.

use shardmap::dirty::BlockSet;
use shardmap::map::Shape;
use shardmap::units::{BlockRange, Generation, Lba, Nsid, VolumeId};
use store::Offloaded;

/// The part of a host's command that the store cannot answer. It gets at most one [`BackupReadAnswer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRead {
    pub id: BackupReadId,
    pub slice: OffloadedSlice,
    pub query: BackupQuery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupReadId {
    /// The index of the slice's store, which identifies the reactor.
    pub store_index: usize,
    pub serial: u64,
}

/// An S3 slice at the time of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffloadedSlice {
    pub nsid: Nsid,
    pub volume: VolumeId,
    pub shape: Shape,
    pub position: u16,
    /// The record of this backup lists the backups of the older snapshots.
    pub offloaded: Offloaded,
}

impl OffloadedSlice {
    /// Returns whether the block is in one of the slice's shards.
    pub fn holds(&self, lba: Lba) -> bool {
        self.shape.holds(self.position, self.shape.shard_of(lba))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupQuery {
    /// Read blocks of a snapshot. The answer is [`BackupData::Blocks`].
    Blocks {
        snapshot: Generation,
        range: BlockRange,
        /// Bit i is set if block i of the range is wanted.
        wanted: u32,
    },
    /// List the slice's blocks in a window that may differ between two snapshots. The answer is
    /// [`BackupData::Changes`].
    Changes {
        /// Zero means an empty volume.
        after: Generation,
        upto: Generation,
        window: BlockRange,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct BackupReadAnswer {
    pub id: BackupReadId,
    pub result: Result<BackupData, BackupReadFault>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum BackupData {
    /// The contents of the whole range. Blocks that were not wanted are zero.
    Blocks(Vec<u8>),
    Changes {
        blocks: BlockSet,
        /// The first block after the window that may differ.
        next: Option<Lba>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupReadFault {
    /// The bucket cannot be used now. The host repeats its command.
    Unavailable,
    /// An object is lost or corrupt.
    Damaged,
}
