//! Defines the interface of the NVMe/TCP controller state machine: the events that it receives, the effects that its
//! caller must perform, and `Need`, which tells the caller what input a connection requires next.

use super::{Admission, HostProof};
use crate::proto::chap::{ChapFailure, HASH_BYTES};
use crate::proto::pdu::{FatalError, Header};
use crate::proto::sqe::Sqe;
use crate::proto::status::Status;
use reactor::PeerIdentity;
use std::net::SocketAddr;

/// Identifies an association and is never reused. The low 16 bits are the controller ID, and the
/// rest is a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AssociationId(pub u64);

/// A queue of an association with the IO subsystem, which only an admitted host can connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmittedQueue {
    pub association: AssociationId,
    pub qid: u16,
}

#[derive(Debug)]
pub enum Event<'a> {
    /// A connection was accepted. The caller chooses its number `connection`, which must be unused
    /// and below [`CONNECTIONS_MAX`](super::limits::CONNECTIONS_MAX).
    Opened {
        /// The target's address on this connection, which the discovery log reports.
        local: SocketAddr,
    },
    /// The header bytes that [`Need::Header`] asked for.
    Header(&'a [u8]),
    /// Payload was stored as [`Need::Payload`] specified.
    Payload {
        /// The number of bytes, at most as many as requested.
        len_bytes: u32,
    },
    /// The digest that [`Need::Digest`] asked for was compared.
    Digest {
        /// Whether it matched. True if there was nothing to compare it with.
        matches: bool,
    },
    /// The buffer that [`Effect::TakeBuffer`] asked for was allocated.
    BufferReady { slot: u16 },
    /// The data that [`Effect::ReadConnectData`] asked for.
    ConnectData {
        slot: u16,
        data: &'a [u8],
        /// The identity that the peer proved in the TLS handshake of this connection.
        peer: Option<PeerIdentity>,
        admission: Admission,
    },
    /// The data that [`Effect::ReadAuthData`] asked for.
    AuthData {
        slot: u16,
        data: &'a [u8],
        /// The backend's current answer for [`Core::challenged_host`](super::Core::challenged_host).
        admission: Admission,
        /// Unpredictable bytes for a challenge.
        random: [u8; HASH_BYTES],
    },
    /// The backend has completed a command or an inquiry.
    Replied { slot: u16, response: Response },
    /// The peer closed or reset the connection. The caller closes it too.
    PeerClosed,
    /// The connection is closed, and its number may be reused.
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: Status,
    /// Completion dwords 0 and 1.
    pub result: u64,
    /// Data for the host; not sent unless the status is success.
    pub data: Outgoing,
}

impl Response {
    /// Returns a successful answer with this result and no data.
    pub const fn result(result: u64) -> Self {
        Self {
            status: Status::SUCCESS,
            result,
            data: Outgoing::None,
        }
    }

    pub const fn data(data: Outgoing) -> Self {
        Self {
            status: Status::SUCCESS,
            result: 0,
            data,
        }
    }
}

impl From<Status> for Response {
    fn from(status: Status) -> Self {
        Self {
            status,
            result: 0,
            data: Outgoing::None,
        }
    }
}

/// The source of an outgoing PDU's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outgoing {
    None,
    /// The buffer that the caller keeps for this command.
    Slot {
        slot: u16,
        len_bytes: u32,
    },
    Bytes(Vec<u8>),
}

impl Outgoing {
    /// Returns the length in bytes. Panics beyond 4 GiB, which no transfer reaches.
    pub fn len_bytes(&self) -> u32 {
        match self {
            Self::None => 0,
            Self::Slot { len_bytes, .. } => *len_bytes,
            Self::Bytes(bytes) => u32::try_from(bytes.len()).expect("bounded by transfer size"),
        }
    }
}

