//! The volume map: which store holds which shard of a volume.
//!
//! A fixed rule distributes the shards of a volume over the stores of its *stride set*. The whole map is therefore a
//! few numbers, identical in metad, clientd and storaged, and a slice can compute by itself which shards it holds.
//!
//! Each store occupies a *replica slot*. Slot `s` is at position `s mod stride`. A volume is
//! created with the first `stride` slots, and gets another slot when it moves to another store.
//!
//! Slots are grouped into *replica sets*. The first set holds as many replicas as the volume was created
//! with, distributed by its layout. To raise the replica count, metad adds sets that each hold one replica of every
//! shard: position `p` holds every `stride`-th shard, starting with shard `p`. Existing data therefore never moves. To
//! lower the replica count, metad permanently vacates some slots.
//!
//! An additional set can have a wider stride, which is a multiple of the first one. To spread a volume over more
//! stores, metad adds such sets, and removes the old ones once the volume has all the new ones.

use crate::layer::Layer;
use crate::level::Since;
use crate::units::{BLOCK_BYTES, BlockRange, Lba, ShardIndex, StoreId};

/// The store ID that marks a free replica slot.
pub const NOBODY: StoreId = StoreId(0);
/// The maximum number of replica slots. Stamps represent slots as the bits of one word.
pub const SEATS_MAX: u16 = 64;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How the shards of a volume are distributed over the positions of its stride set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Shard `i` is on positions `i, i+1 … i+R-1` modulo the stride, so every neighbour contributes to a resilver.
    Ring,
    /// Positions form fixed groups of R, and shard `i` is on group `i mod (stride / R)`. This gives the fewest
    /// copysets.
    Block,
}

/// The distribution rule without the stores. With this and its own position, a slice knows which shards it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    /// Blocks in a shard; a power of two.
    pub shard_blocks: u32,
    pub stride: u16,
    /// Replicas of each shard, 1 ..= stride.
    pub replicas: u8,
    pub layout: Layout,
}

impl Shape {
    /// Returns the shape of a volume on a single store.
    pub const fn single(shard_blocks: u32) -> Self {
        Self {
            shard_blocks,
            stride: 1,
            replicas: 1,
            layout: Layout::Ring,
        }
    }

    /// Returns the positions of the stride set that hold the shard, in replica order.
    pub fn positions_of(self, shard: ShardIndex) -> impl Iterator<Item = u16> {
        let (stride, replicas) = (u32::from(self.stride), u32::from(self.replicas));
        assert!(
            replicas >= 1 && replicas <= stride,
            "{replicas} replicas on {stride} stores"
        );
        let first = match self.layout {
            Layout::Ring => shard.0 % stride,
            Layout::Block => (shard.0 % (stride / replicas)) * replicas,
        };
        (0..replicas).map(move |k| u16::try_from((first + k) % stride).expect("below stride"))
    }

    /// Returns whether the slice in a replica slot holds the shard.
    pub fn holds(self, seat: u16, shard: ShardIndex) -> bool {
        self.positions_of(shard).any(|p| p == seat % self.stride)
    }

    /// Returns the shape of one replica set of a volume with this shape.
    pub fn of_layer(self, layer: Layer) -> Self {
        if layer == Layer::FIRST {
            return self;
        }
        Self {
            stride: self.stride * u16::from(layer.widening()),
            replicas: 1,
            layout: Layout::Ring,
            ..self
        }
    }

    /// Returns the shard group that a slot of a replica set holds.
    pub fn place(self, layer: Layer, seat: u16) -> Place {
        Place {
            layer,
            position: seat % self.of_layer(layer).stride,
        }
    }

    /// Returns one period of shards: the distribution of replica sets with these stride multiples repeats after it, so
    /// these shards are representative of all.
    fn round(self, widenings: impl Iterator<Item = u8>) -> Shards {
        let all = widenings.map(u32::from).fold(1, least_common_multiple);
        (0..u32::from(self.stride) * all).map(ShardIndex)
    }

