//! Buffer allocation for the target's commands. When the arena is exhausted, commands wait
//! (backpressure) instead of failing.
//!
//! A command that waits for a buffer for in-capsule data blocks everything behind it on its
//! connection, including data that an R2T has requested. These rules prevent deadlock and
//! starvation:
//!
//! * Small payloads have their own queue, so they never wait behind a large one.
//! * Large capsules, large reads and R2Ts have a queue each, and the queues take turns. A connection
//!   has at most one capsule waiting, so the connections take turns too.
//! * R2Ts may hold only a share of the large slots. The others are freed without further input from
//!   a blocked connection, so a waiting capsule always gets one. The arena gives a small payload a
//!   large slot when no other is free, so a small R2T may take that only if it is the only R2T.
//! * Partly received capsules may hold only a share too, one per connection, so that hosts that
//!   stall in the middle of a write leave slots for reads.
//!
//! These rules assume that the backend returns its buffers, which a hung disk does not. So while
//! large slots are scarce, the target lends none for staging, and new associations must use R2Ts
//! for large writes. A blocked host times out and reconnects, and is then not blocked again.

use super::limits::{INCOMING_SHARE, SMALL_PAYLOAD_BYTES_MAX, STAGING_SHARE};
use crate::proto::controller::BufferUse;
use crate::proto::controller::limits::TRANSFER_BYTES_MAX;
use reactor::{Arena, BufMut};
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Waiter {
    pub(super) connection: u32,
    pub(super) generation: u32,
    pub(super) slot: u16,
    pub(super) len_bytes: u32,
    pub(super) purpose: BufferUse,
}

/// Returns whether a payload needs a large slot.
pub(super) const fn is_large(len_bytes: u32) -> bool {
    len_bytes > SMALL_PAYLOAD_BYTES_MAX
}

/// Returns whether so few large slots are free that staging loans could take all of them.
pub(super) fn large_slots_are_scarce(arena: &Arena) -> bool {
    let lendable = arena.slot_count(TRANSFER_BYTES_MAX) / STAGING_SHARE;
    arena.free_slot_count(TRANSFER_BYTES_MAX) <= lendable
}

