//! Collects the Prometheus metrics of a server's S3 slices.

use crate::metrics::{Kinds, count};
use backup::s3_replica::GatewayCounters;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use storaged_shell::Slices;

#[derive(Debug, Default)]
pub(crate) struct S3Metrics {
    requests: Kinds,
    events: Kinds,
    cache_bytes: Gauge,
    slices: Gauge,
}

impl S3Metrics {
    /// Starts a scrape with the values of the thread that accesses the buckets.
    pub(crate) fn new(c: &GatewayCounters) -> Self {
        let metrics = Self::default();
        let requests = [
            ("get", c.gets.get()),
            ("put", c.puts.get()),
            ("list", c.lists.get()),
            ("delete", c.deletes.get()),
            ("failed", c.failed_attempts.get()),
        ];
        count(&metrics.requests, requests);
        let events = [
            ("fetched_bytes", c.fetched_bytes.get()),
            ("cache_hit_blocks", c.cache_hit_blocks.get()),
            ("read_ahead_blocks", c.read_ahead_blocks.get()),
        ];
        count(&metrics.events, events);
        let cache_bytes = i64::try_from(c.cache_bytes.get()).unwrap_or(i64::MAX);
        metrics.cache_bytes.set(cache_bytes);
        metrics
    }

    /// Adds the values of one reactor.
    pub(crate) fn add(&self, slices: &Slices) {
        let (reads, offloads) = (slices.read_through_counters(), slices.offload_counters());
        let events = [
            ("reads", reads.reads),
            ("read_timeouts", reads.timeouts),
            ("read_errors", reads.errors),
            ("offloads", offloads.offloads),
            ("offloads_refused", offloads.refused),
        ];
        count(&self.events, events);
        let here: usize = slices
            .stores()
            .map(|(index, _)| slices.s3_usage(index).len())
            .sum();
        self.slices.inc_by(i64::try_from(here).unwrap_or(i64::MAX));
    }

    pub(crate) fn register(self, registry: &mut Registry) {
        registry.register(
            "s3_requests",
            "Requests to buckets for S3 slices, and attempts that failed because a bucket was busy or unreachable",
            self.requests,
        );
        registry.register(
            "s3_events",
            "Offloads of S3 slices, and reads from their backups",
            self.events,
        );
        registry.register(
            "s3_cache_bytes",
            "Memory of the cached blocks from the backups of S3 slices, in bytes",
            self.cache_bytes,
        );
        registry.register("s3_slices", "S3 slices on the open stores", self.slices);
    }
}
