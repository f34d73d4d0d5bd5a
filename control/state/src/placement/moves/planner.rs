//! Chooses the target store of each move, and decides whether the move can begin now.

use super::balance::Shift;
use super::clones::{clones_at, gathering_disk, heir_of_clones, split_clones};
use super::creation::has_failed;
use super::held::Held;
use super::room::{Need, Room, no_place, no_room_beside};
use super::{Move, Part, Seen, Step, is_moving, is_unwanted, misplaced};
use crate::marks::SliceMark;
use crate::model::{Domain, Standing, State, Store, Volume};
use crate::query::{
    beside, coming_for, domain_of, free_seat, has_clones_on, may_move, may_place_again,
    may_start_without, may_take, newcomers, no_seat, part_bytes, successor,
};
use crate::refusal::Refusal;
use shardmap::canary::{Mechanism, stands};
use shardmap::map::{NOBODY, Place};
use shardmap::units::{StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The number of moves that a store may receive at a time, and the number that it may send.
pub(super) const AT_A_TIME: usize = 2;

/// Chooses targets for moves one at a time, assuming that all earlier choices are carried out.
pub(super) struct Planner<'a> {
    state: &'a State,
    seen: &'a Seen,
    drained: &'a BTreeSet<StoreId>,
    held: Held<'a>,
    places: Vec<Room>,
    /// The capacity that is reserved on a store for a clone that will follow its parent there.
    kept: BTreeMap<(VolumeId, Place, StoreId), Need>,
    /// The number of moves that each store is sending.
    gives: BTreeMap<StoreId, usize>,
    /// The failure domain of each store as a number, for each kind of failure domain.
    domains: BTreeMap<Domain, BTreeMap<StoreId, usize>>,
    /// The targets chosen so far, by volume.
    placed: BTreeMap<VolumeId, Vec<(Place, StoreId)>>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(state: &'a State, seen: &'a Seen, drained: &'a BTreeSet<StoreId>) -> Self {
        let promised = state.promised_bytes();
        let is_place = |id: &StoreId| !seen.avoid.contains(id) && !drained.contains(id);
        let stores = state.stores.iter();
        let active =
            stores.filter(|(id, s)| is_place(id) && state.standing_of(s) == Standing::Active);
        let place = |(id, store): (&StoreId, &Store)| {
            let promised = promised.get(id).copied().unwrap_or(0);
            Room::of(state, seen, (*id, store), promised)
        };
        let places = active.map(place).collect();
        let mut planner = Self {
            state,
            seen,
            drained,
            held: Held::new(state, seen, promised),
            places,
            kept: BTreeMap::new(),
            gives: BTreeMap::new(),
            domains: BTreeMap::new(),
            placed: BTreeMap::new(),
        };
        planner.count_what_comes();
        planner
    }

    /// Accounts for moves in progress: their stores are busy, and have less free space than they report.
    fn count_what_comes(&mut self) {
        let (state, seen) = (self.state, self.seen);
        let busy = |(id, v): &(&VolumeId, &Volume)| is_moving(v) || seen.moved.contains(id);
        for (id, volume) in state.volumes.iter().filter(busy) {
            self.count_work(*id, volume);
            for (seat, store, nsid) in volume.parts() {
                let place = volume.map.place_of(seat);
                let space = self.held.lacking(volume, (place, store, nsid));
                let promises = 0; // already provisioned
                self.take(store, Need { promises, space });
            }
            self.keep_for_clones(*id, volume);
        }
    }

    /// Returns whether a volume's moves are blocked: no data is being copied, and none will be soon.
    fn is_stalled(&self, id: VolumeId, volume: &Volume) -> bool {
        let seen = self.seen;
        // A storaged does not open a detached volume while one of its in-sync stores is unreachable.
        let is_awaited =
            |s: &StoreId| seen.avoid.contains(&s.disk()) && !seen.empty.contains(&s.disk());
        let waits = volume.attachment.is_none() && volume.isr.iter().any(is_awaited);
        waits || seen.stranded.contains(&id) || seen.stalled.contains(&id)
    }

    /// Counts a volume's moves against the concurrency limits of their stores, unless they make no progress.
    fn count_work(&mut self, id: VolumeId, volume: &Volume) {
        if self.is_stalled(id, volume) && stands(Mechanism::MoveSlots) {
            return;
        }
        // Moves to a lost store do not count either: they would prevent each other from getting a new target.
        let (seen, drained) = (self.seen, self.drained);
        for store in newcomers(volume).filter(|to| seen.may_come(*to, drained)) {
            let at = volume
                .map
                .place_of_store(store)
                .expect("the store has a replica slot");
            if let Some(from) = successor(volume, store).or_else(|| source(volume, at)) {
                *self.gives.entry(from.disk()).or_default() += 1;
            }
            if let Some(place) = self.room_on(store) {
                place.takes += 1;
            }
        }
    }

    /// Reserves capacity for the clones that will follow a volume once it is in sync on its new store.
    fn keep_for_clones(&mut self, id: VolumeId, volume: &Volume) {
        let (state, seen, drained) = (self.state, self.seen, self.drained);
        if volume.map.is_settled() || state.clones_of(id, None).next().is_none() {
            return;
        }
        let misplaced = misplaced(state, seen, (id, volume));
        let is_unwanted = |store| is_unwanted(seen, drained, &misplaced, store);
        for (seat, from, _) in volume.parts() {
            let Some(to) = heir_of_clones(state, (id, volume), from, is_unwanted) else {
                continue;
            };
            let place = volume.map.place_of(seat);
            for clone in clones_at(state, id, (place, from)) {
                let of = &state.volumes[&clone];
                let is_there = of.map.stores_at(place).any(|s| s.disk() == to.disk());
                let key = (clone, place, to.disk());
                if !is_there && !self.kept.contains_key(&key) {
                    let need = self.need(of, place);
                    if let Some(there) = self.room_on(to) {
                        there.keep(need);
                    }
                    self.kept.insert(key, need);
                }
            }
        }
    }

    fn room_on(&mut self, store: StoreId) -> Option<&mut Room> {
        let places = &mut self.places;
        let at = places.binary_search_by_key(&store.disk(), |place| place.store);
        at.ok().map(|at| &mut places[at])
    }

    /// Returns the free capacity of a draining store. It is not a regular target, but clones may gather there.
    fn room_on_draining(&self, store: StoreId) -> Option<Room> {
        let (state, id) = (self.state, store.disk());
        let store = state.store(id).filter(|_| self.drained.contains(&id))?;
        let slices = state.slices.with(SliceMark::Store(id));
        let promised = slices.map(|(_, slice)| slice.promised_bytes).sum();
        Some(Room::of(state, self.seen, (id, store), promised))
    }

    fn take(&mut self, store: StoreId, need: Need) {
        if let Some(place) = self.room_on(store) {
            place.take(need);
        }
    }

    fn need(&self, volume: &Volume, place: Place) -> Need {
        let promises = part_bytes(self.state.level(), volume, place);
        Need {
            promises,
            space: self.held.of(volume, place, promises),
        }
    }

    pub(super) fn part(&mut self, id: VolumeId, part: Part) -> Move {
        let volume = &self.state.volumes[&id];
        let at = |store| {
            volume
                .map
                .place_of_store(store)
                .expect("the store has a replica slot")
        };
        let from = part.from();
        let place = match part {
            Part::Leaves(_) | Part::Spared(_) | Part::Stays(_) | Part::BlocksCreation(_) => {
                at(from)
            }
            Part::Comes { to, .. } => at(to),
            Part::Lacks { place, .. } => place,
        };
        let bytes = part_bytes(self.state.level(), volume, place);
        let step = match part {
            Part::Leaves(from) => self.leave(id, from),
            Part::Spared(from) => match may_move(self.state, id) {
                Err(refusal) => Step::Stuck(refusal),
                Ok(()) if has_clones_on(self.state, id, from) => Step::Waits,
                Ok(()) if coming_for(volume, from).is_some() => Step::Waits, // that one goes first
                Ok(()) => Step::Next(NOBODY),
            },
            Part::Comes { to, .. } => Step::Running(to),
            Part::Lacks { piece_of, .. } => self.fill(id, place, piece_of),
            Part::Stays(_) => Step::Waits,
            Part::BlocksCreation(from) => self.place_again(id, from, place),
        };
        Move {
            volume: id,
            from,
            place,
            is_piece: from != NOBODY && place != at(from),
            bytes,
            step,
        }
    }

    /// Finds another store for a slice of a new volume. Nothing is copied, so the concurrency limits do not apply.
    fn place_again(&mut self, id: VolumeId, from: StoreId, place: Place) -> Step {
        let state = self.state;
        let volume = &state.volumes[&id];
        let need = Need {
            promises: part_bytes(self.state.level(), volume, place),
            space: 0,
        };
        let target = may_place_again(state, id, from)
            .and_then(|()| free_seat(state, id, place).ok_or_else(|| no_seat(volume)))
            .and_then(|_| self.choose_target(id, from, place, &[from], need, need));
        match target {
            Ok((to, _)) => Step::Next(to),
            Err(_) if has_failed(self.seen, from) && may_start_without(volume, from).is_ok() => {
                Step::Next(NOBODY)
            }
            Err(refusal) => Step::Stuck(refusal),
        }
    }

    fn leave(&mut self, id: VolumeId, from: StoreId) -> Step {
        let state = self.state;
        let volume = &state.volumes[&id];
        let place = volume
            .map
            .place_of_store(from)
            .expect("the store has a replica slot");
        if volume.leaving.contains(&from) && volume.is_left(place) {
            return Step::Running(NOBODY);
        }
        let heir = successor(volume, from);
        match heir {
            Some(to) if volume.leaving.contains(&from) => return Step::Running(to),
            Some(to) if volume.isr.contains(&to) => return self.hand_over(id, from, to),
            Some(to) if self.seen.may_come(to, self.drained) => return Step::Running(to),
            _ => {}
        }
        if let Err(refusal) = may_move(state, id) {
            return Step::Stuck(refusal);
        }
        let may_begin = self.seen.thorough || self.can_give(from);
        if heir.is_none() && (!may_begin || self.seen.stranded.contains(&id)) {
            return Step::Waits;
        }
        let gone: Vec<StoreId> = heir.into_iter().chain([from]).collect();
        let parent = volume.clone_of.and_then(|of| state.volumes.get(&of.volume));
        if let Some(of) = parent {
            let below = volume.beside(from, of);
            let below = below.and_then(|s| successor(of, s));
            let below = below.filter(|to| of.isr.contains(to));
            let is_there = |heir: &StoreId| below.is_some_and(|to| to.disk() == heir.disk());
            return match heir.filter(is_there) {
                Some(heir) => Step::Running(heir), // its parent moves on after it
                None => {
                    let below = below.filter(|to| {
                        !self.drained.contains(&to.disk()) || self.gathers_on(id, from, *to)
                    });
                    self.follow(id, from, below, place, &gone)
                }
            };
        }
        self.settle(id, from, place, &gone)
    }

    /// Plans the last step of a move, when `to` is in sync in the shard group of `from`.
    fn hand_over(&self, id: VolumeId, from: StoreId, to: StoreId) -> Step {
        let state = self.state;
        if self.drained.contains(&to.disk()) {
            // In both cases `to` leaves first, and a third store then replaces `from`.
            if !state.volumes[&id].isr.contains(&from) || self.gathers_on(id, to, from) {
                return Step::Waits;
            }
            if self.drained.contains(&from.disk())
                && !self.gathers_on(id, from, to)
                && let Some(refusal) = split_clones(state, id, from, to)
            {
                return Step::Stuck(refusal);
            }
        }
        // A volume's clones must leave a store before it does.
        match has_clones_on(state, id, from) {
            true => Step::Waits,
            false => Step::Next(to),
        }
    }

    /// Returns whether the clones in the volume's family move from `from` to `to` although both are draining.
    fn gathers_on(&self, id: VolumeId, from: StoreId, to: StoreId) -> bool {
        gathering_disk(self.state, self.seen, self.drained, (id, from)) == Some(to.disk())
    }

    /// Returns the move that cancels a stuck move whose target is full, to free the space that it has used there.
    pub(super) fn back(&self, of: &Move) -> Option<Move> {
        let volume = &self.state.volumes[&of.volume];
        let is_stuck = matches!(of.step, Step::Stuck(_)) && volume.isr.contains(&of.from);
        let newcomer = successor(volume, of.from).filter(|_| is_stuck)?;
        let is_full = self.seen.full.contains(&newcomer.disk());
        (is_full && !volume.isr.contains(&newcomer)).then(|| Move {
            from: newcomer,
            step: Step::Next(of.from),
            ..of.clone()
        })
    }

    /// Plans the addition of a missing replica.
    fn fill(&mut self, id: VolumeId, place: Place, piece_of: StoreId) -> Step {
        let state = self.state;
        if let Err(refusal) = may_move(state, id) {
            return Step::Stuck(refusal);
        }
        let volume = &state.volumes[&id];
        let from = source(volume, place).unwrap_or(NOBODY);
        let may_begin = self.seen.thorough || self.can_give(from);
        if !may_begin || self.seen.stranded.contains(&id) {
            return Step::Waits;
        }
        let Some(of) = volume.clone_of.and_then(|of| state.volumes.get(&of.volume)) else {
            return self.settle(id, from, place, &[]);
        };
        if piece_of == NOBODY && self.seen.copies.is_none() && !volume.can_fill(place) {
            return Step::Waits; // it leaves another store first
        }
        let mut below = of.map.stores_at(place);
        let stays = |to: &StoreId| !of.leaving.contains(to) && !self.drained.contains(&to.disk());
        let below = below.find(|to| of.isr.contains(to) && stays(to));
        self.follow(id, from, below, place, &[])
    }

    /// Returns whether this store may send another move, and some store may receive one.
    fn can_give(&self, from: StoreId) -> bool {
        let gives = self.gives.get(&from.disk()).copied().unwrap_or_default();
        gives < AT_A_TIME && self.places.iter().any(|place| place.takes < AT_A_TIME)
    }

    /// Moves a clone to `below`, a store that has its parent.
    fn follow(
        &mut self,
        id: VolumeId,
        from: StoreId,
        below: Option<StoreId>,
        place: Place,
        gone: &[StoreId],
    ) -> Step {
        let Some(to) = below else {
            return Step::Waits;
        };
        let clone = &self.state.volumes[&id];
        if clone.map.stores_at(place).any(|s| s.disk() == to.disk()) {
            return Step::Waits; // it is just leaving that store
        }
        if let Err(refusal) = may_take(self.state, clone, place, gone, to) {
            return Step::Stuck(refusal);
        }
        let need = self.need(clone, place);
        let kept = self.kept.remove(&(id, place, to.disk()));
        let mut draining = self.room_on_draining(to);
        if let Some(there) = draining.as_mut().or_else(|| self.room_on(to))
            && let Err(lacks) = there.take_for_clone(need, kept.unwrap_or_default())
        {
            return Step::Stuck(no_room_beside(self.state, clone, &lacks));
        }
        self.begin(from, to, clone)
    }

    /// Chooses a target for a replica, ignoring the volume's replicas on the stores in `gone`. The target must also
    /// have capacity for the clones that follow.
    fn settle(&mut self, id: VolumeId, from: StoreId, place: Place, gone: &[StoreId]) -> Step {
        let state = self.state;
        let volume = &state.volumes[&id];
        let leaves = (!gone.is_empty()).then_some(from);
        let clones = leaves.map_or_else(Vec::new, |from| clones_at(state, id, (place, from)));
        let clones = clones.iter().map(|clone| &state.volumes[clone]);
        let own = self.need(volume, place);
        let all = own + clones.map(|clone| self.need(clone, place)).sum();
        match self.choose_target(id, from, place, gone, own, all) {
            Err(refusal) => Step::Stuck(refusal),
            Ok((_, false)) => Step::Waits,
            Ok(_) if free_seat(state, id, place).is_none() => Step::Stuck(no_seat(volume)),
            Ok((to, true)) => self.begin(from, to, volume),
        }
    }

    /// Reserves capacity on the best store for a replica, which needs `own` alone and `all` with its clones. Returns
    /// the store, and whether it is below its limit of concurrent moves.
    fn choose_target(
        &mut self,
        id: VolumeId,
        from: StoreId,
        place: Place,
        gone: &[StoreId],
        own: Need,
        all: Need,
    ) -> Result<(StoreId, bool), Refusal> {
        let state = self.state;
        let volume = &state.volumes[&id];
        let leaves = (!gone.is_empty()).then_some(from);
        let (domain, taken) = self.domains_beside(id, place, gone);
        let parts = self.parts_beside(id, place, gone);
        let domains = &self.domains[&domain];
        let is_free = |store: &StoreId| domains.get(store).is_some_and(|d| !taken.contains(d));
        let stays = |(_, store): &(u16, StoreId)| !gone.contains(store);
        let ours = volume.map.seats().filter(stays);
        let ours: BTreeSet<_> = ours.filter_map(|(_, s)| domains.get(&s.disk())).collect();
        let is_gone = |target: &Room| gone.iter().any(|s| s.disk() == target.store);
        let usable = |target: &&mut Room| is_free(&target.store) && !is_gone(target);
        let mut places: Vec<&mut Room> = self.places.iter_mut().filter(usable).collect();
        let fits = |target: &Room, need| {
            target.has(need) && !self.seen.too_small.contains(&(id, target.store))
        };
        // Prefer the store with the fewest slices of the volume, then one in a failure domain without any, then an idle
        // one, then the one with the most free capacity.
        let best_for = |places: &[&mut Room], need| {
            let fitting = places.iter().enumerate().filter(|(_, p)| fits(p, need));
            let best = fitting.max_by_key(|(_, target)| {
                let parts = Reverse(parts.get(&target.store).copied().unwrap_or_default());
                let is_apart = !domains.get(&target.store).is_some_and(|d| ours.contains(d));
                let is_idle = target.takes < AT_A_TIME;
                (parts, is_apart, is_idle, target.share_left(), target.store)
            });
            best.map(|(at, _)| (at, need))
        };
        // A lost replica is replaced even if its clones do not fit on the target.
        let is_lost = !volume.isr.contains(&from);
        let alone = || is_lost.then(|| best_for(&places, own)).flatten();
        let Some((at, need)) = best_for(&places, all).or_else(alone) else {
            let full: Vec<_> = places.iter().map(|target| target.lacks(all)).collect();
            return Err(no_place(state, id, leaves, own, all, &full));
        };
        let best = &mut places[at];
        best.take(need);
        let (to, is_idle) = (best.store, best.takes < AT_A_TIME);
        self.placed.entry(id).or_default().push((place, to));
        Ok((to, is_idle))
    }

    /// Returns the volume's kind of failure domain, and the domains that have or will get other replicas of the same
    /// shards.
    fn domains_beside(
        &mut self,
        id: VolumeId,
        place: Place,
        gone: &[StoreId],
    ) -> (Domain, BTreeSet<usize>) {
        let volume = &self.state.volumes[&id];
        let wanted = self.seen.domain_of(self.state, id, volume);
        let domain = wanted.or_else(|| self.state.domain_of(volume).cloned());
        let domain = domain.unwrap_or_default();
        if !self.domains.contains_key(&domain) {
            let numbers = numbered(self.state, &domain);
            self.domains.insert(domain.clone(), numbers);
        }
        let domains = &self.domains[&domain];
        let others = beside(volume, place, gone).filter_map(|s| domains.get(&s.disk()).copied());
        let placed = self.placed.get(&id).into_iter().flatten();
        let placed = placed.filter(|(at, _)| *at != place && volume.map.are_apart(place, *at));
        let placed = placed.filter_map(|(_, store)| domains.get(store).copied());
        let taken = others.chain(placed).collect();
        (domain, taken)
    }

    /// Counts the other slices of a volume that each store has or will get. Slices of another stride do not count,
    /// because they will be removed.
    fn parts_beside(
        &self,
        id: VolumeId,
        place: Place,
        gone: &[StoreId],
    ) -> BTreeMap<StoreId, usize> {
        let volume = &self.state.volumes[&id];
        let stays = |s: &StoreId| !gone.contains(s) && !volume.leaving.contains(s);
        let there = volume.map.seats().filter(|(_, store)| stays(store));
        let there = there.map(|(seat, store)| (volume.map.place_of(seat), store.disk()));
        let placed = self.placed.get(&id).into_iter().flatten().copied();
        let mut parts = BTreeMap::new();
        for (at, store) in there.chain(placed) {
            if at.layer.widening() == place.layer.widening() {
                *parts.entry(store).or_default() += 1;
            }
        }
        parts
    }

    pub(super) fn shift(&mut self, shift: Shift) -> Move {
        let Shift {
            volume,
            from,
            to,
            bytes,
            is_certain,
        } = shift;
        let of = &self.state.volumes[&volume];
        let place = of
            .map
            .place_of_store(from)
            .expect("the store has a replica slot");
        let need = self.need(of, place);
        let there = self.room_on(to);
        let takes = there.is_some_and(|there| {
            let takes = there.takes < AT_A_TIME && there.has(need);
            there.take(need);
            takes
        });
        let step = match is_certain && takes && free_seat(self.state, volume, place).is_some() {
            true => self.begin(from, to, of),
            false => Step::Waits,
        };
        Move {
            volume,
            from,
            place,
            is_piece: false,
            bytes,
            step,
        }
    }

    /// Begins a move if the source is not too busy. An out-of-sync source is not read, so only the target's load counts
    /// then.
    fn begin(&mut self, from: StoreId, to: StoreId, volume: &Volume) -> Step {
        let gives = self.gives.entry(from.disk()).or_default();
        if volume.isr.contains(&from) {
            if *gives >= AT_A_TIME {
                return Step::Waits;
            }
            *gives += 1;
        }
        if let Some(place) = self.room_on(to) {
            place.takes += 1;
        }
        Step::Next(to)
    }
}

/// Returns an in-sync store from which some or all shards of a shard group can be copied.
fn source(volume: &Volume, place: Place) -> Option<StoreId> {
    let stays = |store: &StoreId| volume.isr.contains(store) && !volume.leaving.contains(store);
    let mut seats = volume.map.seats().filter(|(_, store)| stays(store));
    let found = seats.find(|(seat, _)| volume.map.overlap(place, volume.map.place_of(*seat)));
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
