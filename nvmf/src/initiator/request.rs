//! The initiator's request and reply types, and their encoding as NVMe commands.

use super::limits::RANGES_MAX;
use crate::proto::host::{Command, QueueId, Transfer};
use crate::proto::identify::{BLOCK_BYTES, IDENTIFY_BYTES};
use crate::proto::sqe::{
    CDW11_DEALLOCATE, CDW12_DEALLOCATE, CDW12_FUA, Direction, DsmRange, Sqe, admin, io,
};
use crate::proto::status::Status;
use reactor::{Arena, Buf, BufMut};
use slice::wire::Frame;
use zerocopy::IntoBytes;

/// The index, counted from CDW10, of the dword that holds the generation of a Write or Write
/// Zeroes. In a Read, standard hosts put access hints in that dword, so its generation is in the
/// next one.
const WRITE_TAG: usize = 3;
const READ_TAG: usize = 4;

/// A request to a target. It is always returned with its buffers, whatever its outcome.
#[derive(Debug)]
pub enum Request {
    /// Read blocks. Needs `into.len_bytes() == blocks * 4096`, at most 128 KiB.
    Read {
        nsid: u32,
        slba: u64,
        blocks: u32,
        /// Filled directly from the socket. Its content is undefined unless the read succeeded.
        into: BufMut,
        /// CDW14: generation, zero for the head.
        tag: u32,
    },
    /// Write blocks. Needs `data.len_bytes() == blocks * 4096`, at most 128 KiB.
    Write {
        nsid: u32,
        slba: u64,
        blocks: u32,
        fua: bool,
        /// Sent without being copied.
        data: Buf,
        tag: u32,
    },
    Flush {
        nsid: u32,
    },
    WriteZeroes {
        nsid: u32,
        slba: u64,
        /// Count, at most 65536.
        blocks: u32,
        deallocate: bool,
        fua: bool,
        tag: u32,
    },
    /// Deallocate (discard) blocks that are no longer needed.
    Deallocate {
        nsid: u32,
        /// 1 to 256 ranges, each a first block and a count.
        ranges: Vec<(u64, u32)>,
    },
    /// A vendor admin command. Its opcode is `C0h` or above, and it transfers at most 64 KiB in one
    /// direction.
    Vendor {
        nsid: u32,
        frame: Frame,
    },
    /// Identify; the reply's data has 4096 bytes.
    Identify {
        /// Namespace, or zero.
        nsid: u32,
        cns: u8,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// Result dwords 0 and 1.
    pub result: u64,
    /// The data of an admin command. A read returns its data in `into`.
    pub data: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The command failed with this status. A wrong data digest is reported as a transient
    /// transport error.
    #[error("status {0}")]
    Status(Status),
    /// The association was lost. The command may or may not have been executed.
    #[error("connection lost")]
    ConnectionLost,
}

impl Request {
    /// Returns the kind of queue that the request needs. [`QueueId::Io`] means any IO queue.
    pub fn queue(&self) -> QueueId {
        match self {
            Self::Read { .. }
            | Self::Write { .. }
            | Self::Flush { .. }
            | Self::WriteZeroes { .. }
            | Self::Deallocate { .. } => QueueId::Io,
            Self::Vendor { .. } | Self::Identify { .. } => QueueId::Admin,
        }
    }

    /// Encodes the request as a command for the state machine. Panics if the request violates the
    /// limits documented on its fields.
    pub(super) fn command(&self) -> Command {
        let (sqe, transfer) = match self {
            Self::Read { .. } | Self::Write { .. } | Self::WriteZeroes { .. } => {
                self.range_command()
            }
            Self::Flush { nsid } => (Sqe::new(io::FLUSH, 0, *nsid), Transfer::Nothing),
            Self::Deallocate { nsid, ranges } => deallocate(*nsid, ranges.len()),
            Self::Vendor { nsid, frame } => {
                let sqe = Sqe::new(frame.opcode, 0, *nsid).with_cdws(frame.cdw10_15);
                (sqe, vendor_transfer(frame))
            }
            Self::Identify { nsid, cns } => {
                let sqe = Sqe::new(admin::IDENTIFY, 0, *nsid);
                let sqe = sqe.with_cdws([u32::from(*cns), 0, 0, 0, 0, 0]);
                (sqe, to_host(IDENTIFY_BYTES))
            }
        };
        Command {
            queue: self.queue(),
            sqe,
            transfer,
        }
    }

