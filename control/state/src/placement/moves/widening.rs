//! Decides which family metad widens next, and chooses the stores of its new slices (rules V24 and V25).
//!
//! A widening divides each replica into as many *pieces* as the new stride has positions. A store can hold several, so
//! three replicas spread evenly over four stores, and a store that fills up later gives away single pieces.

use super::capacity::Need;
use super::loads::{Load, Loads, UNEVEN};
use super::{Move, MoveStatus, PlanInput};
use crate::model::{Destination, State, Volume};
use crate::placement::auto_stride::{has_outgrown_its_stores, wider_stride};
use crate::query::{domain_of, family, may_move};
use crate::refusal::RefusalCode;
use crate::stride::{StrideMode, Widening};
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ServerId, ShardIndex, StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A rebalance widens only a family that has provisioned or used more than this share of a store, in hundredths of a
/// percent. Smaller ones move as a whole.
const REBALANCED_SHARE_MIN: u64 = 50 * 100;
/// The same for the used space of a store that must be relieved.
const RELIEVED_SHARE_MIN: u64 = 25 * 100;
/// A widening copies all data, so it must take at least this share of the family off the store that is too small.
const GAIN_PERCENT_MIN: u64 = 15;
/// The number of families for which one call looks for a plan. The leader plans on the thread that serves requests.
const EXAMINED_MAX: usize = 8;

/// Returns a family that needs more stores and can get them, by its first volume. That happens only while none of
/// the current `moves` advances, because whole replicas are cheaper to move.
pub fn next_widening(
    state: &State,
    input: &PlanInput,
    moves: &[Move],
) -> Option<(VolumeId, Widening)> {
    let is_busy = moves
        .iter()
        .any(|m| m.advances() && !input.stalled.contains(&m.volume));
    if is_busy || state.level() < StrideMode::AUTO_SINCE {
        return None;
    }
    let lacks_space = |m: &&Move| {
        let volume = &state.volumes[&m.volume];
        let is_full = matches!(&m.step, MoveStatus::Stuck(it) if it.code == RefusalCode::NoRoom);
        is_full
            && m.from != FREE_SLOT
            && volume.clone_of.is_none()
            && volume.stride_mode.is_auto()
            && may_move(state, m.volume).is_ok()
    };
    let mut blocked: Vec<(VolumeId, StoreId)> = moves
        .iter()
        .filter(lacks_space)
        .map(|m| (m.volume, m.from.real_id()))
        .collect();
    let due = due_families(state);
    let (even, relieves) = (
        input.is_rebalancing(state),
        input.relieve && !input.filling.is_empty(),
    );
    if blocked.is_empty() && !even && !relieves && due.is_empty() {
        return None;
    }
    let loads = Loads::new(state, input);
    let mut crowded = Vec::new();
    for (store, load) in loads.stores.iter().filter(|(_, load)| !load.is_uncertain) {
        let must_give = (even || relieves)
            && input.filling.contains(store)
            && loads.excess_bytes(*store).is_some();
        let is_uneven = even && is_above_others(&loads, *store);
        for part in &load.parts {
            let (used, provisioned) = (load.share_of(part.used_bytes), load.share_of(part.bytes));
            if due.contains(&part.volume)
                || must_give && used > RELIEVED_SHARE_MIN
                || is_uneven && used.max(provisioned) > REBALANCED_SHARE_MIN
            {
                crowded.push((Reverse((used, provisioned)), part.volume, *store));
            }
        }
    }
    crowded.sort_unstable();
    blocked.extend(crowded.into_iter().map(|(_, id, store)| (id, store)));
    let mut seen = BTreeSet::new();
    let families = blocked.into_iter().filter(|(id, _)| seen.insert(*id));
    let widenable = families.filter_map(|(id, store)| Some((id, store, wider_stride(state, id)?)));
    let mut widenable: Vec<_> = widenable.collect();
    if widenable.len() > EXAMINED_MAX {
        // Families that have no plan must not keep the others from being examined.
        let first = input.round % widenable.len() as u64;
        widenable.rotate_left(usize::try_from(first).expect("an index"));
    }
    let mut examined = widenable.into_iter().take(EXAMINED_MAX);
    examined
        .find_map(|(id, store, stride)| Some((id, Division::new(&loads, id, stride).plan(store)?)))
}

/// Returns the families that were marked for a widening, and still need one.
fn due_families(state: &State) -> BTreeSet<VolumeId> {
    let marked = state
        .volumes
        .iter()
        .filter(|(_, it)| it.stride_mode == StrideMode::WideningDue);
    let ids = marked.map(|(id, _)| *id);
    ids.filter(|id| has_outgrown_its_stores(state, *id))
        .collect()
}

