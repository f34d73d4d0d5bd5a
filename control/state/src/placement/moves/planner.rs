//! Chooses the target store of each move, and decides whether the move can begin now.

use super::capacity::{Capacity, Need, no_capacity_for_clone, no_target};
use super::clones::{clones_at, gathers_on, split_clones, target_of_clones};
use super::creation::{Substitute, has_failed, should_start_without, substitutes};
use super::drained::Drained;
use super::loads::RebalanceMove;
use super::s3_replica::{kept_replicas, would_join_both_kinds};
use super::split::{Unplaced, check_slots_of_pieces};
use super::unwanted::{is_stale_and_full, replacements};
use super::usage::UsageEstimator;
use super::{Move, MoveReason, MoveStatus, PlanInput, is_moving, is_unwanted, misplaced};
use crate::indexes::SliceKey;
use crate::model::{AdminState, Domain, State, Store, Volume};
use crate::query::{
    check_spare_slot, conflicting_stores, domain_of, has_clones_on, joining_replacement,
    joining_replicas, may_add_s3_slice, may_move, may_place_again, may_take, next_free_slot,
    no_free_slot, not_ready, replica_bytes, successor,
};
use crate::refusal::Refusal;
use shardmap::canary::{Mechanism, enabled};
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The number of moves that a store may receive at a time, and the number that it may send.
pub(super) const CONCURRENT_MOVES_MAX: usize = 2;

