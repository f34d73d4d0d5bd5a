//! The commands in flight on one host queue, looked up by cid.
//!
//! A cid is `generation << 8 | index`, with the slot's generation. This distinguishes a
//! response to an earlier use of a slot from one to its current use. Generation FFh is skipped, so
//! no cid is FFFFh, which error logs reserve.

use super::Transfer;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    User,
    /// A step of the set-up.
    Setup,
    KeepAlive,
    AsyncEvent,
    /// Reading the changed-namespaces log, which re-arms its event.
    ChangedLog,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub(super) purpose: Purpose,
    pub(super) opcode: u8,
    pub(super) nsid: u32,
    pub(super) transfer: Transfer,
    /// Whether the data was sent in the capsule.
    pub(super) in_capsule: bool,
    /// The number of bytes received, or requested by R2T.
    pub(super) transferred_bytes: u32,
    /// Whether a C2HData with the LAST flag has arrived.
    pub(super) last_seen: bool,
    /// Whether a data digest was wrong.
    pub(super) corrupt: bool,
    pub(super) deadline_ns: u64,
}

#[derive(Debug)]
struct Slot {
    generation: u8,
    command: Option<InFlight>,
}

/// A fixed-size table of command slots.
#[derive(Debug)]
pub(super) struct Slots {
    slots: Box<[Slot]>,
    free: Vec<u16>,
}

impl Slots {
    pub(super) fn new(depth: u16) -> Self {
        assert!((1..=super::QUEUE_DEPTH_MAX).contains(&depth));
        Self {
            slots: (0..depth)
                .map(|_| Slot {
                    generation: 0,
                    command: None,
                })
                .collect(),
            free: (0..depth).rev().collect(),
        }
    }

    pub(super) fn free_slots(&self) -> usize {
        self.free.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Stores a command and returns its slot index and cid. Panics if no slot is free, so callers
    /// must check first.
    pub(super) fn insert(&mut self, command: InFlight) -> (u16, u16) {
        let index = self.free.pop().expect("host: no free command slot");
        let slot = &mut self.slots[usize::from(index)];
        assert!(slot.command.replace(command).is_none());
        (index, u16::from(slot.generation) << 8 | index)
    }

    /// Returns the slot of this cid, if its command is in flight.
    pub(super) fn find(&self, cid: u16) -> Option<u16> {
        let [index, generation] = cid.to_le_bytes();
        let slot = self.slots.get(usize::from(index))?;
        (slot.generation == generation && slot.command.is_some()).then_some(u16::from(index))
    }

    pub(super) fn get(&mut self, index: u16) -> &mut InFlight {
        self.slots[usize::from(index)]
            .command
            .as_mut()
            .expect("host: slot is empty")
    }

    pub(super) fn remove(&mut self, index: u16) -> InFlight {
        let slot = &mut self.slots[usize::from(index)];
        let command = slot.command.take().expect("host: slot is empty");
        slot.generation = (slot.generation + 1) % 0xff;
        self.free.push(index);
        command
    }

    fn iter(&self) -> impl Iterator<Item = &InFlight> {
        self.slots.iter().filter_map(|slot| slot.command.as_ref())
    }

    /// Returns the earliest deadline, or `u64::MAX` if there is none.
    pub(super) fn deadline_ns(&self) -> u64 {
        self.iter()
            .map(|command| command.deadline_ns)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns the most overdue command, if any.
    pub(super) fn overdue(&self, now_ns: u64) -> Option<&InFlight> {
        self.iter()
            .filter(|command| command.deadline_ns <= now_ns)
            .min_by_key(|command| command.deadline_ns)
    }

    pub(super) fn contains(&self, purpose: Purpose) -> bool {
        self.iter().any(|command| command.purpose == purpose)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn command() -> InFlight {
        InFlight {
            purpose: Purpose::User,
            opcode: 0,
            nsid: 0,
            transfer: Transfer::Nothing,
            in_capsule: false,
            transferred_bytes: 0,
            last_seen: false,
            corrupt: false,
            deadline_ns: 0,
        }
    }

    #[test]
    fn a_cid_is_valid_for_one_use_and_never_ffff() {
        let mut slots = Slots::new(256);
        let all: Vec<_> = (0..256).map(|_| slots.insert(command())).collect();
        assert_eq!(slots.free_slots(), 0);
        assert_eq!(all[255], (255, 255));
        for _ in 0..1000 {
            slots.remove(255);
            let (index, cid) = slots.insert(command());
            assert_eq!((index, slots.find(cid)), (255, Some(255)));
            assert_ne!(cid, 0xffff);
            assert_eq!(slots.find(cid.wrapping_sub(0x100)), None);
        }
    }

    #[test]
    fn a_free_or_out_of_range_slot_is_not_found() {
        let mut slots = Slots::new(2);
        assert_eq!(slots.find(0), None);
        let (index, cid) = slots.insert(command());
        assert_eq!(slots.find(cid), Some(index));
        assert_eq!(slots.find(2), None);
        slots.remove(index);
        assert_eq!(slots.find(cid), None);
    }
}
