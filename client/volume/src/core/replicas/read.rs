//! Measures the read latency of each replica, and chooses the replica that serves a host read or a repair.

use super::{Replica, Replicas};
use crate::core::{Members, Position};
use shardmap::canary::{Mechanism, enabled};

/// One read in this many ignores the measured latencies, because they may have changed.
const EXPLORE_EVERY: u64 = 32;

impl Replica {
    pub(in crate::core) fn note_read_time(&mut self, sample_ns: u64) {
        self.read_ns = if self.read_ns == 0 {
            sample_ns
        } else {
            self.read_ns - self.read_ns / 8 + sample_ns / 8
        };
    }

    /// Estimates the latency of a read on this store, to a factor of two. Smaller differences are noise, and the least
    /// busy store is then the better choice. A store that has served no read yet ranks first.
    fn read_cost(&self, rotation: u64) -> u32 {
        if rotation % EXPLORE_EVERY == EXPLORE_EVERY - 1 {
            return 0;
        }
        let cost_ns = self.read_ns.saturating_mul(u64::from(self.outstanding) + 1);
        cost_ns.checked_ilog2().unwrap_or(0)
    }
}

impl Replicas {
    /// Chooses the store for a read: the fastest one that is not suspect, and among about equally fast ones the least
    /// busy. Ties are broken round-robin. Members that are about to be removed come after the others, and S3
    /// slices come last (rule X1).
    pub(in crate::core) fn choose_reader(
        &self,
        readable: Members,
        tried: Members,
        rotation: u64,
    ) -> Option<Position> {
        let among = if enabled(Mechanism::SuspectRead) {
            self.usable(readable)
        } else {
            self.open(readable)
        };
        let among = among.minus(tried);
        let count = u64::from(among.count().max(1));
        let start = rotation % count;
        let rank = |(order, at): &(u64, Position)| {
            let replica = &self[*at];
            (
                replica.is_s3,
                replica.eviction.is_some(),
                replica.read_cost(rotation),
                replica.outstanding,
                (order + count - start) % count,
            )
        };
        let (_, at) = (0..).zip(among.iter()).min_by_key(rank)?;
        let waits = self[at].is_s3 && self.expects_full_replica(readable.minus(tried));
        (!waits).then_some(at)
    }
}
