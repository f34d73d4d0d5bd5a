//! Holds the state that the target needs to perform IO on one TCP connection from a host, including the payload buffers
//! of that connection's commands.

use super::limits::{BATCH_COMMANDS_FIRST, UNADMITTED_QUEUED_BYTES_MAX};
use super::receiver::Receiver;
use super::sender::Sender;
use super::shares::{ShareId, SlotCounts};
use crate::proto::controller::BufferUse;
use reactor::{Buf, BufMut, Handle, OpId, PeerIdentity};
use std::net::SocketAddr;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) socket: Handle,
    pub(super) peer: SocketAddr,
    /// The identity that the peer proved in the TLS handshake.
    pub(super) identity: Option<PeerIdentity>,
    /// The generation of the connection number: how many times it has been reused.
    pub(super) generation: u32,
    pub(super) receiver: Receiver,
    /// The most recent receive op.
    pub(super) receiving: Option<OpId>,
    /// Whether that receive was cancelled to reclaim its staging slot, and not because the
    /// connection is closing.
    pub(super) reclaiming: bool,
    pub(super) sender: Sender,
    pub(super) held: HeldBuffers,
    /// Whether the link is in the list to be flushed at the end of the event loop iteration.
    pub(super) dirty: bool,
    /// `Op::Close` is submitted.
    pub(super) closing: bool,
    /// The number of commands admitted since the last receive or pause.
    pub(super) batch_commands: u32,
    /// The number of commands that fill the current batch.
    pub(super) batch_size: u32,
    /// The batch is full. The link neither parses nor receives until it is resumed.
    pub(super) paused: bool,
    /// The last in-capsule data was large, so the next is expected to be large too.
    pub(super) large_capsules: bool,
    /// The buffer share of its association, once it has connected to the IO subsystem as an admitted host.
    pub(super) share: Option<ShareId>,
    /// The buffers that its reads and R2Ts hold or wait for, unless they are deferred.
    pub(super) claimed: SlotCounts,
    pub(super) is_admin_queue: bool,
    pub(super) opened_ns: u64,
    /// When the most recent send was submitted.
    pub(super) send_ns: u64,
    /// The number of buffers that wait for data from the host, and since when the host has completed none of them.
    pub(super) incoming_buffers: u32,
    pub(super) incoming_ns: u64,
}

/// The buffer of a command slot.
#[derive(Debug)]
enum SlotBuffer {
    Nothing,
    /// A buffer to receive or read into. `purpose` selects the quota that it counts towards.
    Empty {
        buffer: BufMut,
        purpose: BufferUse,
    },
    /// The buffer is lent to a receive in flight.
    Lent {
        purpose: BufferUse,
    },
    /// Data for the host.
    Full(Buf),
}

/// The buffers of a connection's commands, by slot.
#[derive(Debug, Default)]
pub(super) struct HeldBuffers(Vec<SlotBuffer>);

impl HeldBuffers {
    /// Stores a buffer that the slot's command will receive or read into.
    pub(super) fn hold_empty(&mut self, slot: u16, buffer: BufMut, purpose: BufferUse) {
        let before = self.swap(slot, SlotBuffer::Empty { buffer, purpose });
        assert!(
            matches!(before, SlotBuffer::Nothing),
            "slot {slot} held {before:?}"
        );
    }

    /// Stores the data of the slot's reply.
    pub(super) fn hold_full(&mut self, slot: u16, buf: Buf) {
        let before = self.swap(slot, SlotBuffer::Full(buf));
        assert!(
            matches!(before, SlotBuffer::Nothing),
            "slot {slot} held {before:?}"
        );
    }

    /// Takes the data of the slot's reply.
    pub(super) fn take_full(&mut self, slot: u16) -> Buf {
        let held = self.swap(slot, SlotBuffer::Nothing);
        let SlotBuffer::Full(buf) = held else {
            panic!("slot {slot} held {held:?}")
        };
        buf
    }

