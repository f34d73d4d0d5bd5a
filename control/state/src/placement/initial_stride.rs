//! Gives a new volume a wider stride than usual if it is too large for its stores (rule V24).

use crate::limits::WIDEST_STRIDE_MAX;
use crate::model::State;
use shardmap::placement::{self, Candidate, Choice, KnownSet, PlacementError, PlacementRequest};
use shardmap::units::ServerId;
use std::collections::BTreeSet;

/// Chooses the stores of a volume whose stride is automatic. If the usual placement cannot be written in full, this is
/// the first of these that can: twice the stride on the same servers, the widest on those, and the same on all servers.
/// If none can, it is the one with the smallest slices. Also returns the usual placement if another was chosen.
pub(crate) fn choose(
    state: &State,
    request: PlacementRequest,
    candidates: &[Candidate],
    catalogue: &[KnownSet],
) -> Result<(Choice, Option<Choice>), PlacementError> {
    let usual = placement::choose(request, candidates, catalogue);
    if usual
        .as_ref()
        .is_ok_and(|choice| fill_percent(state, choice) <= 100)
    {
        return usual.map(|choice| (choice, None));
    }
    // The usual stores, even if they cannot provision that much.
    let unlimited = candidates.iter().map(|it| Candidate {
        available_bytes: u64::MAX,
        ..it.clone()
    });
    let narrow = usual
        .clone()
        .or_else(|_| placement::choose(request, &Vec::from_iter(unlimited), catalogue))?;
    let servers: BTreeSet<ServerId> = narrow
        .stores
        .iter()
        .map(|it| state.stores[it].server)
        .collect();
    let mut on_same_servers = candidates.to_vec();
    on_same_servers.retain(|it| servers.contains(&it.server));
    let wider = [&on_same_servers[..], candidates].map(|among| {
        let with = |stride| {
            let stride = Some(stride);
            placement::choose(PlacementRequest { stride, ..request }, among, catalogue).ok()
        };
        // A stride of at most half the maximum can still be widened later.
        let twice = Some(2 * narrow.shape.stride).filter(|it| 2 * it <= WIDEST_STRIDE_MAX);
        let widest = (narrow.shape.stride + 1..=WIDEST_STRIDE_MAX)
            .rev()
            .find_map(with);
        [twice.and_then(with), widest]
    });
    let all = usual
        .iter()
        .cloned()
        .chain(wider.into_iter().flatten().flatten());
    match all.min_by_key(|choice| fill_percent(state, choice).max(100)) {
        Some(best) if best != narrow => Ok((best, Some(narrow))),
        Some(_) | None => usual.map(|choice| (choice, None)),
    }
}

/// Returns the largest slice in percent of the space below the high-water mark of its store.
fn fill_percent(state: &State, choice: &Choice) -> u128 {
    let slices = choice.stores.iter().zip(&choice.slice_bytes);
    let percent = slices.map(|(store, bytes)| {
        let room = state.high_water_bytes(state.stores[store].size_bytes);
        (u128::from(*bytes) * 100).div_ceil(room.max(1).into())
    });
    percent.max().unwrap_or(0)
}
