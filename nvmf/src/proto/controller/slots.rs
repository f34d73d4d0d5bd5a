//! Tracks the commands in progress on one controller connection, each in a slot of a table. A slot is looked up by its
//! index, which is the transfer tag (TTAG), and never by the command identifier (cid) that the host chose.

use super::super::sqe::Sqe;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiting {
    /// A buffer for in-capsule data, for data to request by R2T, or for a read.
    Buffer,
    Capsule,
    /// The data that an R2T requested.
    Data,
    Reply,
    /// An asynchronous event to report.
    Event,
}

/// How to execute a command once its data has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dispatch {
    Connect,
    AuthSend,
    AuthReceive,
    Backend(super::BackendOp),
    Identify(super::IdentifyQuery),
    /// The state machine answers the command itself, without the backend.
    Local,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) waiting: Waiting,
    pub(super) dispatch: Dispatch,
    pub(super) sqe: Sqe,
    /// The transfer length from the SGL.
    pub(super) len_bytes: u32,
    pub(super) received_bytes: u32,
    /// Some of its data had a wrong digest.
    pub(super) corrupt: bool,
}

#[derive(Debug)]
pub(super) struct Slots {
    entries: Vec<Option<Slot>>,
    free: Vec<u16>,
    awaiting_data: u16,
}

impl Slots {
    pub(super) fn new(count: u16) -> Self {
        Self {
            entries: vec![None; usize::from(count)],
            free: (0..count).rev().collect(),
            awaiting_data: 0,
        }
    }

    /// Grows the table to `count` slots. Slots in use keep their index.
    pub(super) fn grow(&mut self, count: u16) {
        let before = u16::try_from(self.entries.len()).expect("grown from a u16");
        self.entries.resize(usize::from(count.max(before)), None);
        self.free.splice(0..0, (before..count).rev());
    }

    /// Stores a command in a free slot. `None` means that the host has exceeded its queue depth.
    pub(super) fn insert(&mut self, slot: Slot) -> Option<u16> {
        let index = self.free.pop()?;
        assert!(self.entries[usize::from(index)].replace(slot).is_none());
        Some(index)
    }

    pub(super) fn get(&self, index: u16) -> Option<&Slot> {
        self.entries.get(usize::from(index))?.as_ref()
    }

    pub(super) fn get_mut(&mut self, index: u16) -> Option<&mut Slot> {
        self.entries.get_mut(usize::from(index))?.as_mut()
    }

    pub(super) fn set_waiting(&mut self, index: u16, waiting: Waiting) {
        let slot = self.entries[usize::from(index)]
            .as_mut()
            .expect("a slot in use");
        self.awaiting_data -= u16::from(slot.waiting == Waiting::Data);
        self.awaiting_data += u16::from(waiting == Waiting::Data);
        slot.waiting = waiting;
    }

    pub(super) fn remove(&mut self, index: u16) -> Slot {
        let slot = self.entries[usize::from(index)]
            .take()
            .expect("a slot in use");
        self.awaiting_data -= u16::from(slot.waiting == Waiting::Data);
        self.free.push(index);
        slot
    }

    /// Returns the number of commands that wait for data requested by R2T.
    pub(super) fn awaiting_data(&self) -> u16 {
        self.awaiting_data
    }
}
