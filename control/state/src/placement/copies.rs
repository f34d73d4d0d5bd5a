//! Computes which replicas of a volume are missing, surplus or in the wrong failure domain.
//!
//! Only the requested replication is stored. The replicas to add and remove are derived each time from that request and
//! from the in-sync set.

use crate::command::Copies;
use crate::marks::VolumeMark;
use crate::model::{Domain, Phase, Standing, State, Volume};
use crate::query::{domain_of, may_move, no_such_label};
use crate::refusal::{Refusal, RefusalCode};
use crate::wording::text;
use shardmap::layer::Layer;
use shardmap::level::Level;
use shardmap::map::Place;
use shardmap::placement::REPLICAS_MAX;
use shardmap::units::{ShardIndex, StoreId, VolumeId};
use std::collections::BTreeSet;

mod stride;

impl Volume {
    /// Sets the stride: the number of stores that each replica set should be spread over.
    pub(crate) fn spread_over(&mut self, stride: u16) {
        if self.map.stride() != stride {
            self.map.wanted = self.map.replicas();
            let widening = u8::try_from(stride / self.map.shape.stride).expect("checked");
            self.map.widened = if widening == 1 { 0 } else { widening };
        }
    }

    /// Iterates over a representative sample of the shards in a shard group.
    fn shards_at(&self, place: Place) -> impl Iterator<Item = ShardIndex> + '_ {
        let round = self.map.round();
        round.filter(move |shard| self.map.holds(place, *shard))
    }

    /// Returns whether a shard group belongs to a replica set with the requested stride.
    fn is_wide_enough(&self, place: Place) -> bool {
        place.layer.widening() == self.map.widening()
    }

    /// Returns whether all replica sets are complete, have the requested stride, and add up to the requested number of
    /// replicas. Then no replica is missing and none is surplus.
    pub(crate) fn is_as_wanted(&self) -> bool {
        let map = &self.map;
        let places = map.seats().map(|(seat, _)| map.place_of(seat));
        let places: BTreeSet<Place> = places.collect();
        let layers: BTreeSet<Layer> = places.iter().map(|place| place.layer).collect();
        let replicas = layers
            .iter()
            .map(|layer| map.shape.of_layer(*layer).replicas);
        places.iter().all(|place| self.is_wide_enough(*place))
            && places.len() == layers.len() * usize::from(map.stride())
            && replicas.map(u16::from).sum::<u16>() == u16::from(map.replicas())
    }

    /// Returns the unoccupied shard groups that would give shards their missing replicas. A clone can use only groups
    /// that its parent has and is not leaving. Stores in `going` do not count as replicas.
    pub(crate) fn lacking(
        &self,
        beside: Option<(&Self, &BTreeSet<Place>)>,
        going: &[StoreId],
        mut can_be_taken: impl FnMut(Place) -> bool,
    ) -> Vec<Place> {
        let stays_beside = beside.is_none_or(|(_, left)| left.is_empty());
        if stays_beside && self.leaving.is_empty() && going.is_empty() && self.is_as_wanted() {
            return Vec::new();
        }
        let is_left = |place| beside.is_some_and(|(_, left)| left.contains(&place));
        let stays = self.map.seats();
        let stays = stays.filter(|(_, s)| !self.leaving.contains(s) && !going.contains(s));
        let mut has: BTreeSet<Place> = stays.map(|(seat, _)| self.map.place_of(seat)).collect();
        has.retain(|place| self.is_wide_enough(*place) && !is_left(*place));
        let lacks = |has: &BTreeSet<Place>, shard| {
            let has = has.iter().filter(|place| self.map.holds(**place, shard));
            has.count() < usize::from(self.map.replicas())
        };
        let can_be = |place: &Place| {
            let is_there = beside.is_none_or(|(of, _)| of.map.stores_at(*place).next().is_some());
            self.is_free(*place) && is_there && !is_left(*place)
        };
        let positions =
            |layer| (0..self.map.stride()).map(move |position| Place { layer, position });
        let places = || Layer::widened(self.map.widening()).flat_map(positions);
        // A clone has no choice: if no group fits, it takes one in which only some shards lack a replica.
        let fitting = places().map(|place| (place, true));
        let larger = places().map(|place| (place, false));
        let mut lacking = Vec::new();
        for (place, must_fit) in fitting.chain(larger.filter(|_| beside.is_some())) {
            if place.position == 0 && !self.map.round().any(|shard| lacks(&has, shard)) {
                break;
            }
            if !can_be(&place) || has.contains(&place) {
                continue;
            }
            let is_lacking = match must_fit {
                true => self.shards_at(place).all(|shard| lacks(&has, shard)),
                false => self.shards_at(place).any(|shard| lacks(&has, shard)),
            };
            if is_lacking && can_be_taken(place) {
                has.insert(place);
                lacking.push(place);
            }
        }
        lacking
    }

    fn is_free(&self, place: Place) -> bool {
        self.map.stores_at(place).next().is_none()
    }

    /// Returns whether a store can be added to a shard group: the group is unoccupied, and its shards lack a replica. A
    /// clone that follows its parent may temporarily have one replica more than requested.
    pub(crate) fn can_fill(&self, place: Place) -> bool {
        let stays = |store: &StoreId| !self.leaving.contains(store);
        let most = usize::from(self.map.replicas()) + usize::from(self.clone_of.is_some());
        let has_room = |shard| {
            let others = self.map.places_of(shard);
            let others = others.filter(|other| self.is_wide_enough(*other));
            let others = others.filter(|other| self.map.stores_at(*other).any(|s| stays(&s)));
            others.count() < most
        };
        self.can_have(place) && self.shards_at(place).all(has_room)
    }

    /// Returns whether the shard group is valid for the volume's stride, and unoccupied.
    pub(crate) fn can_have(&self, place: Place) -> bool {
        Layer::widened(self.map.widening()).any(|layer| layer == place.layer)
            && place.position < self.map.stride()
            && self.is_free(place)
    }

    /// Returns whether a store holds some of the shards of a shard group.
    pub(crate) fn is_piece_of(&self, store: StoreId, place: Place) -> bool {
        let whole = self.map.place_of_store(store);
        whole.is_some_and(|whole| self.map.overlap(whole, place))
    }

    /// Returns the lowest replica count of any shard. Stale replicas count, but joining and leaving ones do not.
    pub(crate) fn replicas_there(&self) -> usize {
        let stays = |s: &StoreId| !self.coming.contains(s) && !self.leaving.contains(s);
        let is_there = |place| self.map.stores_at(place).any(|store| stays(&store));
        let shards = self.map.round();
        let counts = shards.map(|shard| self.map.replicas_apart(shard, is_there));
        counts.min().unwrap_or_default()
    }

    /// Returns whether all of a store's shards have enough in-sync replicas without it and without the leaving stores.
    pub(crate) fn can_spare(&self, store: StoreId) -> bool {
        self.spares_beside(&self.leaving, store)
    }

    /// Like `can_spare`, for a given set of leaving stores. Only replicas with the requested stride count, because the
    /// others may share a failure domain with them.
    fn spares_beside(&self, leaving: &BTreeSet<StoreId>, store: StoreId) -> bool {
        let Some(place) = self.map.place_of_store(store) else {
            return false;
        };
        let stays = |store: &StoreId| {
            self.isr.contains(store) && !self.set_back.contains(store) && !leaving.contains(store)
        };
        let counts = |other: &Place| *other != place && self.is_wide_enough(*other);
        let mut shards = self.shards_at(place);
        shards.all(|shard| {
            let others = self.map.places_of(shard).filter(counts);
            let others = others.filter(|other| self.map.stores_at(*other).any(|s| stays(&s)));
            others.count() >= usize::from(self.map.replicas())
        })
    }

    /// Returns the surplus stores, considering them in the given order. Stores in `going` do not count as replicas, and
    /// a readable replica is never removed in favour of one on an `unreachable` store.
    pub(crate) fn spared(
        &self,
        in_order: impl Iterator<Item = StoreId>,
        going: &[StoreId],
        unreachable: &BTreeSet<StoreId>,
    ) -> Vec<StoreId> {
        let (mut leaving, mut spared) = (self.leaving.clone(), Vec::new());
        leaving.extend(going);
        let mut unreadable = self.isr.clone();
        unreadable.retain(|store| unreachable.contains(&store.disk()));
        for store in in_order {
            let is_readable = self.isr.contains(&store) && !unreadable.contains(&store);
            let can_leave = match is_readable {
                true => self.spares_beside(&(&leaving | &unreadable), store),
                false => self.spares_beside(&leaving, store),
            };
            if can_leave {
                leaving.insert(store);
                spared.push(store);
            }
        }
        spared
    }

    /// Returns the stores that share a failure domain with another replica of the same shards, or that have no failure
    /// domain. Of two conflicting stores, it returns the one in the later slot.
    pub(crate) fn misplaced(&self, state: &State, domain: &Domain) -> Vec<StoreId> {
        let mut right: Vec<(Place, Option<String>)> = Vec::new();
        let mut misplaced = Vec::new();
        let staying = self.map.seats().filter(|(_, s)| !self.leaving.contains(s));
        for (seat, store) in staying {
            let (place, ours) = (self.map.place_of(seat), domain_of(state, domain, store));
            let shares = |(other, theirs): &(Place, Option<String>)| {
                *other != place && *theirs == ours && self.map.are_apart(place, *other)
            };
            if ours.is_none() || right.iter().any(shares) {
                misplaced.push(store);
            } else {
                right.push((place, ours));
            }
        }
        misplaced
    }
}

