//! Classifies the commands of hosts by the permission that they need.

use shardmap::units::{Epoch, Generation};
use slice::Command;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads the slice's status or its list of generations.
    ReadStatus,
    /// Reads the slice's space usage.
    ReadUsage,
    /// Reads blocks of a generation. Zero means the head.
    ReadBlocks(Generation),
    /// Reads the digests of a generation's blocks, or which of them are present.
    DescribeBlocks(Generation),
    /// Reads or inspects blocks for the repair of another replica.
    ReadReplica,
    /// A standard NVMe command that changes or flushes data.
    Write,
    Open(Epoch),
    /// Ends the association's own session.
    Close,
    /// Any other command of the replication protocol.
    Replicate,
    GrowStore,
    /// A command that only the server itself may submit.
    Local,
}

impl Operation {
    pub const fn of<R, W, L>(command: &Command<R, W, L>) -> Self {
        match command {
            Command::SliceState | Command::ReadGenerations => Self::ReadStatus,
            Command::ReadSpace { .. } | Command::ReadCost { .. } => Self::ReadUsage,
            Command::Read { generation, .. } => Self::ReadBlocks(*generation),
            Command::Hash(_, upto) | Command::ReadPresence { upto, .. } => {
                Self::DescribeBlocks(*upto)
            }
            Command::ReadReplica(..) => Self::ReadReplica,
            Command::Write { .. } | Command::Zero { .. } | Command::Flush => Self::Write,
            Command::OpenSlice { epoch } => Self::Open(*epoch),
            Command::CloseSlice => Self::Close,
            Command::MarkLost(..)
            | Command::Stamp(_)
            | Command::Tick
            | Command::ReadHistory { .. }
            | Command::SetPeerOpenIds(_)
            | Command::Inspect(..)
            | Command::Confirm(..)
            | Command::ReadWritten { .. }
            | Command::Settle { .. }
            | Command::SetUnflushed(_)
            | Command::ReadUnflushed
            | Command::ClearMarks { .. }
            | Command::ReadMarks { .. }
            | Command::AddMarks(_)
            | Command::CompleteSlice(_)
            | Command::BeginGeneration(_)
            | Command::CompleteGeneration(_)
            | Command::SetIncomplete => Self::Replicate,
            Command::Local(_) => Self::Local,
        }
    }

    /// Returns whether a role that may read a volume without a ticket may perform this operation.
    pub(super) const fn is_for_readers(self) -> bool {
        match self {
            Self::ReadStatus | Self::ReadUsage | Self::ReadBlocks(_) | Self::DescribeBlocks(_) => {
                true
            }
            Self::ReadReplica
            | Self::Write
            | Self::Open(_)
            | Self::Close
            | Self::Replicate
            | Self::GrowStore
            | Self::Local => false,
        }
    }
}
