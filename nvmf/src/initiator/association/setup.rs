//! Opens the connections of an association: the TCP connect, the TLS handshake, and the fallback to plaintext.

use super::extra_queues::has_spare_buffers;
use super::{Association, Context, Purpose};
use crate::initiator::connection::Socket;
use crate::initiator::limits::{HEADER_PAGE_BYTES, STAGING_BYTES};
use crate::initiator::receiver::Receiver;
use crate::initiator::sender::Sender;
use crate::proto::host::{Event, LostReason, Protection, QueueId};
use reactor::{Arena, Done, Driver, Errno, Handle, Op, PeerIdentity, Side};

/// Returns the UUID with which the subsystem NQN of a storaged ends.
pub(super) fn server_of(subsystem_nqn: &str) -> Option<[u8; 16]> {
    let (_, uuid) = subsystem_nqn.rsplit_once(':')?;
    let digits = Some(uuid.replace('-', "")).filter(|digits| digits.len() == 32)?;
    let number = u128::from_str_radix(&digits, 16).ok()?;
    Some(number.to_be_bytes())
}

/// Allocates the buffers of a connection. Those of an extra queue do not come from the reserve for reconnects.
fn allocate_halves(arena: &Arena, queue: QueueId) -> Option<(Sender, Receiver)> {
    if queue.is_extra() && !has_spare_buffers(arena) {
        return None;
    }
    let take = |len_bytes: u32| {
        if queue.is_extra() {
            arena.take_unreserved(len_bytes)
        } else {
            arena.take(len_bytes)
        }
    };
    Some((
        Sender::new(take(HEADER_PAGE_BYTES)?),
        Receiver::new(take(STAGING_BYTES)?),
    ))
}

/// Returns whether two handshakes differ at most by a newer certificate. A revocation covers all lower serials, so the
/// caller need only watch the first.
fn is_same_or_renewed(first: PeerIdentity, later: PeerIdentity) -> bool {
    let serial = first.serial.max(later.serial);
    later == PeerIdentity { serial, ..first }
}

/// Whether the connections of an association use TLS. The admin queue decides for all.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    Undecided,
    Plaintext,
    /// The identity of the server. It counts as encrypted only if all connections so far are.
    Secured(PeerIdentity),
}

impl Association {
    pub(super) fn connect(&mut self, io: &mut dyn Driver, queue: QueueId) {
        let token = self.token(queue, Purpose::Open);
        let op = io.submit(token, Op::Connect { to: self.to });
        self.connections[queue.index()].socket = Socket::Opening(op);
    }

    pub(super) fn on_opened(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        result: Result<Done, Errno>,
        context: &mut Context<'_>,
    ) {
        let handle = match result {
            Ok(Done::Socket { handle, .. }) => handle,
            Ok(other) => unreachable!("initiator: connect produced {other:?}"),
            Err(Errno(errno)) => {
                self.connections[queue.index()].socket = Socket::Closed;
                return self.step(
                    io,
                    Event::Disconnected(LostReason::OpenFailed { queue, errno }),
                    context,
                );
            }
        };
        if self.ending.is_some() || self.host.is_closed(queue) {
            return self.close(io, queue, handle, true);
        }
        if matches!(self.transport, Transport::Plaintext) || !io.secures() {
            self.transport = Transport::Plaintext;
            return self.begin(io, queue, handle, context);
        }
        self.connections[queue.index()].socket = Socket::Securing(handle);
        let Some(server) = self.server else {
            return self.on_secured(io, queue, Err(Errno::ACCESS_DENIED), context);
        };
        let (socket, side) = (handle, Side::Client { server });
        io.submit(
            self.token(queue, Purpose::Open),
            Op::Secure { socket, side },
        );
    }

    pub(super) fn on_secured(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        result: Result<Done, Errno>,
        context: &mut Context<'_>,
    ) {
        let Socket::Securing(handle) = self.connections[queue.index()].socket else {
            // The association or the queue has ended during the handshake, and the socket is being closed.
            return;
        };
        let is_undecided = matches!(self.transport, Transport::Undecided);
        let Errno(errno) = match result {
            // The caller has accepted the identity and the protection of the ready association, so they must not change.
            Ok(Done::Secured(Some(peer))) if queue.is_extra() => {
                if self
                    .peer()
                    .is_some_and(|first| is_same_or_renewed(first, peer))
                {
                    return self.begin(io, queue, handle, context);
                }
                Errno::ACCESS_DENIED
            }
            Ok(Done::Secured(Some(mut peer))) => {
                peer.encrypted &= self.peer().is_none_or(|admin| admin.encrypted);
                self.transport = Transport::Secured(peer);
                self.host.set_protection(if peer.encrypted {
                    Protection::Encrypted
                } else {
                    Protection::Clear
                });
                return self.begin(io, queue, handle, context);
            }
            Ok(Done::Secured(None)) if is_undecided => {
                self.transport = Transport::Plaintext;
                return self.begin(io, queue, handle, context);
            }
            Err(Errno::PLAINTEXT_PEER) if is_undecided => {
                // The server has seen the start of a handshake, so plaintext needs a new connection.
                self.transport = Transport::Plaintext;
                self.close(io, queue, handle, true);
                self.connections[queue.index()].socket = Socket::FallingBack;
                return;
            }
            Ok(Done::Secured(None)) => Errno::PLAINTEXT_PEER,
            Ok(other) => unreachable!("initiator: a handshake produced {other:?}"),
            Err(errno) => errno,
        };
        let reason = LostReason::HandshakeFailed { queue, errno };
        self.step(io, Event::Disconnected(reason), context);
    }

    /// Starts the NVMe/TCP protocol on a socket that is connected and, if necessary, secured.
    fn begin(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        handle: Handle,
        context: &mut Context<'_>,
    ) {
        self.connections[queue.index()].socket = Socket::Open(handle);
        let halves = allocate_halves(io.arena(), queue);
        if halves.is_none() {
            return self.step(
                io,
                Event::Disconnected(LostReason::NoBuffers { queue }),
                context,
            );
        }
        self.connections[queue.index()].halves = halves;
        self.step(io, Event::Opened { queue }, context);
        self.receive(io, queue, context);
    }
}
