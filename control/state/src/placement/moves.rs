//! Plans the moves of replicas: draining and replacing stores, rebalancing, and adding or removing replicas after the
//! requested replication has changed.
//!
//! The plan is not stored. The current leader derives it each time from the requested and the actual placement.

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

/// The status of a move. The target is [`NOBODY`] if a surplus replica is only removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The target store is being resilvered.
    Running(StoreId),
    /// The move can begin or take its next step, with this target.
    Next(StoreId),
    /// The move waits for other moves, for example because its stores are busy.
    Waits,
    /// No store can take the replica, or the volume cannot move.
    Stuck(Refusal),
}

/// A replica that should leave a store, or that is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub volume: VolumeId,
    /// The source store, or [`NOBODY`] for a missing replica.
    pub from: StoreId,
    /// The shard group.
    pub place: Place,
    /// Whether the move covers only some of the source's shards.
    pub is_piece: bool,
    /// The provisioned size, in bytes.
    pub bytes: u64,
    pub step: Step,
}

impl Move {
    /// Returns whether the replacement is in sync, so that the source can be removed. It is not enough that the target
    /// store is in sync with another shard group of the volume.
    pub fn is_copied(&self, state: &State) -> bool {
        let Step::Next(to) = self.step else {
            return false;
        };
        let volume = &state.volumes[&self.volume];
        let is_whole = self.from != NOBODY && !self.is_piece;
        is_whole && volume.isr.contains(&to) && successor(volume, self.from) == Some(to)
    }

    /// Returns the change that begins or advances the move, if it can proceed now.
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

/// The reason why a replica is in the plan.
#[derive(Clone, Copy)]
enum Part {
    /// The replica moves from this store to another one.
    Leaves(StoreId),
    /// The replica on this store is surplus.
    Spared(StoreId),
    /// The store `to` is receiving a missing replica, or some of the shards of `piece_of`.
    Comes { to: StoreId, piece_of: StoreId },
    /// The shard group has no store. `piece_of` is the store being split that holds its shards, or [`NOBODY`].
    Lacks { place: Place, piece_of: StoreId },
    /// This store has been split, and is needed until the other replicas are in sync.
    Stays(StoreId),
    /// The volume is still being created, and should not wait for this store.
    BlocksCreation(StoreId),
}

impl Part {
    /// Returns the store that the replica leaves, or [`NOBODY`].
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

/// The planner's inputs that are not in the replicated state: the leader's view of health and usage, and the options of
/// a dry run.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Stores that must not receive new slices now.
    pub avoid: BTreeSet<StoreId>,
    /// Stores that are considered lost. A move to one of them starts again with another target.
    pub lost: BTreeSet<StoreId>,
    /// Stores to drain, in addition to those whose admin state is draining.
    pub empty: BTreeSet<StoreId>,
    /// Plan a rebalance even if the cluster has not enabled it.
    pub even: bool,
    /// The usage of each store. For a store without an entry, only provisioned space counts.
    pub fill: BTreeMap<StoreId, Fill>,
    /// Stores that have no space for their joining replicas, which move to another store if possible.
    pub full: BTreeSet<StoreId>,
    /// Volumes whose host does not respond, and that therefore cannot be resilvered.
    pub stranded: BTreeSet<VolumeId>,
    /// Volumes whose moves make no progress, or are not expected to. They do not count against the limit of concurrent
    /// moves, and begin after all others.
    pub stalled: BTreeSet<VolumeId>,
    /// Stores that do not answer now: they are faulted, or their server is suspect or offline.
    pub unreachable: BTreeSet<StoreId>,
    /// The unreachable stores that are faulted, or whose server is offline. New volumes do not wait for them.
    pub offline: BTreeSet<StoreId>,
    /// Volumes that have moved recently, whose new stores may not have reported their usage yet.
    pub moved: BTreeSet<VolumeId>,
    /// Stores that recently ran out of space for a volume. The volume does not move there again.
    pub too_small: BTreeSet<(VolumeId, StoreId)>,
    /// For a dry run: plan as if this replication had been requested.
    pub copies: Option<Copies>,
    /// Also choose targets for moves that cannot begin yet, so that the operator learns which ones have no target.
    pub thorough: bool,
}

impl Seen {
    /// Returns the failure domain to enforce for a volume, if its replication was changed after its creation.
    fn domain_of(&self, state: &State, id: VolumeId, volume: &Volume) -> Option<Domain> {
        if let Some(copies) = self.copies.as_ref().filter(|c| c.volume == id) {
            return Some(copies.domain.clone());
        }
        let domain = state.domain_of(volume).filter(|_| volume.map.wanted > 0);
        domain.cloned()
    }

