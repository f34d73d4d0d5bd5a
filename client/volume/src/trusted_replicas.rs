//! The replicas that hold every write that a device has acknowledged, as one client passes them to the next (rule K1).
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use shardmap::units::{Incarnation, Nsid, ReplicaId};
use std::collections::BTreeMap;

pub type TrustedReplicas = BTreeMap<ReplicaId, TrustedReplica>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrustedReplica {
    /// The incarnation of the store that holds the writes.
    pub incarnation: Incarnation,
    /// The replica's slice. Releases up to 0.4 did not record it.
    pub nsid: Option<Nsid>,
}

/// Returns the incarnation under which a replica is trusted. A restored metad may know a replica by another alias, and
/// a store may have several replicas of the volume, so the slice identifies it.
pub(crate) fn trusted_incarnation(
    trusted: &TrustedReplicas,
    replica: ReplicaId,
    nsid: Nsid,
) -> Option<Incarnation> {
    let is_same = |id: ReplicaId, saved: &TrustedReplica| match saved.nsid {
        Some(saved) => (id.real_id(), saved) == (replica.real_id(), nsid),
        None => id == replica,
    };
    let found = trusted.iter().find(|(id, saved)| is_same(**id, saved));
    found.map(|(_, saved)| saved.incarnation)
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::StoreId;

    fn lookup(saved: Option<u32>, (store, alias): (u32, usize), nsid: u32) -> Option<Incarnation> {
        let replica = TrustedReplica {
            incarnation: Incarnation(4),
            nsid: saved.map(Nsid),
        };
        let trusted = [(StoreId(1).first_replica(), replica)].into();
        let id = StoreId(store).replica_ids().nth(alias).unwrap();
        trusted_incarnation(&trusted, id, Nsid(nsid))
    }

    #[test]
    fn a_slice_is_trusted_under_any_alias_and_no_other_slice_is() {
        assert_eq!(lookup(Some(7), (1, 0), 7), Some(Incarnation(4)));
        assert_eq!(lookup(Some(7), (1, 2), 7), Some(Incarnation(4)));
        assert_eq!(lookup(Some(7), (1, 0), 8), None);
        assert_eq!(lookup(Some(7), (2, 0), 7), None);
    }

    #[test]
    fn a_record_without_slices_trusts_only_the_same_alias() {
        assert_eq!(lookup(None, (1, 0), 7), Some(Incarnation(4)));
        assert_eq!(lookup(None, (1, 1), 7), None);
    }
}
