//! Defines the `Driver` trait, the asynchronous IO interface that every driver implements. A program
//! submits operations (`Op`) on handles, such as sockets and files, and receives a `Completion` for each.

use crate::arena::{Arena, Buf, BufMut};
use crate::counters::Counters;
use crate::error::{Errno, SetupError};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

/// Identifies the owner of a completion. The submitter chooses it, and the driver returns it unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    /// The shell that owns the completion. Each program assigns these numbers as constants.
    pub owner: u8,
    /// The connection, store or device within that shell.
    pub index: u32,
    /// A value for the shell's own use, such as a command slot, a slot generation or a purpose.
    pub value: u64,
}

impl Token {
    /// Returns a token for a shell that needs neither an index nor a value.
    pub const fn of(owner: u8) -> Self {
        Self {
            owner,
            index: 0,
            value: 0,
        }
    }
}

/// An open socket, listener, file or device of this driver. The driver detects stale handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle {
    /// Slot in the driver's table.
    pub index: u32,
    /// The slot's generation: how many times it has been reused.
    pub generation: u32,
}

/// A submitted op, for [`Driver::cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// Slot in the op slab.
    pub index: u32,
    /// The slot's generation: how many times it has been reused.
    pub generation: u32,
}

/// An armed timer, for [`Driver::disarm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimerId(pub u64);

/// The part that this end plays in [`Op::Secure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The socket was accepted.
    Server,
    /// The socket was connected. `server` is the UUID of the storaged that must be at the other end.
    Client { server: [u8; 16] },
}

/// The identity that a peer has proved in [`Op::Secure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The role in the peer's certificate: `trust::Role as u8`.
    pub role: u8,
    pub uuid: [u8; 16],
    /// The serial number of the peer's certificate.
    pub serial: u64,
    /// Whether the connection is encrypted. If not, it is *clear*: authenticated by the handshake, then plaintext.
    pub encrypted: bool,
}

/// An asynchronous IO operation. It owns its buffers until its completion returns them.
#[derive(Debug)]
pub enum Op {
    /// Accept one connection; completes with [`Done::Socket`].
    Accept {
        /// From [`Driver::listen`] or [`Driver::adopt`].
        listener: Handle,
    },
    /// Connect a TCP socket with `TCP_NODELAY` and close-on-exec; completes with [`Done::Socket`].
    Connect { to: SocketAddr },
    /// Authenticate the peer of a new socket; completes with [`Done::Secured`]. It must be the first op on the socket,
    /// and is available only if [`Driver::secures`]. After an error or a cancellation, the socket can only be closed.
    Secure { socket: Handle, side: Side },
    /// Receive at least one byte, filling `into` in order; zero bytes mean end of stream.
    Recv {
        socket: Handle,
        /// One or two windows, filled in order. Their total length limits how much is received.
        into: (BufMut, Option<BufMut>),
    },
    /// Send all parts in order, completely, or fail. At most one send per socket is in flight.
    Send {
        socket: Handle,
        /// At most [`SEND_PARTS_MAX`] windows. The completion returns the vector for reuse.
        parts: Vec<Buf>,
    },
    /// Read `into.len_bytes()` at the offset. A short count means end of file.
    Read {
        file: Handle,
        offset_bytes: u64,
        into: BufMut,
    },
    Write {
        file: Handle,
        offset_bytes: u64,
        from: Buf,
        /// Durable on completion (`RWF_DSYNC`).
        durable: bool,
    },
    /// Make all completed writes durable (`fdatasync`).
    Flush { file: Handle },
    /// Tell the device that the range is no longer needed. Its content is undefined afterwards.
    Discard {
        file: Handle,
        offset_bytes: u64,
        len_bytes: u64,
    },
    /// Pass a 16-byte command to a device's driver (`IORING_OP_URING_CMD`); completes with [`Done::Value`]. The device
    /// may keep the command in flight indefinitely.
    Command {
        /// An adopted device.
        file: Handle,
        command: u32,
        /// The command's payload, in the layout that the device defines.
        payload: [u8; 16],
    },
    /// Cancel the ops in flight on the handle, wait for them to complete, and close the handle. With `reset`, a socket
    /// is closed with RST (no linger), so its peer notices immediately. Device commands cannot be cancelled, so closing
    /// a device waits until the device has completed them.
    Close {
        /// Any handle of this driver; invalid afterwards.
        handle: Handle,
        /// Abort a TCP connection instead of closing it gracefully.
        reset: bool,
    },
}