/// Returns whether a store has more used or provisioned space than another one of its pool.
fn is_above_others(loads: &Loads<'_>, store: StoreId) -> bool {
    let (stores, own) = (&loads.state.stores, &loads.stores[&store]);
    let mut others = loads
        .stores
        .iter()
        .filter(|(id, _)| stores[id].pool == stores[&store].pool);
    others.any(|(_, other)| {
        own.used_share() > other.used_share() + UNEVEN
            || own.share_of(own.provisioned_bytes)
                > other.share_of(other.provisioned_bytes) + UNEVEN
    })
}

/// Shows the pieces of a widening as waiting while its family advances, because that frees their space and their failure
/// domains.
pub(super) fn let_pieces_wait(state: &State, input: &PlanInput, moves: &mut [Move]) {
    let is_freeing = |m: &&Move| m.advances() || input.moved.contains(&m.volume);
    let changing = moves
        .iter()
        .filter(|m| state.volumes[&m.volume].is_changing_stride());
    let advancing: BTreeSet<VolumeId> = changing
        .filter(is_freeing)
        .map(|m| state.first_parent(m.volume))
        .collect();
    for m in moves
        .iter_mut()
        .filter(|m| m.from == FREE_SLOT && matches!(m.step, MoveStatus::Stuck(_)))
    {
        let first = state.first_parent(m.volume);
        if advancing.contains(&first)
            && (m.volume != first || state.volumes[&first].stride_mode.is_auto())
        {
            m.step = MoveStatus::Waits;
        }
    }
}

/// A store that can take pieces.
#[derive(Clone)]
struct Bin {
    store: StoreId,
    server: ServerId,
    domain: String,
    size_bytes: u64,
    /// The load of the other volumes.
    others: Need,
    /// What the family has there now.
    old: Need,
    /// The pieces that the plan has put there.
    new: Need,
    /// The load that the store may have in the end.
    limit: Need,
    /// The space that is left while both strides exist.
    free_at_peak: u64,
}

impl Bin {
    fn fits_in_the_end(&self, piece: Need) -> bool {
        let all = self.others + self.new + piece;
        all.space <= self.limit.space && all.provisioned <= self.limit.provisioned
    }

    /// Returns the sum of its used and its provisioned share, with another piece.
    fn load_with(&self, piece: Need) -> u128 {
        let all = self.others + self.new + piece;
        (u128::from(all.space) + u128::from(all.provisioned)) * 1_000_000
            / u128::from(self.size_bytes)
    }
}

/// The shards of a family at one position of the new stride.
#[derive(Clone, Copy)]
struct Piece {
    need: Need,
    /// The space that it takes before the old slices on its store free theirs. Clones change one after the other.
    peak_bytes: u64,
}

/// Divides a family among the stores of its pool.
struct Division<'a> {
    first: &'a Volume,
    stride: u16,
    /// By position.
    pieces: Vec<Piece>,
    bins: Vec<Bin>,
}

/// When the pieces of a draft must fit on their stores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    /// After the old replicas have left, within the limits for new data.
    InTheEnd,
    /// While both strides exist, also above the high-water mark.
    AtPeak,
    Always,
}

/// A plan in the making: the bins, and the bin of each replica of each position.
struct Draft {
    bins: Vec<Bin>,
    chosen: Vec<(u16, usize)>,
}

impl Draft {
    fn domains_at(&self, position: u16) -> impl Iterator<Item = &String> {
        let there = self.chosen.iter().filter(move |(at, _)| *at == position);
        there.map(|(_, bin)| &self.bins[*bin].domain)
    }

    /// Puts a replica of a position into the emptiest bin that `accepts` it and is in another failure domain.
    fn place(
        &mut self,
        position: u16,
        need: Need,
        peak_bytes: u64,
        accepts: impl Fn(&Bin) -> bool,
    ) -> Option<()> {
        let is_free = |bin: &Bin| self.domains_at(position).all(|it| *it != bin.domain);
        let bins = self.bins.iter().enumerate();
        let fitting =
            bins.filter(|(_, bin)| peak_bytes <= bin.free_at_peak && is_free(bin) && accepts(bin));
        let count = |at| self.chosen.iter().filter(|(_, bin)| *bin == at).count();
        let (at, _) = fitting.min_by_key(|(at, bin)| (bin.load_with(need), count(*at)))?;
        let bin = &mut self.bins[at];
        (bin.new, bin.free_at_peak) = (bin.new + need, bin.free_at_peak - peak_bytes);
        self.chosen.push((position, at));
        Some(())
    }

