//! What moves next, and where to: stores that are to be empty give up their volumes, one after the other, and full ones
//! some of theirs, if that is wanted. Volumes that are to have more replicas get them, and leave those that they do not
//! need.
//!
//! Nothing of this is stored. It follows from what is wanted and what there is, each time anew, whoever leads.

mod balance;
mod clones;
mod creation;
mod held;
mod pieces;
mod planner;
mod room;
mod spare;

use crate::command::{Copies, VolumeChange};
use crate::model::{Domain, Phase, Standing, State, Volume};
use crate::query::{coming_for, has_clones_on, newcomers, successor};
use crate::refusal::Refusal;
use clones::{Awaited, deserted};
use pieces::Pieces;
use planner::Planner;
use shardmap::map::{NOBODY, Place};
use shardmap::units::{Nsid, StoreId, VolumeId};
use spare::Spare;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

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
    /// The volume is still being created, and should not wait for this store.
    BlocksCreation(StoreId),
}

impl Part {
    /// The store that it leaves; [`NOBODY`]: none.
    const fn from(self) -> StoreId {
        match self {
            Self::Leaves(from)
            | Self::Spared(from)
            | Self::Stays(from)
            | Self::BlocksCreation(from) => from,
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
    /// Volumes whose moves make no progress, or are not expected to. They occupy no slot, and begin after all others.
    pub stalled: BTreeSet<VolumeId>,
    /// Stores that do not answer now: they are faulted, or their server is suspect or offline.
    pub unreachable: BTreeSet<StoreId>,
    /// The unreachable stores that are faulted, or whose server is offline. New volumes do not wait for them.
    pub offline: BTreeSet<StoreId>,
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
        pieces: Pieces::new(state, &drained),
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
        let blocking = creation::blocking_stores(state, seen, &drained, volume);
        if !blocking.is_empty() {
            all.extend(blocking.into_iter().map(|s| (*id, Part::BlocksCreation(s))));
            continue;
        }
        let mut parts = || parts_to_move(&mut spare, &mut awaited, (*id, volume), (even, &gone));
        if is_at_rest(state, seen, &drained, (*id, volume)) {
            debug_assert!(parts().is_empty(), "volume {} moves", volume.name);
            continue;
        }
        all.extend(parts().into_iter().map(|part| (*id, part)));
    }
    let shifts = match even {
        true => balance::shifts(state, seen),
        false => Vec::new(),
    };
    if all.is_empty() && shifts.is_empty() {
        return Vec::new();
    }
    // Stalled volumes go last. Of the others, those that have lost a replica go first, and then small ones, which finish soon.
    all.sort_by_cached_key(|(id, part)| {
        let volume = &state.volumes[id];
        let is_copied = part.from() != NOBODY && !matches!(part, Part::Spared(_));
        // Nobody has witnessed the loss if nobody has the volume.
        let is_gone = !volume.isr.contains(&part.from()) || seen.lost.contains(&part.from().disk());
        let is_lost = is_copied && is_gone;
        (
            seen.stalled.contains(id),
            !is_lost,
            volume.map.size_blocks,
            *id,
        )
    });
    let mut planner = Planner::new(state, seen, &drained);
    let each = |(volume, part)| planner.part(volume, part);
    let mut moves: Vec<Move> = all.into_iter().map(each).collect();
    moves.extend(shifts.into_iter().map(|shift| planner.shift(shift)));
    let back: Vec<Move> = moves.iter().filter_map(|m| planner.back(m)).collect();
    moves.extend(back);
    moves
}

/// Whether it is plain at a glance that nothing of a volume is to move. That is so with nearly all, and the leader looks at
/// all of them every few seconds, on the thread that answers everybody.
fn is_at_rest(
    state: &State,
    seen: &Seen,
    drained: &BTreeSet<StoreId>,
    (id, volume): (VolumeId, &Volume),
) -> bool {
    let is_asked_about = seen.copies.as_ref().is_some_and(|c| c.volume == id);
    let mut disks = volume.map.seats().map(|(_, store)| store.disk());
    let of = volume.clone_of.map(|of| of.volume);
    let of = of.and_then(|id| Some((id, state.volumes.get(&id)?)));
    volume.map.wanted == 0
        && !is_asked_about
        && volume.leaving.is_empty()
        && !is_moving(volume)
        && !disks.any(|disk| drained.contains(&disk))
        && of.is_none_or(|of| is_at_rest(state, seen, drained, of))
}

/// What of a volume is to move. `even`: stores are to be filled evenly; `gone`: those that are lost, or full.
fn parts_to_move(
    spare: &mut Spare<'_>,
    awaited: &mut Awaited<'_>,
    (id, volume): (VolumeId, &Volume),
    (even, gone): (bool, &BTreeSet<StoreId>),
) -> Vec<Part> {
    let (state, seen, drained) = (spare.state, spare.seen, spare.drained);
    let misplaced = misplaced(state, seen, (id, volume));
    let is_unwanted = |store| is_unwanted(seen, drained, &misplaced, store);
    let parts = changed(spare, (id, &seen.asked(id, volume)), is_unwanted);
    let mut awaited = awaited.stores_of(volume);
    awaited.extend(deserted(state, (id, volume), drained));
    let is_told = |store: &StoreId| parts.iter().any(|part| part.from() == *store);
    let is_left = |store| is_unwanted(store) || awaited.contains(&store);
    let surplus = surplus(state, (id, volume), is_left, gone);
    let stores = volume.map.seats().map(|(_, store)| store);
    // What has begun goes on, also if nobody wants it any more.
    let gets_heir = |store: &StoreId| {
        let goes_on = |heir: StoreId| even && !seen.full.contains(&heir.disk());
        let comes = |heir| goes_on(heir) || seen.may_come(heir, drained);
        coming_for(volume, *store).is_some_and(comes)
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
    leaving.chain(parts.iter().copied()).collect()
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
    let mut going = spare.pieces.going(volume);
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
        // Who does not come makes room for others. A clone can lie nowhere else.
        let has_filled = volume.clone_of.is_none() && spare.seen.full.contains(&store.disk());
        let into = if is_unwanted(store) || has_filled {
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
    let can_be_taken = |place| spare.pieces.can_be_taken(volume, place);
    let lacks = volume.lacking(of.map(|of| (of, &left)), &going, can_be_taken);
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

/// Whether a volume gets another store, or leaves one.
pub fn is_moving(volume: &Volume) -> bool {
    !volume.map.is_settled() || !volume.coming.is_empty()
}

#[cfg(test)]
mod test;