impl Op {
    /// Returns an op that closes the handle gracefully.
    pub const fn close(handle: Handle) -> Self {
        Self::Close {
            handle,
            reset: false,
        }
    }

    /// Returns an op that closes the handle with a TCP reset.
    pub const fn reset(handle: Handle) -> Self {
        Self::Close {
            handle,
            reset: true,
        }
    }
}

pub(crate) fn handle_of(op: &Op) -> Option<Handle> {
    match op {
        Op::Accept { listener } => Some(*listener),
        Op::Connect { .. } => None,
        Op::Secure { socket, .. } | Op::Recv { socket, .. } | Op::Send { socket, .. } => {
            Some(*socket)
        }
        Op::Read { file, .. }
        | Op::Write { file, .. }
        | Op::Flush { file }
        | Op::Discard { file, .. }
        | Op::Command { file, .. } => Some(*file),
        Op::Close { handle, .. } => Some(*handle),
    }
}

/// Returns the number of bytes that an op is asked to transfer.
pub(crate) fn total_bytes(op: &Op) -> u32 {
    match op {
        Op::Send { parts, .. } => parts.iter().map(Buf::len_bytes).sum(),
        Op::Read { into, .. } => into.len_bytes(),
        Op::Write { from, .. } => from.len_bytes(),
        Op::Recv {
            into: (first, second),
            ..
        } => first.len_bytes() + second.as_ref().map_or(0, |window| window.len_bytes()),
        Op::Accept { .. }
        | Op::Connect { .. }
        | Op::Secure { .. }
        | Op::Flush { .. }
        | Op::Discard { .. }
        | Op::Command { .. }
        | Op::Close { .. } => 0,
    }
}

/// The maximum number of windows in one [`Op::Send`].
pub const SEND_PARTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Done {
    /// The number of bytes transferred (receive, send, read, write).
    Bytes(u32),
    /// A new socket (accept, connect) and its remote address.
    Socket { handle: Handle, peer: SocketAddr },
    /// The identity that the peer has proved, or `None` if the connection continues in plaintext without one.
    Secured(Option<PeerIdentity>),
    /// A device command's result.
    Value(i32),
    /// Nothing to report (flush, discard, close).
    Nothing,
}

#[derive(Debug)]
pub struct Completion {
    pub token: Token,
    pub event: Event,
}

#[derive(Debug)]
pub enum Event {
    /// A submitted op has completed. The event returns the op with its buffers.
    Op {
        /// The op as it was submitted (buffer contents may have changed).
        op: Op,
        result: Result<Done, Errno>,
    },
    /// A timer has expired. It is never delivered after `disarm` has returned.
    Timer(TimerId),
    /// A [`Doorbell`] was rung at least once since its previous event.
    Rung,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    BlockDevice,
    File,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenFile {
    /// Fail if the file is already held (`O_EXCL` on devices, a lock on files). This ensures that the IO of a killed
    /// predecessor has drained before this process starts its own. The driver waits up to 0.2 s for the holder to
    /// release the file.
    pub exclusive: bool,
    pub writable: bool,
    /// Bypass the page cache (`O_DIRECT`). Offsets, lengths and memory are then 4 KiB-aligned.
    pub direct: bool,
    /// Create a regular file of this size if the path does not exist.
    pub create_bytes: Option<u64>,
}

/// The properties of an opened file or block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileInfo {
    pub kind: FileKind,
    pub size_bytes: u64,
    /// Whether completed writes may be lost without a flush. False only for a block device that reports a
    /// write-through cache and is open with `O_DIRECT`.
    pub volatile_cache: bool,
    /// The kernel's number for a block device. Zero for a file, and in a simulation.
    pub device_number: u64,
    pub can_discard: bool,
    /// Whether the file is actually open with `O_DIRECT`, which some file systems reject.
    pub direct: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hangup {
    None,
    /// The peer has stopped sending but may still receive. On TCP, a graceful close also looks like this.
    Half,
    Full,
}

/// Wakes a reactor from another thread.
///
/// Ringing is cheap while the reactor is awake and costs one system call while it sleeps. The doorbell carries no data;
/// the two threads pass that through a shared bounded queue.
#[derive(Clone)]
pub struct Doorbell(Arc<dyn Fn() + Send + Sync>);

impl Doorbell {
    /// Creates a doorbell that calls `ring` when it is rung. Drivers and tests use this.
    pub fn new(ring: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(ring))
    }

