//! Changes the pool of a volume or a store (ADR 0070).
//!
//! A volume, its clones and their views have the same `pool` and `changing_pool`. While that flag is set, the planner
//! treats the stores of other pools as draining for these volumes.

use super::checks::not_verified;
use super::{Step, Woken};
use crate::command::{Change, Reply, Subject, VolumeEvent};
use crate::indexes::VolumeKey;
use crate::model::{Phase, State, Volume};
use crate::pool::Pool;
use crate::query::family;
use crate::query::{domains, may_move, replica_bytes};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::map::ShardGroup;
use shardmap::units::{StoreId, VolumeId, format_bytes};
use std::collections::BTreeSet;

/// Returns a copy of the state in which the volume is assigned to this pool, for a dry run.
///
/// # Errors
/// Returns the refusal that the change of pool would get.
pub fn preview_pool_change(state: &State, id: VolumeId, pool: Pool) -> Result<State, Refusal> {
    let (mut copy, mut woken) = (state.clone(), Woken::default());
    let mut step = Step {
        state: &mut copy,
        index: state.applied_index,
        at_unix_ms: 0,
        changes: Vec::new(),
        woken: &mut woken,
        touched: BTreeSet::new(),
    };
    step.set_pool(id, pool)?;
    copy.reindex();
    Ok(copy)
}

impl Step<'_> {
    pub(super) fn set_pool(&mut self, id: VolumeId, pool: Pool) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        check_has_own_pool(self.state, volume)?;
        self.state.check_pool(&pool)?;
        // The volume may have moved since the metadata backup, and its adoption then replaces the recorded pool.
        if volume.awaits_verification() {
            return Err(not_verified(self.state, volume));
        }
        let must_move = !is_family_in(self.state, id, &pool);
        if volume.pool == pool && volume.changing_pool == must_move {
            return Ok(Reply::Done);
        }
        if must_move {
            check_not_open(volume)?;
            may_move(self.state, id)?;
            check_domains(self.state, id, &pool)?;
            check_capacity(self.state, id, &pool)?;
        }
        self.assign_pool(id, &pool, must_move);
        let event = match must_move {
            true => VolumeEvent::Pool(pool),
            false => VolumeEvent::PoolReached(pool),
        };
        self.emit(Change::VolumeChanged(id, event));
        Ok(Reply::Done)
    }

    /// Records the pool in a volume, its clones and their views.
    pub(super) fn assign_pool(&mut self, id: VolumeId, pool: &Pool, is_changing: bool) {
        // A lookup by key scans the changed records, so all lookups come first.
        let (mut all, mut examined) = (vec![id], 0);
        while let Some(origin) = all.get(examined).copied() {
            examined += 1;
            let dependents = self.state.volumes.by_key(VolumeKey::Origin(origin));
            all.extend(dependents.map(|(id, _)| *id));
        }
        for id in all {
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            (volume.pool, volume.changing_pool) = (pool.clone(), is_changing);
            if self.state.level() >= shardmap::level::Level(15) {
                self.wake_holders(id); // they keep slow replicas during the change
            }
        }
    }

    /// Ends a change of pool once no volume of the family has a replica outside the pool.
    pub(super) fn end_pool_change(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.changing_pool && v.origin.is_none()) else {
            return;
        };
        let (first, pool) = (self.state.first_parent(id), volume.pool.clone());
        if self.state.volumes[&first].phase != Phase::Deleting
            && is_family_in(self.state, first, &pool)
        {
            self.assign_pool(first, &pool, false);
            self.emit(Change::VolumeChanged(first, VolumeEvent::PoolReached(pool)));
        }
    }

    /// Starts no move, because the pool may be a typing error. It can complete a volume's change of pool.
    pub(super) fn set_store_pool(&mut self, id: StoreId, pool: &Pool) {
        let store = self.state.stores.get_mut(&id).expect("just registered");
        let before = std::mem::replace(&mut store.pool, pool.clone());
        if before == *pool {
            return;
        }
        let name = self.state.store_name(id);
        let text = format!("{name} has changed from pool {before} to pool {pool}");
        self.emit(Change::Noted(Subject::Store(id), text));
        for volume in self.volumes_on(id) {
            self.end_pool_change(volume);
        }
    }
}

