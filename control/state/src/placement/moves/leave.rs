//! Plans the next step of a replica that must leave its store, from the course of its family (rule V8).

use super::MoveStatus;
use super::capacity::Limits;
use super::family::by_age;
use super::planner::Planner;
use super::s3_replica::{kept_replicas, would_join_both_kinds};
use super::target::Request;
use super::types::{Course, Gathering};
use crate::model::Volume;
use crate::query::{has_clones_on, may_move, successor};
use crate::refusal::Refusal;
use shardmap::level::Level;
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::units::{ReplicaId, VolumeId};

/// A step, and whether it only [sets the destination](super::Move::sets_destination).
type Step = (MoveStatus, bool);

const WAITS: Step = (MoveStatus::Waits, false);

fn group_of(volume: &Volume, store: ReplicaId) -> ShardGroup {
    let shard_group = volume.map.group_of_store(store);
    shard_group.expect("the store has a replica slot")
}

impl Planner<'_> {
    pub(super) fn leave(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        course: Course,
        limits: Limits,
    ) -> Step {
        let volume = &self.state.volumes[&id];
        if volume.leaving.contains(&from) {
            let to = successor(volume, from).unwrap_or(FREE_SLOT);
            return (MoveStatus::Running(to), false);
        }
        let leads = volume.clone_of.is_none() || group_of(volume, from).replica_set.is_s3();
        match course {
            Course::Gather(to) if leads && to.is_unrecorded => match may_move(self.state, id) {
                Ok(()) => (MoveStatus::Next(to.store.first_replica()), true),
                Err(refusal) => (MoveStatus::Stuck(refusal), false),
            },
            // A clone that left now could free enough space to revive the stored plan, and would be copied there again.
            Course::Gather(to) if to.is_unrecorded => WAITS,
            Course::Gather(to) => self.gather(id, from, to),
            Course::MoveOn(source) if leads && source == from => {
                self.add_store(id, from, None, limits)
            }
            Course::MoveOn(_) | Course::Stay => WAITS,
        }
    }

    /// Plans the step of a member's replica that is not on the store on which the family gathers.
    fn gather(&mut self, id: VolumeId, from: ReplicaId, to: Gathering) -> Step {
        let (input, volume) = (self.input, &self.state.volumes[&id]);
        let shard_group = group_of(volume, from);
        let own = volume.staying_on(shard_group, to.store);
        let is_abandoned = from.real_id() != to.source;
        if let Some(own) = own.filter(|it| volume.isr.contains(it)) {
            // A full source cannot wait for the other members, because writes wait for its space.
            let is_kept = !to.is_complete
                && !is_abandoned
                && volume.isr.contains(&from)
                && input.can_still_join(from.real_id(), &input.to_drain);
            return if is_kept {
                WAITS
            } else {
                self.remove(id, from, own)
            };
        }
        let other = successor(volume, from).filter(|it| volume.isr.contains(it));
        if let Some(other) =
            other.filter(|it| is_abandoned && !input.unreachable.contains(&it.real_id()))
            && let step @ (MoveStatus::Next(_), _) = self.remove(id, from, other)
        {
            return step;
        }
        // Of several replicas that the member leaves, one stands for the move.
        let mut others = by_age(volume, shard_group);
        others.retain(|it| Some(*it) != own && !volume.leaving.contains(it));
        if others.into_iter().min_by_key(|it| !volume.isr.contains(it)) != Some(from) {
            return WAITS;
        }
        if let Some(own) = own {
            return (MoveStatus::Running(own), false);
        }
        let parent = volume
            .clone_of
            .and_then(|it| self.state.volumes.get(&it.volume));
        let below = parent.and_then(|parent| {
            let below = parent.staying_on(shard_group, to.store);
            below.filter(|it| parent.isr.contains(it))
        });
        if below.is_none() || self.is_about_to_leave(volume, shard_group, to) {
            return WAITS;
        }
        let limits = self.limits(volume, true); // the first volume has checked the overcommit limit for all
        self.add_store(id, from, below, limits)
    }

    /// Returns whether a member has a leaving replica on the destination that will soon be gone, or be kept. Otherwise
    /// its holder keeps that replica until the member has a new one.
    fn is_about_to_leave(&self, volume: &Volume, shard_group: ShardGroup, to: Gathering) -> bool {
        let mut there = volume
            .map
            .stores_of_group(shard_group)
            .filter(|it| it.real_id() == to.store);
        there.any(|it| {
            let has_successor = successor(volume, it).is_some_and(|it| volume.isr.contains(&it));
            has_successor || volume.attachment.is_none() && self.state.is_needed_again(volume, it)
        })
    }

    /// Plans the removal of `from`, whose shard group is in sync on `to`.
    fn remove(&self, id: VolumeId, from: ReplicaId, to: ReplicaId) -> Step {
        let (state, volume) = (self.state, &self.state.volumes[&id]);
        let yielding = self.yielding.get(&id).map_or(&[][..], Vec::as_slice);
        let is_readable = volume.isr.contains(&from) && !self.input.lost.contains(&from.real_id());
        let kept = kept_replicas(self.courses, id, volume);
        let awaits_s3 =
            is_readable && would_join_both_kinds(state, volume, from, to, yielding, &kept);
        // A volume's clones must leave a store before it does.
        match awaits_s3 || has_clones_on(state, id, from) {
            true => WAITS,
            false => (MoveStatus::Next(to), false),
        }
    }

    /// Plans another replica in the shard group of `from`: on `below` for a clone, and otherwise on the best store.
    fn add_store(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        below: Option<ReplicaId>,
        limits: Limits,
    ) -> Step {
        let (state, volume) = (self.state, &self.state.volumes[&id]);
        let shard_group = group_of(volume, from);
        if let Err(refusal) = may_move(state, id) {
            return (MoveStatus::Stuck(refusal), false);
        }
        if !self.may_begin(id, from, shard_group) {
            return WAITS;
        }
        // A `Move` replaces a successor that is out of sync, and would make `from` leave for one that is in sync.
        let other = successor(volume, from);
        let keeps_both = other.is_some_and(|it| volume.isr.contains(&it));
        if keeps_both && state.level() < Level(15) {
            return (
                MoveStatus::Stuck(needs_third_store(volume, state.level())),
                false,
            );
        }
        let mut gone: Vec<ReplicaId> = other.into_iter().chain([from]).collect();
        if keeps_both {
            gone = by_age(volume, shard_group);
            gone.retain(|it| !volume.leaving.contains(it));
        }
        let request = Request {
            id,
            replaced: from,
            shard_group,
            gone: &gone,
            limits,
        };
        let step = match below {
            Some(to) => self.follow(from, to, request),
            None => self.plan_target(from, request),
        };
        (step, keeps_both)
    }
}

fn needs_third_store(volume: &Volume, level: Level) -> Refusal {
    let Refusal { code, remedy, .. } = Refusal::finish_upgrade(level);
    let sentence = format!(
        "the clones of volume {} are split between two stores that cannot keep them, and need a third",
        volume.name
    );
    Refusal::new(code, sentence, remedy)
}
