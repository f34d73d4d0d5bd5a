//! The statistics of a gateway, which its thread shares with the thread that serves the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub struct GatewayCounters {
    /// Requests to the buckets. The retries of a request are not counted again.
    pub gets: Counter,
    pub puts: Counter,
    pub lists: Counter,
    pub deletes: Counter,
    /// Attempts that failed because a bucket was busy or unreachable.
    pub failed_attempts: Counter,
    pub fetched_bytes: Counter,
    /// Blocks that were in the cache when a read asked for them.
    pub cache_hit_blocks: Counter,
    pub read_ahead_blocks: Counter,
    /// The current size of the block cache.
    pub cache_bytes: Counter,
}

/// A value that is valid by itself, and therefore needs no memory ordering.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}
