//! Defines `Backend`, the interface through which the NBD server reads and writes the storage behind its exports. The
//! server splits each client request into *pieces* of bounded size, and submits those to the backend.

use crate::proto::reply::Fault;
use reactor::{Buf, BufMut, Driver};
use std::ops::Range;

/// Identifies an export in the server. IDs are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExportId(pub(crate) u64);

/// Identifies a piece until it completes. The highest bit is never set, so the backend can use it for requests of its
/// own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PieceId(pub u64);

/// A part of a client's request. It lies within the export and is aligned to [`crate::limits::ALIGNMENT_BYTES`].
#[derive(Debug)]
pub enum Piece {
    Read {
        offset_bytes: u64,
        into: BufMut,
    },
    Write {
        offset_bytes: u64,
        data: Buf,
        fua: bool,
    },
    /// Makes every completed write to the export durable, whichever connection it came from.
    Flush,
    Zero {
        offset_bytes: u64,
        len_bytes: u32,
        /// The space is allocated.
        no_hole: bool,
        fua: bool,
    },
    /// Queries the allocated ranges from this offset to the next multiple of [`crate::limits::RANGE_BYTES_MAX`].
    Allocation {
        offset_bytes: u64,
    },
}

/// The result of a piece that succeeded.
pub enum Outcome<'a> {
    Done,
    Read(BufMut),
    /// Returns the first run of allocated bytes that ends after an offset. Everything else reads as zeroes.
    Allocation(&'a dyn Fn(u64) -> Option<Range<u64>>),
}

impl std::fmt::Debug for Outcome<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Done => f.write_str("Done"),
            Self::Read(data) => data.fmt(f),
            Self::Allocation(_) => f.write_str("Allocation"),
        }
    }
}

/// The work that a connection is about to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// This many bytes of a read or write, at most [`crate::limits::CONNECTION_BUFFER_BYTES_MAX`].
    Transfer(u32),
    /// A whole trim or write of zeroes.
    Zero,
    /// A flush or a block status query.
    Other,
}

pub trait Backend {
    /// Decides whether a connection may take the buffers for this work and submit it. After a refusal the connection
    /// starts nothing else, and asks again in each reactor iteration. The backend must wake the reactor for that.
    fn may_start(
        &mut self,
        io: &mut dyn Driver,
        export: ExportId,
        connection: u32,
        demand: Demand,
    ) -> bool;

    /// Reports that a connection has ended. Another one may get its number.
    fn on_closed(&mut self, export: ExportId, connection: u32);

    /// Starts a piece. Unless this fails, the backend calls [`crate::Server::complete`] for it exactly once.
    fn submit(
        &mut self,
        io: &mut dyn Driver,
        export: ExportId,
        id: PieceId,
        piece: Piece,
    ) -> Result<(), Fault>;

    /// Ends the wait of a piece that [`crate::Server::on_waiting`] has named, because its client has left.
    fn cancel(&mut self, io: &mut dyn Driver, export: ExportId, id: PieceId);

    /// Decides whether a new client may use the export. An error refuses the client, and is shown to its user.
    /// `pid` is unknown for a client on TCP or in another PID namespace.
    fn admit(&mut self, export: ExportId, pid: Option<u32>) -> Result<(), String>;

    /// Returns the processes that take precedence over a new client. Unless they have all hung up, the server offers
    /// the export to that client read-only.
    fn owners(&self, _export: ExportId, _pid: Option<u32>) -> Vec<u32> {
        Vec::new()
    }

    /// Reports that the last connection of a process has ended. It is not called after a timeout, because a process
    /// that was suspended reconnects later.
    fn on_process_left(&mut self, _export: ExportId, _pid: u32) {}

    /// Reports that the last client of the export has disconnected, and that all its pieces have completed.
    fn on_unused(&mut self, export: ExportId);
}
