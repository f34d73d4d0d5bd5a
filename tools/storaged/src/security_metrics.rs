//! Collects the metrics of authentication and access control on the data path.

use crate::metrics::{Kinds, count};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use storaged_core::access::Refusal;
use storaged_shell::Slices;

#[derive(Debug, Default)]
pub(crate) struct SecurityMetrics {
    tls: reactor_tls::Counters,
    refusals: Kinds,
    associations: Family<[(&'static str, &'static str); 1], Gauge>,
}

impl SecurityMetrics {
    /// Starts with the counters of the TLS layer, which all reactors share.
    pub(crate) fn new(tls: reactor_tls::Counters) -> Self {
        Self {
            tls,
            ..Self::default()
        }
    }

    /// Adds the values of one reactor.
    pub(crate) fn add(&self, slices: &Slices) {
        let totals = Refusal::ALL.map(|one| (one.name(), slices.refusals().total(one)));
        count(&self.refusals, totals);
        for (kind, open) in slices.access().associations_by_kind() {
            let gauge = self.associations.get_or_create(&[("kind", kind)]);
            gauge.inc_by(i64::try_from(open).unwrap_or(i64::MAX));
        }
    }

    pub(crate) fn register(self, registry: &mut Registry) {
        daemon::metrics::register_tls(registry, self.tls);
        registry.register(
            "access_refusals",
            "Connections, tickets and commands that were refused, by reason",
            self.refusals,
        );
        registry.register(
            "target_associations",
            "Open associations of hosts, by how they are authenticated",
            self.associations,
        );
    }
}
