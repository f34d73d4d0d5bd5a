//! Latency histograms of a volume's host requests and of its commands to each store, from submission to completion.

/// The first bucket ends at 2^15 ns, about 33 µs.
const FIRST_BOUND_LOG2: u32 = 15;
/// Each bucket ends at twice the bound of the one before, up to 2^34 ns (17 s). The last bucket has no bound.
const BUCKETS: usize = 21;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    counts: [u64; BUCKETS],
    sum_ns: u64,
}

impl Histogram {
    pub(crate) fn record(&mut self, ns: u64) {
        let scaled = ns.saturating_sub(1) >> FIRST_BOUND_LOG2;
        let bucket = (u64::BITS - scaled.leading_zeros()) as usize;
        self.counts[bucket.min(BUCKETS - 1)] += 1;
        self.sum_ns = self.sum_ns.saturating_add(ns);
    }

    /// Returns each bucket's inclusive upper bound in nanoseconds, if it has one, and its count. The counts are not
    /// cumulative.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> + '_ {
        let bound = |i: usize| (i < BUCKETS - 1).then(|| 1 << FIRST_BOUND_LOG2 << i);
        self.counts
            .iter()
            .enumerate()
            .map(move |(i, count)| (bound(i), *count))
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub const fn sum_ns(&self) -> u64 {
        self.sum_ns
    }
}

/// The latencies of a volume's successful requests since it was attached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    pub reads: Histogram,
    pub writes: Histogram,
    pub flushes: Histogram,
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_request_is_counted_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        for (ns, bound) in [
            (0, Some(1 << 15)),
            (1 << 15, Some(1 << 15)),
            ((1 << 15) + 1, Some(1 << 16)),
            (1_000_000, Some(1 << 20)),
            (1 << 34, Some(1 << 34)),
            ((1 << 34) + 1, None),
            (u64::MAX, None),
        ] {
            let mut histogram = Histogram::default();
            histogram.record(ns);
            let used: Vec<_> = histogram
                .buckets()
                .filter(|(_, count)| *count > 0)
                .collect();
            assert_eq!((used, histogram.sum_ns()), (vec![(bound, 1)], ns));
        }
    }
}
