//! The shell's record of each command in flight. It holds the payload, which never passes through the core.

use crate::api::{LocalOp, StoreOp};
use crate::core::Core;
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local};
use crate::counters::OpKind;
use crate::hash::block_checksum;
use reactor::{Buf, BufMut, Driver};
use shardmap::units::BLOCK_BYTES;
use smallvec::SmallVec;
use std::cell::Cell;

#[derive(Debug)]
pub(crate) enum Body {
    None,
    /// The buffer of a read: its parts in order (`None` while the driver has one), and the rest that is not yet split
    /// off.
    Read {
        parts: SmallVec<Option<BufMut>, 2>,
        rest: BufMut,
    },
    Write(Buf),
}

impl Body {
    pub(crate) fn read(into: BufMut) -> Self {
        let parts = SmallVec::new();
        Self::Read { parts, rest: into }
    }

    /// Returns whether the buffer has exactly the length of the command's range. Otherwise it would be split
    /// incorrectly.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        let len_bytes = match self {
            Self::None => 0,
            Self::Read { rest, .. } => rest.len_bytes(),
            Self::Write(data) => data.len_bytes(),
        };
        u64::from(len_bytes) == bytes
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Request(u64),
    /// A piece of the hash request at the front of the queue.
    Hash,
    /// A piece of the Inspect request with this ID.
    Inspect(u64),
    Scrub,
}

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) owner: Owner,
    pub(crate) kind: OpKind,
    pub(crate) bytes: u64,
    pub(crate) since_ns: u64,
    pub(crate) body: Body,
}

pub(super) fn rejoin(parts: SmallVec<Option<BufMut>, 2>, rest: BufMut) -> BufMut {
    let mut whole: Option<BufMut> = None;
    for part in parts.into_iter().flatten().chain([rest]) {
        match &mut whole {
            None => whole = Some(part),
            Some(whole) => whole.join(part),
        }
    }
    whole.expect("at least the rest")
}

/// Splits an operation into the command for the core and the payload that stays in the shell.
pub(super) fn split(
    op: StoreOp,
    device_bytes: impl FnOnce() -> Result<u64, i32>,
) -> (Command, Body) {
    let body = Cell::new(Body::None);
    let local = |op| match op {
        LocalOp::Create { spec, incomplete } => Local::Create { spec, incomplete },
        LocalOp::Remove => Local::Remove,
        LocalOp::AssociationGone => Local::AssociationGone,
        LocalOp::Reserve {
            bytes,
            excludes_snapshots,
        } => Local::Reserve {
            bytes,
            excludes_snapshots,
        },
        LocalOp::DropGeneration(generation) => Local::DropGeneration(generation),
        LocalOp::Grow => Local::Grow {
            device_bytes: device_bytes(),
        },
        LocalOp::Heal {
            lba,
            generation,
            source,
            data,
        } => {
            let sum = block_checksum(data.bytes());
            body.set(Body::Write(data));
            Local::Heal {
                lba,
                generation,
                sum,
                source,
            }
        }
        LocalOp::DeclareBackupBlocks { range, blocks } => {
            Local::DeclareBackupBlocks { range, blocks }
        }
        LocalOp::RestoreBlocks { range, data } => {
            body.set(Body::Write(data));
            Local::RestoreBlocks(range)
        }
        LocalOp::Inspect(range, generation) => Local::Inspect(range, generation),
        LocalOp::SetChecksums { generation, blocks } => Local::SetChecksums { generation, blocks },
        LocalOp::UpdateGuesses(update) => Local::UpdateGuesses(update),
        LocalOp::FinishRestore => Local::FinishRestore,
        LocalOp::Release { keep } => Local::Release { keep },
        LocalOp::Flatten { irreparable } => Local::Flatten { irreparable },
        LocalOp::Offload {
            offloaded,
            snapshots,
        } => Local::Offload {
            offloaded,
            snapshots,
        },
    };
    let read = |into| body.set(Body::read(into));
    let command = op.map(read, |from| body.set(Body::Write(from)), local);
    (command, body.into_inner())
}

/// Returns the counter category of a command and the number of bytes that it transfers.
pub(super) fn kind_of(command: &Command) -> (OpKind, u64) {
    if let Command::Write { range, .. } = command {
        (OpKind::Write, range.len_bytes())
    } else if let Command::Read { range, .. } = command {
        (OpKind::Read, range.len_bytes())
    } else if let Command::Flush = command {
        (OpKind::Flush, 0)
    } else if let Command::Zero { .. } = command {
        (OpKind::Zero, 0)
    } else if let Command::MarkLost(..) = command {
        (OpKind::Write, BLOCK_BYTES.into())
    } else if let Command::ReadReplica(..) | Command::Local(Local::Heal { .. }) = command {
        (OpKind::Control, BLOCK_BYTES.into())
    } else if let Command::Local(Local::RestoreBlocks(range)) = command {
        (OpKind::Control, range.len_bytes())
    } else {
        (OpKind::Control, 0)
    }
}

/// Allocates the buffer for `ReadReplica` and `MarkLost`, which come without one. For `MarkLost` it holds
/// the filler. Any other command that gets here has a buffer of the wrong length, and fails.
pub(super) fn allocate_block(
    io: &dyn Driver,
    core: &Core,
    command: &Command,
    bytes: u64,
) -> Result<Body, StoreFault> {
    let marks_lost = matches!(command, Command::MarkLost(..));
    let reads = matches!(command, Command::ReadReplica(..));
    if !marks_lost && !reads {
        let blocks = u32::try_from(bytes / u64::from(BLOCK_BYTES)).unwrap_or(u32::MAX);
        let max = crate::limits::IO_BLOCKS_MAX;
        return Err(StoreFault::TooLong { blocks, max });
    }
    let mut block = io.arena().take(BLOCK_BYTES).ok_or(StoreFault::NoBuffer)?;
    if !marks_lost {
        return Ok(Body::read(block));
    }
    block.bytes_mut().copy_from_slice(&core.filler());
    Ok(Body::Write(block.freeze()))
}
