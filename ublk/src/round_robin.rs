//! The order in which the devices of a reactor get its buffers.

use std::collections::VecDeque;

/// The indices of the devices, beginning with the one that was served least recently. The order persists between
/// reactor iterations, because often only one buffer becomes free in each.
#[derive(Debug, Default)]
pub struct RoundRobin(VecDeque<u32>);

impl RoundRobin {
    pub fn add(&mut self, index: u32) {
        self.0.push_back(index);
    }

    pub fn remove(&mut self, index: u32) {
        self.0.retain(|other| *other != index);
    }

    /// Calls `start_piece` for one device after another, until it has returned false for each. A device that starts
    /// nothing keeps its position, and does not block those that need a buffer of another size.
    pub fn serve(&mut self, mut start_piece: impl FnMut(u32) -> bool) {
        let mut position = 0;
        while let Some(&index) = self.0.get(position) {
            if start_piece(index) {
                self.0.remove(position);
                self.0.push_back(index);
            } else {
                position += 1;
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn of(count: u32) -> RoundRobin {
        let mut order = RoundRobin::default();
        (0..count).for_each(|index| order.add(index));
        order
    }

    /// Returns the devices that get the free buffers.
    fn share(order: &mut RoundRobin, free: usize, busy: &[u32]) -> Vec<u32> {
        let mut served = Vec::new();
        order.serve(|index| {
            let starts = served.len() < free && busy.contains(&index);
            served.extend(starts.then_some(index));
            starts
        });
        served
    }

    #[test]
    fn busy_devices_get_equal_shares_however_the_buffers_become_free() {
        let mut order = of(3);
        let served = [1, 1, 0, 5, 2].map(|free| share(&mut order, free, &[0, 1, 2]));
        assert_eq!(served.concat(), [0, 1, 2].repeat(3));
    }

    #[test]
    fn a_quiet_device_gets_the_next_buffer_and_a_removed_one_gets_none() {
        let mut order = of(3);
        assert_eq!(share(&mut order, 3, &[0, 1]), [0, 1, 0]);
        order.remove(1);
        assert_eq!(share(&mut order, 3, &[0, 1, 2]), [2, 0, 2]);
    }
}
