//! Moving replicas between stores while the volume is attached (rules V1 to V11), for store replacement, draining and
//! changes of the replica count.
//!
//! A new store starts as a blank, out-of-sync store. It is resilvered and joins like any other. metad then marks the
//! store that it replaces as leaving. metad also does so for a store that is no longer needed because fewer or
//! different replicas are wanted. A leaving store stays a member, and is written and read, until each of its shards has
//! enough in-sync replicas without it. It is then removed by the same rules as a failed member, and never returns to
//! its slot.

use super::replicas::Eviction;
use super::{Effect, Members, Phase, Position, Replicator, Step};
use shardmap::layer::Layer;
use shardmap::map::{NOBODY, VolumeMap};

#[derive(Debug, Default)]
pub(super) struct Seats {
    /// metad's assignment of replica slots, until it is fully applied.
    wanted: Option<VolumeMap>,
    /// The members that the volume is moving away from.
    leaving: Members,
    /// Stores that have lost their replica slot but still have commands in flight.
    gone: Members,
}

impl Seats {
    /// Records metad's assignment of replica slots, and the stores that are leaving.
    pub(super) fn want(&mut self, map: VolumeMap, leaving: Members) {
        (self.wanted, self.leaving) = (Some(map), leaving);
    }

    /// Returns the stores that have lost their replica slot.
    pub(super) fn gone(&self) -> Members {
        self.gone
    }
}

impl Replicator {
    /// Returns the stores that hold a replica of the volume or are to hold one.
    pub fn seats(&self) -> Members {
        let out = self.seats.leaving.minus(self.membership.isr());
        let out = out.minus(self.membership.ack_set());
        let left = out.iter().filter(|at| self.is_let_go(*at)).collect();
        self.layout.seated().minus(self.seats.gone).minus(left)
    }

    /// Returns whether metad will free the slot of a leaving store that is out of sync. It does so if another store in
    /// the same shard group is in sync and stays, or if the shard group is to have no store. In the second case no new
    /// store is assigned there before this one has gone.
    fn is_let_go(&self, from: Position) -> bool {
        let stay = self.layout.seated().minus(self.seats.leaving).iter();
        let mut heirs = stay.filter(|at| self.layout.share_place(*at, from));
        let is_in_sync = |at: Position| self.membership.isr().has(at);
        heirs
            .next()
            .is_none_or(|first| is_in_sync(first) || heirs.any(is_in_sync))
    }

    /// Returns the leaving stores that are still in the in-sync set.
    pub fn leavers(&self) -> Members {
        self.seats.leaving.and(self.membership.isr())
    }

    /// Returns the out-of-sync stores that may be resilvered.
    pub(super) fn outsiders(&self) -> Members {
        self.seats().minus(self.membership.isr())
    }

    /// Applies metad's assignment of replica slots: connects new stores and releases those that have lost their slot.
    pub(super) fn seats_forward(&mut self, step: &mut Step) {
        // A detach waits for outstanding writes, and they may wait for the resilver of a new store.
        let serving = self.serves_or_drains();
        if !self.phase.serves() {
            return;
        }
        let Some(wanted) = self.seats.wanted.take() else {
            return;
        };
        let all = self.layout.seated();
        let stays = |at: &Position| {
            let store = self.layout.map().stores[at.index()];
            wanted.stores.get(at.index()) == Some(&store)
        };
        let gone = all.minus(all.iter().filter(stays).collect());
        gone.iter().for_each(|at| self.let_go(at, step));
        for (seat, store) in wanted.seats() {
            let at = Position::new(usize::from(seat));
            if serving && !self.layout.seated().has(at) {
                self.layout.seat(at, store, wanted.place_of(seat).layer);
                self.replicas.seat(at, store);
                self.host.deal_again(&self.layout);
                step.push(Effect::Connect(at));
            }
        }
        if !self.layout.map().seats().eq(wanted.seats()) {
            self.seats.wanted = Some(wanted); // retried once a slot has been released
        }
    }

    /// Releases a store that has lost its replica slot, once it is out of the in-sync set and its commands have ended.
    fn let_go(&mut self, at: Position, step: &mut Step) {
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
                self.resilver_mut().do_not_join();
            }
            self.drop_resilver(step);
        }
        if self.catching_up().has(at) {
            self.drop_catch_up(step);
        }
        self.seats.gone.insert(at);
        self.end_session(at, step);
        if self.replicas[at].outstanding() > 0 {
            return;
        }
        self.seats.gone.remove(at);
        self.layout.seat(at, NOBODY, Layer::FIRST);
        self.host.deal_again(&self.layout);
        step.push(Effect::Disconnect(at));
    }

    /// Schedules each leaving member for removal as soon as its shards have enough other replicas.
    pub(super) fn release_leavers(&mut self) {
        let isr = self.membership.isr();
        let leaving = self.seats.leaving.and(isr);
        if leaving.is_empty() || self.phase != Phase::Serving {
            return;
        }
        let stay = self.replicas.usable(isr).minus(leaving);
        let stay = stay.minus(self.replicas.evicted(stay));
        let wanted = usize::from(self.layout.map().replicas());
        let (layout, stay_or_come) = (&self.layout, self.layout.seated().minus(leaving));
        for at in leaving.iter() {
            // A store that has a replacement may also leave when more replicas are wanted than there is capacity for.
            let has_heir = stay.iter().any(|other| layout.share_place(other, at));
            let mut concerned = layout.replica_sets_with(at);
            let spared = concerned.all(|set| {
                let there = layout.places_taken(set.and(stay));
                let all_in_sync = there == layout.places_taken(set.and(stay_or_come));
                there >= wanted || has_heir && all_in_sync
            });
            let replica = &mut self.replicas[at];
            if spared && replica.is_open() {
                replica.evict(Eviction::Spared);
            } else {
                replica.need_again();
            }
        }
    }
}
