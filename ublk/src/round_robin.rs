//! The order in which the devices of a reactor get its buffers.

use std::collections::{BTreeMap, VecDeque};

/// The devices that wait for buffers, beginning with the one that was served least recently. The order persists between
/// reactor iterations, because often only one buffer becomes free in each.
#[derive(Debug, Default)]
pub struct RoundRobin {
    /// The rank and the index of each waiting device, in ascending order.
    queue: VecDeque<(u64, u32)>,
    /// The ranks of the devices that have left the queue. A device that was never served has rank zero.
    ranks: BTreeMap<u32, u64>,
    /// The number of pieces that have started, which is the rank of the device that was served last.
    started: u64,
}

/// The result of offering a buffer to a device.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    pub has_started: bool,
    /// The device has further pieces without a buffer.
    pub waits: bool,
}

impl RoundRobin {
    /// Queues a device that has pieces without a buffer, unless it is queued.
    pub fn enqueue(&mut self, index: u32) {
        if !self.is_queued(index) {
            let entry = (self.ranks.get(&index).copied().unwrap_or(0), index);
            let position = self.queue.partition_point(|other| *other < entry);
            self.queue.insert(position, entry);
        }
    }

    pub fn is_queued(&self, index: u32) -> bool {
        self.queue.iter().any(|(_, other)| *other == index)
    }

    /// Forgets a device that no longer exists.
    pub fn remove(&mut self, index: u32) {
        self.queue.retain(|(_, other)| *other != index);
        self.ranks.remove(&index);
    }

    /// Calls `start_piece` for one queued device after another, until none starts a piece. A device that starts nothing
    /// keeps its position, and does not block those that need a buffer of another size.
    pub fn serve(&mut self, mut start_piece: impl FnMut(u32) -> Served) {
        let mut position = 0;
        while let Some(&(mut rank, index)) = self.queue.get(position) {
            let Served { has_started, waits } = start_piece(index);
            if waits && !has_started {
                position += 1;
                continue;
            }
            self.queue.remove(position);
            if has_started {
                self.started += 1;
                rank = self.started;
            }
            if waits {
                self.queue.push_back((rank, index));
            } else {
                self.ranks.insert(index, rank);
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the devices that get the free buffers. A `busy` device always has another piece, and any other has one.
    fn share(order: &mut RoundRobin, free: usize, busy: &[u32]) -> Vec<u32> {
        busy.iter().for_each(|index| order.enqueue(*index));
        let mut served = Vec::new();
        order.serve(|index| {
            let has_started = served.len() < free;
            served.extend(has_started.then_some(index));
            let waits = busy.contains(&index) || !has_started;
            Served { has_started, waits }
        });
        served
    }

    #[test]
    fn busy_devices_get_equal_shares_however_the_buffers_become_free() {
        let mut order = RoundRobin::default();
        let served = [1, 1, 0, 5, 2].map(|free| share(&mut order, free, &[0, 1, 2]));
        assert_eq!(served.concat(), [0, 1, 2].repeat(3));
    }

    #[test]
    fn a_quiet_device_gets_the_next_buffer_and_a_removed_one_gets_none() {
        let mut order = RoundRobin::default();
        assert_eq!(share(&mut order, 3, &[0, 1]), [0, 1, 0]);
        order.remove(1);
        assert_eq!(share(&mut order, 3, &[0, 2]), [2, 0, 2]);
    }

    #[test]
    fn a_device_that_leaves_the_queue_after_each_piece_gets_no_more_than_its_share() {
        let mut order = RoundRobin::default();
        let served = [1; 4].map(|free| {
            order.enqueue(0);
            share(&mut order, free, &[1])
        });
        assert_eq!(served.concat(), [0, 1, 0, 1]);
    }

    #[test]
    fn a_device_without_waiting_pieces_is_not_visited() {
        let mut order = RoundRobin::default();
        order.enqueue(7);
        assert_eq!(share(&mut order, 5, &[]), [7]);
        order.serve(|index| panic!("{index} is idle"));
    }
}
