//! Limits the signature checks that one identity can cause on a reactor, over all of its associations.

use shardmap::units::Moment;
use std::collections::BTreeMap;
use trust::Name;

/// The checks that an identity may cause at once. A host shows the tickets of all its volumes when it reconnects.
pub(super) const BURST: u64 = 4096;
/// The time after which one more check is allowed. A check takes less than a tenth of it.
pub(super) const INTERVAL_MS: u64 = 1;

/// For each identity, the time at which its budget will be full again.
#[derive(Debug, Default)]
pub(super) struct SignatureBudget(BTreeMap<Name, Moment>);

impl SignatureBudget {
    /// Takes one check from an identity's budget. Returns false if none is left.
    pub(super) fn take(&mut self, now: Moment, name: Name) -> bool {
        if !self.0.contains_key(&name) {
            self.0.retain(|_, full_at| *full_at > now);
        }
        let full_at = self.0.entry(name).or_insert(now);
        let next = now.max(*full_at).plus_ms(INTERVAL_MS);
        let is_allowed = next <= now.plus_ms(BURST * INTERVAL_MS);
        if is_allowed {
            *full_at = next;
        }
        is_allowed
    }
}