    /// Returns the shard that contains a block.
    pub fn shard_of(self, lba: Lba) -> ShardIndex {
        let shard = lba.0 / u64::from(self.shard_blocks);
        ShardIndex(u32::try_from(shard).expect("volume of at most 16 PiB"))
    }
}

/// A range of consecutive shards.
pub type Shards = std::iter::Map<std::ops::Range<u32>, fn(u32) -> ShardIndex>;

fn least_common_multiple(a: u32, b: u32) -> u32 {
    (a..)
        .step_by(a as usize)
        .find(|n| n.is_multiple_of(b))
        .expect("a times b is a common multiple")
}

/// A shard group, identified by a replica set and a position. Stores in the same group hold the same shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    #[serde(rename = "layer")]
    pub layer: Layer,
    /// The position, which is less than the stride of the replica set.
    pub position: u16,
}

/// A volume's shape and the stores it lives on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMap {
    pub size_blocks: u64,
    /// The distribution rule of the first replica set. There are at least `shape.stride` replica slots.
    pub shape: Shape,
    /// The store in each replica slot, or [`NOBODY`] if the slot is free.
    pub stores: Vec<StoreId>,
    /// The replica set of each slot. Slots past the end of this list belong to the first set.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "layers")]
    pub layers: Vec<Layer>,
    /// The desired number of replicas per shard, if the operator has changed it. Zero means the original number.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "wanted")]
    pub wanted: u8,
    /// The desired stride as a multiple of the original stride, if the operator has changed it. Zero means 1.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "widened")]
    pub widened: u8,
}

impl VolumeMap {
    /// Returns the desired number of replicas per shard.
    pub const fn replicas(&self) -> u8 {
        match self.wanted {
            0 => self.shape.replicas,
            wanted => wanted,
        }
    }

    /// Returns the desired number of stores per replica set.
    pub const fn stride(&self) -> u16 {
        self.shape.stride * self.widening() as u16
    }

    /// Returns the desired stride as a multiple of the original stride.
    pub const fn widening(&self) -> u8 {
        match self.widened {
            0 => 1,
            times => times,
        }
    }

    /// Returns one period of shards: the distribution of the volume's replica sets repeats after it.
    pub fn round(&self) -> Shards {
        let layers = self.layers.iter().map(|layer| layer.widening());
        self.shape.round(layers.chain([self.widening()]))
    }

    /// Returns the shards of `round` that exist. A small volume has fewer shards than one period.
    pub fn round_there(&self) -> impl Iterator<Item = ShardIndex> + Clone + use<> {
        let there = self.shard_count();
        self.round().take_while(move |shard| shard.0 < there)
    }

