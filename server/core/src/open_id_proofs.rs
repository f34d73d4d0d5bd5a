//! Decides whether a host's open ID, which a store does not know, shows that the store was reverted (rule B3).
//!
//! storaged reports each open ID with a proof, which is an HMAC under a secret from its data directory. An image of the
//! server contains the secret, so a reverted server can verify the IDs of the history that it has lost.
//! An ID without a proof affects only the host's own slice (rule B8).

use ring::hmac;
use shardmap::units::{Moment, Nsid, OpenId};
use std::collections::BTreeMap;
use uuid::Uuid;

/// The number of open IDs that a host may claim a store has lost, unless it has a proof. Without this limit, one false
/// claim could advance the store's counter to where its real IDs are no longer plausible.
const LOST_OPEN_IDS_MAX: u64 = 1 << 16;
/// How long hosts have to reconnect to a store for which they may hold proofs under another secret.
const GRACE_MS: u64 = 600_000;

/// An open ID that a host has presented, and that is not in the store's history.
#[derive(Clone, Copy, Debug)]
pub struct RevertClaim {
    pub nsid: Nsid,
    pub unknown: OpenId,
    pub proof: u64,
    /// The store's own open ID.
    pub current: OpenId,
}

/// The consequence of a [`RevertClaim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// The store cannot have had the ID. Only the host is refused.
    Impossible,
    CloseStore,
    /// The slice is no longer served, and must be reported to metad.
    CloseSlice,
    /// metad already knows of the revert, and lets the slice serve.
    SliceKept,
}

/// Issues and verifies the proofs for the stores of one reactor. The default value has no secret, and requires none.
#[derive(Clone, Debug, Default)]
pub struct OpenIdProofs {
    key: Option<hmac::Key>,
    hosts_return_proofs: bool,
    /// The store that last opened at each index.
    stores: BTreeMap<usize, Uuid>,
    /// From when each store requires proofs. A store without an entry waits for the check of metad's record.
    required_from: BTreeMap<Uuid, Moment>,
    /// The slices with an unproved claim, by the index of their store, and whether each is served.
    claimed: BTreeMap<(usize, Nsid), bool>,
}

impl OpenIdProofs {
    /// `served` lists the stores that an earlier process has served under this secret.
    pub fn new(secret: &[u8], served: impl IntoIterator<Item = Uuid>) -> Self {
        Self {
            key: Some(hmac::Key::new(hmac::HMAC_SHA256, secret)),
            required_from: served.into_iter().map(|store| (store, Moment(0))).collect(),
            ..Self::default()
        }
    }

    /// Records that the cluster is at level 14, where every host returns the proofs that it receives.
    pub const fn on_hosts_upgraded(&mut self) {
        self.hosts_return_proofs = true;
    }

    /// A store without slices has no stale data to serve, so it needs no grace period.
    pub fn on_opened(&mut self, index: usize, store: Uuid, has_slices: bool) {
        self.stores.insert(index, store);
        // The disk may have been reverted again.
        self.claimed
            .retain(|(at, _), serves| *at != index || !*serves);
        if !has_slices {
            self.required_from.entry(store).or_insert(Moment(0));
        }
    }

    /// Records that the store has the open ID from metad's record.
    pub fn on_confirmed(&mut self, now: Moment, index: usize) {
        if let Some(store) = self.stores.get(&index) {
            let from = now.plus_ms(GRACE_MS);
            self.required_from.entry(*store).or_insert(from);
        }
    }

    /// Returns the proof for an open ID of the store at this index.
    pub fn proof(&self, index: usize, open_id: OpenId) -> Option<u64> {
        let mut context = hmac::Context::with_key(self.key.as_ref()?);
        context.update(self.stores.get(&index)?.as_bytes());
        context.update(&open_id.0.to_le_bytes());
        let tag = context.sign();
        tag.as_ref().first_chunk().copied().map(u64::from_le_bytes)
    }

    pub fn serves(&self, index: usize, nsid: Nsid) -> bool {
        self.claimed.get(&(index, nsid)) != Some(&false)
    }

    /// Applies metad's answer about a slice with an unproved claim.
    pub fn set_served(&mut self, index: usize, nsid: Nsid, serves: bool) {
        self.claimed.insert((index, nsid), serves);
    }

    pub fn on_removed(&mut self, index: usize, nsid: Nsid) {
        self.claimed.remove(&(index, nsid));
    }

    /// Handles a claim about a slice that is served.
    pub fn on_claim(
        &mut self,
        now: Moment,
        index: usize,
        claim: RevertClaim,
        requires_security: bool,
    ) -> ClaimOutcome {
        let lost = claim.unknown.0.saturating_sub(claim.current.0) >> 32;
        let is_proved = self.proof(index, claim.unknown) == Some(claim.proof);
        if !claim.unknown.is_plausible() || lost > LOST_OPEN_IDS_MAX && !is_proved {
            ClaimOutcome::Impossible
        } else if self.accepts(now, index, claim, requires_security) {
            ClaimOutcome::CloseStore
        } else if *self.claimed.entry((index, claim.nsid)).or_insert(false) {
            ClaimOutcome::SliceKept
        } else {
            ClaimOutcome::CloseSlice
        }
    }

