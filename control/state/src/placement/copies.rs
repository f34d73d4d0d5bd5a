//! How many replicas the shards of a volume have, and where: what is lacking, what is not needed, what is misplaced.
//!
//! Only what is wanted is stored. What comes and goes follows from that and from who is in sync, each time anew.

use crate::command::Copies;
use crate::marks::VolumeMark;
use crate::model::{Domain, Phase, Standing, State, Volume};
use crate::query::{domain_of, may_move, no_such_label};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::layer::Layer;
use shardmap::level::Level;
use shardmap::map::Place;
use shardmap::placement::REPLICAS_MAX;
use shardmap::units::{ShardIndex, StoreId, VolumeId};
use std::collections::BTreeSet;

mod stride;

impl Volume {
    /// Its replicas are to lie on so many stores each.
    pub(crate) fn spread_over(&mut self, stride: u16) {
        if self.map.stride() != stride {
            self.map.wanted = self.map.replicas();
            let widening = u8::try_from(stride / self.map.shape.stride).expect("checked");
            self.map.widened = if widening == 1 { 0 } else { widening };
        }
    }

    /// Shards that stand for all at a place.
    fn shards_at(&self, place: Place) -> impl Iterator<Item = ShardIndex> + '_ {
        let round = self.map.round();
        round.filter(move |shard| self.map.holds(place, *shard))
    }

    /// Whether a place is one of those that the volume is to have, as widely as it is to be spread.
    fn is_wide_enough(&self, place: Place) -> bool {
        place.layer.widening() == self.map.widening()
    }

    /// Whether its layers are whole, spread as they should be, and together have as many replicas as are wanted: then nothing
    /// is lacking, and nothing can be spared.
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

    /// Places where nobody is, and where shards would get the replicas that they lack. Those of a clone are where what it
    /// looks through to has some, and does not leave just now. Stores that are `going` do not count.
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
        // A clone has no choice: if nothing fits, it takes a place of which only some shards lack one.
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

    /// Whether somebody can come to a place: nobody is there, and its shards lack a replica, or would have one more than
    /// is wanted for a moment, as a clone has that follows what it looks through to.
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

    /// Whether the volume has such a place, and nobody is there.
    pub(crate) fn can_have(&self, place: Place) -> bool {
        Layer::widened(self.map.widening()).any(|layer| layer == place.layer)
            && place.position < self.map.stride()
            && self.is_free(place)
    }

    /// Whether a store has some of the shards of a place.
    pub(crate) fn is_piece_of(&self, store: StoreId, place: Place) -> bool {
        let whole = self.map.place_of_store(store);
        whole.is_some_and(|whole| self.map.overlap(whole, place))
    }

    /// Replicas of the shard that has fewest, in sync or not, without those that are still to come.
    pub(crate) fn replicas_there(&self) -> usize {
        let stays = |s: &StoreId| !self.coming.contains(s) && !self.leaving.contains(s);
        let is_there = |place| self.map.stores_at(place).any(|store| stays(&store));
        let shards = self.map.round();
        let counts = shards.map(|shard| self.map.replicas_apart(shard, is_there));
        counts.min().unwrap_or_default()
    }

    /// Whether all that a store has would have as many in-sync replicas without it, and without those that are leaving.
    pub(crate) fn can_spare(&self, store: StoreId) -> bool {
        self.spares_beside(&self.leaving, store)
    }

    /// Only replicas that are spread as they should be count: others are not surely in different failure domains from them.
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

    /// The stores that are not needed, if they leave in this order. Stores that are `going` do not count as replicas, and a
    /// replica that can be read never leaves in favour of one on an `unreachable` store.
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

    /// Stores that are in a failure domain with a replica of the same shards, or in none. Of two the one that came later.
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
    /// Stores that each layer of the volume is to be spread over.
    pub(crate) fn stride_of(&self, volume: &Volume) -> u16 {
        match self.stride {
            0 => volume.map.stride(),
            wanted => wanted,
        }
    }

    /// The volume is to have them.
    pub(crate) fn put_into(&self, volume: &mut Volume) {
        volume.spread_over(self.stride_of(volume));
        volume.map.wanted = self.replicas;
    }
}

/// Whether a volume can have so many replicas, in these failure domains, on so many stores.
///
/// # Errors
/// What speaks against it.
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
            format!("volume {name}: {replicas} replicas"),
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

/// A volume, its clones, and theirs: they lie on the same stores.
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

/// A clone has replicas where what it looks through to has some.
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
                format!(
                    "volume {name} is a clone of {}, and lies where that does",
                    of.name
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
