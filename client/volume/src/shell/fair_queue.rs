//! Decides which volume sends its next command to a store. It performs no IO.
//!
//! The volumes take turns, and the commands of each keep their order. Turns alone would let a quiet volume wait for a
//! completion, which can take a round trip. While volumes compete, each therefore also leaves a part of the free slots
//! to the others, and has a limit on its bytes in flight. Neither limit stops a volume that has nothing in flight.

use crate::limits::{COMPETITION_NS, FREE_SLOTS_FACTOR, VOLUME_IN_FLIGHT_BYTES_MAX};
use reactor::arena::SLOT_BYTES;
use std::collections::VecDeque;

/// A number of commands.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Commands {
    pub(super) all: usize,
    /// Those whose payload does not fit the server's smallest buffers, which are the only plentiful ones.
    pub(super) large: usize,
}

const fn is_large(payload_bytes: u32) -> bool {
    payload_bytes > SLOT_BYTES[0]
}

impl Commands {
    pub(super) fn insert(&mut self, payload_bytes: u32) {
        self.all += 1;
        self.large += usize::from(is_large(payload_bytes));
    }

    fn remove(&mut self, payload_bytes: u32) {
        self.all -= 1;
        self.large -= usize::from(is_large(payload_bytes));
    }
}

/// The commands of one volume.
#[derive(Debug)]
struct Lane<T> {
    /// Each command with the size of its payload.
    waiting: VecDeque<(u32, T)>,
    in_flight: Commands,
    in_flight_bytes: u32,
}

