//! What moves next, and where to: stores that are to be empty give up their volumes, one after the other, and full ones
//! some of theirs, if that is wanted. Volumes that are to have more replicas get them, and leave those that they do not
//! need.
//!
//! Nothing of this is stored. It follows from what is wanted and what there is, each time anew, whoever leads.

mod balance;
mod clones;
mod held;
mod pieces;
mod room;
mod spare;

use super::apply::reseat::{
    beside, domain_of, free_seat, has_clones_on, may_move, may_take, newcomers, no_seat,
    part_bytes, successor,
};
use super::command::{Copies, VolumeChange};
use super::model::{Domain, Phase, Standing, State, Store, Volume};
use super::refusal::Refusal;
use balance::Shift;
use clones::{Awaited, clones_at, heir_of_clones};
use held::Held;
use room::{Need, Room, no_place, no_room_beside};
use shardmap::map::{NOBODY, Place};
use shardmap::units::{Nsid, StoreId, VolumeId};
use spare::Spare;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Volumes that a store receives at a time, and that it gives.
const AT_A_TIME: usize = 2;

/// How far a move is. Who is not needed any more makes room for [`NOBODY`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The new store is being brought up to date.
    Running(StoreId),
    /// It can begin, and goes there.
    Next(StoreId),
    /// The stores that it concerns are busy with others.
    Waits,
    /// There is no place, or the volume cannot move.
    Stuck(Refusal),
}

/// A part of a volume that is to leave a store, or that is lacking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub volume: VolumeId,
    /// From which store; [`NOBODY`]: it is lacking.
    pub from: StoreId,
    /// Which part.
    pub place: Place,
    /// That is only a piece of what the store has.
    pub is_piece: bool,
    /// Bytes it can grow to.
    pub bytes: u64,
    pub step: Step,
}

impl Move {
    /// Whether the new store is in sync, so that the one before can go. It may have had another part of the volume before.
    pub fn is_copied(&self, state: &State) -> bool {
        let Step::Next(to) = self.step else {
            return false;
        };
        let volume = &state.volumes[&self.volume];
        let is_whole = self.from != NOBODY && !self.is_piece;
        is_whole && volume.isr.contains(&to) && successor(volume, self.from) == Some(to)
    }

    /// What begins it, or lets it go on, if it can.
    pub fn change(&self) -> Option<VolumeChange> {
        let Step::Next(to) = self.step else {
            return None;
        };
        let (from, place) = (self.from, self.place);
        Some(match (from, to) {
            (NOBODY, _) => VolumeChange::Fill { place, to },
            (_, NOBODY) => VolumeChange::Spare(from),
            _ if self.is_piece => VolumeChange::Split { from, place, to },
            _ => VolumeChange::Move { from, to },
        })
    }
}

/// Why something of a volume is to move.
#[derive(Clone, Copy)]
enum Part {
    /// It leaves this store for another one.
    Leaves(StoreId),
    /// This store is not needed.
    Spared(StoreId),
    /// This store is to have what was lacking, or a piece of what another one has.
    Comes { to: StoreId, piece_of: StoreId },
    /// Nobody has it, or only a store that goes in pieces; [`NOBODY`]: there is no such.
    Lacks { place: Place, piece_of: StoreId },
    /// This store has given its pieces, and is needed until other replicas are in sync.
    Stays(StoreId),
}

impl Part {
    /// The store that it leaves; [`NOBODY`]: none.
    const fn from(self) -> StoreId {
        match self {
            Self::Leaves(from) | Self::Spared(from) | Self::Stays(from) => from,
            Self::Comes { piece_of, .. } | Self::Lacks { piece_of, .. } => piece_of,
        }
    }
}

