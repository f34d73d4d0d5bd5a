//! Generates the direction and offset of each request. The generator is seeded, so that runs can be repeated.

use clap::ValueEnum;
use reactor::sim::Prng;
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
    /// The number of ranges that fit into the size, and the number of those that are used.
    ranges_total: u64,
    range_count: u64,
    /// The distance from one range to the next, or `None` if ranges are chosen at random.
    step: Option<u64>,
    next_index: u64,
    /// The number of requests that remain in the sequential pass that precedes the pattern.
    warm_up_left: u64,
    random: Prng,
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
            ranges_total: range_count,
            range_count,
            step: (!rw.is_random()).then_some(1),
            next_index: 0,
            warm_up_left: 0,
            random: Prng::new(seed),
        })
    }

    /// Uses only `count` ranges, spread evenly over the size. Returns `None` if the size has fewer ranges.
    pub(crate) fn with_working_set(self, count: u64) -> Option<Self> {
        (1..=self.ranges_total).contains(&count).then_some(Self {
            range_count: count,
            ..self
        })
    }

    /// Makes a random pattern use every range once before it repeats any.
    pub(crate) fn without_repeats(mut self) -> Self {
        if self.rw.is_random() {
            // A step that is coprime to the count reaches every range. Near the golden ratio of the count, it also
            // scatters every part of the sequence evenly.
            let count = self.range_count;
            let golden = scale(count, 618_034, 1_000_000).max(1);
            self.step = (golden..=count).find(|step| gcd(*step, count) == 1);
            self.next_index = self.below(count);
        }
        self
    }

    /// Begins with one request to each range.
    pub(crate) const fn with_warm_up(mut self) -> Self {
        self.warm_up_left = self.range_count;
        self
    }

    pub(crate) const fn is_warming_up(&self) -> bool {
        self.warm_up_left > 0
    }

    /// Returns the direction and the first block of the next request.
    pub(crate) fn next(&mut self) -> (Direction, u64) {
        let mut index = if self.is_warming_up() {
            self.warm_up_left -= 1;
            self.range_count - 1 - self.warm_up_left
        } else if let Some(step) = self.step {
            let index = self.next_index;
            self.next_index = (index + step) % self.range_count;
            index
        } else {
            self.below(self.range_count)
        };
        if self.range_count < self.ranges_total {
            index = scale(index, self.ranges_total, self.range_count);
        }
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
        let random = self.random.next_u64();
        u64::try_from((u128::from(random) * u128::from(n)) >> 64).expect("below n")
    }
}

/// Returns `n * numerator / denominator`, without overflow in the product.
fn scale(n: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(n) * u128::from(numerator) / u128::from(denominator);
    u64::try_from(scaled).expect("at most the number of ranges")
}

const fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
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

    fn offsets(pattern: &mut Pattern, count: u64) -> Vec<u64> {
        (0..count).map(|_| pattern.next().1).collect()
    }

    #[test]
    fn a_warm_up_visits_the_working_set_and_later_requests_stay_in_it() {
        let pattern = Pattern::new(Rw::RandWrite, 0, 1, 1000, 1).unwrap();
        assert!(pattern.clone().with_working_set(1001).is_none());
        let mut pattern = pattern.with_working_set(4).unwrap().with_warm_up();
        assert_eq!(offsets(&mut pattern, 3), [0, 250, 500]);
        assert!(pattern.is_warming_up());
        assert_eq!(offsets(&mut pattern, 1), [750]);
        assert!(!pattern.is_warming_up());
        let mut later = offsets(&mut pattern, 100);
        later.sort_unstable();
        later.dedup();
        assert_eq!(later, [0, 250, 500, 750]);
    }

    #[test]
    fn a_pattern_without_repeats_is_a_scattered_permutation() {
        for count in [1, 2, 3, 100, 1024, 2310] {
            let pattern = Pattern::new(Rw::RandWrite, 0, 1, count, 5).unwrap();
            let mut seen = offsets(&mut pattern.without_repeats(), count);
            let is_scattered = |pair: &[u64]| pair[0].abs_diff(pair[1]) >= count / 4;
            assert!(seen.windows(2).all(is_scattered), "{count}");
            seen.sort_unstable();
            assert_eq!(seen, (0..count).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_range_smaller_than_one_request_is_refused() {
        assert!(Pattern::new(Rw::Read, 0, 32, 31, 1).is_none());
    }
}