impl<T> Lane<T> {
    fn may_send(&self, free: Commands, competes: bool) -> bool {
        let payload_bytes = self.waiting[0].0;
        let fits =
            |own: usize, free: usize| free > 0 && (!competes || own / FREE_SLOTS_FACTOR < free);
        fits(self.in_flight.all, free.all)
            && (!is_large(payload_bytes) || fits(self.in_flight.large, free.large))
            && (!competes || self.in_flight_bytes + payload_bytes <= VOLUME_IN_FLIGHT_BYTES_MAX)
    }
}

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    lanes: Vec<Lane<T>>,
    /// The lanes that have waiting commands, with the next one first.
    order: VecDeque<usize>,
    in_flight: Commands,
    /// The lane and the time of the newest command.
    newest: Option<(usize, u64)>,
    competition_until_ns: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            lanes: Vec::new(),
            order: VecDeque::new(),
            in_flight: Commands::default(),
            newest: None,
            competition_until_ns: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) const fn in_flight(&self) -> Commands {
        self.in_flight
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.order.is_empty()
    }

    /// Queues a command, and returns whether it is the first that waits in its lane.
    pub(super) fn push(
        &mut self,
        now_ns: u64,
        lane: usize,
        payload_bytes: u32,
        command: T,
    ) -> bool {
        if let Some((other, at_ns)) = self.newest.replace((lane, now_ns))
            && other != lane
        {
            self.competition_until_ns = at_ns + COMPETITION_NS;
        }
        if self.lanes.len() <= lane {
            self.lanes.resize_with(lane + 1, || Lane {
                waiting: VecDeque::new(),
                in_flight: Commands::default(),
                in_flight_bytes: 0,
            });
        }
        let waiting = &mut self.lanes[lane].waiting;
        let is_first = waiting.is_empty();
        waiting.push_back((payload_bytes, command));
        if is_first {
            self.order.push_back(lane);
        }
        is_first
    }

    /// Returns the position in `order` of the first lane that may send. The lanes before it keep their turns.
    fn next_position(&self, now_ns: u64, free: Commands) -> Option<usize> {
        let competes = now_ns < self.competition_until_ns;
        self.order
            .iter()
            .position(|lane| self.lanes[*lane].may_send(free, competes))
    }

    pub(super) fn can_send(&self, now_ns: u64, free: Commands) -> bool {
        self.next_position(now_ns, free).is_some()
    }

    /// Passes the next command to `send`, which returns it if it cannot be sent. `free` is what the store may still be
    /// sent. Returns whether a command was sent.
    pub(super) fn send_next(
        &mut self,
        now_ns: u64,
        free: Commands,
        send: impl FnOnce(T) -> Option<T>,
    ) -> bool {
        let Some(position) = self.next_position(now_ns, free) else {
            return false;
        };
        let index = self.order[position];
        let lane = &mut self.lanes[index];
        let (payload_bytes, command) = lane.waiting.pop_front().expect("listed in `order`");
        if let Some(refused) = send(command) {
            lane.waiting.push_front((payload_bytes, refused));
            return false;
        }
        lane.in_flight.insert(payload_bytes);
        lane.in_flight_bytes += payload_bytes;
        self.in_flight.insert(payload_bytes);
        self.order.remove(position);
        if !lane.waiting.is_empty() {
            self.order.push_back(index);
        }
        true
    }

    /// Records the end of a command that was sent.
    pub(super) fn on_done(&mut self, lane: usize, payload_bytes: u32) {
        let lane = &mut self.lanes[lane];
        lane.in_flight.remove(payload_bytes);
        lane.in_flight_bytes -= payload_bytes;
        self.in_flight.remove(payload_bytes);
    }

    /// Moves the waiting commands for which `matches` returns true to `taken`.
    pub(super) fn take_waiting(&mut self, matches: impl Fn(&T) -> bool, taken: &mut Vec<T>) {
        self.order.retain(|lane| {
            let waiting = &mut self.lanes[*lane].waiting;
            for (payload_bytes, command) in std::mem::take(waiting) {
                if matches(&command) {
                    taken.push(command);
                } else {
                    waiting.push_back((payload_bytes, command));
                }
            }
            !waiting.is_empty()
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const LARGE_BYTES: u32 = 128 << 10;

    /// Queues commands with the numbers from `1000 * lane`.
    fn push(queue: &mut FairQueue<usize>, lane: usize, payload_bytes: u32, count: usize) {
        for n in 0..count {
            queue.push(0, lane, payload_bytes, 1000 * lane + n);
        }
    }

    /// Returns the commands that are sent to a store with 127 slots.
    fn send(queue: &mut FairQueue<usize>, now_ns: u64) -> Vec<usize> {
        let next = || {
            let (used, mut sent) = (queue.in_flight(), None);
            let (all, large) = (127 - used.all, 127 - used.large);
            queue.send_next(now_ns, Commands { all, large }, |command| {
                sent.replace(command)
            });
            sent
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn volumes_take_turns_and_keep_their_order_after_a_refusal_and_a_cancellation() {
        let (mut queue, mut taken) = (FairQueue::default(), Vec::new());
        (1..=3).for_each(|lane| push(&mut queue, lane, 4096, 2));
        assert!(!queue.send_next(0, Commands { all: 1, large: 1 }, Some));
        queue.take_waiting(|command| command / 1000 == 2, &mut taken);
        assert_eq!(taken, [2000, 2001]);
        assert_eq!(send(&mut queue, 0), [1000, 3000, 1001, 3001]);
    }

    #[test]
    fn busy_volumes_leave_slots_for_a_quiet_one() {
        let mut queue = FairQueue::default();
        (1..=4).for_each(|lane| push(&mut queue, lane, 4096, 128));
        assert_eq!(send(&mut queue, 0).len(), 120);
        push(&mut queue, 5, 4096, 2);
        assert_eq!(send(&mut queue, 0), [5000, 5001]);
    }

    #[test]
    fn the_bytes_of_a_volume_are_limited_only_while_another_competes() {
        let mut queue = FairQueue::default();
        push(&mut queue, 0, 4096, 1);
        push(&mut queue, 1, LARGE_BYTES, 200);
        assert_eq!(send(&mut queue, 0).len(), 1 + 32);
        queue.on_done(1, LARGE_BYTES);
        assert_eq!(send(&mut queue, 0), [1032]);
        send(&mut queue, COMPETITION_NS);
        assert_eq!(queue.in_flight().all, 127);
    }

    #[test]
    fn a_large_command_without_a_buffer_keeps_its_turn_and_delays_no_other_volume() {
        let mut queue = FairQueue::default();
        push(&mut queue, 1, 8192, 1);
        push(&mut queue, 2, 4096, 2);
        assert!(queue.send_next(0, Commands { all: 9, large: 0 }, |_| None));
        assert_eq!(send(&mut queue, 0), [1000, 2001]);
    }
}