/// What the leader's memory knows of stores, beside the state.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// They are given nothing new now.
    pub avoid: BTreeSet<StoreId>,
    /// Nobody waits for them any more: what was begun there begins elsewhere.
    pub lost: BTreeSet<StoreId>,
    /// They are to be empty, beside those that are draining.
    pub empty: BTreeSet<StoreId>,
    /// All are to be filled evenly, whether the cluster wants it or not.
    pub even: bool,
    /// How full stores are. Of others, what they promise counts alone.
    pub fill: BTreeMap<StoreId, Fill>,
    /// They have no room for what is being filled: that goes elsewhere, if anybody has.
    pub full: BTreeSet<StoreId>,
    /// Volumes of hosts that do not answer: nobody copies anything of them.
    pub stranded: BTreeSet<VolumeId>,
    /// Volumes that have moved lately: stores may not have said yet what they hold of them.
    pub moved: BTreeSet<VolumeId>,
    /// Stores that had no room for a volume lately: it does not go back there.
    pub too_small: BTreeSet<(VolumeId, StoreId)>,
    /// A volume is to have these, whatever it should have.
    pub copies: Option<Copies>,
    /// Replicas that cannot come yet are given places, too, so that people hear what has none.
    pub thorough: bool,
}

impl Seen {
    /// What must differ between the stores of a volume, if people have said since it was made how it is to lie.
    fn domain_of(&self, state: &State, id: VolumeId, volume: &Volume) -> Option<Domain> {
        if let Some(copies) = self.copies.as_ref().filter(|c| c.volume == id) {
            return Some(copies.domain.clone());
        }
        let domain = state.domain_of(volume).filter(|_| volume.map.wanted > 0);
        domain.cloned()
    }

    /// Whether a store that is being filled is waited for.
    fn may_come(&self, to: StoreId, drained: &BTreeSet<StoreId>) -> bool {
        let gone = [&self.lost, &self.full, drained];
        !gone.iter().any(|stores| stores.contains(&to.disk()))
    }

    /// A volume as it would be if it was to have what is asked about.
    fn asked<'v>(&self, id: VolumeId, volume: &'v Volume) -> Cow<'v, Volume> {
        let Some(copies) = self.copies.as_ref().filter(|c| c.volume == id) else {
            return Cow::Borrowed(volume);
        };
        let mut volume = volume.clone();
        copies.put_into(&mut volume);
        Cow::Owned(volume)
    }
}

/// How full a store is, in bytes.
#[derive(Clone, Debug, Default)]
pub struct Fill {
    pub used: u64,
    /// What it may still take until it is given nothing new.
    pub free: u64,
    /// What slices hold, ascending by their number. Of those that are missing the average counts.
    pub held: Vec<(Nsid, u64)>,
}

/// All that is to move, and what of it can begin now.
pub fn moves(state: &State, seen: &Seen) -> Vec<Move> {
    let stores = state.stores.iter();
    let drained = stores.filter(|(_, s)| state.standing_of(s) == Standing::Draining);
    let drained: BTreeSet<StoreId> = drained.map(|(id, _)| *id).collect();
    let drained = &drained | &seen.empty;
    let even = seen.even || state.space_limits().even_out;
    let gone = &seen.lost | &seen.full;
    let mut all = Vec::new();
    let mut spare = Spare {
        state,
        seen,
        drained: &drained,
        left: BTreeMap::new(),
    };
    let mut awaited = Awaited {
        state,
        seen,
        drained: &drained,
        found: BTreeMap::new(),
    };
    let volumes = state.volumes.iter();
    for (id, volume) in volumes.filter(|(_, v)| v.origin.is_none() && v.phase != Phase::Deleting) {
        let misplaced = misplaced(state, seen, (*id, volume));
        let is_unwanted = |store| is_unwanted(seen, &drained, &misplaced, store);
        let parts = changed(&mut spare, (*id, &seen.asked(*id, volume)), is_unwanted);
        let awaited = awaited.stores_of(volume);
        let is_told = |store: &StoreId| parts.iter().any(|part| part.from() == *store);
        let is_left = |store| is_unwanted(store) || awaited.contains(&store);
        let surplus = surplus(state, (*id, volume), is_left, &gone);
        let stores = volume.map.seats().map(|(_, store)| store);
        // What has begun goes on, also if nobody wants it any more.
        let gets_heir = |store: &StoreId| {
            let heir = successor(volume, *store).filter(|heir| !volume.isr.contains(heir));
            let goes_on = |heir: StoreId| even && !seen.full.contains(&heir.disk());
            let comes = |heir| goes_on(heir) || seen.may_come(heir, &drained);
            volume.isr.contains(store) && heir.is_some_and(comes)
        };
        let leaves = |store: &StoreId| {
            drained.contains(&store.disk())
                || volume.leaving.contains(store)
                || surplus == Some(*store)
                || misplaced.contains(store)
                || gets_heir(store)
                || awaited.contains(store)
        };
        let stores = stores.filter(|s| !volume.coming.contains(s) && !is_told(s));
        let leaving = stores.filter(leaves).map(Part::Leaves);
        all.extend(leaving.chain(parts.iter().copied()).map(|part| (*id, part)));
    }
    let shifts = match even {
        true => balance::shifts(state, seen),
        false => Vec::new(),
    };
    if all.is_empty() && shifts.is_empty() {
        return Vec::new();
    }
    // Who has lost a copy goes first, then small ones: they are over soon.
    all.sort_by_cached_key(|(id, part)| {
        let volume = &state.volumes[id];
        let is_copied = part.from() != NOBODY && !matches!(part, Part::Spared(_));
        let is_lost = is_copied && !volume.isr.contains(&part.from());
        (!is_lost, volume.map.size_blocks, *id)
    });
    let mut planner = Planner::new(state, seen, &drained);
    let each = |(volume, part)| planner.part(volume, part);
    let mut moves: Vec<Move> = all.into_iter().map(each).collect();
    moves.extend(shifts.into_iter().map(|shift| planner.shift(shift)));
    let back: Vec<Move> = moves.iter().filter_map(|m| planner.back(m)).collect();
    moves.extend(back);
    moves
}

