//! Decides the next step of each move, and whether it can be taken now.

use super::capacity::{Capacity, Limits, Need, awaits_attach, no_capacity_for_clone};
use super::conversion::Conversions;
use super::creation::{Substitute, has_failed, should_start_without, substitutes};
use super::drained::Drained;
use super::family::{Courses, by_age, clones_at, clones_in};
use super::loads::RebalanceMove;
use super::split::{Unplaced, check_slots_of_pieces, has_piece};
use super::target::Request;
use super::traffic::{MoveSize, Traffic};
use super::types::Course;
use super::unwanted::{is_stale_and_full, replacements};
use super::usage::UsageEstimator;
use super::{Move, MoveReason, MoveStatus, PlanInput, is_moving};
use crate::indexes::SliceKey;
use crate::model::{AdminState, Domain, State, Store, Volume};
use crate::query::reservations::ByStore;
use crate::query::{
    check_spare_slot, has_clones_on, joining_replacement, joining_replicas, may_add_s3_slice,
    may_move, may_place_again, may_take, next_free_slot, no_free_slot, not_ready, replica_bytes,
    successor,
};
use crate::refusal::RefusalCode;
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Chooses targets for moves one at a time, assuming that all earlier choices are carried out.
pub(super) struct Planner<'a> {
    pub(super) state: &'a State,
    pub(super) input: &'a PlanInput,
    drains: &'a Drained,
    /// The stores that the current volume must leave.
    pub(super) drained: &'a BTreeSet<StoreId>,
    pub(super) held: &'a UsageEstimator<'a>,
    pub(super) courses: &'a Courses<'a>,
    pub(super) targets: Vec<Capacity>,
    /// The capacity that is reserved on a store for a clone that will follow its parent there.
    reserved: BTreeMap<(VolumeId, ShardGroup, StoreId), Need>,
    sending: BTreeMap<StoreId, Traffic>,
    /// The volume of the move that this plan has begun last.
    last_begun: Option<VolumeId>,
    /// The failure domain of each store as a number, for each kind of failure domain.
    pub(super) domains: BTreeMap<Domain, BTreeMap<StoreId, usize>>,
    /// The targets chosen so far, by volume.
    pub(super) placed: BTreeMap<VolumeId, Vec<(ShardGroup, StoreId)>>,
    /// The surplus full replicas of each volume, whose failure domains its S3 slices may use.
    pub(super) yielding: BTreeMap<VolumeId, Vec<ReplicaId>>,
    /// By the first volume of each family.
    pub(super) conversions: BTreeMap<VolumeId, Conversions>,
    pub(super) unplaced: Unplaced,
}