    /// Returns whether the plan takes enough off the store that is too small, and puts no more than that on any other. A
    /// store that the family must leave has no bin, and any plan relieves it. So does a plan that ends an excess over
    /// the overcommit limit.
    fn relieves(&self, store: StoreId) -> bool {
        let ends_excess = |bin: &Bin| {
            let fits = |own: Need| (bin.others + own).provisioned <= bin.limit.provisioned;
            !fits(bin.old) && fits(bin.new)
        };
        let share = |bin: &Bin, need: Need| {
            u128::from(need.provisioned) * 1_000_000 / u128::from(bin.size_bytes)
        };
        let before = self
            .bins
            .iter()
            .find(|bin| bin.store == store)
            .map(|bin| share(bin, bin.old));
        let after = self
            .bins
            .iter()
            .map(|bin| share(bin, bin.new))
            .max()
            .unwrap_or(0);
        before.is_none_or(|before| after * 100 <= before * u128::from(100 - GAIN_PERCENT_MIN))
            || self.bins.iter().any(ends_excess)
    }

    /// Returns whether the family can be written in full below the high-water marks.
    fn has_room_to_grow(&self) -> bool {
        let mut used = self.bins.iter().filter(|bin| bin.new.provisioned > 0);
        used.all(|bin| bin.others.space.saturating_add(bin.new.provisioned) <= bin.limit.space)
    }
}

impl<'a> Division<'a> {
    fn new(loads: &Loads<'a>, id: VolumeId, stride: u16) -> Self {
        let (state, input) = (loads.state, loads.input);
        let first = &state.volumes[&id];
        let members = family(state, id);
        let parent_of = |id: &VolumeId| Some(state.volumes[id].clone_of?.volume);
        let parents: BTreeSet<VolumeId> = members.iter().filter_map(parent_of).collect();
        let piece = |position| {
            let shard_group = group_at(first, stride, 0, position);
            let (mut need, mut kept_bytes, mut largest_bytes) = (Need::default(), 0, 0);
            for member in &members {
                let own = loads.held.need(&state.volumes[member], shard_group);
                need = need + own;
                match parents.contains(member) {
                    true => kept_bytes += own.space,
                    false => largest_bytes = largest_bytes.max(own.space),
                }
            }
            Piece {
                need,
                peak_bytes: kept_bytes + largest_bytes,
            }
        };
        let is_repair = first
            .map
            .slots()
            .any(|(_, it)| input.lost.contains(&it.real_id()) || !first.isr.contains(&it));
        let bin = |(store, load): (&StoreId, &Load)| {
            let groups = first
                .aliases_on(*store)
                .filter_map(|it| first.map.group_of_store(it));
            let slices = groups.flat_map(|group| {
                let volumes = members.iter().map(|it| &state.volumes[it]);
                volumes
                    .filter(move |it| !it.is_group_leaving(group))
                    .map(move |it| loads.held.need(it, group))
            });
            let old: Need = slices.sum();
            let usage = input.usage.get(store);
            Some(Bin {
                store: *store,
                server: state.stores[store].server,
                domain: domain_of(state, state.domain_of(first)?, *store)?,
                size_bytes: load.size_bytes,
                others: Need {
                    provisioned: load.provisioned_bytes.saturating_sub(old.provisioned),
                    space: load.used_bytes.saturating_sub(old.space),
                },
                old,
                new: Need::default(),
                limit: Need {
                    provisioned: if is_repair {
                        u64::MAX
                    } else {
                        load.available_bytes
                    },
                    space: state.high_water_bytes(load.size_bytes),
                },
                free_at_peak: usage.map_or(u64::MAX, |it| it.free.max(it.free_at_peak)),
            })
        };
        let in_pool = loads
            .stores
            .iter()
            .filter(|(store, _)| state.pool_allows(first, **store));
        Self {
            first,
            stride,
            pieces: (0..stride).map(piece).collect(),
            bins: in_pool.filter_map(bin).collect(),
        }
    }

    /// Returns a plan that relieves this store. It adds servers one at a time, the emptiest first, until the family has
    /// room to grow, because each one adds combinations of servers whose loss destroys data.
    fn plan(&self, crowded: StoreId) -> Option<Widening> {
        let mut servers = BTreeMap::<ServerId, (bool, u128)>::new();
        for bin in &self.bins {
            let key = (bin.old.provisioned == 0, bin.load_with(Need::default()));
            let best = servers.entry(bin.server).or_insert(key);
            *best = key.min(*best);
        }
        let own = servers.values().filter(|(is_new, _)| !is_new).count();
        let mut in_order: Vec<ServerId> = servers.keys().copied().collect();
        in_order.sort_by_key(|server| servers[server]);
        let mut best = None;
        for count in own..=in_order.len().min(own.max(self.stride.into())) {
            let bins = self
                .bins
                .iter()
                .filter(|bin| in_order[..count].contains(&bin.server));
            let bins: Vec<Bin> = bins.cloned().collect();
            let goal = self.second_copy(&bins, Fit::InTheEnd);
            let Some(goal) = goal.filter(|it| it.relieves(crowded)) else {
                continue;
            };
            best = self.way_to(&goal, &bins, crowded).or(best);
            if best.is_some() && goal.has_room_to_grow() {
                break;
            }
        }
        best
    }

