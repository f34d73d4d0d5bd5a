//! Replica moves in the simulation: the volume moves between stores while IO and faults continue.

use super::{FakeStore, Happening, MS, World};
use crate::core::{Event, Members, Position};
use shardmap::layer::Layer;
use shardmap::map::{NOBODY, Place, SEATS_MAX};
use shardmap::units::StoreId;

impl World {
    /// Returns the occupied replica slots.
    pub(super) fn seated(&self) -> Members {
        let seats = self.map.seats();
        seats
            .map(|(seat, _)| Position::new(usize::from(seat)))
            .collect()
    }

    /// Changes the placement: replaces this store with another, or changes the number of replicas. If the store already
    /// has a replacement, marks it as leaving. Freed slots are reused at once.
    pub(super) fn move_away(&mut self, from: Position) {
        if !self.metad.verified || !self.seated().has(from) {
            return;
        }
        self.follow_copies();
        if !self.seated().has(from) || !self.metad.leaving.is_empty() {
            self.leavers_go();
        } else if self.map.is_settled() && self.rng.one_in(3) {
            self.change_copies();
        } else if self.map.is_settled() {
            note!(self, "metad: a new store replaces {from}");
            self.seat_at(self.place_of(from));
        } else if self.has_heir(from) {
            note!(self, "metad: {from} is to leave");
            self.metad.leaving.insert(from);
        }
        self.leavers_go();
        self.tell_seats();
    }

    fn place_of(&self, at: Position) -> Place {
        self.map
            .place_of(u16::try_from(at.index()).expect("a slot"))
    }

    /// Returns the stores of a shard group that are not leaving.
    fn staying_at(&self, place: Place) -> Members {
        let seats = self.seated().minus(self.metad.leaving).iter();
        seats.filter(|at| self.place_of(*at) == place).collect()
    }

    fn has_heir(&self, from: Position) -> bool {
        let stay = self.staying_at(self.place_of(from)).and(self.metad.isr);
        !stay.minus(Members::one(from)).is_empty()
    }

    /// Chooses a new replica count, within one of the original count, and a stride that is the original one or twice
    /// that.
    fn change_copies(&mut self) {
        let first = u64::from(self.map.shape.replicas);
        let least = u64::from(self.plan.min_in_sync).max(first - 1).max(1);
        let wanted = least + self.rng.below(first + 2 - least);
        self.map.wanted = u8::try_from(wanted).expect("few");
        let widened = u8::from(self.rng.one_in(2)) * 2;
        self.map.widened = widened;
        let stride = self.map.stride();
        note!(
            self,
            "metad: {wanted} replicas are wanted, each on {stride} stores"
        );
        self.seen.copies += 1;
        self.follow_copies();
    }

