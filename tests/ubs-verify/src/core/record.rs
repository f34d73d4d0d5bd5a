//! Defines the events that the verifier records about a volume, such as the start and the completion of a request. The
//! same records make up the in-memory history and the journal that saves it.

use serde::{Deserialize, Serialize};
use shardmap::units::{BlockRange, Generation, VolumeId};
use std::fmt;

/// Identifies an attachment. Later writers have higher numbers, and zero means no writer.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WriterId(pub u32);

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "writer {}", self.0)
    }
}

/// Identifies one action of one writer. The blocks that it writes are stamped with this ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpId {
    pub writer: WriterId,
    /// The sequence number of the action. Each writer counts from 1.
    pub seq: u64,
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.writer, self.seq)
    }
}

/// The contents of the blocks before the first write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Initial {
    /// Zeroes, as on a new volume.
    Zero,
    /// Any data that does not have our stamp.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// The ID in every stamp. It is random if the volume's real ID is not known.
    pub volume: VolumeId,
    pub size_blocks: u64,
    pub initial: Initial,
}

/// How the device passed from one writer to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Handover {
    /// The first attach, or an attach after a clean detach. All completed writes are durable.
    Clean,
    /// The device stayed attached, and only the writing program exited. Its requests have ended, but it may not have
    /// seen all their results.
    Continued,
    /// A power cut, crash or forced detach. Unflushed writes may be lost.
    Unclean,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// A write of stamped blocks.
    Write {
        range: BlockRange,
        /// The head generation that the write is tagged with.
        generation: Generation,
        fua: bool,
    },
    /// Discard or write-zeroes: the blocks are zero afterwards.
    Zero {
        range: BlockRange,
        fua: bool,
    },
    /// When a flush succeeds, all writes that completed before it was issued are durable.
    Flush,
    Read {
        range: BlockRange,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Completion {
    Ok,
    /// The request failed. A failed write has either taken effect by now, or never will.
    Failed,
}

/// What a legal read observed. It constrains what later reads may return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    Zero,
    /// The unknown initial contents.
    Initial,
    /// The data of this write.
    Written(OpId),
}

/// One event of a history, in the form that is serialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// Describes the volume. It is always the first record.
    Begun(VolumeInfo),
    /// The next writer has taken over the device, and all earlier ones are fenced. Writers are numbered in this order.
    HandedOver(Handover),
    /// A request. The record is saved before the request is sent to the device.
    Issued { op: OpId, action: Action },
    /// The result of a request.
    Ended { op: OpId, how: Completion },
    /// The result of a read that had more than one legal result.
    #[serde(rename = "Saw")]
    Observed {
        op: OpId,
        lba: u64,
        #[serde(rename = "sight")]
        observation: Observation,
    },
}

impl Action {
    /// Returns the blocks that the action accesses, or `None` for a flush, which covers all of them.
    pub const fn range(&self) -> Option<BlockRange> {
        match self {
            Self::Write { range, .. } | Self::Zero { range, .. } | Self::Read { range } => {
                Some(*range)
            }
            Self::Flush => None,
        }
    }
}