    fn range_command(&self) -> (Sqe, Transfer) {
        let (opcode, nsid, slba, blocks, flags) = match *self {
            Self::Read {
                nsid, slba, blocks, ..
            } => (io::READ, nsid, slba, blocks, 0),
            Self::Write {
                nsid,
                slba,
                blocks,
                fua,
                ..
            } => (io::WRITE, nsid, slba, blocks, u32::from(fua) * CDW12_FUA),
            Self::WriteZeroes {
                nsid,
                slba,
                blocks,
                deallocate,
                fua,
                ..
            } => {
                let deallocate = u32::from(deallocate) * CDW12_DEALLOCATE;
                let flags = deallocate | (u32::from(fua) * CDW12_FUA);
                (io::WRITE_ZEROES, nsid, slba, blocks, flags)
            }
            Self::Flush { .. }
            | Self::Deallocate { .. }
            | Self::Vendor { .. }
            | Self::Identify { .. } => unreachable!("not over a range of blocks"),
        };
        let mut sqe = Sqe::new(opcode, 0, nsid).with_range(slba, blocks, flags);
        let len_bytes = u64::from(blocks) * u64::from(BLOCK_BYTES);
        match self {
            Self::Read { into, tag, .. } => {
                assert_eq!(u64::from(into.len_bytes()), len_bytes, "read buffer");
                sqe.cdw[READ_TAG] = (*tag).into();
                (sqe, to_host(into.len_bytes()))
            }
            Self::Write { data, tag, .. } => {
                assert_eq!(u64::from(data.len_bytes()), len_bytes, "write data");
                sqe.cdw[WRITE_TAG] = (*tag).into();
                let len_bytes = data.len_bytes();
                (sqe, Transfer::ToController { len_bytes })
            }
            Self::WriteZeroes { tag, .. } => {
                sqe.cdw[WRITE_TAG] = (*tag).into();
                (sqe, Transfer::Nothing)
            }
            Self::Flush { .. }
            | Self::Deallocate { .. }
            | Self::Vendor { .. }
            | Self::Identify { .. } => (sqe, Transfer::Nothing),
        }
    }

    /// Copies the request's outgoing data into the arena, unless it is there already. `Err` means
    /// that the arena is exhausted.
    pub(super) fn staged(&self, arena: &Arena) -> Result<Option<Buf>, ()> {
        match self {
            Self::Vendor { frame, .. } => {
                let Some(data) = &frame.data else {
                    return Ok(None);
                };
                let len_bytes = u32::try_from(data.len()).expect("checked in `command`");
                let mut window = arena.take(len_bytes).ok_or(())?;
                window.bytes_mut().copy_from_slice(data);
                Ok(Some(window.freeze()))
            }
            Self::Deallocate { ranges, .. } => {
                let len_bytes = u32::try_from(ranges.len() * 16).expect("at most 256 ranges");
                let mut window = arena.take(len_bytes).ok_or(())?;
                for (entry, (slba, blocks)) in window.bytes_mut().chunks_mut(16).zip(ranges) {
                    let range = DsmRange {
                        attributes: 0.into(),
                        blocks: (*blocks).into(),
                        slba: (*slba).into(),
                    };
                    entry.copy_from_slice(range.as_bytes());
                }
                Ok(Some(window.freeze()))
            }
            Self::Read { .. }
            | Self::Write { .. }
            | Self::Flush { .. }
            | Self::WriteZeroes { .. }
            | Self::Identify { .. } => Ok(None),
        }
    }
}

fn to_host(len_bytes: u32) -> Transfer {
    Transfer::ToHost {
        len_bytes,
        exact: true,
    }
}

fn deallocate(nsid: u32, ranges: usize) -> (Sqe, Transfer) {
    assert!(
        (1..=RANGES_MAX).contains(&ranges),
        "deallocation of {ranges} ranges"
    );
    let count = u32::try_from(ranges).expect("at most 256");
    let sqe = Sqe::new(io::DATASET_MANAGEMENT, 0, nsid);
    let sqe = sqe.with_cdws([count - 1, CDW11_DEALLOCATE, 0, 0, 0, 0]);
    (
        sqe,
        Transfer::ToController {
            len_bytes: count * 16,
        },
    )
}

fn vendor_transfer(frame: &Frame) -> Transfer {
    let (opcode, reply_len_bytes) = (frame.opcode, frame.reply_len_bytes);
    assert!(
        opcode >= admin::VENDOR_FIRST,
        "opcode {opcode:#x} is not vendor specific"
    );
    let limit = crate::proto::host::ADMIN_BYTES_MAX;
    match (Direction::of_opcode(opcode), &frame.data) {
        (Direction::None, None) if reply_len_bytes == 0 => Transfer::Nothing,
        (Direction::ToController, Some(data)) if reply_len_bytes == 0 => {
            let len_bytes = u32::try_from(data.len()).expect("vendor data");
            assert!(
                (1..=limit).contains(&len_bytes),
                "vendor data of {len_bytes} bytes"
            );
            Transfer::ToController { len_bytes }
        }
        (Direction::ToHost, None) => {
            assert!(
                (1..=limit).contains(&reply_len_bytes),
                "reply of {reply_len_bytes} bytes"
            );
            Transfer::ToHost {
                len_bytes: reply_len_bytes,
                exact: false,
            }
        }
        (direction, _) => panic!("opcode {opcode:#x} moves data {direction:?}"),
    }
}