    /// Returns whether the claim has a valid proof or needs none.
    fn accepts(
        &self,
        now: Moment,
        index: usize,
        claim: RevertClaim,
        requires_security: bool,
    ) -> bool {
        let store = self.stores.get(&index);
        let from = store.and_then(|store| self.required_from.get(store));
        let needs_proof =
            requires_security && self.hosts_return_proofs && from.is_some_and(|from| *from <= now);
        !needs_proof
            || self
                .proof(index, claim.unknown)
                .is_none_or(|proof| proof == claim.proof)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const STORES: [Uuid; 2] = [Uuid::from_u128(1), Uuid::from_u128(2)];
    const START: Moment = Moment(0);
    const UNPROVED: RevertClaim = RevertClaim {
        nsid: Nsid(7),
        unknown: OpenId(5 << 32),
        proof: 0,
        current: OpenId(3 << 32),
    };

    fn server(secret: &[u8], served: &[Uuid]) -> OpenIdProofs {
        let mut proofs = OpenIdProofs::new(secret, served.iter().copied());
        proofs.on_hosts_upgraded();
        proofs.on_opened(0, STORES[0], true);
        proofs.on_opened(1, STORES[1], false);
        proofs
    }

    #[test]
    fn only_a_proof_for_the_same_secret_store_and_id_closes_a_store() {
        let (lost, reverted) = (server(b"a", &STORES), server(b"a", &STORES));
        let accepts = |proof: Option<u64>| {
            let proof = proof.unwrap();
            reverted.accepts(START, 0, RevertClaim { proof, ..UNPROVED }, true)
        };
        assert!(accepts(lost.proof(0, UNPROVED.unknown)));
        assert!(!accepts(Some(0)));
        assert!(!accepts(lost.proof(0, UNPROVED.current)));
        assert!(!accepts(lost.proof(1, UNPROVED.unknown)));
        assert!(!accepts(server(b"b", &STORES).proof(0, UNPROVED.unknown)));
    }

    #[test]
    fn an_unproved_claim_closes_only_its_slice_until_metad_keeps_it() {
        let mut proofs = server(b"a", &STORES);
        assert_eq!(
            proofs.on_claim(START, 0, UNPROVED, true),
            ClaimOutcome::CloseSlice
        );
        proofs.on_opened(0, STORES[0], true);
        assert!(!proofs.serves(0, UNPROVED.nsid) && proofs.serves(0, Nsid(8)));
        proofs.set_served(0, UNPROVED.nsid, true);
        assert_eq!(
            proofs.on_claim(START, 0, UNPROVED, true),
            ClaimOutcome::SliceKept
        );
        assert!(proofs.serves(0, UNPROVED.nsid));
        proofs.on_opened(0, STORES[0], true);
        assert_eq!(
            proofs.on_claim(START, 0, UNPROVED, true),
            ClaimOutcome::CloseSlice
        );
    }

    #[test]
    fn an_id_that_is_days_ahead_needs_a_proof_even_without_security() {
        let mut proofs = server(b"a", &STORES);
        let unknown = OpenId(1_000_000 << 32);
        let outcomes = [0, proofs.proof(0, unknown).unwrap()].map(|proof| {
            proofs.on_claim(
                START,
                0,
                RevertClaim {
                    unknown,
                    proof,
                    ..UNPROVED
                },
                false,
            )
        });
        assert_eq!(
            outcomes,
            [ClaimOutcome::Impossible, ClaimOutcome::CloseStore]
        );
    }

    #[test]
    fn proofs_are_required_only_with_security_and_after_the_upgrade() {
        let mut proofs = OpenIdProofs::new(b"a", STORES);
        proofs.on_opened(0, STORES[0], true);
        assert!(proofs.accepts(START, 0, UNPROVED, true));
        proofs.on_hosts_upgraded();
        assert!(proofs.accepts(START, 0, UNPROVED, false));
        assert!(!proofs.accepts(START, 0, UNPROVED, true));
    }

    #[test]
    fn a_store_with_data_from_before_the_secret_has_one_grace_period() {
        let mut proofs = server(b"a", &[]);
        assert!(!proofs.accepts(START, 1, UNPROVED, true));
        let confirmed = START.plus_ms(2 * GRACE_MS);
        assert!(proofs.accepts(confirmed, 0, UNPROVED, true));
        proofs.on_confirmed(confirmed, 0);
        let late = confirmed.plus_ms(GRACE_MS - 1);
        proofs.on_opened(0, STORES[0], true);
        proofs.on_confirmed(late, 0);
        assert!(proofs.accepts(late, 0, UNPROVED, true));
        assert!(!proofs.accepts(late.plus_ms(1), 0, UNPROVED, true));
    }
}