    /// Returns the simplest widening that has space at every step. If it differs from `goal`, later moves even out the
    /// stores.
    fn way_to(&self, goal: &Draft, bins: &[Bin], crowded: StoreId) -> Option<Widening> {
        let widening = |draft: Draft, strides_apart, goal: Option<&Draft>| Widening {
            stride: self.stride,
            strides_apart,
            destinations: self.destinations(&draft),
            goal: goal.map(|it| self.destinations(it)).unwrap_or_default(),
        };
        let direct = self.second_copy(bins, Fit::Always);
        let direct = direct.filter(|it| it.relieves(crowded));
        direct
            .map(|it| widening(it, false, None))
            .or_else(|| Some(widening(self.in_turns(bins)?, true, Some(goal))))
            .or_else(|| {
                Some(widening(
                    self.second_copy(bins, Fit::AtPeak)?,
                    false,
                    Some(goal),
                ))
            })
    }

    /// Places all pieces while the old replicas still exist.
    fn second_copy(&self, bins: &[Bin], fit: Fit) -> Option<Draft> {
        let mut draft = Draft {
            bins: bins.to_vec(),
            chosen: Vec::new(),
        };
        for (position, piece) in (0..).zip(&self.pieces) {
            let peak_bytes = if fit == Fit::InTheEnd {
                0
            } else {
                piece.peak_bytes
            };
            for _ in 0..self.first.map.replicas() {
                draft.place(position, piece.need, peak_bytes, |bin| {
                    fit == Fit::AtPeak || bin.fits_in_the_end(piece.need)
                })?;
            }
        }
        Some(draft)
    }

    /// Replaces the old replicas one at a time, in the order in which they become surplus. The pieces of each go to other
    /// failure domains, and those of the next can use the store that it has freed. Later moves even out the stores.
    fn in_turns(&self, bins: &[Bin]) -> Option<Draft> {
        let map = &self.first.map;
        let bin_of = |store: StoreId| bins.iter().position(|bin| bin.store == store);
        let old = map
            .full_slots()
            .map(|(slot, store)| Some((map.group_of_slot(slot), bin_of(store.real_id())?)));
        let mut old: Vec<(ShardGroup, usize)> = old.collect::<Option<_>>()?;
        old.sort_unstable();
        if !self.stride.is_multiple_of(map.stride()) {
            return None;
        }
        let mut draft = Draft {
            bins: bins.to_vec(),
            chosen: Vec::new(),
        };
        while let Some((leaving, at)) = old.last().copied() {
            for (position, piece) in (0..).zip(&self.pieces) {
                let shard = ShardIndex(u32::from(position));
                let holders = || old.iter().filter(|(group, _)| map.holds(*group, shard));
                if map.holds(leaving, shard) {
                    let is_apart =
                        |bin: &Bin| holders().all(|(_, other)| bins[*other].domain != bin.domain);
                    draft.place(position, piece.need, piece.need.space, is_apart)?;
                }
            }
            old.pop();
            if old.iter().all(|(_, other)| *other != at) {
                draft.bins[at].free_at_peak = draft.bins[at]
                    .free_at_peak
                    .saturating_add(bins[at].old.space);
            }
        }
        let is_whole = |position| draft.domains_at(position).count() == usize::from(map.replicas());
        (0..self.stride).all(is_whole).then_some(draft)
    }

    fn destinations(&self, draft: &Draft) -> Vec<Destination> {
        let mut replicas = BTreeMap::<u16, usize>::new();
        let destination = |(position, bin): &(u16, usize)| {
            let nth = replicas.entry(*position).or_default();
            *nth += 1;
            Destination {
                shard_group: group_at(self.first, self.stride, *nth - 1, *position),
                store: draft.bins[*bin].store,
            }
        };
        draft.chosen.iter().map(destination).collect()
    }
}

/// Returns the shard group of the `nth` replica at a position of a wider stride.
fn group_at(volume: &Volume, stride: u16, nth: usize, position: u16) -> ShardGroup {
    let factor = u8::try_from(stride / volume.map.shape.stride).expect("a stride is small");
    let replica_set = ReplicaSet::with_stride_factor(factor).nth(nth);
    ShardGroup {
        replica_set: replica_set.expect("more sets than replicas"),
        position,
    }
}