    /// Iterates over the occupied replica slots and their stores.
    pub fn seats(&self) -> impl Iterator<Item = (u16, StoreId)> + '_ {
        let seats = (0..).zip(self.stores.iter().copied());
        seats.filter(|(_, store)| *store != NOBODY)
    }

    /// Returns the shard group of a replica slot.
    pub fn place_of(&self, seat: u16) -> Place {
        let layer = self.layers.get(usize::from(seat));
        self.shape.place(layer.copied().unwrap_or_default(), seat)
    }

    /// Returns whether a shard group contains the shard.
    pub fn holds(&self, place: Place, shard: ShardIndex) -> bool {
        let shape = self.shape.of_layer(place.layer);
        shape.holds(place.position, shard)
    }

    /// Returns whether two shard groups have a shard in common.
    pub fn overlap(&self, one: Place, other: Place) -> bool {
        let widenings = [one, other].map(|place| place.layer.widening());
        if widenings[0] == widenings[1] && one.layer.min(other.layer) != Layer::FIRST {
            return one.position == other.position; // a replica set has each shard once
        }
        let mut shards = self.shape.round(widenings.into_iter());
        shards.any(|shard| self.holds(one, shard) && self.holds(other, shard))
    }

    /// Returns whether the stores of two shard groups must be in different failure domains. They must be if the groups
    /// share a shard and have the same stride. Replicas with a different stride are replacements, so they may share a
    /// domain with the replicas that they replace.
    pub fn are_apart(&self, one: Place, other: Place) -> bool {
        one.layer.widening() == other.layer.widening() && self.overlap(one, other)
    }

    /// Counts the replicas of a shard that are guaranteed to be in different failure domains, among the shard groups
    /// that `counts` accepts. This is the largest number of them that have the same stride.
    pub fn replicas_apart(&self, shard: ShardIndex, counts: impl Fn(Place) -> bool) -> usize {
        let mut by_stride = BTreeMap::<u8, usize>::new();
        for place in self.places_of(shard).filter(|place| counts(*place)) {
            *by_stride.entry(place.layer.widening()).or_default() += 1;
        }
        by_stride.into_values().max().unwrap_or_default()
    }

    /// Returns the stores that hold a shard group: one, or more while the volume moves.
    pub fn stores_at(&self, place: Place) -> impl Iterator<Item = StoreId> + '_ {
        let seats = self
            .seats()
            .filter(move |(seat, _)| self.place_of(*seat) == place);
        seats.map(|(_, store)| store)
    }

    /// Returns the shard groups that contain a shard, in replica order.
    pub fn places_of(&self, shard: ShardIndex) -> impl Iterator<Item = Place> + '_ {
        let first = self.shape.positions_of(shard);
        let first = first.map(|position| Place {
            layer: Layer::FIRST,
            position,
        });
        let further: BTreeSet<Layer> = self.layers.iter().copied().collect();
        let further = further.into_iter().filter(|layer| *layer != Layer::FIRST);
        let further = further.flat_map(move |layer| {
            let shape = self.shape.of_layer(layer);
            let positions = shape.positions_of(shard);
            positions.map(move |position| Place { layer, position })
        });
        first.chain(further)
    }

    /// Returns the stores that hold the shard, in replica order.
    pub fn stores_of(&self, shard: ShardIndex) -> impl Iterator<Item = StoreId> + '_ {
        let places = self.places_of(shard);
        places.flat_map(|place| self.stores_at(place))
    }

    /// Returns the store at each position of the first replica set, in order. Returns `None` if any shard group is held
    /// by more than one store.
    pub fn settled(&self) -> Option<Vec<StoreId>> {
        let at = |position| {
            self.stores_at(Place {
                layer: Layer::FIRST,
                position,
            })
        };
        let settled = self.is_settled();
        settled.then(|| (0..self.shape.stride).flat_map(at).collect())
    }

    /// Returns whether every shard group is held by at most one store.
    pub fn is_settled(&self) -> bool {
        let places = self.seats().map(|(seat, _)| self.place_of(seat));
        let places: BTreeSet<Place> = places.collect();
        places.len() == self.seats().count()
    }

    pub fn seat_of(&self, store: StoreId) -> Option<u16> {
        let mut seats = self.seats();
        seats.find_map(|(seat, other)| (other == store).then_some(seat))
    }

    /// Returns the shard group that a store holds.
    pub fn place_of_store(&self, store: StoreId) -> Option<Place> {
        self.seat_of(store).map(|seat| self.place_of(seat))
    }

    /// Assigns a free replica slot to a store, in the given replica set.
    pub fn seat(&mut self, seat: u16, store: StoreId, layer: Layer) {
        let at = usize::from(seat);
        self.stores.resize(self.stores.len().max(at + 1), NOBODY);
        self.layers
            .resize(self.layers.len().max(at + 1), Layer::FIRST);
        (self.stores[at], self.layers[at]) = (store, layer);
        self.forget_first_layer();
    }

    /// Frees a replica slot.
    pub fn free(&mut self, seat: u16) {
        self.seat(seat, NOBODY, Layer::FIRST);
    }

    fn forget_first_layer(&mut self) {
        let last = self.layers.iter().rposition(|layer| *layer != Layer::FIRST);
        self.layers.truncate(last.map_or(0, |last| last + 1));
    }

    /// Removes trailing free slots beyond the stride.
    pub fn trim(&mut self) {
        let taken = self.stores.iter().rposition(|store| *store != NOBODY);
        let taken = taken.map_or(0, |last| last + 1);
        self.stores
            .truncate(taken.max(usize::from(self.shape.stride)));
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_blocks * u64::from(BLOCK_BYTES)
    }

    /// Returns the number of shards. The last shard may be short.
    pub fn shard_count(&self) -> u32 {
        let count = self
            .size_blocks
            .div_ceil(u64::from(self.shape.shard_blocks));
        u32::try_from(count).expect("volume of at most 16 PiB")
    }

    /// Returns whether the range lies inside the volume.
    pub fn contains(&self, range: BlockRange) -> bool {
        range.end().0 <= self.size_blocks
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    fn shape(stride: u16, replicas: u8, layout: Layout) -> Shape {
        Shape {
            shard_blocks: 16_384,
            stride,
            replicas,
            layout,
        }
    }

    proptest! {
        #[test]
        fn every_shard_has_r_distinct_positions_within_the_stride(
            stride in 1u16..40, r in 1u8..6, shard in 0u32..10_000, ring: bool
        ) {
            prop_assume!(u16::from(r) <= stride);
            let layout = if ring { Layout::Ring } else { Layout::Block };
            let mut homes: Vec<_> =
                shape(stride, r, layout).positions_of(ShardIndex(shard)).collect();
            prop_assert!(homes.iter().all(|p| *p < stride));
            homes.sort_unstable();
            homes.dedup();
            prop_assert_eq!(homes.len(), usize::from(r));
        }
    }

    #[test]
    fn a_slot_beyond_the_stride_holds_the_shards_of_its_position() {
        let mut map = VolumeMap {
            size_blocks: 16_384 * 9,
            shape: shape(3, 2, Layout::Ring),
            stores: [1, 2, 3, 0, 4].map(StoreId).to_vec(),
            layers: Vec::new(),
            wanted: 0,
            widened: 0,
        };
        let of = |map: &VolumeMap, shard| map.stores_of(ShardIndex(shard)).collect::<Vec<_>>();
        assert_eq!(of(&map, 0), [1, 2, 4].map(StoreId));
        assert_eq!(of(&map, 2), [3, 1].map(StoreId));
        assert_eq!((map.settled(), map.seat_of(StoreId(4))), (None, Some(4)));
        map.stores[1] = NOBODY;
        assert_eq!(of(&map, 1), [4, 3].map(StoreId));
        assert_eq!(map.settled(), Some([1, 4, 3].map(StoreId).to_vec()));
        assert_eq!(map.seat_of(NOBODY), None);
    }

    /// A volume with two replicas on three stores gets a third replica: each store receives the shards that it lacked.
    #[test]
    fn an_additional_replica_set_has_one_replica_of_each_shard() {
        let mut map = VolumeMap {
            size_blocks: 16_384 * 9,
            shape: shape(3, 2, Layout::Ring),
            stores: [1, 2, 3].map(StoreId).to_vec(),
            layers: Vec::new(),
            wanted: 3,
            widened: 0,
        };
        let again = |store| StoreId(store).parts().nth(1).unwrap();
        let lacks = [(3, again(3)), (4, again(1)), (5, again(2))];
        for (seat, store) in lacks {
            map.seat(seat, store, Layer(1));
        }
        for shard in map.round() {
            let disks: BTreeSet<_> = map.stores_of(shard).map(StoreId::disk).collect();
            assert_eq!((map.stores_of(shard).count(), disks.len()), (3, 3));
        }
        let place = |layer, position| Place {
            layer: Layer(layer),
            position,
        };
        assert!(map.overlap(place(0, 0), place(1, 2)) && !map.overlap(place(0, 0), place(1, 1)));
        assert!(map.is_settled());
        for (seat, _) in lacks {
            map.free(seat);
        }
        map.trim();
        assert_eq!((map.stores.len(), map.layers.len()), (3, 0));
        assert_eq!(again(7).to_string(), "store-7");
    }

    #[test]
    fn block_layout_uses_only_the_fixed_groups() {
        let shape = shape(6, 3, Layout::Block);
        for shard in 0..100 {
            let homes: Vec<_> = shape.positions_of(ShardIndex(shard)).collect();
            assert!(homes == [0, 1, 2] || homes == [3, 4, 5]);
        }
    }
}
