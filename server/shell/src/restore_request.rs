//! The requests with which an instant restore writes the contents of a backup into a slice.

use bytes::Bytes;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Nsid};
use std::fmt;
use store::StoreFault;

/// One step of an instant restore, addressed to a slice.
#[derive(Debug)]
pub struct Brought {
    /// The index of the slice's store.
    pub store_index: usize,
    /// The slice.
    pub nsid: Nsid,
    /// The step to perform.
    pub part: Part,
    /// The callback that receives the result.
    pub told: Told,
}

/// The steps of an instant restore.
#[derive(Clone, Debug)]
pub enum Part {
    /// Declares the contents of a range with [`store::LocalOp::Expect`]. The answer lists the blocks that are still
    /// missing. The empty range at block 0 begins an attempt, and makes the slice announce its waiting reads again.
    Expect {
        /// The range that is being declared.
        range: std::ops::Range<Lba>,
        /// The blocks that the backup has in that range.
        blocks: BlockSet,
    },
    /// Writes up to 32 blocks from the backup.
    Blocks {
        /// The blocks to write.
        range: BlockRange,
        /// Their contents.
        data: Bytes,
    },
    /// Finishes the restore.
    End,
    /// Checks that the slice still exists, while the backup is unavailable. A deleted slice needs no restore.
    Nothing,
}

type Hearer = dyn FnOnce(Result<BlockSet, StoreFault>) + Send;

/// A callback that receives the result of a restore step, on the reactor's thread.
pub struct Told(pub Box<Hearer>);

impl fmt::Debug for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Told")
    }
}
