//! Checks whether a volume's replicas may be moved now, and which stores may receive them. The move planner and the
//! state machine use the same checks.

use super::{conflicting_stores, has_clones_on, may_add_s3_slice, shard_without, successor};
use crate::model::{AdminState, Domain, Phase, State, Volume};
use crate::pool::Pool;
use crate::refusal::{Refusal, RefusalCode};
use crate::wording::text;
use shardmap::level::Level;
use shardmap::map::{ShardGroup, VolumeMap};
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns whether no two full replicas of a shard that have different strides share a failure domain.
pub fn are_strides_apart(state: &State, domain: &Domain, map: &VolumeMap) -> bool {
    let place = |(slot, store): (u16, ReplicaId)| {
        (
            map.group_of_slot(slot),
            domain_of(state, domain, store.real_id()),
        )
    };
    let all: Vec<_> = map.full_slots().map(place).collect();
    all.iter().all(|(one, here)| {
        all.iter().all(|(other, there)| {
            one.replica_set.stride_factor() == other.replica_set.stride_factor()
                || here != there
                || !map.overlap(*one, *other)
        })
    })
}

pub(crate) fn may_move(state: &State, id: VolumeId) -> Result<(), Refusal> {
    let volume = &state.volumes[&id];
    let name = &volume.name;
    check_not_view(volume, "has no stores of its own")?;
    if volume.phase != Phase::Ready && !rollback_may_await_move(state.level(), volume) {
        return Err(not_ready(volume));
    }
    let reason = if volume.open_access {
        "is open to standard NVMe hosts, which write to one store only"
    } else if !volume.verified {
        "was restored from a backup and is not verified"
    } else {
        return Ok(());
    };
    Err(Refusal::new(
        RefusalCode::NotReady,
        format!("volume {name} {reason}, and cannot move"),
        format!("`ubsctl volume explain {name}` says more"),
    ))
}

/// A rollback that lacks its minimum of in-sync replicas cannot finish until the lost stores have been replaced. One that
/// has filled a gateway may need the removal of the S3 replica, because no backup can free that space before it ends.
fn rollback_may_await_move(level: Level, volume: &Volume) -> bool {
    let needs_repair = level >= Level(13) && volume.out_of_sync().next().is_some();
    let removes_s3 = level >= Level(14) && volume.s3_replica.as_ref().is_some_and(|s3| s3.removing);
    volume.phase == Phase::RollingBack && (needs_repair || removes_s3)
}

/// Returns the volume if it exists and [may move](may_move).
pub(crate) fn movable(state: &State, id: VolumeId) -> Result<&Volume, Refusal> {
    let volume = state.volumes.get(&id);
    let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
    may_move(state, id).map(|()| volume)
}

/// Checks that store `to` may hold a shard group, ignoring the replicas on the stores in `gone`.
pub(crate) fn may_take(
    state: &State,
    volume: &Volume,
    shard_group: ShardGroup,
    gone: &[ReplicaId],
    to: StoreId,
) -> Result<(), Refusal> {
    let Some(store) = state.store(to) else {
        return Err(Refusal::not_found("store", to));
    };
    let name = state.store_name(to);
    let admin_state = state.admin_state_of(store);
    let is_s3 = shard_group.replica_set.is_s3();
    if is_s3 {
        may_add_s3_slice(volume)?;
    }
    let clone_of = volume.clone_of.filter(|_| !is_s3); // an S3 slice has no parent
    // Clones that are split between two draining stores must gather on one of them before their parent can leave.
    let gathers = admin_state == AdminState::Draining
        && state.level() >= Level(13)
        && clone_of.is_some()
        && !gone.is_empty()
        && volume
            .map
            .stores_of_group(shard_group)
            .all(|s| s.real_id() != to);
    if admin_state != AdminState::Active && !gathers {
        return Err(Refusal::invalid(
            text!("{store} accepts no new slices", store = name),
            "uncordon it, or name another store",
        ));
    }
    if let Some(of) = clone_of.and_then(|o| state.volumes.get(&o.volume)) {
        if is_in_sync_on(of, shard_group, to) {
            return Ok(());
        }
        return Err(Refusal::invalid(
            text!(
                "{store} has no in-sync replica of {parent}, the parent of volume {name}",
                store = name,
                name = volume.name,
                parent = of.name
            ),
            text!("move {parent} there first", parent = of.name),
        ));
    }
    if !state.pool_allows(volume, to) {
        return Err(Refusal::invalid(
            format!(
                "{name} is in pool {}, and volume {} is in pool {}",
                store.pool, volume.name, volume.pool
            ),
            "name a store of the volume's pool, or move the whole volume (`ubsctl volume set --pool`)",
        ));
    }
    check_domain(state, volume, shard_group, gone, to)
}

