//! Replica moves in the simulation: the volume moves between stores while IO and faults continue.

use super::{FakeStore, MS, Release, SimEvent, World};
use crate::core::{Event, Members, Position};
use shardmap::map::{FREE_SLOT, SLOTS_MAX, ShardGroup};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::ReplicaId;

impl World {
    /// Returns the occupied replica slots.
    pub(super) fn occupied(&self) -> Members {
        let slots = self.map.slots();
        slots
            .map(|(slot, _)| Position::new(usize::from(slot)))
            .collect()
    }

    /// Changes the placement: replaces this store with another, or changes the number of replicas. If the store already
    /// has a replacement, marks it as leaving. Freed slots are reused at once.
    pub(super) fn change_placement(&mut self, from: Position) {
        if !self.metad.verified || !self.occupied().has(from) {
            return;
        }
        self.apply_replica_count();
        if !self.occupied().has(from) || !self.metad.leaving.is_empty() {
            self.free_leaving_slots();
        } else if self.map.has_one_store_per_group() && self.rng.one_in(3) {
            self.change_replica_count();
        } else if self.map.has_one_store_per_group() {
            note!(self, "metad: a new store replaces {from}");
            self.add_store(self.place_of(from));
        } else if self.has_replacement(from) {
            note!(self, "metad: {from} is to leave");
            self.metad.leaving.insert(from);
        }
        self.free_leaving_slots();
        self.send_slots();
    }

    fn place_of(&self, at: Position) -> ShardGroup {
        self.map
            .group_of_slot(u16::try_from(at.index()).expect("a slot"))
    }

    /// Returns the stores of a shard group that are not leaving.
    fn staying_at(&self, place: ShardGroup) -> Members {
        let slots = self.occupied().minus(self.metad.leaving).iter();
        slots.filter(|at| self.place_of(*at) == place).collect()
    }

    fn has_replacement(&self, from: Position) -> bool {
        let stay = self.staying_at(self.place_of(from)).and(self.metad.isr);
        !stay.minus(Members::one(from)).is_empty()
    }

    /// Chooses a new replica count, within one of the original count, and a stride that is the original one or twice
    /// that.
    fn change_replica_count(&mut self) {
        let first = u64::from(self.map.shape.replicas);
        let least = u64::from(self.plan.min_in_sync).max(first - 1).max(1);
        let wanted = least + self.rng.below(first + 2 - least);
        self.map.desired_replicas = u8::try_from(wanted).expect("few");
        let widened = u8::from(self.rng.one_in(2)) * 2;
        self.map.desired_stride_factor = widened;
        let stride = self.map.stride();
        note!(
            self,
            "metad: {wanted} replicas are wanted, each on {stride} stores"
        );
        self.coverage.copies += 1;
        self.apply_replica_count();
    }

    /// Removes the replicas that are not needed, and adds those that are missing.
    fn apply_replica_count(&mut self) {
        let wanted = usize::from(self.map.replicas());
        for at in self.occupied().iter().collect::<Vec<_>>().into_iter().rev() {
            let place = self.place_of(at);
            let mut shards = self.map.period().filter(|s| self.map.holds(place, *s));
            let counts = |other: &ShardGroup| *other != place && self.is_wanted(*other);
            let is_spare = shards.all(|shard| {
                let others = self.map.groups_of_shard(shard).filter(counts);
                let in_sync =
                    |other: &ShardGroup| !self.staying_at(*other).and(self.metad.isr).is_empty();
                others.filter(in_sync).count() >= wanted
            });
            if !is_spare || self.metad.leaving.has(at) {
                continue;
            }
            note!(self, "metad: {at} is not needed");
            if self.metad.isr.has(at) {
                self.metad.leaving.insert(at);
            } else {
                self.free(at);
            }
        }
        let positions = 0..self.map.stride();
        let layers = ReplicaSet::with_stride_factor(self.map.stride_factor()).take(wanted + 1);
        let places = layers.flat_map(|layer| {
            let positions = positions.clone();
            positions.map(move |position| ShardGroup {
                replica_set: layer,
                position,
            })
        });
        for place in places {
            let mut shards = self.map.period().filter(|s| self.map.holds(place, *s));
            let lacks = shards.all(|shard| {
                let places = self
                    .map
                    .groups_of_shard(shard)
                    .filter(|at| self.is_wanted(*at));
                places.filter(|p| !self.staying_at(*p).is_empty()).count() < wanted
            });
            if lacks && self.map.stores_of_group(place).next().is_none() {
                self.add_store(place);
            }
        }
    }