/// Chooses targets for moves one at a time, assuming that all earlier choices are carried out.
pub(super) struct Planner<'a> {
    state: &'a State,
    input: &'a PlanInput,
    drains: &'a Drained,
    /// The stores that the current volume must leave.
    drained: &'a BTreeSet<StoreId>,
    held: UsageEstimator<'a>,
    targets: Vec<Capacity>,
    /// The capacity that is reserved on a store for a clone that will follow its parent there.
    reserved: BTreeMap<(VolumeId, ShardGroup, StoreId), Need>,
    /// The number of moves that each store is sending.
    sending: BTreeMap<StoreId, usize>,
    /// The failure domain of each store as a number, for each kind of failure domain.
    domains: BTreeMap<Domain, BTreeMap<StoreId, usize>>,
    /// The targets chosen so far, by volume.
    placed: BTreeMap<VolumeId, Vec<(ShardGroup, StoreId)>>,
    /// The surplus full replicas of each volume, whose failure domains its S3 slices may use.
    yielding: BTreeMap<VolumeId, Vec<ReplicaId>>,
    pub(super) unplaced: Unplaced,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        state: &'a State,
        input: &'a PlanInput,
        drains: &'a Drained,
        yielding: BTreeMap<VolumeId, Vec<ReplicaId>>,
    ) -> Self {
        let (provisioned, drained) = (state.provisioned_bytes(), &drains.for_all);
        let is_target = |id: &StoreId| !input.avoid.contains(id) && !drained.contains(id);
        let stores = state.stores.iter();
        let active = stores.filter(|(id, s)| {
            is_target(id) && input.admin_state_of(state, **id, s) == AdminState::Active
        });
        let target = |(id, store): (&StoreId, &Store)| {
            let provisioned = provisioned.get(id).copied().unwrap_or(0);
            Capacity::new(state, input, *id, store, provisioned)
        };
        let targets = active.map(target).collect();
        let mut planner = Self {
            state,
            input,
            drains,
            drained,
            held: UsageEstimator::new(state, input, provisioned),
            targets,
            reserved: BTreeMap::new(),
            sending: BTreeMap::new(),
            domains: BTreeMap::new(),
            placed: BTreeMap::new(),
            yielding,
            unplaced: Unplaced::new(),
        };
        planner.count_running_moves();
        planner
    }

    /// Accounts for moves in progress: their stores are busy, and have less free space than they report.
    fn count_running_moves(&mut self) {
        let (state, input) = (self.state, self.input);
        let busy = |(id, v): &(&VolumeId, &Volume)| is_moving(v) || input.moved.contains(id);
        for (id, volume) in state.volumes.iter().filter(busy) {
            self.drained = self.drains.of(volume);
            self.count_work(*id, volume);
            for (slot, store, nsid) in volume.slices_by_slot() {
                let shard_group = volume.map.group_of_slot(slot);
                let space = self.held.remaining_bytes(volume, shard_group, store, nsid);
                let provisioned = 0; // already provisioned
                self.take(store.real_id(), Need { provisioned, space });
            }
            self.reserve_for_clones(*id, volume);
        }
    }

    /// Returns whether a volume's moves are blocked: no data is being copied, and none will be soon.
    fn is_stalled(&self, id: VolumeId, volume: &Volume) -> bool {
        let input = self.input;
        // A storaged does not open a detached volume while one of its in-sync stores is unreachable.
        let is_awaited = |s: &ReplicaId| {
            let store = s.real_id();
            input.avoid.contains(&store)
                && !input.filling.contains(&store)
                && !input.to_drain.contains(&store)
        };
        let waits = volume.attachment.is_none() && volume.isr.iter().any(is_awaited);
        waits || input.stranded.contains(&id) || input.stalled.contains(&id)
    }

    /// Counts a volume's moves against the concurrency limits of their stores, unless they make no progress.
    fn count_work(&mut self, id: VolumeId, volume: &Volume) {
        if self.is_stalled(id, volume) && enabled(Mechanism::MoveSlots) {
            return;
        }
        // Moves to a lost store do not count either: they would prevent each other from getting a new target.
        let (input, drained) = (self.input, self.drained);
        let off_full_stores = replacements(volume).filter(|(from, to)| {
            is_stale_and_full(input, volume, *from) && !volume.isr.contains(to)
        });
        let mut targets: BTreeSet<ReplicaId> = off_full_stores.map(|(_, to)| to).collect();
        targets.extend(joining_replicas(volume));
        targets.retain(|to| input.can_still_join(to.real_id(), drained));
        for store in targets {
            let at = volume
                .map
                .group_of_store(store)
                .expect("the store has a replica slot");
            if let Some(from) = successor(volume, store).or_else(|| source(volume, at)) {
                *self.sending.entry(from.real_id()).or_default() += 1;
            }
            if let Some(target) = self.capacity_of(store.real_id()) {
                target.receiving += 1;
            }
        }
    }

    /// Reserves capacity for the clones that will follow a volume once it is in sync on its new store.
    fn reserve_for_clones(&mut self, id: VolumeId, volume: &Volume) {
        let (state, input, drained) = (self.state, self.input, self.drained);
        if volume.map.has_one_store_per_group() || state.clones_of(id, None).next().is_none() {
            return;
        }
        let misplaced = misplaced(state, input, id, volume);
        let is_unwanted = |store| is_unwanted(input, drained, &misplaced, store);
        for (slot, from, _) in volume.slices_by_slot() {
            let Some(to) = target_of_clones(state, id, volume, from, is_unwanted) else {
                continue;
            };
            let shard_group = volume.map.group_of_slot(slot);
            for clone in clones_at(state, id, shard_group, from) {
                let record = &state.volumes[&clone];
                let is_there = record
                    .map
                    .stores_of_group(shard_group)
                    .any(|s| s.real_id() == to.real_id());
                let key = (clone, shard_group, to.real_id());
                if !is_there && !self.reserved.contains_key(&key) {
                    let need = self.need(record, shard_group);
                    if let Some(capacity) = self.capacity_of(to.real_id()) {
                        capacity.reserve(need);
                    }
                    self.reserved.insert(key, need);
                }
            }
        }
    }

    fn capacity_of(&mut self, store: StoreId) -> Option<&mut Capacity> {
        let targets = &mut self.targets;
        let at = targets.binary_search_by_key(&store, |target| target.store);
        at.ok().map(|at| &mut targets[at])
    }

    /// Returns the free capacity of a draining store. It is not a regular target, but clones may gather there.
    fn capacity_of_draining(&self, store: StoreId) -> Option<Capacity> {
        if !self.drained.contains(&store) {
            return None;
        }
        self.capacity_outside_targets(store)
    }

    /// Computes the free capacity of a store for which the planner keeps no running total.
    fn capacity_outside_targets(&self, id: StoreId) -> Option<Capacity> {
        let state = self.state;
        let store = state.store(id)?;
        let slices = state.slices.by_key(SliceKey::Store(id));
        let provisioned = slices.map(|(_, slice)| slice.provisioned_bytes).sum();
        Some(Capacity::new(state, self.input, id, store, provisioned))
    }

    fn take(&mut self, store: StoreId, need: Need) {
        if let Some(target) = self.capacity_of(store) {
            target.take(need);
        }
    }

    fn need(&self, volume: &Volume, shard_group: ShardGroup) -> Need {
        let provisioned = replica_bytes(self.state.level(), volume, shard_group);
        Need {
            provisioned,
            space: self.held.estimate(volume, shard_group, provisioned),
        }
    }

    pub(super) fn part(&mut self, id: VolumeId, part: MoveReason) -> Move {
        let volume = &self.state.volumes[&id];
        self.drained = self.drains.of(volume);
        let at = |store| {
            volume
                .map
                .group_of_store(store)
                .expect("the store has a replica slot")
        };
        let from = part.from();
        let shard_group = match part {
            MoveReason::Leaves(_)
            | MoveReason::Surplus(_)
            | MoveReason::Stays(_)
            | MoveReason::BlocksCreation(_) => at(from),
            MoveReason::Joining { to, .. } => at(to),
            MoveReason::Missing { shard_group, .. } => shard_group,
        };
        let bytes = replica_bytes(self.state.level(), volume, shard_group);
        let step = match part {
            MoveReason::Leaves(from) => self.leave(id, from),
            MoveReason::Surplus(from) => match may_move(self.state, id) {
                Err(refusal) => MoveStatus::Stuck(refusal),
                Ok(()) if has_clones_on(self.state, id, from) => MoveStatus::Waits,
                Ok(()) if joining_replacement(volume, from).is_some() => MoveStatus::Waits, // that one goes first
                Ok(()) => MoveStatus::Next(FREE_SLOT),
            },
            MoveReason::Joining { to, .. } => MoveStatus::Running(to),
            MoveReason::Missing { piece_of, .. } => self.add_replica(id, shard_group, piece_of),
            MoveReason::Stays(_) => MoveStatus::Waits,
            MoveReason::BlocksCreation(from) => {
                let step = self.place_again(id, from, shard_group);
                if matches!(step, MoveStatus::Stuck(_))
                    && has_failed(self.input, from)
                    && let Some(substitute) = self.plan_substitute(id)
                {
                    return substitute;
                }
                step
            }
        };
        Move {
            volume: id,
            from,
            shard_group,
            is_piece: from != FREE_SLOT && shard_group != at(from),
            bytes,
            step,
        }
    }

    /// Finds another store for a slice of a new volume. Nothing is copied, so the concurrency limits do not apply.
    fn place_again(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        shard_group: ShardGroup,
    ) -> MoveStatus {
        let state = self.state;
        let volume = &state.volumes[&id];
        let need = Need {
            provisioned: replica_bytes(self.state.level(), volume, shard_group),
            space: 0,
        };
        let may_choose = match volume.clone_of {
            Some(_) => Err(not_ready(volume)), // the parent determines the stores of a clone
            None => may_place_again(state, id, from),
        };
        let target = may_choose
            .and_then(|()| {
                next_free_slot(state, id, shard_group).ok_or_else(|| no_free_slot(volume))
            })
            .and_then(|_| self.choose_target(id, from, shard_group, &[from], need, need));
        match target {
            Ok((to, _)) => MoveStatus::Next(to.first_replica()),
            Err(_) if should_start_without(self.input, volume, from) => MoveStatus::Next(FREE_SLOT),
            Err(refusal) => MoveStatus::Stuck(refusal),
        }
    }

    /// Plans a new in-sync slice for a new volume that cannot become ready without a failed store.
    fn plan_substitute(&mut self, id: VolumeId) -> Option<Move> {
        let state = self.state;
        if self.placed.contains_key(&id) {
            return None; // the slice that is already planned may be enough
        }
        let all = substitutes(state, self.input, self.drained, id);
        for Substitute {
            from,
            shard_group,
            to,
        } in all
        {
            let bytes = replica_bytes(state.level(), &state.volumes[&id], shard_group);
            let need = Need {
                provisioned: bytes,
                space: 0,
            };
            // A slice on the same store takes over the space of the old one.
            if from.real_id() == to || self.take_if_room(to, need) {
                self.placed.entry(id).or_default().push((shard_group, to));
                return Some(Move {
                    volume: id,
                    from,
                    shard_group,
                    is_piece: false,
                    bytes,
                    step: MoveStatus::Next(to.first_replica()),
                });
            }
        }
        None
    }

    /// Takes capacity on a store that need not be a regular target. Returns false if the store has too little.
    fn take_if_room(&mut self, store: StoreId, need: Need) -> bool {
        let mut other = self.capacity_outside_targets(store);
        let capacity = self.capacity_of(store).or(other.as_mut());
        capacity.is_some_and(|capacity| capacity.take_for_clone(need, Need::default()).is_ok())
    }

    fn leave(&mut self, id: VolumeId, from: ReplicaId) -> MoveStatus {
        let state = self.state;
        let volume = &state.volumes[&id];
        let shard_group = volume
            .map
            .group_of_store(from)
            .expect("the store has a replica slot");
        if volume.leaving.contains(&from) && volume.is_group_leaving(shard_group) {
            return MoveStatus::Running(FREE_SLOT);
        }
        let replacement = successor(volume, from);
        match replacement {
            Some(to) if volume.leaving.contains(&from) => return MoveStatus::Running(to),
            Some(to) if volume.isr.contains(&to) => return self.finish_move(id, from, to),
            Some(to) if self.input.can_still_join(to.real_id(), self.drained) => {
                return MoveStatus::Running(to);
            }
            _ => {}
        }
        if let Err(refusal) = may_move(state, id) {
            return MoveStatus::Stuck(refusal);
        }
        let may_begin = self.input.thorough || self.can_send(from);
        if replacement.is_none() && (!may_begin || self.input.stranded.contains(&id)) {
            return MoveStatus::Waits;
        }
        let gone: Vec<ReplicaId> = replacement.into_iter().chain([from]).collect();
        if let Some(parent) = self.parent_to_follow(volume, shard_group) {
            let below = volume.alias_in(from, parent);
            let below = below.and_then(|s| successor(parent, s));
            let below = below.filter(|to| parent.isr.contains(to));
            let is_there = |replacement: &ReplicaId| {
                below.is_some_and(|to| to.real_id() == replacement.real_id())
            };
            return match replacement.filter(is_there) {
                Some(replacement) => MoveStatus::Running(replacement), // its parent moves on after it
                None => {
                    let below = below.filter(|to| {
                        !self.drained.contains(&to.real_id()) || self.gathers_on(id, from, *to)
                    });
                    let parent = volume.clone_of.expect("it has a parent").volume;
                    let below = below.filter(|to| !self.gathers_on(parent, *to, from));
                    self.follow(id, from, below, shard_group, &gone)
                }
            };
        }
        self.plan_target(id, from, from, shard_group, &gone)
    }

    /// Returns the volume that determines the store of a clone's shard group. An S3 slice has no parent.
    fn parent_to_follow(&self, volume: &Volume, shard_group: ShardGroup) -> Option<&'a Volume> {
        let origin = volume
            .clone_of
            .filter(|_| !shard_group.replica_set.is_s3())?;
        self.state.volumes.get(&origin.volume)
    }

    /// Plans the last step of a move, when `to` is in sync in the shard group of `from`.
    fn finish_move(&self, id: VolumeId, from: ReplicaId, to: ReplicaId) -> MoveStatus {
        let state = self.state;
        // In the first two cases `to` leaves first, and another store then replaces `from`.
        if self.gathers_on(id, to, from) {
            return MoveStatus::Waits;
        }
        if self.drained.contains(&to.real_id()) {
            if !state.volumes[&id].isr.contains(&from) {
                return MoveStatus::Waits;
            }
            if self.drained.contains(&from.real_id())
                && !self.gathers_on(id, from, to)
                && let Some(refusal) = split_clones(state, id, from, to)
            {
                return MoveStatus::Stuck(refusal);
            }
        }
        let volume = &state.volumes[&id];
        let yielding = self.yielding.get(&id).map_or(&[][..], Vec::as_slice);
        let is_readable = volume.isr.contains(&from) && !self.input.lost.contains(&from.real_id());
        let kept = kept_replicas(state, self.input, self.drained, id, volume);
        if is_readable && would_join_both_kinds(state, volume, from, to, yielding, &kept) {
            return MoveStatus::Waits;
        }
        // A volume's clones must leave a store before it does.
        match has_clones_on(state, id, from) {
            true => MoveStatus::Waits,
            false => MoveStatus::Next(to),
        }
    }

    /// Returns whether the clones in the volume's family move from `from` to `to` even if `to` is draining.
    fn gathers_on(&self, id: VolumeId, from: ReplicaId, to: ReplicaId) -> bool {
        gathers_on(self.state, self.input, self.drained, id, from, to.real_id())
    }

    /// Returns the move that cancels a stuck move whose target is full, to free the space that it has used there.
    pub(super) fn cancel_if_full(&self, stuck: &Move) -> Option<Move> {
        let volume = &self.state.volumes[&stuck.volume];
        let is_stuck =
            matches!(stuck.step, MoveStatus::Stuck(_)) && volume.isr.contains(&stuck.from);
        let joining_store = successor(volume, stuck.from).filter(|_| is_stuck)?;
        let is_full = self.input.full.contains(&joining_store.real_id());
        (is_full && !volume.isr.contains(&joining_store)).then(|| Move {
            from: joining_store,
            step: MoveStatus::Next(stuck.from),
            ..stuck.clone()
        })
    }

    /// Plans the addition of a missing replica.
    fn add_replica(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        piece_of: ReplicaId,
    ) -> MoveStatus {
        let state = self.state;
        if let Err(refusal) = may_move(state, id) {
            return MoveStatus::Stuck(refusal);
        }
        let volume = &state.volumes[&id];
        let from = source(volume, shard_group).unwrap_or(FREE_SLOT);
        let may_begin = self.input.thorough || self.can_send(from);
        if !may_begin || self.input.stranded.contains(&id) {
            return MoveStatus::Waits;
        }
        if let Some(whole) = volume
            .map
            .group_of_store(piece_of)
            .filter(|_| piece_of != FREE_SLOT)
            && let Err(refusal) = check_spare_slot(state.level(), volume, whole, shard_group)
                .and_then(|()| check_slots_of_pieces(state, volume, whole))
        {
            return MoveStatus::Stuck(refusal);
        }
        let Some(parent) = self.parent_to_follow(volume, shard_group) else {
            return self.plan_target(id, from, piece_of, shard_group, &[]);
        };
        if piece_of == FREE_SLOT
            && self.input.replication.is_none()
            && !volume.can_fill(shard_group)
        {
            return MoveStatus::Waits; // it leaves another store first
        }
        let mut below = parent.map.stores_of_group(shard_group);
        let stays =
            |to: &ReplicaId| !parent.leaving.contains(to) && !self.drained.contains(&to.real_id());
        let below = below.find(|to| parent.isr.contains(to) && stays(to));
        self.follow(id, from, below, shard_group, &[])
    }

    /// Returns whether this store may send another move, and some store may receive one.
    fn can_send(&self, from: ReplicaId) -> bool {
        let sending = self
            .sending
            .get(&from.real_id())
            .copied()
            .unwrap_or_default();
        let can_receive = |target: &Capacity| target.receiving < CONCURRENT_MOVES_MAX;
        // Clones gather on a draining store even if no store is a regular target.
        sending < CONCURRENT_MOVES_MAX
            && (self.targets.is_empty() || self.targets.iter().any(can_receive))
    }

    /// Moves a clone to `below`, a store that has its parent.
    fn follow(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        below: Option<ReplicaId>,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
    ) -> MoveStatus {
        let Some(to) = below else {
            return MoveStatus::Waits;
        };
        let clone = &self.state.volumes[&id];
        if clone
            .map
            .stores_of_group(shard_group)
            .any(|s| s.real_id() == to.real_id())
        {
            return MoveStatus::Waits; // it is just leaving that store
        }
        if let Err(refusal) = may_take(self.state, clone, shard_group, gone, to.real_id()) {
            return MoveStatus::Stuck(refusal);
        }
        let need = self.need(clone, shard_group);
        let kept = self.reserved.remove(&(id, shard_group, to.real_id()));
        let mut draining = self.capacity_of_draining(to.real_id());
        if let Some(capacity) = draining.as_mut().or_else(|| self.capacity_of(to.real_id()))
            && let Err(lacks) = capacity.take_for_clone(need, kept.unwrap_or_default())
        {
            return MoveStatus::Stuck(no_capacity_for_clone(self.state, clone, &lacks));
        }
        self.begin(from, to, clone)
    }

    /// Chooses a target for a replica that is copied from `from`, ignoring the volume's replicas on the stores in
    /// `gone`. The target must also have capacity for the clones that follow from `replaced`, which is [`FREE_SLOT`]
    /// for an additional replica.
    fn plan_target(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        replaced: ReplicaId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
    ) -> MoveStatus {
        let state = self.state;
        let volume = &state.volumes[&id];
        if shard_group.replica_set.is_s3()
            && let Err(refusal) = may_add_s3_slice(volume)
        {
            return MoveStatus::Stuck(refusal);
        }
        let whole = volume.map.group_of_store(replaced);
        let clones = whole.map_or_else(Vec::new, |whole| clones_at(state, id, whole, replaced));
        let clones = clones.iter().map(|clone| &state.volumes[clone]);
        let own = self.need(volume, shard_group);
        let all = own + clones.map(|clone| self.need(clone, shard_group)).sum();
        match self.choose_target(id, replaced, shard_group, gone, own, all) {
            Err(refusal) => {
                self.unplaced.insert((id, shard_group));
                MoveStatus::Stuck(refusal)
            }
            Ok((_, false)) => MoveStatus::Waits,
            Ok(_) if next_free_slot(state, id, shard_group).is_none() => {
                MoveStatus::Stuck(no_free_slot(volume))
            }
            Ok((to, true)) => self.begin(from, to.first_replica(), volume),
        }
    }

    /// Reserves capacity on the best store for a replica, which needs `own` alone and `all` with its clones. Returns
    /// the store, and whether it is below its limit of concurrent moves.
    fn choose_target(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
        own: Need,
        all: Need,
    ) -> Result<(StoreId, bool), Refusal> {
        let state = self.state;
        let volume = &state.volumes[&id];
        let leaves = (!gone.is_empty()).then_some(from);
        let (domain, taken) = self.conflicting_domains(id, shard_group, gone);
        let parts = self.slices_per_store(id, shard_group, gone);
        let domains = &self.domains[&domain];
        let is_free = |store: &StoreId| domains.get(store).is_some_and(|d| !taken.contains(d));
        let stays = |(_, store): &(u16, ReplicaId)| !gone.contains(store);
        let ours = volume.map.slots().filter(stays);
        let ours: BTreeSet<_> = ours
            .filter_map(|(_, s)| domains.get(&s.real_id()))
            .collect();
        let is_gone = |target: &Capacity| gone.iter().any(|s| s.real_id() == target.store);
        let usable = |target: &&mut Capacity| {
            is_free(&target.store) && !is_gone(target) && state.pool_allows(volume, target.store)
        };
        let home = domain_to_keep(state, volume, leaves, domains);
        let mut targets: Vec<&mut Capacity> = self.targets.iter_mut().filter(usable).collect();
        let fits = |target: &Capacity, need| {
            target.has(need) && !self.input.too_small.contains(&(id, target.store))
        };
        let s3 = volume.s3_replica.as_ref();
        let s3 = s3.filter(|_| shard_group.replica_set.is_s3());
        let gateways = s3.and_then(|s3| self.input.gateways.get(&s3.bucket));
        // Prefer a gateway that has the bucket's file, then the domain to keep, then the store with the fewest slices of
        // the volume, then one in a failure domain without any, then an idle one, then the emptiest.
        let best_for = |targets: &[&mut Capacity], need| {
            let fitting = targets.iter().enumerate().filter(|(_, p)| fits(p, need));
            let best = fitting.max_by_key(|(_, target)| {
                let parts = Reverse(parts.get(&target.store).copied().unwrap_or_default());
                let is_apart = !domains.get(&target.store).is_some_and(|d| ours.contains(d));
                let is_idle = target.receiving < CONCURRENT_MOVES_MAX;
                let has_file = gateways.is_some_and(|stores| stores.contains(&target.store));
                let is_home = domains.get(&target.store) == home;
                let load = (is_idle, target.share_left(), target.store);
                (has_file, is_home, parts, is_apart, load)
            });
            best.map(|(at, _)| (at, need))
        };
        // A lost replica is replaced even if its clones do not fit on the target.
        let is_lost = !volume.isr.contains(&from);
        let alone = || is_lost.then(|| best_for(&targets, own)).flatten();
        let Some((at, need)) = best_for(&targets, all).or_else(alone) else {
            let full: Vec<_> = targets.iter().map(|target| target.shortfall(all)).collect();
            return Err(no_target(state, id, leaves, own, all, &full));
        };
        let best = &mut targets[at];
        best.take(need);
        let (to, is_idle) = (best.store, best.receiving < CONCURRENT_MOVES_MAX);
        self.placed.entry(id).or_default().push((shard_group, to));
        Ok((to, is_idle))
    }

    /// Returns the volume's kind of failure domain, and the domains that have or will get other replicas of the same
    /// shards.
    fn conflicting_domains(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
    ) -> (Domain, BTreeSet<usize>) {
        let volume = &self.state.volumes[&id];
        let wanted = self.input.domain_of(self.state, id, volume);
        let domain = wanted.or_else(|| self.state.domain_of(volume).cloned());
        let domain = domain.unwrap_or_default();
        if !self.domains.contains_key(&domain) {
            let numbers = numbered(self.state, &domain);
            self.domains.insert(domain.clone(), numbers);
        }
        let domains = &self.domains[&domain];
        let yielding = self
            .yielding
            .get(&id)
            .filter(|_| shard_group.replica_set.is_s3());
        let mut kept = kept_replicas(self.state, self.input, self.drained, id, volume);
        kept.retain(|store| {
            let at = volume.map.group_of_store(*store);
            shard_group.replica_set.is_s3()
                && at.is_some_and(|at| volume.map.need_distinct_domains(shard_group, at))
        });
        let others = conflicting_stores(volume, shard_group, gone)
            .chain(kept)
            .filter(|s| self.state.occupies_domain(volume, *s))
            .filter(|s| yielding.is_none_or(|yielding| !yielding.contains(s)))
            .filter_map(|s| domains.get(&s.real_id()).copied());
        let placed = self.placed.get(&id).into_iter().flatten();
        let placed = placed.filter(|(at, _)| {
            *at != shard_group && volume.map.need_distinct_domains(shard_group, *at)
        });
        let placed = placed.filter_map(|(_, store)| domains.get(store).copied());
        let taken = others.chain(placed).collect();
        (domain, taken)
    }

    /// Counts the other slices of a volume that each store has or will get. Slices of another stride do not count,
    /// because they will be removed.
    fn slices_per_store(
        &self,
        id: VolumeId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
    ) -> BTreeMap<StoreId, usize> {
        let volume = &self.state.volumes[&id];
        let stays = |s: &ReplicaId| !gone.contains(s) && !volume.leaving.contains(s);
        let staying = volume.map.slots().filter(|(_, store)| stays(store));
        let staying =
            staying.map(|(slot, store)| (volume.map.group_of_slot(slot), store.real_id()));
        let placed = self.placed.get(&id).into_iter().flatten().copied();
        let mut parts = BTreeMap::new();
        for (at, store) in staying.chain(placed) {
            if at.replica_set.stride_factor() == shard_group.replica_set.stride_factor() {
                *parts.entry(store).or_default() += 1;
            }
        }
        parts
    }

    /// Returns the move of a volume for a rebalance, and then those of its clones, which wait for it.
    pub(super) fn rebalance_move(&mut self, rebalance_move: RebalanceMove) -> Vec<Move> {
        let RebalanceMove {
            volume,
            from,
            shard_group,
            to,
            is_certain,
        } = rebalance_move;
        let state = self.state;
        let record = &state.volumes[&volume];
        let mut family = vec![volume];
        family.extend(clones_at(state, volume, shard_group, from));
        let members = family.iter().map(|id| &state.volumes[id]);
        let need = members.map(|member| self.need(member, shard_group)).sum();
        let capacity = self.capacity_of(to);
        let takes = capacity.is_some_and(|capacity| {
            let takes = capacity.receiving < CONCURRENT_MOVES_MAX && capacity.has(need);
            capacity.take(need);
            takes
        });
        let step = match is_certain
            && takes
            && next_free_slot(self.state, volume, shard_group).is_some()
        {
            true => self.begin(from, to.first_replica(), record),
            false => MoveStatus::Waits,
        };
        let steps = std::iter::once(step).chain(std::iter::repeat(MoveStatus::Waits));
        let move_of = |(volume, step)| {
            let member = &state.volumes[&volume];
            Move {
                volume,
                from: record.alias_in(from, member).expect("it is on that store"),
                shard_group,
                is_piece: false,
                bytes: replica_bytes(state.level(), member, shard_group),
                step,
            }
        };
        family.into_iter().zip(steps).map(move_of).collect()
    }

    /// Begins a move if the source is not too busy. An out-of-sync source is not read, so only the target's load counts
    /// then.
    fn begin(&mut self, from: ReplicaId, to: ReplicaId, volume: &Volume) -> MoveStatus {
        let sending = self.sending.entry(from.real_id()).or_default();
        if volume.isr.contains(&from) {
            if *sending >= CONCURRENT_MOVES_MAX {
                return MoveStatus::Waits;
            }
            *sending += 1;
        }
        if let Some(target) = self.capacity_of(to.real_id()) {
            target.receiving += 1;
        }
        MoveStatus::Next(to)
    }
}

