//! Decides how many bytes a resilver keeps in flight (rule S10). The window grows until copies begin to queue, so it
//! covers the round trip of a long path without filling the queue of a slow one.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::limits::{COPIES_MAX, COPIES_MIN, COPY_WINDOW_BYTES_MAX, COPY_WINDOW_BYTES_MIN};
use shardmap::units::BlockRange;

/// The sizes of the buffers that hold small and large transfers.
const BUFFER_BYTES: (u64, u64) = (16 << 10, 128 << 10);
/// A copy has queued if it took this much more than twice the time of the fastest one.
const JITTER_NS: u64 = 2_000_000;

/// Transfers in flight. Each counts with the size of its buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    pub(super) count: usize,
    bytes: u64,
}

impl InFlight {
    pub(super) fn of(ranges: impl IntoIterator<Item = BlockRange>) -> Self {
        let (small, large) = BUFFER_BYTES;
        ranges.into_iter().fold(Self::default(), |sum, range| {
            let is_small = range.len_bytes() <= small;
            Self {
                count: sum.count + 1,
                bytes: sum.bytes + if is_small { small } else { large },
            }
        })
    }
}

#[derive(Debug)]
pub(super) struct CopyWindow {
    bytes: u64,
    fastest_ns: u64,
}

impl Default for CopyWindow {
    fn default() -> Self {
        Self {
            bytes: COPY_WINDOW_BYTES_MIN,
            fastest_ns: u64::MAX,
        }
    }
}

impl CopyWindow {
    /// Returns whether another copy may start. Copies may always have twice as much in flight as the `host`, whose own
    /// queue would otherwise crowd them out. The `resilvers` of one reactor divide the limits among themselves.
    pub(super) fn has_room(&self, copies: InFlight, host: InFlight, resilvers: usize) -> bool {
        let bytes_max = COPY_WINDOW_BYTES_MAX / resilvers as u64;
        let bytes = self.bytes.max(2 * host.bytes).min(bytes_max);
        copies.count < COPIES_MIN || copies.count < COPIES_MAX / resilvers && copies.bytes < bytes
    }

    /// Adjusts the window after a copy. In each round trip it doubles, or shrinks by a quarter.
    pub(super) fn on_copied(&mut self, range: BlockRange, took_ns: u64) {
        self.fastest_ns = self.fastest_ns.min(took_ns);
        let copied = InFlight::of([range]).bytes;
        let bytes = if took_ns > 2 * self.fastest_ns + JITTER_NS {
            self.bytes - copied / 4
        } else {
            self.bytes + copied
        };
        self.bytes = bytes.clamp(COPY_WINDOW_BYTES_MIN, COPY_WINDOW_BYTES_MAX);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Blocks, Lba};

    fn range(blocks: u32) -> BlockRange {
        BlockRange::new(Lba(0), Blocks(blocks)).unwrap()
    }

    fn times(count: usize, blocks: u32) -> InFlight {
        InFlight::of(vec![range(blocks); count])
    }

    fn room(window: &CopyWindow, blocks: u32, host: InFlight, resilvers: usize) -> usize {
        let is_full = |n: &usize| !window.has_room(times(*n, blocks), host, resilvers);
        (0..1000).find(is_full).unwrap()
    }

    fn after(took_ms: impl Fn(u64) -> u64) -> CopyWindow {
        let mut window = CopyWindow::default();
        (0..300).for_each(|n| window.on_copied(range(32), took_ms(n) * 1_000_000));
        window
    }

    #[test]
    fn the_window_opens_on_a_long_path() {
        let window = after(|_| 20);
        assert_eq!(room(&window, 32, times(0, 1), 1), 32);
        assert_eq!(room(&window, 1, times(0, 1), 1), 96);
    }

    #[test]
    fn the_window_closes_when_copies_queue_but_not_below_twice_the_load_of_the_host() {
        let window = after(|n| 20 + n);
        assert_eq!(room(&window, 32, times(0, 1), 1), 4);
        assert_eq!(room(&window, 32, times(8, 32), 1), 16);
    }

    #[test]
    fn the_resilvers_of_a_reactor_divide_the_window() {
        let window = after(|_| 20);
        assert_eq!(room(&window, 32, times(99, 32), 4), 8);
        assert_eq!(room(&window, 1, times(0, 1), 500), COPIES_MIN);
    }
}
