//! Holds the state of one TCP connection from the initiator to a target, for either the admin queue or an IO queue:
//! its socket, its sender and receiver, and its requests in flight.

use super::receiver::{Expect, Incoming, PendingReadBytes, Receiver};
use super::request::Request;
use super::sender::Sender;
use crate::proto::host::QueueId;
use reactor::crc::crc32c;
use reactor::{Buf, BufMut, Handle, OpId};

/// ```text
///                ▼─ FallingBack ◄┐
/// Unopened ─► Opening ─► (Securing) ─► Open ─► (Terminating) ─► Closing ─► Closed
///     └───────────┴─────────────────────────────────────────────────────────▲
/// ```
#[derive(Clone, Copy, Debug)]
pub(super) enum Socket {
    Unopened,
    Opening(OpId),
    /// The TLS handshake is in progress.
    Securing(Handle),
    /// The server does not speak TLS. The socket is being closed, and a plaintext connection follows.
    FallingBack,
    Open(Handle),
    /// A terminate request is being sent, after which the socket closes.
    Terminating(Handle),
    Closing,
    Closed,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: Socket,
    /// Present from `Open` on.
    pub(super) halves: Option<(Sender, Receiver)>,
    /// The requests in flight, by slot index.
    pub(super) pending: Vec<Option<Pending>>,
    pub(super) pending_reads: PendingReadBytes,
    /// The data received for admin commands, by slot index.
    pub(super) collected: Vec<Vec<u8>>,
    /// The most recent receive.
    pub(super) receive: Option<OpId>,
    /// The slot of a cancelled read whose buffer that receive still holds.
    pub(super) cancelling: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Pending {
    pub(super) user: u64,
    pub(super) request: Request,
    /// An arena copy of the request's data, if the request holds that data outside the arena.
    pub(super) staged: Option<Buf>,
}

impl Pending {
    /// Returns a range of the data to send.
    pub(super) fn window(&self, start_bytes: u32, len_bytes: u32) -> Buf {
        match (&self.staged, &self.request) {
            (Some(staged), _) => staged.slice(start_bytes, len_bytes),
            (None, Request::Write { data, .. }) => data.slice(start_bytes, len_bytes),
            (None, request) => unreachable!("initiator: {request:?} has no data to send"),
        }
    }
}

impl Connection {
    pub(super) fn new() -> Self {
        Self {
            socket: Socket::Unopened,
            halves: None,
            pending: Vec::new(),
            pending_reads: PendingReadBytes::default(),
            collected: Vec::new(),
            receive: None,
            cancelling: None,
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.socket, Socket::Open(_))
    }

    pub(super) fn sender(&mut self) -> &mut Sender {
        &mut self.halves.as_mut().expect("initiator: not open").0
    }

    pub(super) fn receiver(&mut self) -> &mut Receiver {
        &mut self.halves.as_mut().expect("initiator: not open").1
    }

    /// Records that the next bytes of the stream are the given payload.
    pub(super) fn expect(&mut self, incoming: Incoming) {
        if incoming.slot.queue == QueueId::Admin {
            let index = usize::from(incoming.slot.index);
            if self.collected.len() <= index {
                self.collected.resize_with(index + 1, Vec::new);
            }
            if incoming.start_bytes == 0 {
                self.collected[index].clear();
            }
        }
        self.receiver().expect = Expect::Data(incoming);
    }

    /// Returns whether a payload belongs to a cancelled read.
    pub(super) fn discards(&self, incoming: &Incoming) -> bool {
        incoming.slot.queue.is_io() && self.pending[usize::from(incoming.slot.index)].is_none()
    }

    /// Returns the receive in flight, if it writes directly into the buffer of the read in this slot.
    pub(super) fn receive_into(&self, index: usize) -> Option<OpId> {
        let (_, receiver) = self.halves.as_ref()?;
        let is_direct = matches!(receiver.expect, Expect::Data(incoming) if usize::from(incoming.slot.index) == index);
        self.receive.filter(|_| is_direct)
    }

    /// Returns the windows for the next receive: the rest of the expected read payload, if any, and
    /// then the staging buffer.
    pub(super) fn lend(&mut self) -> (BufMut, Option<BufMut>) {
        let free = self.receiver().lend();
        let expected = self.receiver().expect;
        match expected {
            Expect::Data(incoming) if incoming.slot.queue.is_io() && !self.discards(&incoming) => {
                let window = read_window(&mut self.pending, incoming.slot.index);
                let head = window.split_to(incoming.at_bytes());
                let direct = window.split_to(incoming.left_bytes());
                self.receiver().direct_head = Some(head);
                (direct, Some(free))
            }
            Expect::Data(_) | Expect::Digest(_) | Expect::Header => (free, None),
        }
    }

    /// Rejoins the windows of a completed receive with the buffers that they were split from.
    pub(super) fn give_back(&mut self, into: (BufMut, Option<BufMut>), bytes: u32) {
        let (free, direct) = match into {
            (free, None) => (free, None),
            (direct, Some(free)) => (free, Some(direct)),
        };
        let receiver = self.receiver();
        let direct_bytes = direct.as_ref().map_or(0, BufMut::len_bytes).min(bytes);
        receiver.take_back(free, bytes - direct_bytes);
        let Some(direct) = direct else { return };
        let head = receiver.direct_head.take();
        let mut whole = head.expect("initiator: head of a direct receive");
        whole.join(direct);
        let Expect::Data(incoming) = &mut receiver.expect else {
            unreachable!("initiator: direct receive without data due");
        };
        incoming.got_bytes += direct_bytes;
        let index = incoming.slot.index;
        // The request kept the part after the window. Reassemble [head | direct | rest].
        let into = read_window(&mut self.pending, index);
        std::mem::swap(into, &mut whole);
        into.join(whole);
    }

    /// Copies `take` payload bytes from the staging buffer to the command's buffer.
    pub(super) fn move_data(&mut self, incoming: &Incoming, take: u32) {
        if self.discards(incoming) {
            return self.receiver().consume(take);
        }
        let (_, receiver) = self.halves.as_mut().expect("initiator: not open");
        let bytes = &receiver.unparsed()[..take as usize];
        let index = incoming.slot.index;
        match incoming.slot.queue {
            QueueId::Admin => self.collected[usize::from(index)].extend_from_slice(bytes),
            QueueId::Io | QueueId::Io2 | QueueId::Io3 | QueueId::Io4 => {
                let at = incoming.at_bytes() as usize;
                let into = read_window(&mut self.pending, index);
                into.bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes);
            }
        }
        receiver.consume(take);
    }

    /// Computes the digest of one PDU's payload.
    pub(super) fn data_digest(&mut self, incoming: &Incoming) -> u32 {
        let start = incoming.start_bytes as usize;
        let range = start..start + incoming.len_bytes as usize;
        let index = incoming.slot.index;
        match incoming.slot.queue {
            QueueId::Admin => crc32c(&self.collected[usize::from(index)][range]),
            QueueId::Io | QueueId::Io2 | QueueId::Io3 | QueueId::Io4 => {
                crc32c(&read_window(&mut self.pending, index).bytes()[range])
            }
        }
    }
}

/// Returns the caller's buffer of a read in flight.
fn read_window(pending: &mut [Option<Pending>], index: u16) -> &mut BufMut {
    let pending = pending[usize::from(index)].as_mut();
    match pending.map(|pending| &mut pending.request) {
        Some(Request::Read { into, .. }) => into,
        other => unreachable!("initiator: data for {other:?}"),
    }
}
