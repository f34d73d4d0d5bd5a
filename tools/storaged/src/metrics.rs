//! Collects storaged's Prometheus metrics. During a scrape, each reactor (IO thread) adds its own values on its own
//! thread.

use crate::s3_metrics::S3Metrics;
use crate::security_metrics::SecurityMetrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use storaged_core::heal::Healing;
use storaged_shell::{OfflineVolumes, ReactorState};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StoreKind {
    store: String,
    kind: &'static str,
}

/// Events by kind.
pub(crate) type Kinds = Family<[(&'static str, &'static str); 1], Counter>;
type OfStore<M> = Family<[(&'static str, String); 1], M>;

pub(crate) fn count(events: &Kinds, kinds: impl IntoIterator<Item = (&'static str, u64)>) {
    for (kind, value) in kinds {
        events.get_or_create(&[("kind", kind)]).inc_by(value);
    }
}

/// The metrics that the reactors have added so far.
#[derive(Debug, Default)]
pub(crate) struct Scrape {
    /// The paths of the stores of the reactor that is being added.
    names: Vec<String>,
    store_bytes: Family<StoreKind, Gauge>,
    store_events: Family<StoreKind, Counter>,
    volatile_cache: OfStore<Gauge>,
    scrub_passes: OfStore<Counter>,
    scrub_overdue: OfStore<Gauge>,
    scrub_blocks: Family<StoreKind, Counter>,
    corrupt_blocks: OfStore<Gauge>,
    healing_events: Kinds,
    target_events: Kinds,
    generation_events: Kinds,
    resilver_volumes: Gauge,
    resilver_dirty_blocks: Family<[(&'static str, String); 1], Gauge>,
    resilver_events: Kinds,
    s3: S3Metrics,
    security: SecurityMetrics,
    reactor: reactor::Counters,
}

impl Scrape {
    pub(crate) fn new(s3: S3Metrics, security: SecurityMetrics) -> Self {
        Self {
            names: Vec::new(),
            s3,
            security,
            ..Self::default()
        }
    }

    /// Adds the current values of one reactor.
    pub(crate) fn add(&mut self, state: ReactorState<'_>) {
        self.names = state
            .paths
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        for (index, store) in state.slices.stores() {
            self.add_store(index, store);
            let corrupt = state.healing.map_or(0, |h| h.findings_of(index));
            let label = [("store", self.names[index].clone())];
            let gauge = self.corrupt_blocks.get_or_create(&label);
            gauge.set(i64::try_from(corrupt).unwrap_or(i64::MAX));
        }
        if let Some(healing) = state.healing {
            self.add_healing(healing);
        }
        let c = state.target.counters();
        count(
            &self.target_events,
            [
                ("connections_accepted", c.connections_accepted),
                ("connections_refused", c.connections_refused),
                ("handshakes_failed", c.handshakes_failed),
                ("authentications_failed", c.authentications_failed),
                ("connections_evicted", c.connections_evicted),
                ("connections_stalled", c.connections_stalled),
                ("associations_begun", c.associations_begun),
                ("commands_admitted", c.commands_admitted),
                ("commands_failed", c.commands_failed),
                ("receives", c.receives),
                ("sends", c.sends),
                ("received_bytes", c.received_bytes),
                ("sent_bytes", c.sent_bytes),
                ("buffer_waits", c.buffer_waits),
                ("batch_pauses", c.batch_pauses),
                ("r2ts", c.r2ts),
                ("digest_errors", c.digest_errors()),
                ("breaches", c.violations.iter().sum()),
            ],
        );
        let c = state.slices.drop_counters();
        let drops = [("dropped", c.dropped), ("refused", c.refused)];
        count(&self.generation_events, drops);
        self.add_offline_resilvers(state.offline_volumes);
        self.s3.add(state.slices);
        self.security.add(state.slices);
        self.reactor = self.reactor + state.reactor;
    }

    fn add_store(&self, index: usize, store: &store::Store) {
        let name = &self.names[index];
        let label = |kind| StoreKind {
            store: name.clone(),
            kind,
        };
        let usage = store.usage();
        let (cache_bytes, cache_bytes_max) = store.checksum_cache_bytes();
        for (kind, value) in [
            ("capacity", usage.capacity_bytes),
            ("free", usage.free_bytes),
            ("returning", usage.returning_bytes),
            ("journal", usage.journal_bytes),
            ("journal_used", usage.journal_used_bytes),
            ("checksum_cache", cache_bytes_max),
            ("checksum_cache_used", cache_bytes),
        ] {
            let gauge = self.store_bytes.get_or_create(&label(kind));
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        for (kind, value) in store_events(&store.counters()) {
            let counter = self.store_events.get_or_create(&label(kind));
            counter.inc_by(value);
        }
        let volatile = self
            .volatile_cache
            .get_or_create(&[("store", name.clone())]);
        volatile.set(store.has_volatile_cache().into());
        let c = store.scrub_counters();
        let passes = self.scrub_passes.get_or_create(&[("store", name.clone())]);
        passes.inc_by(c.passes);
        let overdue = self.scrub_overdue.get_or_create(&[("store", name.clone())]);
        overdue.set(c.overdue.into());
        for (kind, value) in [
            ("read", c.blocks),
            ("unknown", c.unknown),
            ("unreadable", c.unreadable),
            ("rotten", c.corrupt),
            ("metadata_damaged", c.metadata_damaged),
            ("metadata_torn", c.metadata_torn),
        ] {
            let counter = self.scrub_blocks.get_or_create(&label(kind));
            counter.inc_by(value);
        }
    }

    /// Adds the counters of the healing of corrupt blocks.
    fn add_healing(&self, healing: &Healing) {
        let c = healing.counters();
        count(
            &self.healing_events,
            [
                ("found", c.found),
                ("not_remembered", c.not_remembered),
                ("healed", c.healed),
                ("confirmed", c.confirmed),
                ("guessed", c.guessed),
                ("moot", c.no_longer_needed),
                ("other_content", c.checksum_mismatches),
                ("unread", c.fetches_failed),
                ("failed", c.failed),
            ],
        );
    }

    /// Adds the metrics of offline resilvers.
    fn add_offline_resilvers(&self, offline_volumes: &OfflineVolumes) {
        let here = i64::try_from(offline_volumes.list().count()).unwrap_or(i64::MAX);
        self.resilver_volumes.inc_by(here);
        let volumes = offline_volumes.list();
        for (volume, status) in volumes.filter_map(|id| Some((id, offline_volumes.status(id)?))) {
            let blocks: u64 = status.stores.values().map(|s| s.dirty_blocks).sum();
            let label = [("volume", volume.to_string())];
            let gauge = self.resilver_dirty_blocks.get_or_create(&label);
            gauge.set(i64::try_from(blocks).unwrap_or(i64::MAX));
        }
        let c = offline_volumes.counters();
        count(
            &self.resilver_events,
            [
                ("begun", c.begun),
                ("let_go", c.detached),
                ("rollbacks", c.rollbacks),
                ("fenced", c.fenced),
                ("failed", c.failed),
                ("resilvers", c.resilvers),
                ("resilvered_bytes", c.resilvered_bytes),
            ],
        );
    }

    fn register_scrub(&self, registry: &mut Registry) {
        registry.register(
            "store_scrub_passes",
            "Completed scrub passes of a store",
            self.scrub_passes.clone(),
        );
        registry.register(
            "store_scrub_overdue",
            "1 if a scrub pass of a store takes much longer than scrub_days",
            self.scrub_overdue.clone(),
        );
        registry.register(
            "store_scrub_blocks",
            "Blocks that the scrub of a store read, and those of them that had no known checksum, \
             were unreadable, were corrupt, or were damaged metadata",
            self.scrub_blocks.clone(),
        );
    }

    /// Registers all metrics with their names and help texts.
    pub(crate) fn registry(self) -> Registry {
        let mut registry = new_registry();
        self.register_scrub(&mut registry);
        registry.register(
            "store_bytes",
            "Space of a store, in bytes",
            self.store_bytes,
        );
        registry.register(
            "store_events",
            "Operations and events of a store",
            self.store_events,
        );
        registry.register(
            "store_volatile_cache",
            "1 if a store flushes its device, 0 if the device is write-through",
            self.volatile_cache,
        );
        registry.register(
            "store_spoiled_blocks",
            "Corrupt blocks of a store that are not healed yet",
            self.corrupt_blocks,
        );
        registry.register(
            "healing_events",
            "Corrupt blocks that were found, and the outcomes of their repairs",
            self.healing_events,
        );
        registry.register(
            "target_events",
            "Events of the NVMe/TCP target",
            self.target_events,
        );
        registry.register(
            "generation_events",
            "Generations of deleted snapshots that stores dropped or refused to drop",
            self.generation_events,
        );
        registry.register(
            "maintenance_volumes",
            "Volumes that this server has attached for an offline resilver, a snapshot or a rollback",
            self.resilver_volumes,
        );
        registry.register(
            "maintenance_dirty_blocks",
            "Blocks that are known to be missing on the replicas of a volume in an offline resilver",
            self.resilver_dirty_blocks,
        );
        registry.register(
            "maintenance_events",
            "Offline resilvers and rollbacks on this server, and their outcomes",
            self.resilver_events,
        );
        self.s3.register(&mut registry);
        self.security.register(&mut registry);
        daemon::metrics::register_reactor(&mut registry, self.reactor);
        registry
    }
}

fn new_registry() -> Registry {
    let mut registry = Registry::with_prefix("ubs");
    let labels = vec![
        ("version", env!("CARGO_PKG_VERSION")),
        ("program", "storaged"),
    ];
    registry.register("build", "The program and its version", Info::new(labels));
    registry
}

fn store_events(c: &store::Counters) -> [(&'static str, u64); 32] {
    [
        ("reads", c.reads),
        ("writes", c.writes),
        ("zeroes", c.zeroes),
        ("flushes", c.flushes),
        ("read_bytes", c.read_bytes),
        ("write_bytes", c.write_bytes),
        ("faults", c.faults),
        ("device_ops_queued", c.device_ops_queued),
        ("device_reads", c.device.reads),
        ("device_writes", c.device.writes),
        ("device_durable_writes", c.device.durable_writes),
        ("device_write_bytes", c.device.write_bytes),
        ("device_flushes", c.device.flushes),
        ("journal_commits", c.core.journal_commits),
        ("marks", c.core.marks),
        ("first_writes", c.core.first_writes),
        ("extents_allocated", c.core.extents_allocated),
        ("extents_recycled", c.core.extents_recycled),
        ("trims", c.core.trims),
        ("trims_failed", c.core.trims_failed),
        ("blocks_verified", c.core.blocks_verified),
        ("blocks_unverified", c.core.blocks_unverified),
        ("blocks_rotten", c.core.blocks_corrupt),
        ("blocks_healed", c.core.blocks_healed),
        ("blocks_doubtful", c.core.blocks_doubtful),
        ("blocks_confirmed", c.core.blocks_confirmed),
        ("blocks_guessed", c.core.blocks_guessed),
        ("checksum_cache_hits", c.core.checksum_cache_hits),
        ("checksum_cache_misses", c.core.checksum_cache_misses),
        ("checksum_blocks_read", c.core.checksum_blocks_read),
        ("checksum_blocks_written", c.core.checksum_blocks_written),
        ("checksum_blocks_damaged", c.core.checksum_blocks_damaged),
    ]
}