    /// Takes the slot's buffer, if it has one, and returns it with its purpose.
    pub(super) fn take_empty(&mut self, slot: u16) -> Option<(BufMut, BufferUse)> {
        match self.swap(slot, SlotBuffer::Nothing) {
            SlotBuffer::Empty { buffer, purpose } => Some((buffer, purpose)),
            SlotBuffer::Nothing | SlotBuffer::Full(_) => None,
            SlotBuffer::Lent { .. } => panic!("slot {slot} is being received into"),
        }
    }

    /// Returns the buffer that the slot's payload is copied into. Panics if the slot has none or
    /// has lent it to a receive.
    pub(super) fn buffer_mut(&mut self, slot: u16) -> &mut BufMut {
        let held = &mut self.0[usize::from(slot)];
        let SlotBuffer::Empty { buffer, .. } = held else {
            panic!("slot {slot} held {held:?}")
        };
        buffer
    }

    pub(super) fn lend(&mut self, slot: u16) -> BufMut {
        let (buffer, purpose) = self.take_empty(slot).expect("payload has a buffer");
        self.swap(slot, SlotBuffer::Lent { purpose });
        buffer
    }

    pub(super) fn give_back(&mut self, slot: u16, buffer: BufMut) {
        let held = self.swap(slot, SlotBuffer::Nothing);
        let SlotBuffer::Lent { purpose } = held else {
            panic!("slot {slot} held {held:?}")
        };
        self.hold_empty(slot, buffer, purpose);
    }

    /// Drops all buffers and returns the purpose and length of each that was still waiting for
    /// data. No receive may be in flight.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = (BufferUse, u32)> {
        self.0.drain(..).filter_map(|held| match held {
            SlotBuffer::Empty { buffer, purpose } => Some((purpose, buffer.len_bytes())),
            SlotBuffer::Nothing | SlotBuffer::Full(_) => None,
            SlotBuffer::Lent { .. } => panic!("cleared during a receive"),
        })
    }

    fn swap(&mut self, slot: u16, held: SlotBuffer) -> SlotBuffer {
        let index = usize::from(slot);
        if self.0.len() <= index {
            self.0.resize_with(index + 1, || SlotBuffer::Nothing);
        }
        std::mem::replace(&mut self.0[index], held)
    }
}

impl Link {
    pub(super) fn new(
        socket: Handle,
        peer: SocketAddr,
        identity: Option<PeerIdentity>,
        generation: u32,
        receiver: Receiver,
        sender: Sender,
        opened_ns: u64,
    ) -> Self {
        let held = HeldBuffers::default();
        Self {
            socket,
            peer,
            identity,
            generation,
            receiver,
            receiving: None,
            reclaiming: false,
            sender,
            held,
            dirty: false,
            closing: false,
            batch_commands: 0,
            batch_size: BATCH_COMMANDS_FIRST,
            paused: false,
            large_capsules: false,
            share: None,
            claimed: SlotCounts::default(),
            is_admin_queue: false,
            opened_ns,
            send_ns: opened_ns,
            incoming_buffers: 0,
            incoming_ns: opened_ns,
        }
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.share.is_some()
    }

    /// Returns whether the target must not parse further commands until the peer has read some replies. The replies of
    /// an IO queue need no such limit, because their data is in buffers of the association's share. Other replies are
    /// built on the heap, and a command of 72 bytes can ask for 128 KiB.
    pub(super) fn is_backlogged(&self) -> bool {
        if self.is_admitted() {
            self.is_admin_queue && self.sender.is_full()
        } else {
            self.sender.unsent_bytes() > UNADMITTED_QUEUED_BYTES_MAX
        }
    }

    /// Returns whether the target receives nothing until the peer has read some replies.
    pub(super) fn is_backpressured(&self) -> bool {
        self.sender.is_full() || self.is_backlogged()
    }
}