    /// Returns whether a shard group has the desired stride.
    fn is_wanted(&self, place: ShardGroup) -> bool {
        place.replica_set.stride_factor() == self.map.stride_factor()
    }

    fn add_store(&mut self, place: ShardGroup) {
        let stride = self.map.shape.of_replica_set(place.replica_set).stride;
        let slots = (place.position..SLOTS_MAX).step_by(usize::from(stride));
        let free = |slot: &u16| {
            let store = self.map.stores.get(usize::from(*slot));
            store.is_none_or(|s| *s == FREE_SLOT)
        };
        let slot = slots.into_iter().find(free).expect("few are leaving");
        self.coverage.moves += 1;
        self.coverage.spread += u64::from(place.replica_set.stride_factor() > 1);
        let store = ReplicaId(1000 + u32::try_from(self.coverage.moves).expect("few"));
        note!(self, "metad: {store} gets replica slot {slot}");
        while self.stores.len() <= usize::from(slot) {
            self.stores.push(FakeStore::removed());
        }
        self.stores[usize::from(slot)].take_slot();
        if self.plan.upgrade {
            self.stores[usize::from(slot)].release = Release::Upgrading;
        }
        self.map.assign_slot(slot, store, place.replica_set);
        self.map.stores.resize(self.stores.len(), FREE_SLOT);
    }

    /// Frees the replica slots of leaving stores that are out of sync, and removes their slices.
    pub(super) fn free_leaving_slots(&mut self) {
        let gone = self.metad.leaving.minus(self.metad.isr);
        let is_over = |at: &Position| {
            self.has_replacement(*at) || self.staying_at(self.place_of(*at)).is_empty()
        };
        for at in gone.iter().filter(is_over).collect::<Vec<_>>() {
            self.free(at);
            self.send_slots();
        }
    }

    fn free(&mut self, at: Position) {
        note!(self, "metad: {at} has left");
        self.coverage.left += 1;
        self.metad.leaving.remove(at);
        self.map
            .free_slot(u16::try_from(at.index()).expect("a slot"));
        self.stores[at.index()].remove();
    }

    /// Lets an out-of-sync store leave while it is offline, so that it keeps its slice. It returns to the volume only
    /// if metad is restored from an earlier backup.
    pub(super) fn leave_offline(&mut self, from: Position) {
        if !self.metad.verified || self.left_offline.is_some() {
            return;
        }
        if self.metad.isr.has(from) {
            self.metad.backup = (self.metad.seq, self.metad.isr);
            return;
        }
        let store = self.map.stores[from.index()];
        self.left_offline = Some((from, store));
        self.free(from);
        self.send_slots();
    }

    /// Returns to the volume a store that left after the backup, with its old data.
    pub(super) fn restore_left_store(&mut self) {
        if let Some((at, store)) = self.left_offline.take() {
            note!(self, "metad: {at} is back after the restore");
            self.coverage.returned += 1;
            self.map.assign_slot(
                u16::try_from(at.index()).expect("a slot"),
                store,
                ReplicaSet::FIRST,
            );
            self.stores[at.index()].come_back();
        }
    }

    /// Performs the last restore of metad, and kills the current client, which does not know about it.
    pub(super) fn end_restores(&mut self) -> Result<(), String> {
        // Without moves, that client can finish the run if the restored in-sync set is complete.
        let can_finish = !self.plan.moves && self.metad.isr == self.occupied();
        if can_finish || !self.plan.restores || self.detaching {
            return Ok(());
        }
        if self.left_offline.is_some() {
            self.restore_metad();
        }
        if self.client.is_some() && !self.metad.verified {
            return self.client_dies();
        }
        Ok(())
    }

    fn send_slots(&mut self) {
        if let Some(client) = self.client.as_ref().map(|c| c.client_no) {
            let delay = self.delay();
            self.after(delay, SimEvent::ReplicaSlots { client });
        }
    }

    pub(super) fn on_slots(&mut self, client_no: u64) -> Result<(), String> {
        if self
            .client
            .as_ref()
            .is_some_and(|c| c.client_no == client_no)
        {
            return self.step(self.slots());
        }
        Ok(())
    }

    /// Builds the event with metad's current replica slots.
    pub(super) fn slots(&self) -> Event {
        Event::ReplicaSlots {
            map: self.map.clone(),
            leaving: self.metad.leaving,
            min_in_sync: 0,
        }
    }
}