/// Returns the bytes that each store has provisioned when the moves in progress have finished. Below level 15 the state
/// machine also counts the slices that will leave.
fn provisioned_after_moves(state: &State) -> ByStore {
    let mut provisioned = state.provisioned_bytes();
    let is_changing = |v: &&Volume| is_moving(v) || !v.leaving.is_empty() || v.is_changing_stride();
    let volumes = state
        .volumes
        .values()
        .filter(|v| state.level() >= Level(15) && v.origin.is_none());
    for volume in volumes.filter(is_changing) {
        for (slot, store, nsid) in volume.slices_by_slot() {
            let shard_group = volume.map.group_of_slot(slot);
            let is_old = !volume.is_wide_enough(shard_group) && !shard_group.replica_set.is_s3();
            let is_replaced = by_age(volume, shard_group).last() != Some(&store);
            if (is_old || is_replaced || volume.leaving.contains(&store))
                && let Some(bytes) = provisioned.get_mut(&store.real_id())
            {
                *bytes = bytes.saturating_sub(state.slices[&nsid].provisioned_bytes);
            }
        }
    }
    provisioned
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        state: &'a State,
        input: &'a PlanInput,
        drains: &'a Drained,
        held: &'a UsageEstimator<'a>,
        courses: &'a Courses<'a>,
        yielding: BTreeMap<VolumeId, Vec<ReplicaId>>,
    ) -> Self {
        let (provisioned, drained) = (provisioned_after_moves(state), &drains.for_all);
        let is_target =
            |id: &StoreId| input.works(*id) && !input.full.contains(id) && !drained.contains(id);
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
            held,
            courses,
            targets,
            reserved: BTreeMap::new(),
            sending: BTreeMap::new(),
            last_begun: None,
            domains: BTreeMap::new(),
            placed: BTreeMap::new(),
            yielding,
            conversions: BTreeMap::new(),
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
    pub(super) fn is_stalled(&self, id: VolumeId, volume: &Volume) -> bool {
        let input = self.input;
        // A storaged does not open a detached volume while one of its in-sync stores is unreachable.
        let is_awaited = |s: &ReplicaId| {
            let store = s.real_id();
            !input.works(store) && !input.to_drain.contains(&store)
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
            let size = self.held.size_of_move(volume, at);
            if let Some(from) = successor(volume, store).or_else(|| source(volume, at)) {
                self.sending.entry(from.real_id()).or_default().add(size);
            }
            if let Some(target) = self.capacity_of(store.real_id()) {
                target.receiving.add(size);
            }
        }
    }

    /// Reserves capacity for the clones that have yet to follow the first volume of a family.
    fn reserve_for_clones(&mut self, id: VolumeId, volume: &Volume) {
        if volume.clone_of.is_some() || volume.map.has_one_store_per_group() {
            return;
        }
        let groups = volume
            .map
            .full_slots()
            .map(|(slot, _)| volume.map.group_of_slot(slot));
        for shard_group in groups.collect::<BTreeSet<_>>() {
            let Course::Gather(to) = self.courses.of(id, shard_group) else {
                continue;
            };
            for clone in clones_in(self.state, id, shard_group) {
                let record = &self.state.volumes[&clone];
                if record.staying_on(shard_group, to.store).is_none() {
                    let need = self.held.need(record, shard_group);
                    if let Some(capacity) = self.capacity_of(to.store) {
                        capacity.reserve(need);
                    }
                    self.reserved.insert((clone, shard_group, to.store), need);
                }
            }
        }
    }

    fn capacity_of(&mut self, store: StoreId) -> Option<&mut Capacity> {
        let targets = &mut self.targets;
        let at = targets.binary_search_by_key(&store, |target| target.store);
        at.ok().map(|at| &mut targets[at])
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

    /// Returns the limits for the new replica of a move. Below level 15 the state machine enforces the overcommit limit.
    pub(super) fn limits(&self, volume: &Volume, is_repair: bool) -> Limits {
        Limits {
            overcommit: !is_repair || self.state.level() < Level(15),
            high_water: !(volume.is_changing_stride()
                && (volume.map.strides_apart || volume.stride_mode.is_auto())),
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
            MoveReason::Leaves(..)
            | MoveReason::Surplus(_)
            | MoveReason::Stays(_)
            | MoveReason::BlocksCreation(_) => at(from),
            MoveReason::Joining { to, .. } => at(to),
            MoveReason::Missing { shard_group, .. } => shard_group,
        };
        let bytes = replica_bytes(self.state.level(), volume, shard_group);
        let limits = self.limits(volume, part.is_repair(self.input, volume));
        let mut sets_destination = false;
        let step = match part {
            MoveReason::Leaves(from, course) => {
                let step;
                (step, sets_destination) = self.leave(id, from, course, limits);
                step
            }
            MoveReason::Surplus(from) => match may_move(self.state, id) {
                Err(refusal) => MoveStatus::Stuck(refusal),
                Ok(()) if has_clones_on(self.state, id, from) => MoveStatus::Waits,
                Ok(()) if joining_replacement(volume, from).is_some() => MoveStatus::Waits, // that one goes first
                Ok(()) => MoveStatus::Next(FREE_SLOT),
            },
            MoveReason::Joining { to, .. } => MoveStatus::Running(to),
            MoveReason::Missing { piece_of, .. } => {
                let step = self.add_replica(id, shard_group, piece_of, limits);
                match matches!(&step, MoveStatus::Stuck(it) if it.code == RefusalCode::NoRoom) {
                    true => awaits_attach(self.state, volume, shard_group)
                        .map_or(step, MoveStatus::Stuck),
                    false => step,
                }
            }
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
            sets_destination,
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
            .and_then(|_| {
                let request = Request {
                    id,
                    replaced: from,
                    shard_group,
                    gone: &[from],
                    limits: Limits::ALL,
                };
                self.choose_target(request, need, need)
            });
        match target {
            Ok(to) => MoveStatus::Next(to.first_replica()),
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
                    sets_destination: false,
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
        capacity.is_some_and(|capacity| {
            capacity
                .take_for_clone(need, Need::default(), Limits::ALL)
                .is_ok()
        })
    }

    /// Plans the addition of a missing replica.
    fn add_replica(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        piece_of: ReplicaId,
        limits: Limits,
    ) -> MoveStatus {
        let state = self.state;
        if let Err(refusal) = may_move(state, id) {
            return MoveStatus::Stuck(refusal);
        }
        let volume = &state.volumes[&id];
        let from = source(volume, shard_group).unwrap_or(FREE_SLOT);
        let parent = volume.clone_of.filter(|_| !shard_group.replica_set.is_s3());
        let parent = parent.and_then(|it| state.volumes.get(&it.volume));
        if parent.is_some_and(|it| !self.may_convert(id, it))
            || !self.may_begin(id, from, shard_group)
        {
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
        let Some(parent) = parent else {
            let limits = match volume.destination(shard_group) {
                Some(_) => Limits {
                    overcommit: false,
                    high_water: false,
                }, // the plan has checked the end state
                None => limits,
            };
            return self.plan_target(
                from,
                Request {
                    id,
                    replaced: piece_of,
                    shard_group,
                    gone: &[],
                    limits,
                },
            );
        };
        if piece_of == FREE_SLOT
            && self.input.replication.is_none()
            && !volume.can_fill(shard_group)
        {
            return MoveStatus::Waits; // it leaves another store first
        }
        let to = match self.courses.of(id, shard_group) {
            Course::Gather(to) => parent.staying_on(shard_group, to.store),
            Course::Stay | Course::MoveOn(_) => {
                let mut replicas = parent.map.stores_of_group(shard_group);
                replicas.find(|it| parent.stays_in_sync(*it))
            }
        };
        let to = to.filter(|it| parent.isr.contains(it) && !self.drained.contains(&it.real_id()));
        let limits = match volume.is_changing_stride() {
            true => Limits {
                high_water: false,
                ..self.limits(volume, true)
            },
            false => limits,
        };
        let request = Request {
            id,
            replaced: piece_of,
            shard_group,
            gone: &[],
            limits,
        };
        to.map_or(MoveStatus::Waits, |to| self.follow(from, to, request))
    }

    /// Returns whether it is worth choosing a target: the volume's host answers, the source may send another move, and
    /// some store may receive one. A replica with pieces always needs the choice, because it loses them unless it has
    /// no target.
    pub(super) fn may_begin(&self, id: VolumeId, from: ReplicaId, shard_group: ShardGroup) -> bool {
        let size = self
            .held
            .size_of_move(&self.state.volumes[&id], shard_group);
        let can_send = self
            .sending
            .get(&from.real_id())
            .is_none_or(|it| it.allows(size));
        let can_receive =
            self.targets.is_empty() || self.targets.iter().any(|it| it.receiving.allows(size));
        let is_split = || has_piece(&self.state.volumes[&id], shard_group);
        !self.input.stranded.contains(&id)
            && (self.input.thorough
                || can_send && can_receive
                || self.joins_batch(id, size)
                || is_split())
    }

    /// Once a move of a volume has begun, its other small moves begin whatever the limits, so that one offline resilver
    /// does them all. Otherwise volumes that each lack one piece could take all the turns of the stores.
    fn joins_batch(&self, id: VolumeId, size: MoveSize) -> bool {
        let has_begun = || joining_replicas(&self.state.volumes[&id]).next().is_some();
        size == MoveSize::Small && (self.last_begun == Some(id) || has_begun())
    }

    /// Gives a clone a replica on `to`, a store on which its parent is in sync.
    pub(super) fn follow(
        &mut self,
        from: ReplicaId,
        to: ReplicaId,
        request: Request<'_>,
    ) -> MoveStatus {
        let Request {
            id,
            shard_group,
            gone,
            limits,
            ..
        } = request;
        let (state, store) = (self.state, to.real_id());
        let clone = &state.volumes[&id];
        if let Err(refusal) = may_take(state, clone, shard_group, gone, store) {
            return MoveStatus::Stuck(refusal);
        }
        if next_free_slot(state, id, shard_group).is_none() {
            return MoveStatus::Stuck(no_free_slot(clone));
        }
        let need = self.held.need(clone, shard_group);
        let kept = self.reserved.remove(&(id, shard_group, store));
        if let Some(capacity) = self.capacity_of(store)
            && let Err(lacks) = capacity.take_for_clone(need, kept.unwrap_or_default(), limits)
        {
            return MoveStatus::Stuck(no_capacity_for_clone(state, clone, &lacks));
        }
        self.begin(id, from, to, shard_group)
    }

    /// Chooses a target for a replica that is copied from `from`. It must also have capacity for the clones that follow.
    pub(super) fn plan_target(&mut self, from: ReplicaId, request: Request<'_>) -> MoveStatus {
        let Request {
            id,
            replaced,
            shard_group,
            ..
        } = request;
        let (state, held) = (self.state, self.held);
        let volume = &state.volumes[&id];
        if shard_group.replica_set.is_s3()
            && let Err(refusal) = may_add_s3_slice(volume)
        {
            return MoveStatus::Stuck(refusal);
        }
        let whole = volume
            .map
            .group_of_store(replaced)
            .filter(|_| replaced != FREE_SLOT);
        let clones = whole.map_or_else(Vec::new, |whole| clones_in(state, id, whole));
        let clones = clones.iter().map(|clone| &state.volumes[clone]);
        let own = held.need(volume, shard_group);
        let all = own + clones.map(|clone| held.need(clone, shard_group)).sum();
        match self.choose_target(request, own, all) {
            Err(refusal) => {
                self.unplaced.insert((id, shard_group));
                MoveStatus::Stuck(refusal)
            }
            Ok(_) if next_free_slot(state, id, shard_group).is_none() => {
                MoveStatus::Stuck(no_free_slot(volume))
            }
            Ok(to) => self.begin(id, from, to.first_replica(), shard_group),
        }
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
        let need = members
            .map(|member| self.held.need(member, shard_group))
            .sum();
        let capacity = self.capacity_of(to);
        let takes = capacity.is_some_and(|capacity| {
            let takes = capacity.has(need, Limits::ALL);
            capacity.take(need);
            takes
        });
        let step = match is_certain
            && takes
            && next_free_slot(self.state, volume, shard_group).is_some()
        {
            true => self.begin(volume, from, to.first_replica(), shard_group),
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
                sets_destination: false,
                bytes: replica_bytes(state.level(), member, shard_group),
                step,
            }
        };
        family.into_iter().zip(steps).map(move_of).collect()
    }

    /// Begins a move if its stores are not too busy. An out-of-sync source is not read, so only the target's load counts
    /// then.
    fn begin(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        to: ReplicaId,
        shard_group: ShardGroup,
    ) -> MoveStatus {
        let volume = &self.state.volumes[&id];
        let size = self.held.size_of_move(volume, shard_group);
        let is_read = volume.isr.contains(&from);
        let can_send = !is_read
            || self
                .sending
                .get(&from.real_id())
                .is_none_or(|it| it.allows(size));
        let can_receive = self
            .capacity_of(to.real_id())
            .is_none_or(|it| it.receiving.allows(size));
        if !(can_send && can_receive || self.joins_batch(id, size)) {
            return MoveStatus::Waits;
        }
        self.last_begun = Some(id);
        let target = self.capacity_of(to.real_id());
        if let Some(target) = target {
            target.receiving.add(size);
        }
        if is_read {
            self.sending.entry(from.real_id()).or_default().add(size);
        }
        MoveStatus::Next(to)
    }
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
