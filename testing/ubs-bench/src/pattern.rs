//! Generates the direction and offset of each request. The generator is seeded, so that runs can be repeated.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The IO patterns, with fio's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[value(rename_all = "lower")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Rw {
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
    /// Random reads.
    RandRead,
    /// Random writes.
    RandWrite,
    /// Mixed random reads and writes.
    #[value(name = "randrw")]
    #[serde(rename = "randrw")]
    RandMix,
}

impl Rw {
    /// Returns the name that is used on the command line.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::RandRead => "randread",
            Self::RandWrite => "randwrite",
            Self::RandMix => "randrw",
        }
    }

    const fn is_random(self) -> bool {
        matches!(self, Self::RandRead | Self::RandWrite | Self::RandMix)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Read,
    Write,
}

#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    rw: Rw,
    read_percent: u8,
    io_blocks: u64,
    range_count: u64,
    next_index: u64,
    state: u64,
}

impl Pattern {
    /// Creates a generator of requests of `io_blocks` blocks within the first `size_blocks` blocks. Returns `None` if
    /// not even one request fits.
    pub(crate) fn new(
        rw: Rw,
        read_percent: u8,
        io_blocks: u32,
        size_blocks: u64,
        seed: u64,
    ) -> Option<Self> {
        let io_blocks = u64::from(io_blocks);
        let range_count = size_blocks.checked_div(io_blocks)?;
        (range_count > 0).then_some(Self {
            rw,
            read_percent,
            io_blocks,
            range_count,
            next_index: 0,
            state: seed,
        })
    }

    /// Returns the direction and the first block of the next request.
    pub(crate) fn next(&mut self) -> (Direction, u64) {
        let index = if self.rw.is_random() {
            self.below(self.range_count)
        } else {
            let index = self.next_index;
            self.next_index = (index + 1) % self.range_count;
            index
        };
        let direction = match self.rw {
            Rw::Read | Rw::RandRead => Direction::Read,
            Rw::Write | Rw::RandWrite => Direction::Write,
            Rw::RandMix => {
                let reads = self.below(100) < u64::from(self.read_percent);
                if reads {
                    Direction::Read
                } else {
                    Direction::Write
                }
            }
        };
        (direction, index * self.io_blocks)
    }

    /// Returns the number of requests that cover the range once.
    pub(crate) const fn range_count(&self) -> u64 {
        self.range_count
    }

    /// Returns a random number below `n`. Multiply-shift has a negligible bias.
    fn below(&mut self, n: u64) -> u64 {
        let random = splitmix64(&mut self.state);
        u64::try_from((u128::from(random) * u128::from(n)) >> 64).expect("below n")
    }
}

/// Returns the next number of the splitmix64 generator, which works well with any seed.
pub(crate) fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod test {
    use super::*;

    fn first(rw: Rw, seed: u64, count: usize) -> Vec<(Direction, u64)> {
        let mut pattern = Pattern::new(rw, 70, 4, 403, seed).expect("one request fits");
        (0..count).map(|_| pattern.next()).collect()
    }

    #[test]
    fn the_seed_determines_the_requests() {
        assert_eq!(first(Rw::RandMix, 7, 50), first(Rw::RandMix, 7, 50));
        assert_ne!(first(Rw::RandMix, 7, 50), first(Rw::RandMix, 8, 50));
    }

    #[test]
    fn requests_are_aligned_and_stay_in_range() {
        for rw in [Rw::Read, Rw::RandWrite, Rw::RandMix] {
            for (_, lba) in first(rw, 1, 1000) {
                assert!(lba % 4 == 0 && lba + 4 <= 403, "{rw:?} at {lba}");
            }
        }
    }

    #[test]
    fn sequential_requests_cover_the_range_and_wrap_around() {
        let seen = first(Rw::Write, 1, 101);
        let wanted = (0..100)
            .chain([0])
            .map(|index| (Direction::Write, index * 4));
        assert_eq!(seen, wanted.collect::<Vec<_>>());
    }

    #[test]
    fn a_mix_has_the_requested_share_of_reads() {
        let seen = first(Rw::RandMix, 3, 10_000);
        let reads = seen
            .iter()
            .filter(|(direction, _)| *direction == Direction::Read)
            .count();
        assert!((6500..7500).contains(&reads), "{reads}");
    }

    #[test]
    fn a_range_smaller_than_one_request_is_refused() {
        assert!(Pattern::new(Rw::Read, 0, 32, 31, 1).is_none());
    }
}