impl Copies {
    /// Returns the requested stride, or the volume's current stride if the request keeps it.
    pub(crate) fn stride_of(&self, volume: &Volume) -> u16 {
        match self.stride {
            0 => volume.map.stride(),
            wanted => wanted,
        }
    }

    /// Records the requested stride and number of replicas in the volume.
    pub(crate) fn put_into(&self, volume: &mut Volume) {
        volume.spread_over(self.stride_of(volume));
        volume.map.wanted = self.replicas;
    }
}

/// Checks that a volume can have the requested number of replicas, failure domain and stride.
///
/// # Errors
/// Returns the reason why it cannot.
pub fn check(state: &State, copies: &Copies) -> Result<(), Refusal> {
    let Some(volume) = state.volumes.get(&copies.volume) else {
        return Err(Refusal::not_found("volume", copies.volume));
    };
    if state.level() < Level(12) {
        return Err(Refusal::finish_upgrade(state.level()));
    }
    may_move(state, copies.volume)?;
    let (name, replicas) = (&volume.name, copies.replicas);
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return Err(Refusal::invalid(
            text!(
                "volume {name} cannot have {replicas} replicas",
                name,
                replicas
            ),
            format!("use 1 to {REPLICAS_MAX}"),
        ));
    }
    let stores = state.stores.iter();
    let used = stores.filter(|(_, store)| state.standing_of(store) != Standing::Draining);
    let domains = used.filter_map(|(id, _)| domain_of(state, &copies.domain, *id));
    let found = domains.collect::<BTreeSet<_>>().len();
    if found < usize::from(replicas) {
        let sentence = format!(
            "volume {name}: {replicas} replicas need as many failure domains ({}), and there are {found}",
            copies.domain
        );
        let misspelt = no_such_label(state, &copies.domain, &sentence);
        return Err(misspelt.unwrap_or_else(|| {
            Refusal::new(
                RefusalCode::TooFewServers,
                sentence,
                "add servers, ask for fewer --replicas, or choose another --domain",
            )
        }));
    }
    check_family(state, volume, copies)?;
    stride::check(state, copies)
}

