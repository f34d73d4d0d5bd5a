//! Helps to detect a store that was reverted to an old disk image. An *open ID* is a point in its history. This
//! module tracks the last one that each store of a volume reported to metad or to this client.
//!
//! The client sends it whenever it opens the slice. A store that was reverted to an old disk image detects that from
//! the ID, before it serves any read.

use crate::api::SlicePath;
use crate::core::Answer;
use shardmap::grant::Equal;
use shardmap::units::{Nsid, OpenId, ReplicaId};
use slice::wire::KnownOpenIds;
use std::collections::BTreeMap;

/// Returns the open ID in a store's answer, and its proof.
pub(super) fn reported_open_id(answer: &Answer) -> Option<(OpenId, u64)> {
    if let Answer::Status(status) = answer {
        Some((status.open_id, status.open_id_proof))
    } else if let Answer::History(history) = answer {
        Some((history.current.open_id, history.current.proof))
    } else {
        None
    }
}

/// The known open IDs, by namespace ID.
#[derive(Debug, Default)]
pub(super) struct OpenIds(BTreeMap<Nsid, KnownOpenIds>);

impl OpenIds {
    /// Starts with the open IDs from metad's grant, and with those of the previous holder in a switchover. With `as_seen`
    /// they count as seen by this client, so a store that has been reverted since reports even a last copy as incomplete.
    pub(super) fn from_grant(
        slices: &BTreeMap<ReplicaId, SlicePath>,
        report: Option<&Equal>,
        as_seen: bool,
    ) -> Self {
        let known = |(store, slice): (&ReplicaId, &SlicePath)| {
            let recorded = slice.open_id;
            let reported = report.and_then(|report| report.open_ids.get(store));
            let (from_store, from_metad) = match reported.copied().unwrap_or(recorded) {
                reported if !as_seen => (OpenId(0), reported.max(recorded)),
                reported if recorded.continues(reported) => (recorded, reported),
                reported => (reported, recorded),
            };
            (
                slice.nsid,
                KnownOpenIds {
                    from_store,
                    from_metad,
                    proof: 0,
                },
            )
        };
        Self(slices.iter().map(known).collect())
    }

    /// Returns the open IDs to send when the slice is opened. The core's claim replaces them, except for a new slice.
    pub(super) fn of(&self, slice: Nsid, claim: Option<KnownOpenIds>) -> Option<KnownOpenIds> {
        self.0.get(&slice).map(|known| claim.unwrap_or(*known))
    }

    /// Records the open ID that the store itself has reported, and its proof. The status of a slice repeats the first ID
    /// of the opening, which does not replace a later one.
    pub(super) fn record(&mut self, slice: Nsid, from_store: OpenId, proof: u64) {
        let known = self.0.get(&slice).map(|known| known.from_store);
        if known.is_some_and(|known| known != from_store && known.continues(from_store)) {
            return;
        }
        let from_metad = OpenId(0);
        self.0.insert(
            slice,
            KnownOpenIds {
                from_store,
                from_metad,
                proof,
            },
        );
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_open_id_from_the_store_replaces_the_one_from_metad() {
        let path = SlicePath {
            nsid: Nsid(7),
            address: ([127, 0, 0, 1], 1).into(),
            subsystem_nqn: String::new(),
            open_id: OpenId(3),
            leaving: false,
        };
        let slices = BTreeMap::from([(ReplicaId(1), path)]);
        let mut open_ids = OpenIds::from_grant(&slices, None, false);
        let known = |from_store, from_metad, proof| {
            let [from_store, from_metad] = [from_store, from_metad].map(OpenId);
            Some(KnownOpenIds {
                from_store,
                from_metad,
                proof,
            })
        };
        assert_eq!(open_ids.of(Nsid(7), None), known(0, 3, 0));
        assert_eq!(
            OpenIds::from_grant(&slices, None, true).of(Nsid(7), None),
            known(3, 3, 0)
        );
        assert_eq!(open_ids.of(Nsid(8), None), None);
        open_ids.record(Nsid(7), OpenId(5), 9);
        assert_eq!(open_ids.of(Nsid(7), None), known(5, 0, 9));
        open_ids.record(Nsid(7), OpenId(1 << 32 | 5), 8);
        open_ids.record(Nsid(7), OpenId(5), 9);
        assert_eq!(open_ids.of(Nsid(7), None), known(1 << 32 | 5, 0, 8));

        let report = Equal {
            open_ids: [(ReplicaId(1), OpenId(4))].into(),
            ..Equal::default()
        };
        let resumed = OpenIds::from_grant(&slices, Some(&report), true);
        assert_eq!(
            resumed.of(Nsid(7), None),
            known(4, 3, 0),
            "only the previous holder knew this ID"
        );
    }
}