    /// Makes the reactor deliver [`Event::Rung`] soon.
    pub fn ring(&self) {
        (self.0)();
    }
}

impl std::fmt::Debug for Doorbell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Doorbell")
    }
}

/// The interface through which a shell performs IO and sets timers. Every driver implements it.
pub trait Driver {
    /// Returns monotonic nanoseconds since an arbitrary start. The clock is sampled once per event loop iteration.
    fn now_ns(&self) -> u64;

    /// Returns the activity counters. The simulated driver counts only ops.
    fn counters(&self) -> Counters;

    fn arena(&self) -> &Arena;

    /// Starts an op. Each shell bounds its own ops in flight, and the op table is sized for the sum of those bounds. A
    /// full table is therefore a bug, and this panics.
    fn submit(&mut self, token: Token, op: Op) -> OpId;

    /// Requests cancellation of an op. The op still completes exactly once, with [`Errno::CANCELED`] or with the result
    /// that it had already reached. A stale id is ignored.
    fn cancel(&mut self, op: OpId);

    /// Arms a timer that delivers [`Event::Timer`] at or soon after `at_ns`.
    fn arm(&mut self, token: Token, at_ns: u64) -> TimerId;

    /// Cancels a timer. A stale id is ignored.
    fn disarm(&mut self, timer: TimerId);

    /// Opens a listening TCP socket. Port 0 picks one; see [`Driver::local_addr`].
    fn listen(&mut self, at: SocketAddr) -> Result<Handle, SetupError>;

    fn local_addr(&self, handle: Handle) -> Option<SocketAddr>;

    /// Returns the remote address of a connected TCP socket, if the driver knows it.
    fn peer_addr(&self, _socket: Handle) -> Option<SocketAddr> {
        None
    }

    /// Opens a backing file or block device.
    fn open(&mut self, path: &Path, how: OpenFile) -> Result<(Handle, FileInfo), SetupError>;

    /// Returns the current size of an open file or block device, in bytes.
    fn size_bytes(&self, file: Handle) -> Result<u64, Errno>;

    /// Takes over an open descriptor: a socket, or with the `uring` driver also the ublk character device.
    fn adopt(&mut self, fd: OwnedFd) -> Result<Handle, SetupError>;

    /// Returns the ID of the process that connected a Unix socket, or `None` for other sockets.
    fn peer_pid(&self, _socket: Handle) -> Option<u32> {
        None
    }

    /// Returns whether the peer has half or fully closed the connection, even if data that it sent earlier is still
    /// unread.
    fn peer_hangup(&self, _socket: Handle) -> Hangup {
        Hangup::None
    }

    /// Returns whether a shell must submit [`Op::Secure`] on each socket that it accepts or connects. The result may
    /// change from false to true while the program runs.
    fn secures(&self) -> bool {
        false
    }

    /// Creates a doorbell. Ringing it delivers [`Event::Rung`] with `token`.
    fn doorbell(&mut self, token: Token) -> Result<Doorbell, SetupError>;

    /// Returns a second descriptor for a socket, which another reactor can [`adopt`](Self::adopt). The connection stays
    /// open when the handle is closed. A driver without descriptors returns an error.
    fn duplicate(&self, _socket: Handle) -> Result<OwnedFd, Errno> {
        Err(Errno::BAD_HANDLE)
    }
}
