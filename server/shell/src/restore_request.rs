//! Defines the requests that ask a reactor to write data from a backup into a store. They are used by an *instant
//! restore*, in which a volume is already in use while its data is fetched from the backup.

use bytes::Bytes;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Nsid};
use std::fmt;
use store::StoreFault;

/// One step of an instant restore, addressed to a slice.
#[derive(Debug)]
pub struct RestoreRequest {
    /// The index of the slice's store.
    pub store_index: usize,
    /// The slice.
    pub nsid: Nsid,
    /// The step to perform.
    pub step: RestoreStep,
    /// The callback that receives the result.
    pub callback: RestoreCallback,
}

/// The steps of an instant restore.
#[derive(Clone, Debug)]
pub enum RestoreStep {
    /// Declares the contents of a range with [`store::LocalOp::DeclareBackupBlocks`]. The answer lists the blocks that
    /// are still missing. The empty range at block 0 begins an attempt, and makes the slice announce its waiting reads
    /// again.
    Declare {
        /// The range that is being declared.
        range: std::ops::Range<Lba>,
        /// The blocks that the backup has in that range.
        blocks: BlockSet,
    },
    /// Writes up to 32 blocks from the backup.
    Write {
        /// The blocks to write.
        range: BlockRange,
        /// Their contents.
        data: Bytes,
    },
    /// Finishes the restore.
    Finish,
    /// Checks that the slice still exists, while the backup is unavailable. A deleted slice needs no restore.
    CheckExists,
}

type RestoreFn = dyn FnOnce(Result<BlockSet, StoreFault>) + Send;

/// A callback that receives the result of a restore step, on the reactor's thread.
pub struct RestoreCallback(pub Box<RestoreFn>);

impl fmt::Debug for RestoreCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RestoreCallback")
    }
}