/// What is on its way to one of these stores.
pub fn newcomers_on(state: &State, stores: &BTreeSet<StoreId>) -> Vec<(VolumeId, StoreId)> {
    if stores.is_empty() {
        return Vec::new();
    }
    let volumes = state.volumes.iter();
    let coming = volumes.flat_map(|(id, volume)| newcomers(volume).map(|s| (*id, s.disk())));
    coming.filter(|(_, store)| stores.contains(store)).collect()
}

/// Stores that are to be left for another failure domain. A clone goes where what it looks through to does.
fn misplaced(state: &State, seen: &Seen, (id, volume): (VolumeId, &Volume)) -> Vec<StoreId> {
    let of = volume.clone_of.map(|of| of.volume);
    if let Some((id, of)) = of.and_then(|id| Some((id, state.volumes.get(&id)?))) {
        let below = misplaced(state, seen, (id, of)).into_iter();
        return below.filter_map(|store| of.beside(store, volume)).collect();
    }
    let domain = seen.domain_of(state, id, volume);
    domain.map_or_else(Vec::new, |domain| volume.misplaced(state, &domain))
}

/// Whether a volume should rather have something elsewhere than on this store.
fn is_unwanted(
    seen: &Seen,
    drained: &BTreeSet<StoreId>,
    misplaced: &[StoreId],
    store: StoreId,
) -> bool {
    let disk = store.disk();
    drained.contains(&disk) || seen.lost.contains(&disk) || misplaced.contains(&store)
}

/// What comes and goes as other replicas are wanted than there are, or a store goes in pieces.
fn changed(
    spare: &mut Spare<'_>,
    (id, volume): (VolumeId, &Volume),
    is_unwanted: impl Fn(StoreId) -> bool,
) -> Vec<Part> {
    let mut going = pieces::going(spare.state, spare.drained, volume);
    if volume.map.wanted == 0 && going.is_empty() {
        return Vec::new();
    }
    let mut spared = spare.stores(id, volume);
    let mut stay = Vec::new();
    for store in volume
        .coming
        .iter()
        .filter(|s| !spared.contains(s))
        .copied()
        .collect::<Vec<_>>()
    {
        // Who does not come makes room for others.
        let into = if is_unwanted(store) {
            &mut spared
        } else {
            &mut stay
        };
        into.push(store);
    }
    let of = volume
        .clone_of
        .and_then(|of| spare.state.volumes.get(&of.volume));
    let left = spare.left_below(volume);
    let lacks = volume.lacking(of.map(|of| (of, &left)), &going);
    going.retain(|store| !spared.contains(store));
    let whole = |place| {
        let mut going = going.iter().copied();
        going
            .find(|s| volume.is_piece_of(*s, place))
            .unwrap_or(NOBODY)
    };
    let comes = |to| {
        let piece_of = whole(volume.map.place_of_store(to).expect("it has a seat"));
        Part::Comes { to, piece_of }
    };
    let lacks = lacks.into_iter().map(|place| Part::Lacks {
        place,
        piece_of: whole(place),
    });
    let mut parts: Vec<Part> = spared.into_iter().map(Part::Spared).collect();
    parts.extend(stay.into_iter().map(comes).chain(lacks));
    going.retain(|store| parts.iter().all(|part| part.from() != *store));
    parts.extend(going.into_iter().map(Part::Stays));
    parts
}

