//! Decides whether a copy may be discarded: by the operator who replaces or wipes its store, or by the leader
//! that ends a move or replaces a failed store.

use crate::copies::{in_sync_replicas, is_repair_source, is_usable, may_serve, why_unusable};
use crate::held_slices::is_held;
use crate::text::some_names;
use control_api::{Liveness, SliceView, StoreHealth, StoreView, VolumeView};
use control_state::Phase;
use shardmap::units::{ReplicaId, StoreId};

/// Returns whether some shard has an in-sync copy that `goes`, and no other copy that `counts`.
fn is_needed(
    v: &VolumeView,
    goes: impl Fn(&SliceView) -> bool,
    counts: impl Fn(&SliceView) -> bool,
) -> bool {
    let others = in_sync_replicas(v, |s| !goes(s) && counts(s));
    let has_data = v.phase != Phase::Deleting && v.shows.is_empty();
    has_data
        && in_sync_replicas(v, &goes)
            .zip(others)
            .any(|(ours, others)| ours > 0 && others == 0)
}

/// Returns whether this store has the only in-sync replica of some shard.
pub fn has_last_copy(v: &VolumeView, store: StoreId) -> bool {
    is_needed(v, |s| s.store.real_id() == store, |_| true)
}

/// Returns whether some data on these stores has no usable copy elsewhere.
pub fn depends_on(v: &VolumeView, stores: &[StoreId]) -> bool {
    let goes = |s: &SliceView| stores.contains(&s.store.real_id());
    // After a restore of metad, a replica that is listed as out of sync may have the newest writes.
    let has_unique_data =
        |s: &SliceView| v.unverified.is_some() || s.in_sync && s.has_needed_blocks;
    v.slices.iter().any(|s| goes(s) && has_unique_data(s))
        || is_needed(v, goes, |s| is_usable(v, s))
}

/// Returns whether the leader must wait for a failed store, because some of its data could not be rebuilt.
pub fn must_wait_for(v: &VolumeView, store: StoreId) -> bool {
    is_needed(
        v,
        |s| s.store.real_id() == store,
        |s| is_repair_source(v, s),
    )
}

/// Returns why a surplus or moved replica must stay for now. Replicas that are leaving do not count.
pub fn removal_objection(v: &VolumeView, replica: ReplicaId) -> Option<String> {
    let goes = |s: &SliceView| s.store == replica;
    let mut members = v.slices.iter().filter(|s| goes(s) && s.in_sync);
    if let Some(reason) = members.find_map(|s| needed_blocks_objection(v, s)) {
        return Some(reason);
    }
    let counts = match v.slices.iter().any(|s| goes(s) && may_serve(v, s)) {
        true => is_usable,
        false => is_repair_source,
    };
    let must_stay =
        v.phase != Phase::Creating && is_needed(v, goes, |s| !s.leaving && counts(v, s));
    must_stay.then(|| {
        format!(
            "some data has no other usable copy{}",
            why_unusable(v, |s| !goes(s) && !s.leaving)
        )
    })
}

/// Returns why a member must stay for the blocks that other replicas may need from it (rule V27).
fn needed_blocks_objection(v: &VolumeView, member: &SliceView) -> Option<String> {
    if member.liveness == Liveness::Unknown {
        return Some(format!("{} has not reported yet", member.server_name));
    }
    if member.liveness == Liveness::Offline || !member.has_needed_blocks {
        return None;
    }
    let group = |s: &SliceView| v.map.shape.shard_group(s.layer, s.position);
    let mut offline = v.slices.iter().filter(|s| s.liveness == Liveness::Offline);
    let remedy = match offline.find(|s| v.map.overlap(group(s), group(member))) {
        Some(s) => format!(
            "their repair waits until {} on {} returns or is replaced",
            s.store.real_id(),
            s.server_name
        ),
        None => "they are being repaired".to_owned(),
    };
    Some(format!(
        "other replicas still need blocks whose checksums were lost on this store; {remedy}"
    ))
}

/// Returns whether a storaged has the store open.
pub fn is_served(store: &StoreView) -> bool {
    let health = store.report.as_ref().map(|report| report.health);
    store.liveness == Liveness::Online && health != Some(StoreHealth::Faulted)
}

/// Refuses unless the store is offline or faulted, because two disks must never serve under one identity.
pub fn check_is_lost(old: &StoreView) -> Result<(), String> {
    let (id, server) = (old.id, &old.server_name);
    let faulted = old
        .report
        .as_ref()
        .map(|r| r.health == StoreHealth::Faulted);
    let reason = match (old.liveness, faulted) {
        (Liveness::Offline, _) | (Liveness::Online, Some(true)) => return Ok(()),
        (Liveness::Online, _) => {
            format!(
                "{server} serves it; to replace a working disk, run `ubsctl store replace {id} DEVICE` as root on {server} while \
                 its storaged runs, or copy its data elsewhere with `ubsctl store evacuate {id} --wait`"
            )
        }
        (Liveness::Suspect | Liveness::Unknown, _) => {
            format!(
                "{server} may come back at any moment; try again when `ubsctl server ls` shows it as offline"
            )
        }
    };
    Err(format!("{id} is not lost: {reason}"))
}