/// Checks that `to` is in a failure domain that has no other replica of the shard group's shards.
fn check_domain(
    state: &State,
    volume: &Volume,
    shard_group: ShardGroup,
    gone: &[ReplicaId],
    to: StoreId,
) -> Result<(), Refusal> {
    let (name, of) = (state.store_name(to), &volume.name);
    let domain = state.domain_of(volume);
    let domain = domain.ok_or_else(|| Refusal::not_found("set", volume.set))?;
    let ours = domain_of(state, domain, to);
    if ours.is_none() && state.level() >= Level(13) {
        return Err(Refusal::invalid(
            format!(
                "the server of {name} lacks the label that volume {of} is placed by ({domain})"
            ),
            "name another store, or set the label in that server's storaged.toml",
        ));
    }
    let mut others =
        conflicting_stores(volume, shard_group, gone).filter(|s| state.occupies_domain(volume, *s));
    match others.find(|store| ours.is_none() || domain_of(state, domain, store.real_id()) == ours) {
        None => Ok(()),
        Some(other) => Err(Refusal::invalid(
            format!(
                "{name} and {} would be in one failure domain of volume {of} ({domain})",
                state.store_name(other.real_id())
            ),
            text!("name a store in another failure domain"),
        )),
    }
}

impl State {
    /// Returns whether the volume's next holder keeps a leaving store (rules V3 and V10). Clones can then return to it.
    pub(crate) fn is_needed_again(&self, volume: &Volume, store: ReplicaId) -> bool {
        let is_active = self
            .store(store.real_id())
            .is_some_and(|record| self.admin_state_of(record) == AdminState::Active);
        let may_stay = is_active && self.level() >= Level(14) && !self.is_displaced(volume, store);
        let lacks_replacement =
            successor(volume, store).is_none_or(|to| may_stay && !volume.isr.contains(&to));
        volume.isr.contains(&store) && lacks_replacement && !volume.can_spare(store)
    }

    /// Returns whether another replica has taken the place of a leaving one: its disk in the same shard group, or its
    /// failure domain in another.
    fn is_displaced(&self, volume: &Volume, store: ReplicaId) -> bool {
        let Some(shard_group) = volume.map.group_of_store(store) else {
            return false;
        };
        let own: Vec<ReplicaId> = volume.map.stores_of_group(shard_group).collect();
        // Two staying replicas on one disk would wait for each other: clones cannot move from one to the other.
        let is_twin = |other: &ReplicaId| *other != store && other.real_id() == store.real_id();
        // An S3 slice gives way by itself (rule V15).
        let domain = |replica: ReplicaId| {
            let is_full = !volume.map.is_s3_store(replica);
            domain_of(self, self.domain_of(volume)?, replica.real_id()).filter(|_| is_full)
        };
        let mut taken = conflicting_stores(volume, shard_group, &own).filter_map(domain);
        own.iter().any(is_twin) || domain(store).is_some_and(|ours| taken.any(|it| it == ours))
    }
}

/// Returns the name of a store's failure domain, or `None` if the store is unknown or its server lacks the label.
pub(crate) fn domain_of(state: &State, domain: &Domain, store: StoreId) -> Option<String> {
    let server = state.store(store)?.server;
    match domain {
        Domain::Store => Some(store.to_string()),
        Domain::Server => Some(server.to_string()),
        Domain::Label(key) => state.servers.get(&server)?.labels.get(key).cloned(),
    }
}

