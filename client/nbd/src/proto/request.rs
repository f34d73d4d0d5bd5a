//! Parses and validates NBD requests, and splits them into pieces.

use super::reply::Fault;
use super::{Fields, Terms, Violation};
use crate::limits::{
    ALIGNMENT_BYTES, BLOCK_BYTES, PIECE_BYTES_MAX, RANGE_BYTES_MAX, REQUEST_BYTES_MAX,
};

pub(crate) const HEADER_BYTES: usize = 28;
pub(crate) const MAGIC: u32 = 0x2560_9513;

pub(crate) const CMD_READ: u16 = 0;
pub(crate) const CMD_WRITE: u16 = 1;
pub(crate) const CMD_DISC: u16 = 2;
pub(crate) const CMD_FLUSH: u16 = 3;
pub(crate) const CMD_TRIM: u16 = 4;
pub(crate) const CMD_WRITE_ZEROES: u16 = 6;
pub(crate) const CMD_BLOCK_STATUS: u16 = 7;

pub(crate) const FLAG_FUA: u16 = 1 << 0;
pub(crate) const FLAG_NO_HOLE: u16 = 1 << 1;
pub(crate) const FLAG_REQ_ONE: u16 = 1 << 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Read,
    Write {
        fua: bool,
    },
    Flush,
    /// A trim or a write of zeroes.
    Zero {
        no_hole: bool,
        fua: bool,
    },
    BlockStatus {
        one_extent: bool,
    },
    Disconnect,
    /// Answered with this error, after its payload has been skipped.
    Invalid(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) cookie: u64,
    pub(crate) command: Command,
    pub(crate) offset_bytes: u64,
    /// For an invalid request: the length of its payload.
    pub(crate) len_bytes: u32,
}

impl Request {
    /// Parses a header of [`HEADER_BYTES`].
    pub(crate) fn parse(header: &[u8], terms: &Terms) -> Result<Self, Violation> {
        let mut fields = Fields(header);
        let (
            Some(magic),
            Some(flags),
            Some(kind),
            Some(cookie),
            Some(offset_bytes),
            Some(len_bytes),
        ) = (
            fields.u32(),
            fields.u16(),
            fields.u16(),
            fields.u64(),
            fields.u64(),
            fields.u32(),
        )
        else {
            unreachable!("the header is complete")
        };
        if magic != MAGIC {
            return Err(Violation::Magic(magic.into()));
        }
        if kind == CMD_WRITE && len_bytes > REQUEST_BYTES_MAX {
            return Err(Violation::WriteTooLong(len_bytes));
        }
        let command = command_of(kind, flags);
        let mut request = Self {
            cookie,
            command,
            offset_bytes,
            len_bytes,
        };
        if let Err(fault) = request.check(kind, terms) {
            request.command = Command::Invalid(fault);
            request.len_bytes = if kind == CMD_WRITE { len_bytes } else { 0 };
        }
        Ok(request)
    }

    fn check(&self, kind: u16, terms: &Terms) -> Result<(), Fault> {
        let geometry = terms.geometry;
        match self.command {
            Command::Flush | Command::Disconnect => return Ok(()),
            Command::Invalid(fault) => return Err(fault),
            Command::Write { .. } | Command::Zero { .. } if geometry.read_only => {
                return Err(Fault::ReadOnly);
            }
            Command::Read if self.len_bytes > REQUEST_BYTES_MAX => return Err(Fault::Invalid),
            Command::BlockStatus { .. } if !terms.block_status => return Err(Fault::Invalid),
            Command::Read
            | Command::Write { .. }
            | Command::Zero { .. }
            | Command::BlockStatus { .. } => {}
        }
        let end = self.offset_bytes.checked_add(self.len_bytes.into());
        let is_inside = end.is_some_and(|end| end <= geometry.size_bytes);
        let is_aligned = self.offset_bytes.is_multiple_of(ALIGNMENT_BYTES.into())
            && self.len_bytes.is_multiple_of(ALIGNMENT_BYTES);
        if !is_inside && matches!(kind, CMD_WRITE | CMD_WRITE_ZEROES) {
            Err(Fault::NoSpace)
        } else if is_inside && is_aligned && self.len_bytes > 0 {
            Ok(())
        } else {
            Err(Fault::Invalid)
        }
    }

    /// Returns the length of the first piece. Pieces end on block boundaries, so only the ends of a request are partial
    /// blocks.
    pub(crate) fn first_piece_bytes(&self) -> u32 {
        let (most, boundary) = match self.command {
            Command::Read | Command::Write { .. } if self.len_bytes <= PIECE_BYTES_MAX => {
                return self.len_bytes;
            }
            Command::Read | Command::Write { .. } => (PIECE_BYTES_MAX, BLOCK_BYTES),
            Command::Zero { .. } | Command::BlockStatus { .. } => {
                (RANGE_BYTES_MAX, RANGE_BYTES_MAX)
            }
            Command::Flush | Command::Disconnect | Command::Invalid(_) => return self.len_bytes,
        };
        let past_boundary =
            u32::try_from(self.offset_bytes % u64::from(boundary)).expect("a remainder");
        self.len_bytes.min(most - past_boundary)
    }

    /// Returns the remainder of the request after its first piece. A block status query has one piece; the client asks
    /// again for the rest.
    pub(crate) fn rest(&self) -> Option<Self> {
        let first = self.first_piece_bytes();
        let has_more =
            first < self.len_bytes && !matches!(self.command, Command::BlockStatus { .. });
        has_more.then(|| Self {
            offset_bytes: self.offset_bytes + u64::from(first),
            len_bytes: self.len_bytes - first,
            ..*self
        })
    }
}

/// Decodes the command and its flags. The protocol allows FUA on every command; it has no effect on those that write
/// nothing.
fn command_of(kind: u16, flags: u16) -> Command {
    let fua = flags & FLAG_FUA != 0;
    match (kind, flags & !FLAG_FUA) {
        (CMD_DISC, _) => Command::Disconnect,
        (CMD_READ, 0) => Command::Read,
        (CMD_WRITE, 0) => Command::Write { fua },
        (CMD_FLUSH, 0) => Command::Flush,
        (CMD_TRIM | CMD_WRITE_ZEROES, 0) => Command::Zero {
            no_hole: false,
            fua,
        },
        (CMD_WRITE_ZEROES, FLAG_NO_HOLE) => Command::Zero { no_hole: true, fua },
        (CMD_BLOCK_STATUS, rest @ (0 | FLAG_REQ_ONE)) => Command::BlockStatus {
            one_extent: rest != 0,
        },
        _ => Command::Invalid(Fault::Invalid),
    }
}