/// A store that a volume has beside another one at the same position, and that was to be empty when the other one
/// came, or is lost: it goes.
fn surplus(
    state: &State,
    (id, volume): (VolumeId, &Volume),
    is_unwanted: impl Fn(StoreId) -> bool,
    lost: &BTreeSet<StoreId>,
) -> Option<StoreId> {
    if volume.map.is_settled() || !volume.leaving.is_empty() {
        return None;
    }
    let both = |(_, store, _): &(u16, StoreId, Nsid)| {
        let other = successor(volume, *store);
        (volume.isr.contains(store) || lost.contains(&store.disk()))
            && other.is_some_and(|other| volume.isr.contains(&other) && !is_unwanted(other))
    };
    let spare = volume.parts().filter(both);
    let spare = spare.filter(|(_, store, _)| !has_clones_on(state, id, *store));
    // Who came later stays.
    spare
        .min_by_key(|(.., nsid)| *nsid)
        .map(|(_, store, _)| store)
}

/// Finds a place for one part after the other, as if all before it had theirs.
struct Planner<'a> {
    state: &'a State,
    seen: &'a Seen,
    drained: &'a BTreeSet<StoreId>,
    held: Held<'a>,
    places: Vec<Room>,
    /// What of the room on these stores is for clones that follow their volume there.
    kept: BTreeMap<(VolumeId, Place, StoreId), Need>,
    /// Volumes that stores give.
    gives: BTreeMap<StoreId, usize>,
    /// Failure domains of all stores, as numbers.
    domains: BTreeMap<Domain, BTreeMap<StoreId, usize>>,
    /// Parts of volumes that have found a store.
    placed: BTreeMap<VolumeId, Vec<(Place, StoreId)>>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a State, seen: &'a Seen, drained: &'a BTreeSet<StoreId>) -> Self {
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

    /// Stores that are being filled have work, and less room than they say.
    fn count_what_comes(&mut self) {
        let (state, seen) = (self.state, self.seen);
        let busy = |(id, v): &(&VolumeId, &Volume)| is_moving(v) || seen.moved.contains(id);
        for (id, volume) in state.volumes.iter().filter(busy) {
            self.count_work(*id, volume);
            for (seat, store, nsid) in volume.parts() {
                let place = volume.map.place_of(seat);
                let space = self.held.lacking(volume, (place, store, nsid));
                let promises = 0; // they are made
                self.take(store, Need { promises, space });
            }
            self.keep_for_clones(*id, volume);
        }
    }

    fn count_work(&mut self, id: VolumeId, volume: &Volume) {
        // Nobody works on one that waits for a store, so others need not wait for it.
        let awaited = |s: &StoreId| {
            self.seen.avoid.contains(&s.disk()) && !self.seen.empty.contains(&s.disk())
        };
        let waits = volume.attachment.is_none() && volume.isr.iter().any(awaited);
        if waits || self.seen.stranded.contains(&id) {
            return;
        }
        for store in newcomers(volume) {
            let at = volume.map.place_of_store(store).expect("it has a seat");
            if let Some(from) = successor(volume, store).or_else(|| source(volume, at)) {
                *self.gives.entry(from.disk()).or_default() += 1;
            }
            if let Some(place) = self.room_on(store) {
                place.takes += 1;
            }
        }
    }

    /// Clones follow their volume when it is whole on its new store.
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

    fn take(&mut self, store: StoreId, need: Need) {
        if let Some(place) = self.room_on(store) {
            place.take(need);
        }
    }

    fn need(&self, volume: &Volume, place: Place) -> Need {
        let promises = part_bytes(volume, place);
        Need {
            promises,
            space: self.held.of(volume, place, promises),
        }
    }

    fn part(&mut self, id: VolumeId, part: Part) -> Move {
        let volume = &self.state.volumes[&id];
        let at = |store| volume.map.place_of_store(store).expect("it has a seat");
        let from = part.from();
        let place = match part {
            Part::Leaves(_) | Part::Spared(_) | Part::Stays(_) => at(from),
            Part::Comes { to, .. } => at(to),
            Part::Lacks { place, .. } => place,
        };
        let bytes = part_bytes(volume, place);
        let step = match part {
            Part::Leaves(from) => self.leave(id, from),
            Part::Spared(from) => match may_move(self.state, id) {
                Err(refusal) => Step::Stuck(refusal),
                Ok(()) if has_clones_on(self.state, id, from) => Step::Waits,
                Ok(()) => Step::Next(NOBODY),
            },
            Part::Comes { to, .. } => Step::Running(to),
            Part::Lacks { .. } => self.fill(id, place),
            Part::Stays(_) => Step::Waits,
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

    fn leave(&mut self, id: VolumeId, from: StoreId) -> Step {
        let state = self.state;
        let volume = &state.volumes[&id];
        let place = volume.map.place_of_store(from).expect("it has a seat");
        if volume.leaving.contains(&from) && volume.is_left(place) {
            return Step::Running(NOBODY);
        }
        let heir = successor(volume, from);
        match heir {
            Some(to) if volume.leaving.contains(&from) => return Step::Running(to),
            Some(to) if volume.isr.contains(&to) => {
                if self.drained.contains(&to.disk()) && !volume.isr.contains(&from) {
                    return Step::Waits; // the other one goes, and somebody else comes for both
                }
                // Its clones leave a store first.
                return match has_clones_on(state, id, from) {
                    true => Step::Waits,
                    false => Step::Next(to),
                };
            }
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
                Some(heir) => Step::Running(heir), // what it looks through to moves on after it
                None => self.follow((id, from), below, (place, &gone)),
            };
        }
        self.settle(id, from, (place, &gone))
    }

    /// What has filled its new store, and has no other place, gives back what it has taken there.
    fn back(&self, of: &Move) -> Option<Move> {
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

    /// Somebody is to have a replica that is lacking.
    fn fill(&mut self, id: VolumeId, place: Place) -> Step {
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
            return self.settle(id, from, (place, &[]));
        };
        let mut below = of.map.stores_at(place);
        let below = below.find(|to| of.isr.contains(to) && !of.leaving.contains(to));
        self.follow((id, from), below, (place, &[]))
    }

    /// Whether this store has time for one more, and any other one to take it.
    fn can_give(&self, from: StoreId) -> bool {
        let gives = self.gives.get(&from.disk()).copied().unwrap_or_default();
        gives < AT_A_TIME && self.places.iter().any(|place| place.takes < AT_A_TIME)
    }

    /// A clone goes where what it looks through to is, unless that is to leave again.
    fn follow(
        &mut self,
        (id, from): (VolumeId, StoreId),
        below: Option<StoreId>,
        place: (Place, &[StoreId]),
    ) -> Step {
        let stays = |to: &StoreId| !self.drained.contains(&to.disk());
        let Some(to) = below.filter(stays) else {
            return Step::Waits;
        };
        let clone = &self.state.volumes[&id];
        if clone.map.stores_at(place.0).any(|s| s.disk() == to.disk()) {
            return Step::Waits; // it is just leaving that store
        }
        if let Err(refusal) = may_take(self.state, clone, place, to) {
            return Step::Stuck(refusal);
        }
        let need = self.need(clone, place.0);
        let kept = self.kept.remove(&(id, place.0, to.disk()));
        if let Some(there) = self.room_on(to)
            && let Err(lacks) = there.take_for_clone(need, kept.unwrap_or_default())
        {
            return Step::Stuck(no_room_beside(self.state, clone, &lacks));
        }
        self.begin(from, to, clone)
    }

    /// Finds a store for a part, as if those that are `gone` had nothing of the volume. Its clones follow it there.
    fn settle(&mut self, id: VolumeId, from: StoreId, (place, gone): (Place, &[StoreId])) -> Step {
        let state = self.state;
        let volume = &state.volumes[&id];
        let leaves = (!gone.is_empty()).then_some(from);
        let clones = leaves.map_or_else(Vec::new, |from| clones_at(state, id, (place, from)));
        let clones = clones.iter().map(|clone| &state.volumes[clone]);
        let own = self.need(volume, place);
        let all = own + clones.map(|clone| self.need(clone, place)).sum();
        let (domain, taken) = self.domains_beside(id, place, gone);
        let parts = self.parts_beside(id, place, gone);
        let domains = &self.domains[&domain];
        let is_free = |store: &StoreId| domains.get(store).is_some_and(|d| !taken.contains(d));
        let stays = |(_, store): &(u16, StoreId)| !gone.contains(store);
        let ours = volume.map.seats().filter(stays);
        let ours: BTreeSet<_> = ours.filter_map(|(_, s)| domains.get(&s.disk())).collect();
        let is_gone = |place: &Room| gone.iter().any(|s| s.disk() == place.store);
        let usable = |place: &&mut Room| is_free(&place.store) && !is_gone(place);
        let mut places: Vec<&mut Room> = self.places.iter_mut().filter(usable).collect();
        let fits = |place: &Room, need| {
            place.has(need) && !self.seen.too_small.contains(&(id, place.store))
        };
        // One with fewest parts of the volume, and none nearby, before others; an idle one; then the one with most room.
        let best_for = |places: &[&mut Room], need| {
            let fitting = places.iter().enumerate().filter(|(_, p)| fits(p, need));
            let best = fitting.max_by_key(|(_, place)| {
                let parts = Reverse(parts.get(&place.store).copied().unwrap_or_default());
                let is_apart = !domains.get(&place.store).is_some_and(|d| ours.contains(d));
                let is_idle = place.takes < AT_A_TIME;
                (parts, is_apart, is_idle, place.share_left(), place.store)
            });
            best.map(|(at, _)| (at, need))
        };
        // A replica that is lost is made anew also where its clones have no room.
        let is_lost = !volume.isr.contains(&from);
        let alone = || is_lost.then(|| best_for(&places, own)).flatten();
        let Some((at, need)) = best_for(&places, all).or_else(alone) else {
            let full: Vec<_> = places.iter().map(|place| place.lacks(all)).collect();
            return Step::Stuck(no_place(state, (id, leaves), (own, all), &full));
        };
        let best = &mut places[at];
        best.take(need);
        let (to, is_idle) = (best.store, best.takes < AT_A_TIME);
        self.placed.entry(id).or_default().push((place, to));
        if !is_idle {
            return Step::Waits;
        }
        if free_seat(state, id, place).is_none() {
            return Step::Stuck(no_seat(volume));
        }
        self.begin(from, to, volume)
    }

    /// The rule of a volume, and where others have, or get, replicas of the same shards.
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

    /// How many other parts of a volume stores have, or get. Those of another stride do not stay.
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

    fn shift(&mut self, shift: Shift) -> Move {
        let Shift {
            volume,
            from,
            to,
            bytes,
        } = shift;
        let of = &self.state.volumes[&volume];
        let place = of.map.place_of_store(from).expect("it has a seat");
        let need = self.need(of, place);
        let there = self.room_on(to);
        let takes = there.is_some_and(|there| {
            let takes = there.takes < AT_A_TIME && there.has(need);
            there.take(need);
            takes
        });
        let step = match takes && free_seat(self.state, volume, place).is_some() {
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

    /// A store that is out of sync is not read: only who receives has work with it.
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

/// An in-sync store from which a replica at a place can be copied, or a part of it.
fn source(volume: &Volume, place: Place) -> Option<StoreId> {
    let stays = |store: &StoreId| volume.isr.contains(store) && !volume.leaving.contains(store);
    let mut seats = volume.map.seats().filter(|(_, store)| stays(store));
    let found = seats.find(|(seat, _)| volume.map.overlap(place, volume.map.place_of(*seat)));
    found.map(|(_, store)| store)
}

/// The failure domain of each store that has one; equal ones have the same number.
fn numbered(state: &State, domain: &Domain) -> BTreeMap<StoreId, usize> {
    let mut numbers = BTreeMap::new();
    let mut number = |store: &StoreId| {
        let next = numbers.len();
        let name = domain_of(state, domain, *store)?;
        Some((*store, *numbers.entry(name).or_insert(next)))
    };
    state.stores.keys().filter_map(&mut number).collect()
}

/// Whether a volume gets another store, or leaves one.
pub fn is_moving(volume: &Volume) -> bool {
    !volume.map.is_settled() || !volume.coming.is_empty()
}

#[cfg(test)]
mod test;