/// Returns whether a small payload would get a large slot, because no smaller one is free.
fn would_spill(arena: &Arena, len_bytes: u32) -> bool {
    let has_none = |len_bytes| arena.free_slot_count(len_bytes) == 0;
    !is_large(len_bytes) && has_none(len_bytes) && has_none(SMALL_PAYLOAD_BYTES_MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Queue {
    /// Small capsules and small reads.
    Small,
    LargeCapsules,
    LargeReads,
    /// Writes of any size that need an R2T.
    Grants,
}

impl Queue {
    const fn of(purpose: BufferUse, len_bytes: u32) -> Self {
        match (purpose, is_large(len_bytes)) {
            (BufferUse::R2t, _) => Self::Grants,
            (BufferUse::InCapsule | BufferUse::Read, false) => Self::Small,
            (BufferUse::InCapsule, true) => Self::LargeCapsules,
            (BufferUse::Read, true) => Self::LargeReads,
        }
    }
}

/// The commands that wait for a buffer, and the quotas of the buffers that wait for data.
#[derive(Debug)]
pub(super) struct Buffers {
    /// The FIFO queues, indexed by [`Queue`].
    queues: [VecDeque<Waiter>; 4],
    /// The queues that take turns, with the next one first.
    turns: [Queue; 3],
    granted_bytes: u64,
    granted_bytes_max: u64,
    /// The numbers of large slots that wait for R2T data, and for the rest of a capsule.
    large_grants: u32,
    large_capsules: u32,
}

impl Buffers {
    pub(super) fn new(granted_bytes_max: u64) -> Self {
        Self {
            queues: Default::default(),
            turns: [Queue::LargeCapsules, Queue::LargeReads, Queue::Grants],
            granted_bytes: 0,
            granted_bytes_max,
            large_grants: 0,
            large_capsules: 0,
        }
    }

    /// Allocates a buffer, or queues the waiter and returns `None`.
    pub(super) fn take(&mut self, arena: &Arena, waiter: Waiter) -> Option<BufMut> {
        let queue = Queue::of(waiter.purpose, waiter.len_bytes);
        let wants_a_turn = |other: &Queue| {
            let first = self.queues[*other as usize].front();
            first.is_some_and(|first| self.is_within_quota(arena, first))
        };
        let must_queue = !self.queues[queue as usize].is_empty()
            || queue != Queue::Small && self.turns.iter().any(wants_a_turn);
        if !must_queue && let Some(buffer) = self.try_take(arena, &waiter) {
            return Some(buffer);
        }
        self.enqueue(waiter);
        None
    }

    /// Queues a waiter for [`Self::next`].
    pub(super) fn enqueue(&mut self, waiter: Waiter) {
        self.queues[Queue::of(waiter.purpose, waiter.len_bytes) as usize].push_back(waiter);
    }

    /// Returns whether no command waits and no quota is in use.
    #[cfg(test)]
    pub(super) fn is_unused(&self) -> bool {
        self.queues.iter().all(VecDeque::is_empty)
            && (self.granted_bytes, self.large_grants, self.large_capsules) == (0, 0, 0)
    }

    /// Returns the next waiter for which a buffer can be allocated now, with that buffer.
    pub(super) fn next(&mut self, arena: &Arena) -> Option<(Waiter, BufMut)> {
        if let Some(served) = self.serve(arena, Queue::Small) {
            return Some(served);
        }
        for turn in 0..self.turns.len() {
            if let Some(served) = self.serve(arena, self.turns[turn]) {
                self.turns[turn..].rotate_left(1);
                return Some(served);
            }
        }
        None
    }

    /// Releases the quota of a buffer, after its data has arrived or its connection has closed.
    pub(super) fn release(&mut self, purpose: BufferUse, len_bytes: u32) {
        let large = u32::from(is_large(len_bytes));
        match purpose {
            BufferUse::InCapsule => self.large_capsules -= large,
            BufferUse::Read => {}
            BufferUse::R2t => {
                self.granted_bytes -= u64::from(len_bytes);
                self.large_grants -= large;
            }
        }
    }

    /// Removes the waiters of a connection.
    pub(super) fn remove_waiters(&mut self, connection: u32) {
        for queue in &mut self.queues {
            queue.retain(|waiter| waiter.connection != connection);
        }
    }

    fn serve(&mut self, arena: &Arena, queue: Queue) -> Option<(Waiter, BufMut)> {
        let waiter = *self.queues[queue as usize].front()?;
        let buffer = self.try_take(arena, &waiter)?;
        self.queues[queue as usize].pop_front();
        Some((waiter, buffer))
    }

    fn is_within_quota(&self, arena: &Arena, waiter: &Waiter) -> bool {
        let share = || (arena.slot_count(TRANSFER_BYTES_MAX) / INCOMING_SHARE).max(1);
        let has_slot = |held: u32| !is_large(waiter.len_bytes) || held < share();
        match waiter.purpose {
            BufferUse::InCapsule => has_slot(self.large_capsules),
            BufferUse::Read => true,
            BufferUse::R2t => {
                self.granted_bytes + u64::from(waiter.len_bytes) <= self.granted_bytes_max
                    && has_slot(self.large_grants)
                    && (self.granted_bytes == 0 || !would_spill(arena, waiter.len_bytes))
            }
        }
    }

    fn try_take(&mut self, arena: &Arena, waiter: &Waiter) -> Option<BufMut> {
        if !self.is_within_quota(arena, waiter) {
            return None;
        }
        let buffer = arena.take(waiter.len_bytes)?;
        let large = u32::from(is_large(waiter.len_bytes));
        match waiter.purpose {
            BufferUse::InCapsule => self.large_capsules += large,
            BufferUse::Read => {}
            BufferUse::R2t => {
                self.granted_bytes += u64::from(waiter.len_bytes);
                self.large_grants += large;
            }
        }
        Some(buffer)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::ArenaConfig;

    fn waiter(slot: u16, purpose: BufferUse) -> Waiter {
        Waiter {
            connection: 0,
            generation: 0,
            slot,
            len_bytes: 4096,
            purpose,
        }
    }

    #[test]
    fn grants_never_take_more_than_their_share() {
        let arena = Arena::new(&ArenaConfig::of([4, 0, 0])).unwrap();
        let mut buffers = Buffers::new(8192);
        let held: Vec<_> = (0..3)
            .map(|slot| buffers.take(&arena, waiter(slot, BufferUse::R2t)))
            .collect();
        assert_eq!(held.iter().flatten().count(), 2);
        assert!(
            buffers
                .take(&arena, waiter(3, BufferUse::InCapsule))
                .is_some()
        );
        assert!(buffers.next(&arena).is_none());
        buffers.release(BufferUse::R2t, 4096);
        assert_eq!(buffers.next(&arena).unwrap().0.slot, 2);
    }

    #[test]
    fn waiters_are_served_in_fifo_order() {
        let arena = Arena::new(&ArenaConfig::of([1, 0, 0])).unwrap();
        let mut buffers = Buffers::new(8192);
        let held = buffers.take(&arena, waiter(0, BufferUse::Read));
        assert!(
            buffers
                .take(&arena, waiter(1, BufferUse::InCapsule))
                .is_none()
        );
        drop(held);
        assert!(buffers.take(&arena, waiter(2, BufferUse::Read)).is_none());
        assert_eq!(buffers.next(&arena).unwrap().0.slot, 1);
        buffers.remove_waiters(0);
        assert!(buffers.next(&arena).is_none());
    }
}