/// Returns the failure domains of a pool's stores that are not draining.
pub(crate) fn domains(state: &State, pool: &Pool, domain: &Domain) -> BTreeSet<String> {
    let stores = state.remaining_stores(pool);
    stores
        .filter_map(|id| domain_of(state, domain, id))
        .collect()
}

/// Returns whether the parent `of` has an in-sync replica of a shard group on a store, and is not leaving it.
fn is_in_sync_on(of: &Volume, shard_group: ShardGroup, to: StoreId) -> bool {
    let mut there = of
        .map
        .stores_of_group(shard_group)
        .filter(|s| s.real_id() == to);
    there.any(|store| of.isr.contains(&store) && !of.leaving.contains(&store))
}

pub(crate) fn no_free_slot(volume: &Volume) -> Refusal {
    let now = volume.map.stride();
    let before = volume.strides().into_iter().find(|other| *other != now);
    let back = before.map(|stride| {
        format!(
            ", or go back with `ubsctl volume set {} --stride {stride}`",
            volume.name
        )
    });
    Refusal::new(
        RefusalCode::Limit,
        text!(
            "volume {name} is spread over {stride} stores, and has no free replica slot for another one",
            name = volume.name,
            stride = volume.map.stride()
        ),
        text!(
            "wait until its previous stores have deleted their slices, or remove those that are permanently lost \
             (`ubsctl store rm`){alternative}",
            alternative = back.unwrap_or_default()
        ),
    )
}

/// Checks that a new volume's slice is known to be empty and that no clone reads from it, so that it can be replaced.
pub(crate) fn may_place_again(state: &State, id: VolumeId, from: ReplicaId) -> Result<(), Refusal> {
    let volume = &state.volumes[&id];
    match volume.verified && !has_clones_on(state, id, from) {
        true => Ok(()),
        false => Err(not_ready(volume)),
    }
}

/// Checks that every shard of a new volume has an in-sync replica without this store.
pub(crate) fn may_start_without(volume: &Volume, store: ReplicaId) -> Result<(), Refusal> {
    let mut others = &volume.isr - &volume.reverted_stores;
    others.remove(&store);
    if !volume.verified || shard_without(&volume.map, &others).is_none() {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::LastReplica,
        format!(
            "{store} has the only replica of some data of volume {}",
            volume.name
        ),
        "bring the store back, add another store, or delete the volume",
    ))
}

/// Returns a refusal if the failure domain is a label that no server has, which suggests a typing error.
pub(crate) fn no_such_label(state: &State, domain: &Domain, sentence: &str) -> Option<Refusal> {
    let Domain::Label(key) = domain else {
        return None;
    };
    let labels = state.servers.values().flat_map(|s| s.labels.keys());
    let labels: BTreeSet<&String> = labels.collect();
    if labels.contains(key) {
        return None;
    }
    let labels: String = labels.iter().map(|label| format!(", `{label}`")).collect();
    Some(Refusal::new(
        RefusalCode::TooFewServers,
        format!("{sentence}: no server has the label `{key}`"),
        format!(
            "use --domain with `store`, `server`{labels}, or set `labels.{key}` in the storaged.toml of the servers"
        ),
    ))
}

/// Returns the refusal for a volume that is not ready, with the reason.
pub(crate) fn not_ready(volume: &Volume) -> Refusal {
    let of = &volume.name;
    let (reason, remedy) = match volume.phase {
        Phase::Creating => ("still waits for slices", "says which stores are missing"),
        Phase::RollingBack => ("is being rolled back", text!("shows its progress")),
        Phase::Deleting => (
            "is being deleted",
            text!("shows what the deletion is waiting for"),
        ),
        Phase::Ready => unreachable!("volume {of} is ready"),
    };
    Refusal::new(
        RefusalCode::NotReady,
        format!("volume {of} {reason}"),
        format!("`ubsctl volume explain {of}` {remedy}"),
    )
}

/// Refuses an operation that does not apply to a view.
pub(crate) fn check_not_view(volume: &Volume, what: &str) -> Result<(), Refusal> {
    if volume.origin.is_none() {
        return Ok(());
    }
    Err(Refusal::invalid(
        format!("{} is a view of a snapshot and {what}", volume.name),
        text!("name the volume that the snapshot belongs to"),
    ))
}
