//! Plans the slices of an S3 replica, and holds back the full replicas that must wait for it (rules V13 to V16).
//!
//! An S3 slice leaves a draining or lost store like any replica. It has no parent, so it never follows or blocks a
//! clone. The numbered rules are in `docs/internals/replication-moves.md`.

use super::family::Courses;
use super::surplus::Surplus;
use super::types::Course;
use super::{MoveReason, is_unwanted};
use crate::model::{State, Volume};
use crate::query::{domain_of, is_beside_s3_slice, is_replaced, shares_domain};
use shardmap::map::FREE_SLOT;
use shardmap::units::{ReplicaId, VolumeId};

#[derive(Default)]
pub(super) struct S3Plan {
    /// The S3 slices to add and remove.
    pub(super) parts: Vec<MoveReason>,
    /// The S3 slices that must move to another failure domain.
    pub(super) misplaced: Vec<ReplicaId>,
    /// The surplus and the leaving full replicas. An S3 slice may be placed in their failure domain.
    pub(super) yielding: Vec<ReplicaId>,
    /// The surplus replicas that cannot be removed yet.
    pub(super) held: Vec<ReplicaId>,
}

impl S3Plan {
    pub(super) fn new(
        spare: &mut Surplus<'_>,
        courses: &Courses<'_>,
        id: VolumeId,
        volume: &Volume,
    ) -> Self {
        match &volume.s3_replica {
            None => Self::default(),
            Some(s3) if s3.removing => Self::for_removal(spare, volume),
            Some(_) => Self::for_wanted(spare, courses, id, volume),
        }
    }

    /// Returns whether the S3 replica by itself gives no reason for a move.
    pub(super) const fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.misplaced.is_empty()
    }

    /// Removes each slice once its shards have all their full replicas, in sync and on stores that answer.
    fn for_removal(spare: &Surplus<'_>, volume: &Volume) -> Self {
        let stores = || {
            volume
                .map
                .s3_stores()
                .filter(|store| !volume.leaving.contains(store))
        };
        let spared = volume.spared(stores(), &[], &spare.input.unreachable);
        let part = |store| match spared.contains(&store) || volume.joining.contains(&store) {
            true => MoveReason::Surplus(store),
            false => MoveReason::Stays(store),
        };
        Self {
            parts: stores().map(part).collect(),
            ..Self::default()
        }
    }

    fn for_wanted(
        spare: &mut Surplus<'_>,
        courses: &Courses<'_>,
        id: VolumeId,
        volume: &Volume,
    ) -> Self {
        let (state, input) = (spare.state, spare.input);
        let yielding = spare.stores(id, volume);
        let answers = |store: ReplicaId| !input.unreachable.contains(&store.real_id());
        let slices = || {
            volume
                .map
                .s3_stores()
                .filter(|store| !volume.leaving.contains(store))
        };
        let is_readable = |store: &ReplicaId| volume.isr.contains(store) && answers(*store);
        let kept = kept_replicas(courses, id, volume);
        let misplaced = slices().filter(|s3| is_misplaced(state, volume, *s3, &yielding, &kept));
        let mut misplaced: Vec<ReplicaId> = misplaced.collect();
        let is_apart = misplaced.is_empty();
        // While a surplus replica is briefly out of sync or offline, another one may be chosen instead when it returns.
        if !yielding
            .iter()
            .all(|s| is_readable(s) || is_unwanted(input, spare.drained, &[], *s))
        {
            misplaced.clear();
        }
        let gateways_answer = slices().all(|s3| answers(s3) || !volume.isr.contains(&s3));
        let must_wait = |store: &ReplicaId| {
            let is_needed = !gateways_answer
                || volume.awaits_s3_replica(*store)
                || !is_apart && is_readable(store);
            is_needed && !volume.joining.contains(store)
        };
        let piece_of = FREE_SLOT;
        let joining = slices()
            .filter(|store| volume.joining.contains(store))
            .map(|to| {
                let cannot_join = is_unwanted(input, spare.drained, &misplaced, to)
                    || input.full.contains(&to.real_id());
                match cannot_join {
                    true => MoveReason::Surplus(to), // so that another store can take over
                    false => MoveReason::Joining { to, piece_of },
                }
            });
        // A leaving replica that is needed again keeps its failure domain (rule V10).
        let leaving = volume.leaving.iter().copied().filter(|store| {
            volume.awaits_s3_replica(*store) && volume.is_surplus_without(&volume.leaving, *store)
        });
        let missing = volume.missing_s3_groups();
        let missing = missing.map(|shard_group| MoveReason::Missing {
            shard_group,
            piece_of,
        });
        Self {
            parts: joining.chain(missing).collect(),
            held: yielding.iter().copied().filter(must_wait).collect(),
            misplaced,
            yielding: yielding.into_iter().chain(leaving).collect(),
        }
    }
}