/// Returns a volume and all of its direct and indirect clones. They are placed on the same stores.
pub(crate) fn family(state: &State, id: VolumeId) -> Vec<VolumeId> {
    let (mut family, mut looked_at) = (vec![id], 0);
    while let Some(of) = family.get(looked_at).copied() {
        looked_at += 1;
        let volumes = state.volumes.with(VolumeMark::Origin(of));
        let clones = volumes.filter(|(_, v)| {
            v.phase != Phase::Deleting && v.clone_of.is_some_and(|o| o.volume == of)
        });
        family.extend(clones.map(|(clone, _)| *clone));
    }
    family
}

/// Checks the request against the volume's parent and clones, because a clone can have replicas only where its parent
/// has them.
fn check_family(state: &State, volume: &Volume, copies: &Copies) -> Result<(), Refusal> {
    let (name, replicas) = (&volume.name, copies.replicas);
    let still_used = |sentence, remedy| Err(Refusal::new(RefusalCode::StillUsed, sentence, remedy));
    if let Some(of) = volume.clone_of.and_then(|o| state.volumes.get(&o.volume)) {
        let has = of.map.replicas();
        if replicas > has {
            return still_used(
                format!(
                    "volume {name} is a clone of {}, which has {has} replicas",
                    of.name
                ),
                format!("change {} first", of.name),
            );
        }
        let is_spread_otherwise = copies.stride_of(volume) != of.map.stride();
        if is_spread_otherwise || state.domain_of(volume) != Some(&copies.domain) {
            return still_used(
                text!(
                    "volume {name} is a clone of {parent}, and is placed on the same stores",
                    name,
                    parent = of.name
                ),
                format!("change {} instead: its clones follow", of.name),
            );
        }
    }
    let clones = state.clones_of(copies.volume, None);
    let mut clones = clones.filter(|clone| clone.phase != Phase::Deleting);
    match clones.find(|clone| clone.map.replicas() > replicas) {
        None => Ok(()),
        Some(clone) => still_used(
            format!(
                "volume {} is a clone of {name} and has {} replicas",
                clone.name,
                clone.map.replicas()
            ),
            format!("change {} first", clone.name),
        ),
    }
}

#[cfg(test)]
mod test;
