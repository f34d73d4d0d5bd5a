//! Moving replicas between stores while the volume is attached (rules V1 to V11), for store replacement, draining and
//! changes of the replica count.
//!
//! A new store starts as a blank, out-of-sync store. It is resilvered and joins like any other. metad then marks the
//! store that it replaces as leaving. metad also does so for a store that is no longer needed because fewer or
//! different replicas are wanted. A leaving store stays a member, and is written and read, until each of its shards has
//! enough in-sync replicas without it. It is then removed by the same rules as a failed member, and never returns to
//! its slot.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use super::replicas::Eviction;
use super::{Effect, Members, Phase, Position, Replicator, Step};
use shardmap::map::{FREE_SLOT, VolumeMap};
use shardmap::replica_set::ReplicaSet;

#[derive(Debug, Default)]
pub(super) struct ReplicaSlots {
    /// metad's assignment of replica slots, until it is fully applied.
    desired: Option<VolumeMap>,
    /// The members that the volume is moving away from.
    leaving: Members,
    /// Stores that have lost their replica slot but still have commands in flight.
    gone: Members,
}

impl ReplicaSlots {
    /// Records metad's assignment of replica slots, and the stores that are leaving.
    pub(super) fn set_desired(&mut self, map: VolumeMap, leaving: Members) {
        (self.desired, self.leaving) = (Some(map), leaving);
    }

    /// Returns the stores that have lost their replica slot.
    pub(super) fn gone(&self) -> Members {
        self.gone
    }
}

impl Replicator {
    /// Returns the stores that hold a replica of the volume or are to hold one.
    pub fn replica_slots(&self) -> Members {
        let out = self.replica_slots.leaving.minus(self.membership.isr());
        let out = out.minus(self.membership.ack_set());
        let left = out.iter().filter(|at| self.is_released(*at)).collect();
        self.layout
            .occupied()
            .minus(self.replica_slots.gone)
            .minus(left)
    }

    /// Returns whether metad will free the slot of a leaving store that is out of sync. It does so if another store in
    /// the same shard group is in sync and stays, or if the shard group is to have no store. In the second case no new
    /// store is assigned there before this one has gone.
    fn is_released(&self, from: Position) -> bool {
        let stay = self
            .layout
            .occupied()
            .minus(self.replica_slots.leaving)
            .iter();
        let mut replacements = stay.filter(|at| self.layout.same_shard_group(*at, from));
        let is_in_sync = |at: Position| self.membership.isr().has(at);
        replacements
            .next()
            .is_none_or(|first| is_in_sync(first) || replacements.any(is_in_sync))
    }

    /// Returns the leaving stores that are still in the in-sync set.
    pub fn leaving_stores(&self) -> Members {
        self.replica_slots.leaving.and(self.membership.isr())
    }

    /// Returns the out-of-sync stores that may be resilvered.
    pub(super) fn out_of_sync(&self) -> Members {
        self.may_return(self.replica_slots().minus(self.membership.isr()))
    }

    /// Applies metad's assignment of replica slots: connects new stores and releases those that have lost their slot.
    pub(super) fn advance_slots(&mut self, step: &mut Step) {
        // A detach waits for outstanding writes, and they may wait for the resilver of a new store.
        let serving = self.serves_or_drains();
        if !self.phase.serves() {
            return;
        }
        let Some(desired) = self.replica_slots.desired.take() else {
            return;
        };
        let all = self.layout.occupied();
        let stays = |at: &Position| {
            let store = self.layout.map().stores[at.index()];
            desired.stores.get(at.index()) == Some(&store)
        };
        let gone = all.minus(all.iter().filter(stays).collect());
        gone.iter().for_each(|at| self.release_slot(at, step));
        for (slot, store) in desired.slots() {
            let at = Position::new(usize::from(slot));
            if serving && !self.layout.occupied().has(at) {
                self.layout
                    .assign(at, store, desired.group_of_slot(slot).replica_set);
                self.replicas.assign(at, &self.layout);
                self.host.recompute_replicas(&self.layout);
                step.push(Effect::Connect(at));
            }
        }
        if !self.layout.map().slots().eq(desired.slots()) {
            self.replica_slots.desired = Some(desired); // retried once a slot has been released
        }
    }

    /// Releases a store that has lost its replica slot, once it is out of the in-sync set and its commands have ended.
    fn release_slot(&mut self, at: Position, step: &mut Step) {
        if self.membership.isr().has(at) {
            // A member leaves only by a membership change. If this client has requested that change, metad has
            // evidently recorded it, so the request is retried without pinging the remaining members first.
            if self.membership.repeats_removal_of(at) {
                self.repeat_request(step);
            }
            return;
        }
        if self.target().has(at) {
            if self.is_joining() {
                // metad can no longer record the join.
                self.membership.withdraw();
                self.resilver_mut().cancel_join();
            }
            self.abort_resilver(step);
        }
        if self.catching_up().has(at) {
            self.abort_catch_up(step);
        }
        self.replica_slots.gone.insert(at);
        self.end_session(at, step);
        if self.replicas[at].outstanding() > 0 {
            return;
        }
        self.replica_slots.gone.remove(at);
        self.layout.assign(at, FREE_SLOT, ReplicaSet::FIRST);
        self.host.recompute_replicas(&self.layout);
        step.push(Effect::Disconnect(at));
    }

    /// Schedules each leaving member for removal as soon as its shards have enough other replicas.
    pub(super) fn evict_leaving_stores(&mut self) {
        let isr = self.membership.isr();
        let leaving = self.replica_slots.leaving.and(isr);
        if leaving.is_empty() || self.phase != Phase::Serving {
            return;
        }
        let stay = self.replicas.usable(isr).minus(leaving);
        let stay = stay.minus(self.replicas.evicted(stay));
        let stay = stay.minus(self.members_awaiting_votes());
        let desired = usize::from(self.layout.map().replicas());
        let (layout, remaining) = (&self.layout, self.layout.occupied().minus(leaving));
        for at in leaving.iter() {
            // A store that has a replacement may also leave when more replicas are wanted than there is capacity for.
            let has_replacement = stay.iter().any(|other| layout.same_shard_group(other, at));
            let mut concerned = layout.replica_sets_with(at);
            let may_leave = concerned.all(|set| {
                let in_sync_groups = layout.count_shard_groups(set.and(stay));
                let all_in_sync = in_sync_groups == layout.count_shard_groups(set.and(remaining));
                // A full replica does not leave in favour of an S3 replica that is out of sync (rule X4).
                let s3 = set.and(remaining).and(layout.s3());
                let s3_in_sync = s3.is_empty() || layout.s3().has(at) || !s3.and(stay).is_empty();
                in_sync_groups >= desired && s3_in_sync || has_replacement && all_in_sync
            });
            // A store that would keep its slot would be resilvered and removed again, for as long as that lasts.
            let may_leave = may_leave && self.is_released(at);
            let replica = &mut self.replicas[at];
            if may_leave && replica.is_open() {
                replica.evict(Eviction::Leaving);
            } else {
                replica.cancel_eviction(Eviction::Leaving);
            }
        }
    }
}
