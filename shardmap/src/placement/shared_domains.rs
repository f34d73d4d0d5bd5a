//! Places a volume that is spread over more stores than there are failure domains (such as servers or racks). Two of
//! its stores may share a domain if they have no shard in common, so that each shard's replicas stay in different
//! domains.

use super::{Candidate, PlacementError, PlacementRequest};
use crate::map::{Layout, Shape};
use crate::units::{ShardIndex, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Returns how many stores of one failure domain a set can contain. The replicas of a shard are neighbours, so stores
/// of one domain must be at least `replicas` positions apart.
fn max_stores_per_domain(stride: u16, replicas: u8) -> usize {
    usize::from(stride / u16::from(replicas))
}

/// Checks that there are enough stores for the stride. If not, the error names the largest stride that works.
pub(super) fn check(
    request: PlacementRequest,
    shape: Shape,
    candidates: &[Candidate],
) -> Result<(), PlacementError> {
    let mut domains: BTreeMap<&str, usize> = BTreeMap::new();
    for c in candidates {
        *domains.entry(&c.domain).or_default() += 1;
    }
    let has_stores = |stride: &u16| {
        let most = max_stores_per_domain(*stride, shape.replicas);
        let usable = domains.values().map(|stores| *stores.min(&most));
        usable.sum::<usize>() >= usize::from(*stride)
    };
    if has_stores(&shape.stride) {
        return Ok(());
    }
    let replicas = u16::from(shape.replicas);
    let step = match request.layout {
        Layout::Ring => 1,
        Layout::Block => usize::from(replicas),
    };
    let smaller = (replicas..shape.stride).step_by(step).rev();
    Err(PlacementError::TooFewStores {
        stride: shape.stride,
        stores: u16::try_from(candidates.len()).unwrap_or(u16::MAX),
        largest: { smaller }.find(has_stores).unwrap_or(replicas),
    })
}

/// Picks one store from each domain, then a second from each, and so on, emptiest first. Returns them by position.
pub(super) fn shared_set(
    candidates: &mut dyn Iterator<Item = &Candidate>,
    shape: Shape,
) -> Option<Vec<StoreId>> {
    let (stride, most) = (
        usize::from(shape.stride),
        max_stores_per_domain(shape.stride, shape.replicas),
    );
    let mut domains: BTreeMap<&str, Vec<&Candidate>> = BTreeMap::new();
    for c in candidates {
        domains.entry(&c.domain).or_default().push(c);
    }
    let mut rounds = Vec::new();
    for stores in domains.values_mut() {
        stores.sort_by_key(|c| (c.provisioned_bytes, c.store));
        rounds.extend(stores.iter().copied().take(most).enumerate());
    }
    rounds.sort_by_key(|(round, c)| (*round, c.provisioned_bytes, c.store));
    if rounds.len() < stride {
        return None;
    }
    let mut chosen: BTreeMap<&str, Vec<StoreId>> = BTreeMap::new();
    for (_, c) in &rounds[..stride] {
        chosen.entry(&c.domain).or_default().push(c.store);
    }
    let mut chosen: Vec<Vec<StoreId>> = chosen.into_values().collect();
    chosen.sort_by_key(|stores| Reverse(stores.len()));
    // Deal the stores like cards, largest domains first. Stores of one domain end up in different hands, at least one
    // hand's length apart, and a hand has at least `replicas` stores.
    let mut hands = vec![Vec::new(); most];
    for (nth, store) in chosen.into_iter().flatten().enumerate() {
        hands[nth % most].push(store);
    }
    Some(hands.concat())
}

/// Returns whether the replicas of each shard are in different failure domains. `domains` is indexed by position.
pub(super) fn has_distinct_domains(shape: Shape, domains: &[&str]) -> bool {
    let mut shards = (0..u32::from(shape.stride)).map(ShardIndex);
    shards.all(|shard| {
        let mut seen = BTreeSet::new();
        let mut positions = shape.positions_of(shard);
        positions.all(|position| seen.insert(domains[usize::from(position)]))
    })
}