    /// Returns whether a joining replica on this store is still expected to get in sync.
    fn may_come(&self, to: StoreId, drained: &BTreeSet<StoreId>) -> bool {
        let gone = [&self.lost, &self.full, drained];
        !gone.iter().any(|stores| stores.contains(&to.disk()))
    }

    /// Returns the volume as it would be with the replication of the dry run.
    fn asked<'v>(&self, id: VolumeId, volume: &'v Volume) -> Cow<'v, Volume> {
        let Some(copies) = self.copies.as_ref().filter(|c| c.volume == id) else {
            return Cow::Borrowed(volume);
        };
        let mut volume = volume.clone();
        copies.put_into(&mut volume);
        Cow::Owned(volume)
    }
}

/// The usage of a store, in bytes.
#[derive(Clone, Debug, Default)]
pub struct Fill {
    pub used: u64,
    /// The space that is left below the high-water mark.
    pub free: u64,
    /// The usage of individual slices, ordered by NSID. The average is assumed for slices that are not listed.
    pub held: Vec<(Nsid, u64)>,
}

/// Returns all pending moves, each with its status.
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
        let mut parts = || parts_to_move(&mut spare, &mut awaited, (*id, volume), even, &gone);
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
        // If the volume is detached, no holder has removed the lost store from the in-sync set.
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

/// Checks cheaply whether a volume clearly needs no move. This holds for nearly all volumes, and the leader scans all
/// of them every few seconds on the thread that serves requests.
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

/// Returns the replicas of a volume that need a move. `even` enables rebalancing, and `gone` holds the stores that are
/// lost or full.
fn parts_to_move(
    spare: &mut Spare<'_>,
    awaited: &mut Awaited<'_>,
    (id, volume): (VolumeId, &Volume),
    even: bool,
    gone: &BTreeSet<StoreId>,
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
    // A move that has begun continues, even if it is no longer requested.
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

/// Returns the joining replicas on these stores.
pub fn newcomers_on(state: &State, stores: &BTreeSet<StoreId>) -> Vec<(VolumeId, StoreId)> {
    if stores.is_empty() {
        return Vec::new();
    }
    let volumes = state.volumes.iter();
    let coming = volumes.flat_map(|(id, volume)| newcomers(volume).map(|s| (*id, s.disk())));
    coming.filter(|(_, store)| stores.contains(store)).collect()
}

/// Returns the stores that a volume must leave because of their failure domain. A clone follows its parent.
fn misplaced(state: &State, seen: &Seen, (id, volume): (VolumeId, &Volume)) -> Vec<StoreId> {
    let of = volume.clone_of.map(|of| of.volume);
    if let Some((id, of)) = of.and_then(|id| Some((id, state.volumes.get(&id)?))) {
        let below = misplaced(state, seen, (id, of)).into_iter();
        return below.filter_map(|store| of.beside(store, volume)).collect();
    }
    let domain = seen.domain_of(state, id, volume);
    domain.map_or_else(Vec::new, |domain| volume.misplaced(state, &domain))
}

/// Returns whether a replica should leave this store, because the store is draining, lost or in the wrong failure
/// domain.
fn is_unwanted(
    seen: &Seen,
    drained: &BTreeSet<StoreId>,
    misplaced: &[StoreId],
    store: StoreId,
) -> bool {
    let disk = store.disk();
    drained.contains(&disk) || seen.lost.contains(&disk) || misplaced.contains(&store)
}

/// Returns the replicas to add and remove because the requested replication has changed, or a store is being split.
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
        // A joining replica that cannot finish is removed, so that another store can take over. A clone stays on a full
        // store, because it has no alternative.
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
        let piece_of = whole(
            volume
                .map
                .place_of_store(to)
                .expect("the store has a replica slot"),
        );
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

/// Returns a store to remove from a shard group that has two: one that is in sync or lost, while the other is in sync
/// and may stay.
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
    // The newer store stays.
    spare
        .min_by_key(|(.., nsid)| *nsid)
        .map(|(_, store, _)| store)
}

/// Returns whether a volume is gaining or leaving a store.
pub fn is_moving(volume: &Volume) -> bool {
    !volume.map.is_settled() || !volume.coming.is_empty()
}

#[cfg(test)]
mod test;