/// The parent leaves a store last, so testing it first usually avoids a walk through thousands of clones.
fn is_family_in(state: &State, id: VolumeId, pool: &Pool) -> bool {
    let is_in = |member: VolumeId| {
        let mut slots = state.volumes[&member].map.slots();
        slots.all(|(_, store)| state.in_pool(store.real_id(), pool))
    };
    is_in(id) && family(state, id).into_iter().all(is_in)
}

fn check_has_own_pool(state: &State, volume: &Volume) -> Result<(), Refusal> {
    let Some(origin) = volume.origin.or(volume.clone_of) else {
        return Ok(());
    };
    let (name, first) = (
        &volume.name,
        state.volume_name(state.first_parent(origin.volume)),
    );
    let (kind, alternative) = match volume.origin {
        Some(_) => ("view", String::new()),
        None => (
            "clone",
            format!(", or run `ubsctl volume flatten {name}` first"),
        ),
    };
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {name} is a {kind}, and follows the pool of {first}"),
        format!("change the pool of {first}{alternative}"),
    ))
}

fn check_not_open(volume: &Volume) -> Result<(), Refusal> {
    if !volume.open_access {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "volume {} is open to standard NVMe hosts, and cannot move to another pool",
            volume.name
        ),
        "create a volume in that pool, and copy the data",
    ))
}

/// Checks that the pool has a failure domain for each replica, including the S3 replica of any clone.
fn check_domains(state: &State, id: VolumeId, pool: &Pool) -> Result<(), Refusal> {
    let domain = state
        .domain_of(&state.volumes[&id])
        .cloned()
        .unwrap_or_default();
    let found = domains(state, pool, &domain).len();
    for member in family(state, id) {
        let volume = &state.volumes[&member];
        let needed =
            usize::from(volume.map.replicas()) + usize::from(volume.wanted_s3_replica().is_some());
        if needed > found {
            return Err(Refusal::new(
                RefusalCode::TooFewServers,
                format!(
                    "volume {} needs {needed} failure domains ({domain}), and pool {pool} has {found}",
                    volume.name
                ),
                "add stores to the pool, ask for fewer --replicas, or choose another --domain",
            ));
        }
    }
    Ok(())
}

/// Checks the overcommit limit of the pool as a whole. Each move checks that of its target again.
fn check_capacity(state: &State, id: VolumeId, pool: &Pool) -> Result<(), Refusal> {
    let provisioned = state.provisioned_bytes();
    let left = state.remaining_stores(pool).map(|store| {
        let limit = state.provisionable_bytes(state.stores[&store].size_bytes);
        limit.saturating_sub(provisioned.get(&store).copied().unwrap_or(0))
    });
    let left = left.fold(0, u64::saturating_add);
    let members = family(state, id).into_iter();
    let needed = members.map(|member| bytes_to_move(state, &state.volumes[&member], pool));
    let needed = needed.fold(0, u64::saturating_add);
    if needed <= left {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {} needs {} for its replicas and clones, and pool {pool} can provision {} more",
            state.volume_name(id),
            format_bytes(needed),
            format_bytes(left)
        ),
        "add stores to the pool, delete volumes there, or raise the overcommit limit (`ubsctl cluster limits`)",
    ))
}

/// Returns the provisioned size of the shard groups that have no store in the pool.
fn bytes_to_move(state: &State, volume: &Volume, pool: &Pool) -> u64 {
    let map = &volume.map;
    let mut groups: BTreeSet<ShardGroup> = map
        .slots()
        .map(|(slot, _)| map.group_of_slot(slot))
        .collect();
    groups.retain(|group| {
        !map.stores_of_group(*group)
            .any(|s| state.in_pool(s.real_id(), pool))
    });
    groups
        .into_iter()
        .map(|group| replica_bytes(state.level(), volume, group))
        .sum()
}
