//! The Prometheus metrics of clientd, for which each reactor copies its values during a scrape.

use host::SwitchoverTotals;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use volume::latency::{Histogram, Latencies};
use volume::{SecurityStatus, VolumeStatus, Volumes};

/// The current values of one reactor.
#[derive(Debug)]
pub(crate) struct ReactorMetrics {
    statuses: BTreeMap<VolumeId, VolumeStatus>,
    latencies: BTreeMap<VolumeId, Latencies>,
    store_latencies: BTreeMap<(VolumeId, ReplicaId), Latencies>,
    throttled_ns: BTreeMap<VolumeId, u64>,
    switchovers: BTreeMap<VolumeId, SwitchoverTotals>,
    buffer_bytes: u64,
    security: SecurityStatus,
    digest_errors: u64,
    counters: reactor::Counters,
}

impl ReactorMetrics {
    pub(crate) fn of(
        volumes: &Volumes,
        throttled_ns: impl Fn(VolumeId) -> u64,
        switchovers: BTreeMap<VolumeId, SwitchoverTotals>,
        buffer_bytes: u64,
        counters: reactor::Counters,
    ) -> Self {
        let status = |id| Some((id, volumes.status(id)?));
        let latencies = |id| Some((id, *volumes.latencies(id)?));
        let of_stores = |id| {
            volumes
                .store_latencies(id)
                .map(move |(store, of)| ((id, store), *of))
        };
        Self {
            statuses: volumes.list().filter_map(status).collect(),
            latencies: volumes.list().filter_map(latencies).collect(),
            store_latencies: volumes.list().flat_map(of_stores).collect(),
            throttled_ns: volumes.list().map(|id| (id, throttled_ns(id))).collect(),
            switchovers,
            buffer_bytes,
            security: volumes.security_status(),
            digest_errors: volumes.initiator_counters().wrong_digests,
            counters,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VolumeKind {
    volume: String,
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReplicaKind {
    volume: String,
    store: u32,
}

const fn by_kind(of: &Latencies) -> [(&'static str, Histogram); 3] {
    [
        ("reads", of.reads),
        ("writes", of.writes),
        ("flushes", of.flushes),
    ]
}

/// A copy of the histograms that the data path keeps.
#[derive(Debug)]
struct Histograms(Vec<(VolumeKind, Histogram)>);

impl Histograms {
    fn of(reactors: &[ReactorMetrics]) -> Self {
        let timed: BTreeMap<_, _> = reactors.iter().flat_map(|r| &r.latencies).collect();
        let all = timed.into_iter().flat_map(|(id, of)| {
            by_kind(of).map(|(kind, histogram)| {
                (
                    VolumeKind {
                        volume: id.to_string(),
                        kind,
                    },
                    histogram,
                )
            })
        });
        Self(all.collect())
    }
}

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let seconds = |ns| Duration::from_nanos(ns).as_secs_f64();
        for (labels, histogram) in &self.0 {
            let buckets = histogram
                .buckets()
                .map(|(bound, count)| (bound.map_or(f64::INFINITY, seconds), count));
            let buckets: Vec<(f64, u64)> = buckets.collect();
            let (sum, count) = (seconds(histogram.sum_ns()), histogram.count());
            let mut series = encoder.encode_family(labels)?;
            series.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Returns a registry with the current values of all metrics. A volume that has moved to another reactor during the
/// scrape is counted once.
pub(crate) fn registry(reactors: &[ReactorMetrics], tls: reactor_tls::Counters) -> Registry {
    let mut registry = Registry::with_prefix("ubs");
    let labels = vec![
        ("version", env!("CARGO_PKG_VERSION")),
        ("program", "clientd"),
    ];
    registry.register("build", "The program and its version", Info::new(labels));
    let io = Family::<VolumeKind, Counter>::default();
    let dirty = Family::<ReplicaKind, Gauge>::default();
    let redundancy = Family::<VolumeKind, Gauge>::default();
    let statuses: BTreeMap<_, _> = reactors.iter().flat_map(|r| &r.statuses).collect();
    for (id, status) in statuses {
        let volume = id.to_string();
        for (kind, value) in events_of(status) {
            let label = VolumeKind {
                volume: volume.clone(),
                kind,
            };
            io.get_or_create(&label).inc_by(value);
        }
        for (store, s) in &status.stores {
            let label = ReplicaKind {
                volume: volume.clone(),
                store: store.0,
            };
            let blocks = i64::try_from(s.dirty_blocks).unwrap_or(i64::MAX);
            dirty.get_or_create(&label).set(blocks);
        }
        for (kind, count) in [("have", status.isr.len()), ("stores", status.stores.len())] {
            let label = VolumeKind {
                volume: volume.clone(),
                kind,
            };
            let count = i64::try_from(count).expect("a handful of stores");
            redundancy.get_or_create(&label).set(count);
        }
    }
    registry.register("volume_events", "Requests and events of a volume", io);
    registry.register(
        "replica_dirty_blocks",
        "Blocks that a replica is known to have missed",
        dirty,
    );
    let help = "In-sync stores (have) and all stores (stores) of a volume";
    registry.register("volume_redundancy", help, redundancy);
    let help = "Duration of the successful requests of a volume";
    registry.register("volume_latency_seconds", help, Histograms::of(reactors));
    register_store_latencies(&mut registry, reactors);
    register_waiting_writes(&mut registry, reactors);
    register_retained_bytes(&mut registry, reactors);
    register_throttling(&mut registry, reactors);
    register_switchovers(&mut registry, reactors);
    register_reactors(&mut registry, reactors);
    register_security(&mut registry, reactors);
    daemon::metrics::register_tls(&mut registry, tls);
    registry
}

fn events_of(status: &VolumeStatus) -> [(&'static str, u64); 15] {
    let c = status.counters;
    [
        ("reads", c.reads),
        ("writes", c.writes),
        ("zeroes", c.zeroes),
        ("flushes", c.flushes),
        ("faults", c.faults),
        ("read_bytes", c.read_bytes),
        ("written_bytes", c.written_bytes),
        ("read_failovers", c.read_failovers),
        ("reads_repeated", c.reads_repeated),
        ("degrades", c.degrades),
        ("resilvered_bytes", c.resilvered_bytes),
        ("resends", c.resends),
        ("resent_bytes", c.resent_bytes),
        ("metad_requests", c.metad_requests),
        ("admin_commands", c.admin_commands),
    ]
}

fn register_waiting_writes(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    let waiting = Family::<[(&'static str, String); 1], Gauge>::default();
    for (id, status) in reactors.iter().flat_map(|r| &r.statuses) {
        let count = i64::try_from(status.waiting_writes).expect("the queue is bounded");
        waiting
            .get_or_create(&[("volume", id.to_string())])
            .set(count);
    }
    let help = "Writes that wait for space on a full store";
    registry.register("volume_waiting_writes", help, waiting);
}

fn register_retained_bytes(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    let retained = Family::<[(&'static str, String); 1], Gauge>::default();
    for (id, status) in reactors.iter().flat_map(|r| &r.statuses) {
        let bytes = i64::try_from(status.counters.retained_bytes).expect("it fits the arena");
        retained
            .get_or_create(&[("volume", id.to_string())])
            .set(bytes);
    }
    let help = "Unflushed data that the host retains to send it again after a crash of the servers";
    registry.register("volume_retained_bytes", help, retained);
}

fn register_throttling(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    let seconds = Family::<[(&'static str, String); 1], Counter<f64, AtomicU64>>::default();
    let all: BTreeMap<_, _> = reactors.iter().flat_map(|r| &r.throttled_ns).collect();
    for (id, ns) in all {
        seconds
            .get_or_create(&[("volume", id.to_string())])
            .inc_by(Duration::from_nanos(*ns).as_secs_f64());
    }
    let help = "Time in which a request of a volume waited for its IOPS or bandwidth limit";
    registry.register("volume_throttled_seconds", help, seconds);
}

fn register_switchovers(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    type Labels = [(&'static str, String); 1];
    let releases = Family::<Labels, Counter>::default();
    let seconds = Family::<Labels, Counter<f64, AtomicU64>>::default();
    let all: BTreeMap<_, _> = reactors.iter().flat_map(|r| &r.switchovers).collect();
    for (id, totals) in all {
        let labels = [("volume", id.to_string())];
        let waited = Duration::from_nanos(totals.waited_ns);
        releases.get_or_create(&labels).inc_by(totals.releases);
        seconds.get_or_create(&labels).inc_by(waited.as_secs_f64());
    }
    let help = "Times that this host released the disk of a virtual machine and kept its device";
    registry.register("volume_switchovers", help, releases);
    let help = "Time in which a request waited for a volume to switch over to this host";
    registry.register("volume_switchover_wait_seconds", help, seconds);
}

/// Registers the number and the total duration of the requests to each store. Histograms would add hundreds of series
/// for each volume.
fn register_store_latencies(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    type Labels = [(&'static str, String); 3];
    let requests = Family::<Labels, Counter>::default();
    let seconds = Family::<Labels, Counter<f64, AtomicU64>>::default();
    let all: BTreeMap<_, _> = reactors.iter().flat_map(|r| &r.store_latencies).collect();
    for ((volume, store), latencies) in all {
        for (kind, histogram) in by_kind(latencies) {
            let labels = [
                ("volume", volume.to_string()),
                ("store", store.real_id().to_string()),
                ("kind", kind.to_owned()),
            ];
            let sum = Duration::from_nanos(histogram.sum_ns());
            requests.get_or_create(&labels).inc_by(histogram.count());
            seconds.get_or_create(&labels).inc_by(sum.as_secs_f64());
        }
    }
    let help = "Successful requests of a volume to one of its stores";
    registry.register("replica_requests", help, requests);
    let help = "Total duration of the successful requests of a volume to one of its stores";
    registry.register("replica_request_seconds", help, seconds);
}

/// Registers the reactor of each volume, and the sums of the reactors' counters and buffers.
fn register_reactors(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    let placement = Family::<[(&'static str, String); 1], Gauge>::default();
    let mut sum = reactor::Counters::default();
    for (index, reactor) in (0..).zip(reactors) {
        sum = sum + reactor.counters;
        for volume in reactor.statuses.keys().chain(reactor.switchovers.keys()) {
            let label = [("volume", volume.to_string())];
            placement.get_or_create(&label).set(index);
        }
    }
    let help = "The index of the reactor that serves a volume";
    registry.register("volume_reactor", help, placement);
    let buffers: Gauge = Gauge::default();
    let bytes: u64 = reactors.iter().map(|reactor| reactor.buffer_bytes).sum();
    buffers.set(i64::try_from(bytes).expect("they fit into memory"));
    let help = "Size of the IO buffers that are in use";
    registry.register("host_buffer_bytes", help, buffers);
    daemon::metrics::register_reactor(registry, sum);
}

/// Registers how the associations of all reactors are protected.
fn register_security(registry: &mut Registry, reactors: &[ReactorMetrics]) {
    let associations = Family::<[(&'static str, &'static str); 1], Gauge>::default();
    let (renewals, refused): (Counter, Counter) = Default::default();
    for status in reactors.iter().map(|reactor| reactor.security) {
        for (kind, count) in [
            ("plaintext", status.plaintext),
            ("clear", status.clear),
            ("encrypted", status.encrypted),
        ] {
            let label = [("kind", kind)];
            associations.get_or_create(&label).inc_by(count.into());
        }
        renewals.inc_by(status.renewals);
        refused.inc_by(status.tickets_refused);
    }
    let help = "Associations with storage servers: not authenticated (plaintext), authenticated (clear), or also encrypted";
    registry.register("host_associations", help, associations);
    let help =
        "Associations that were replaced because the security policy or the certificate changed";
    registry.register("host_association_renewals", help, renewals);
    let help = "Tickets that a storage server refused";
    registry.register("host_tickets_refused", help, refused);
    let digest_errors: Counter = Counter::default();
    digest_errors.inc_by(reactors.iter().map(|reactor| reactor.digest_errors).sum());
    let help = "Messages to or from storage servers that were corrupted in transit";
    registry.register("host_digest_errors", help, digest_errors);
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::{ArenaConfig, UringConfig, UringDriver};
    use shardmap::generations::VolumeGenerations;
    use shardmap::map::{Shape, VolumeMap};
    use shardmap::units::{Epoch, MembershipSeq, Nsid, OpenId, ReplicaId, VolumeId};
    use volume::{AttachGrant, SlicePath, VolumeOptions, VolumesConfig};

    const STORE: ReplicaId = ReplicaId(1);

    /// Returns the grant of a volume whose only store does not answer.
    fn grant() -> AttachGrant {
        let shape = Shape::single(1024);
        let path = SlicePath {
            nsid: Nsid(1),
            address: ([127, 0, 0, 1], 1).into(),
            subsystem_nqn: "nqn.2026-01.io.ublkstor:storaged:1".into(),
            open_id: OpenId::default(),
            leaving: false,
        };
        AttachGrant {
            volume: VolumeId([9; 16]),
            map: VolumeMap {
                size_blocks: 1024,
                shape,
                stores: vec![STORE],
                replica_sets: Vec::new(),
                desired_replicas: 0,
                desired_stride_factor: 0,
                strides_apart: false,
            },
            epoch: Epoch(1),
            seq: MembershipSeq(1),
            isr: [STORE].into(),
            verified: true,
            declared_lost: [].into(),
            takeover: None,
            resumes_device: false,
            generations: VolumeGenerations::default(),
            ticket: Vec::new(),
            slices: [(STORE, path)].into(),
            options: VolumeOptions::default(),
            view: None,
            equal: None,
        }
    }

    /// Returns the metrics of reactors that have one volume each, and have run three iterations each.
    fn scrape(volumes: &[VolumeId]) -> String {
        let reactors: Vec<_> = volumes.iter().map(|id| reactor_with(*id)).collect();
        let mut text = String::new();
        prometheus_client::encoding::text::encode(
            &mut text,
            &registry(&reactors, reactor_tls::Counters::default()),
        )
        .unwrap();
        text
    }

    fn reactor_with(volume: VolumeId) -> ReactorMetrics {
        let arena = ArenaConfig::of([64, 16, 16]);
        let config = UringConfig {
            arena,
            ..UringConfig::default()
        };
        let mut driver = UringDriver::new(config).unwrap();
        let initiator = nvmf::initiator::Config::new(1, "nqn.x".into(), [1; 16]);
        let mut volumes = Volumes::new(VolumesConfig {
            owner: 2,
            initiator,
            seed: 1,
        });
        let grant = AttachGrant { volume, ..grant() };
        volumes.attach(&mut driver, &grant).unwrap();
        let counters = reactor::Counters {
            iterations: 3,
            ..reactor::Counters::default()
        };
        ReactorMetrics::of(
            &volumes,
            |_| 1_500_000_000,
            [(
                volume,
                SwitchoverTotals {
                    releases: 3,
                    waited_ns: 250_000_000,
                },
            )]
            .into(),
            4096,
            counters,
        )
    }

    #[test]
    fn the_counters_of_reactors_are_summed_and_each_volume_is_listed_once() {
        let (one, two) = (VolumeId([1; 16]), VolumeId([2; 16]));
        let text = scrape(&[one, two, one]);
        for line in [
            "ubs_reactor_events_total{kind=\"turns\"} 9\n".to_owned(),
            "ubs_host_buffer_bytes 12288\n".to_owned(),
            format!("ubs_volume_switchovers_total{{volume=\"{one}\"}} 3\n"),
            format!("ubs_volume_switchover_wait_seconds_total{{volume=\"{one}\"}} 0.25\n"),
            format!("ubs_volume_throttled_seconds_total{{volume=\"{one}\"}} 1.5\n"),
            format!("ubs_volume_reactor{{volume=\"{two}\"}} 1\n"),
            format!(
                "ubs_replica_request_seconds_total{{volume=\"{two}\",store=\"store-1\",kind=\"writes\"}} 0"
            ),
        ] {
            assert!(text.contains(&line), "{text}");
        }
        assert_eq!(text.matches("le=\"+Inf\"").count(), 6, "{text}");
    }

    #[test]
    fn the_interface_keeps_metrics() {
        let text = scrape(&[grant().volume]);
        assert_eq!(text.matches("le=\"+Inf\"").count(), 3, "{text}");
        let there = interface::metrics("clientd", &text);
        interface::assert_compatible("metrics-clientd.txt", &there);
    }
}