/// Returns the full replicas that stay although a newer one is in sync, because their family returns to them.
pub(super) fn kept_replicas(
    courses: &Courses<'_>,
    id: VolumeId,
    volume: &Volume,
) -> Vec<ReplicaId> {
    if volume.wanted_s3_replica().is_none() || volume.map.has_one_store_per_group() {
        return Vec::new();
    }
    let is_kept = |(slot, store): &(u16, ReplicaId)| {
        let course = courses.of(id, volume.map.group_of_slot(*slot));
        is_replaced(volume, *store)
            && !volume.leaving.contains(store)
            && matches!(course, Course::Gather(to) if to.store == store.real_id())
    };
    volume
        .map
        .full_slots()
        .filter(is_kept)
        .map(|(_, store)| store)
        .collect()
}

/// Returns whether finishing a move would leave a full replica and an S3 slice in one failure domain, as happens when a
/// clone follows its parent to its own gateway. The move then waits until the S3 slice has gone elsewhere.
pub(super) fn would_join_both_kinds(
    state: &State,
    volume: &Volume,
    from: ReplicaId,
    to: ReplicaId,
    yielding: &[ReplicaId],
    kept: &[ReplicaId],
) -> bool {
    let conflicts = |store| match volume.map.is_s3_store(store) {
        true => is_misplaced(state, volume, store, yielding, kept),
        false => is_beside_s3_slice(state, volume, store),
    };
    volume.wanted_s3_replica().is_some()
        && (conflicts(to) && !conflicts(from) || loses_second_domain(state, volume, from, to))
}

/// Returns whether an S3 shard group is in sync outside the failure domain of the full replica `from`, but not yet
/// outside that of its successor `to`.
fn loses_second_domain(state: &State, volume: &Volume, from: ReplicaId, to: ReplicaId) -> bool {
    let is_apart = |group, full| {
        let mut slices = volume.map.stores_of_group(group);
        slices.any(|s3| volume.stays_in_sync(s3) && !shares_domain(state, volume, full, s3))
    };
    let mut groups = volume.s3_groups();
    !volume.map.is_s3_store(from) && groups.any(|it| is_apart(it, from) && !is_apart(it, to))
}

/// Returns whether an S3 slice has no failure domain, or shares it with a full replica that stays.
fn is_misplaced(
    state: &State,
    volume: &Volume,
    s3: ReplicaId,
    yielding: &[ReplicaId],
    kept: &[ReplicaId],
) -> bool {
    let stays = |full: &ReplicaId| {
        let gives_way = is_replaced(volume, *full) && !kept.contains(full);
        !yielding.contains(full) && !volume.leaving.contains(full) && !gives_way
    };
    let mut full = volume
        .map
        .full_slots()
        .map(|(_, store)| store)
        .filter(stays);
    let domain = state.domain_of(volume);
    domain.is_some_and(|domain| domain_of(state, domain, s3.real_id()).is_none())
        || full.any(|full| shares_domain(state, volume, full, s3))
}