/// Returns the failure domain of a replica that leaves its store for another pool. If it stays in that domain, it cannot
/// take the only domain that another replica could move to.
fn domain_to_keep<'d>(
    state: &State,
    volume: &Volume,
    leaves: Option<ReplicaId>,
    domains: &'d BTreeMap<StoreId, usize>,
) -> Option<&'d usize> {
    let from =
        leaves.filter(|from| volume.changing_pool && state.occupies_domain(volume, *from))?;
    domains.get(&from.real_id())
}

/// Returns an in-sync store from which some or all shards of a shard group can be copied.
fn source(volume: &Volume, shard_group: ShardGroup) -> Option<ReplicaId> {
    let stays = |store: &ReplicaId| volume.isr.contains(store) && !volume.leaving.contains(store);
    let mut slots = volume.map.slots().filter(|(_, store)| stays(store));
    let found = slots.find(|(slot, _)| {
        volume
            .map
            .overlap(shard_group, volume.map.group_of_slot(*slot))
    });
    found.map(|(_, store)| store)
}

/// Numbers the failure domains, and returns the number for each store that has one.
fn numbered(state: &State, domain: &Domain) -> BTreeMap<StoreId, usize> {
    let mut numbers = BTreeMap::new();
    let mut number = |store: &StoreId| {
        let next = numbers.len();
        let name = domain_of(state, domain, *store)?;
        Some((*store, *numbers.entry(name).or_insert(next)))
    };
    state.stores.keys().filter_map(&mut number).collect()
}