    /// Removes the replicas that are not needed, and adds those that are missing.
    fn follow_copies(&mut self) {
        let wanted = usize::from(self.map.replicas());
        for at in self.seated().iter().collect::<Vec<_>>().into_iter().rev() {
            let place = self.place_of(at);
            let mut shards = self.map.round().filter(|s| self.map.holds(place, *s));
            let counts = |other: &Place| *other != place && self.is_wanted(*other);
            let is_spare = shards.all(|shard| {
                let others = self.map.places_of(shard).filter(counts);
                let in_sync =
                    |other: &Place| !self.staying_at(*other).and(self.metad.isr).is_empty();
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
        let layers = Layer::widened(self.map.widening()).take(wanted + 1);
        let places = layers.flat_map(|layer| {
            let positions = positions.clone();
            positions.map(move |position| Place { layer, position })
        });
        for place in places {
            let mut shards = self.map.round().filter(|s| self.map.holds(place, *s));
            let lacks = shards.all(|shard| {
                let places = self.map.places_of(shard).filter(|at| self.is_wanted(*at));
                places.filter(|p| !self.staying_at(*p).is_empty()).count() < wanted
            });
            if lacks && self.map.stores_at(place).next().is_none() {
                self.seat_at(place);
            }
        }
    }

    /// Returns whether a shard group has the desired stride.
    fn is_wanted(&self, place: Place) -> bool {
        place.layer.widening() == self.map.widening()
    }

    fn seat_at(&mut self, place: Place) {
        let stride = self.map.shape.of_layer(place.layer).stride;
        let seats = (place.position..SEATS_MAX).step_by(usize::from(stride));
        let free = |seat: &u16| {
            let store = self.map.stores.get(usize::from(*seat));
            store.is_none_or(|s| *s == NOBODY)
        };
        let seat = seats.into_iter().find(free).expect("few are leaving");
        self.seen.moves += 1;
        self.seen.spread += u64::from(place.layer.widening() > 1);
        let store = StoreId(1000 + u32::try_from(self.seen.moves).expect("few"));
        note!(self, "metad: {store} gets replica slot {seat}");
        while self.stores.len() <= usize::from(seat) {
            self.stores.push(FakeStore::removed());
        }
        self.stores[usize::from(seat)].take_seat();
        self.map.seat(seat, store, place.layer);
        self.map.stores.resize(self.stores.len(), NOBODY);
    }

    /// Frees the replica slots of leaving stores that are out of sync, and removes their slices.
    pub(super) fn leavers_go(&mut self) {
        let gone = self.metad.leaving.minus(self.metad.isr);
        let is_over =
            |at: &Position| self.has_heir(*at) || self.staying_at(self.place_of(*at)).is_empty();
        for at in gone.iter().filter(is_over).collect::<Vec<_>>() {
            self.free(at);
            self.tell_seats();
        }
    }

    fn free(&mut self, at: Position) {
        note!(self, "metad: {at} has left");
        self.seen.left += 1;
        self.metad.leaving.remove(at);
        self.map.free(u16::try_from(at.index()).expect("a slot"));
        self.stores[at.index()].remove();
    }

    /// Lets an out-of-sync store leave while it is offline, so that it keeps its slice. It returns to the volume only
    /// if metad is restored from an earlier backup.
    pub(super) fn leave_unseen(&mut self, from: Position) {
        if !self.metad.verified || self.unseen.is_some() {
            return;
        }
        if self.metad.isr.has(from) {
            self.metad.backup = (self.metad.seq, self.metad.isr);
            return;
        }
        let store = self.map.stores[from.index()];
        self.unseen = Some((from, store));
        self.free(from);
        self.tell_seats();
    }

    /// Returns to the volume a store that left after the backup, with its old data.
    pub(super) fn leavers_return(&mut self) {
        if let Some((at, store)) = self.unseen.take() {
            note!(self, "metad: {at} is back after the restore");
            self.seen.returned += 1;
            self.map.seat(
                u16::try_from(at.index()).expect("a slot"),
                store,
                Layer::FIRST,
            );
            self.stores[at.index()].come_back();
        }
    }

    /// Performs the last restore of metad, and kills the current client, which does not know about it.
    pub(super) fn end_restores(&mut self) -> Result<(), String> {
        if !self.plan.moves || !self.plan.restores || self.quiet {
            return Ok(());
        }
        if self.unseen.is_some() {
            self.restore_metad();
        }
        if self.client.is_some() && !self.metad.verified {
            return self.client_dies();
        }
        Ok(())
    }

    fn tell_seats(&mut self) {
        if let Some(client) = self.client.as_ref().map(|c| c.life) {
            let delay = self.delay();
            self.after(delay, Happening::Seats { client });
        }
    }

    pub(super) fn hear_seats(&mut self, life: u64) -> Result<(), String> {
        if self.client.as_ref().is_some_and(|c| c.life == life) {
            return self.step(self.seats());
        }
        Ok(())
    }

    /// Builds the event with metad's current replica slots.
    pub(super) fn seats(&self) -> Event {
        Event::Seats {
            map: self.map.clone(),
            leaving: self.metad.leaving,
            min_in_sync: 0,
        }
    }
}