/// Refuses if the store has the only in-sync replica of some data. That data would be lost with the old disk, and its
/// volume could not be attached.
pub fn check_not_last_replica(old: &StoreView, volumes: &[VolumeView]) -> Result<(), String> {
    let lost = volumes.iter().filter(|v| has_last_copy(v, old.id));
    let lost: Vec<&str> = lost.map(|v| v.name.as_str()).collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{} has the only in-sync replica of some data of {}; reconnect the old disk, or continue with older \
         replicas (`ubsctl volume accept-stale`), or delete the affected volumes (`ubsctl volume delete --now`), and \
         try again",
        old.id,
        lost.join(", ")
    ))
}

/// Refuses if some data of a lost store has no other usable copy. The store's data is discarded even if it returns, and
/// the other copies might be the ones that never recover. The stores of an unverified volume decide this themselves.
pub fn check_others_usable(store: StoreId, volumes: &[VolumeView]) -> Result<(), String> {
    // metad itself refuses to declare the last in-sync replica lost, unless a held one can take its place.
    let is_at_stake = |v: &&VolumeView| {
        let is_refused = has_last_copy(v, store) && !v.slices.iter().any(is_held);
        v.unverified.is_none() && depends_on(v, &[store]) && !is_refused
    };
    let at_stake: Vec<&VolumeView> = volumes.iter().filter(is_at_stake).collect();
    let Some(first) = at_stake.first() else {
        return Ok(());
    };
    Err(format!(
        "some data of {} has no other reachable replica{}; if you continue, the replica on {store} is discarded \
         even if it returns; repair the other replicas first, or add --yes if {store} is permanently lost",
        some_names(&at_stake),
        why_unusable(first, |s| s.store.real_id() != store)
    ))
}

/// Returns whether a store last reported slices that metad has no record of. They may be all that is left of a volume.
pub fn has_leftovers(store: &StoreView) -> bool {
    store.report.as_ref().is_some_and(|r| r.unknown_slices > 0)
}

/// Refuses to discard a store that has leftover slices.
pub fn check_no_leftovers(store: &StoreView) -> Result<(), String> {
    if !has_leftovers(store) {
        return Ok(());
    }
    Err(format!(
        "{} has slices that metad has no record of, which may be the only copy of a volume; put the store back into \
         service and see `ubsctl store leftovers`, or add --yes to discard them",
        store.id
    ))
}

/// Refuses unless the cluster can do without a store: it has no replica and no leftovers, and no volume may have moved
/// to it since the backup from which metad was restored.
pub fn check_is_unneeded(store: &StoreView, volumes: &[VolumeView]) -> Result<(), String> {
    let id = store.id;
    if has_leftovers(store) {
        return Err(format!(
            "{id} has slices that metad has no record of, which may be the only copy of a volume; adopt or delete them \
             first (`ubsctl store leftovers`)"
        ));
    }
    let is_user = |v: &&VolumeView| {
        let has_slice = v.slices.iter().any(|s| s.store.real_id() == id);
        v.phase != Phase::Deleting && v.shows.is_empty() && (has_slice || v.unverified.is_some())
    };
    let users: Vec<&VolumeView> = volumes.iter().filter(is_user).collect();
    if users.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{id} is needed by {}; first run `ubsctl store evacuate {id} --wait` or `ubsctl store replace {id} DEVICE`, or \
         delete the volumes with --now",
        some_names(&users)
    ))
}

/// Refuses to erase the disk of a store on which a volume depends. While the store is served, a disk that can be erased
/// is only a copy of it.
pub fn check_may_wipe(store: &StoreView, volumes: &[VolumeView]) -> Result<(), String> {
    if is_served(store) {
        return Ok(());
    }
    check_no_leftovers(store)?;
    // An unverified volume may have moved to a store that has not reported.
    let may_be_here = |v: &VolumeView| v.unverified.is_some() && store.report.is_none();
    let at_stake: Vec<&VolumeView> = volumes
        .iter()
        .filter(|v| depends_on(v, &[store.id]) || may_be_here(v))
        .collect();
    if at_stake.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the device holds {}, and some data of {} has no other usable copy; put the store back into service and \
         evacuate it, or add --yes to erase it",
        store.id,
        some_names(&at_stake)
    ))
}