/// What a buffer is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BufferUse {
    /// Data that is already in the socket. The connection stalls until it has the buffer.
    InCapsule,
    /// Data for the host.
    Read,
    /// Data that the controller will request by R2T.
    R2t,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentifyQuery {
    /// Active namespaces above this one (CNS 02h).
    List {
        /// The NSID to start after.
        above: u32,
    },
    /// Identify Namespace (CNS 00h).
    Namespace,
    /// The namespace's identification descriptors (CNS 03h).
    Descriptors,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// Queue a PDU. The PDUs of a connection must be sent in the order of their effects.
    Send {
        connection: u32,
        /// The header, framed as [`Core::framing`](super::Core::framing) says.
        pdu: Header,
        data: Outgoing,
    },
    /// Queue a terminate request as the last PDU, discard all further input, and close the
    /// connection when the peer does.
    Terminate {
        connection: u32,
        bytes: Vec<u8>,
        fatal: FatalError,
    },
    /// Allocate a buffer for the command, then report [`Event::BufferReady`].
    TakeBuffer {
        connection: u32,
        slot: u16,
        len_bytes: u32,
        purpose: BufferUse,
    },
    /// Pass the data of a Connect to the state machine with [`Event::ConnectData`].
    ReadConnectData { connection: u32, slot: u16 },
    /// Pass the data of an Authentication Send to the state machine with [`Event::AuthData`].
    ReadAuthData { connection: u32, slot: u16 },
    /// Count and log a failed authentication.
    AuthenticationFailed {
        connection: u32,
        failure: ChapFailure,
    },
    /// Count and log that an admitted host was refused, because no association or connection is left for it.
    TargetFull { connection: u32, host_nqn: String },
    /// Answer an Identify immediately from the backend's metadata, with [`Event::Replied`].
    Identify {
        connection: u32,
        slot: u16,
        query: IdentifyQuery,
        nsid: u32,
        /// The maximum number of bytes that the host accepts.
        len_bytes_max: u32,
    },
    /// Hand the command to the backend; [`Event::Replied`] comes later.
    Admit {
        connection: u32,
        slot: u16,
        association: AssociationId,
        op: BackendOp,
        sqe: Sqe,
        /// The transfer length. The data is in the command's buffer, except that a vendor command
        /// replies with `Outgoing::Bytes`.
        len_bytes: u32,
    },
    /// Free the command's buffer, because the command ends without passing it on.
    ReleaseBuffer { connection: u32, slot: u16 },
    /// Close the connection; [`Event::Closed`] follows.
    Close {
        connection: u32,
        /// Close with a TCP reset, so that the peer notices immediately.
        reset: bool,
        reason: CloseReason,
    },
    /// An admitted host has an association with the IO subsystem. Discovery associations are not reported.
    AssociationStarted {
        association: AssociationId,
        proof: HostProof,
    },
    /// A reported association has ended, and its sessions end with it.
    AssociationEnded {
        association: AssociationId,
        host_nqn: String,
        reason: CloseReason,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    PeerClosed,
    PeerTerminated,
    ProtocolViolation,
    KeepAliveExpired,
    /// The peer did not connect and authenticate in time after the accept, or did not close in time
    /// after a terminate request.
    Timeout,
    AssociationEnded,
    /// The host disabled or shut down the controller.
    Disabled,
    /// The connection held buffers, and the host neither read its replies nor sent the data that it owed.
    Stalled,
    /// A newer connection needed the resources of an unadmitted peer or of an extra IO queue.
    Evicted,
    /// The backend no longer admits the host.
    AccessEnded,
    /// The TLS handshake has failed.
    HandshakeFailed,
    /// The arena had no buffers for the connection after its TLS handshake.
    OutOfBuffers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendOp {
    Read,
    Write,
    Flush,
    WriteZeroes,
    /// Deallocate the ranges in the command's buffer.
    Deallocate,
    Vendor,
}

/// What the caller must receive next on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Exactly this many bytes, for [`Event::Header`].
    Header { len_bytes: u32 },
    /// Payload, to be stored in a command's buffer or discarded, for [`Event::Payload`].
    Payload {
        /// The command's slot, or `None` to discard the payload.
        slot: Option<u16>,
        /// The offset in the command's buffer.
        offset_bytes: u32,
        /// The remaining payload of this PDU.
        len_bytes: u32,
    },
    /// A four-byte digest, to be compared with the CRC32C of a range of a command's buffer, for
    /// [`Event::Digest`].
    Digest {
        /// The command's slot, or `None` if the payload was discarded.
        slot: Option<u16>,
        /// Where the PDU's data begins in the command's buffer.
        offset_bytes: u32,
        len_bytes: u32,
    },
    /// Receive nothing until the command whose payload comes next has a buffer.
    Buffer,
    /// Discard all input.
    Nothing,
}
