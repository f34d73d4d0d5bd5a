//! Moves, adds and removes the replicas of a volume while it is in use. Store replacement, draining and rebalancing all
//! use these commands.
//!
//! ```text
//! Move:    B gets an empty replica slot in A's shard group
//! SetIsr:  B is resilvered like any stale store, and joins the in-sync set
//! Move:    A is leaving; this is final, because the holder stops keeping write-intent bits for it
//! SetIsr:  the holder removes A from the in-sync set: its slot is freed, and its slice is deleted
//! ```
//!
//! A move therefore never reduces the number of in-sync replicas of a shard. A is an ordinary member until B has
//! joined, and leaves only while another store of its shard group is in sync. Clones leave a store before their parent.
//!
//! ```text
//! Copies:  requests another number of replicas, failure domain or stride
//! Fill:    B gets a slot for a missing replica, and continues as above
//! Split:   the same for some of A's shards, because A must go and no single store can replace it
//! Spare:   A is leaving, because all its shards have enough other replicas
//! ```

use super::super::command::{Change, Copies, Reply, VolumeNews};
use super::super::marks::VolumeMark;
use super::super::model::{Domain, Phase, SetId, StrideSet};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use crate::placement::copies;
use crate::query::{
    below_no_clone, clones_that_came_along, coming_for, free_seat, has_clones_on, is_replaced,
    is_turned, may_take, movable, no_seat, part_bytes, successor,
};
use crate::wording::text;
use shardmap::map::{NOBODY, Place, VolumeMap};
use shardmap::units::{StoreId, VolumeId};

impl Step<'_> {
    pub(super) fn move_slice(
        &mut self,
        id: VolumeId,
        from: StoreId,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        let Some(place) = volume.map.place_of_store(from) else {
            return Err(Refusal::invalid(
                text!(
                    "{store} has no replica of volume {name}",
                    store = from,
                    name = volume.name
                ),
                text!("name the store that the replica should leave"),
            ));
        };
        let successor = successor(volume, from);
        let is_begun = successor.is_some_and(|s| s.disk() == to.disk() && !volume.isr.contains(&s));
        if volume.leaving.contains(&from) || is_begun {
            return Ok(Reply::Done);
        }
        if successor.is_some_and(|s| volume.isr.contains(&s)) {
            below_no_clone(self.state, id, from)?;
            self.volume(id)?.leaving.insert(from);
        } else {
            if from.disk() == to.disk() {
                return Err(Refusal::invalid(
                    text!(
                        "{store} already has this replica of volume {name}",
                        store = from,
                        name = volume.name
                    ),
                    "name another store",
                ));
            }
            let gone: Vec<StoreId> = successor.into_iter().chain([from]).collect();
            may_take(self.state, volume, place, &gone, to)?;
            let goes = successor.and_then(|successor| {
                let clones = clones_that_came_along(self.state, id, successor)?;
                Some((successor, clones))
            });
            let seat = self.seat_for(id, place, to)?;
            if let Some((successor, clones)) = goes {
                for (clone, store) in clones {
                    self.free_seat_of(clone, store);
                    self.wake_holders(clone);
                    self.hurry_maintenance(clone);
                }
                self.free_seat_of(id, successor);
            }
            let to = self.take_seat(id, seat, place, to);
            self.say(Change::VolumeChanged(id, VolumeNews::Moving(from, to)));
        }
        self.wake_holders(id);
        self.hurry_maintenance(id);
        Ok(Reply::Done)
    }

    /// Sets the requested number of replicas, failure domain and stride.
    pub(super) fn set_copies(&mut self, copies: Copies) -> Result<Reply, Refusal> {
        copies::check(self.state, &copies)?;
        let (id, replicas, domain) = (copies.volume, copies.replicas, &copies.domain);
        let volume = &self.state.volumes[&id];
        if volume.min_in_sync > replicas {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} requires {min} in-sync replicas, and would have only {replicas}",
                    name = volume.name,
                    min = volume.min_in_sync,
                    replicas
                ),
                format!("add --min-in-sync {replicas}, or less"),
            ));
        }
        let stride = copies.stride_of(volume);
        let is_so = volume.map.replicas() == replicas && volume.map.stride() == stride;
        let lies_so = self.state.domain_of(volume) == Some(domain)
            && (volume.map.wanted > 0 || volume.misplaced(self.state, domain).is_empty());
        if is_so && lies_so {
            return Ok(Reply::Done);
        }
        copies.put_into(self.volume(id)?);
        for of in copies::family(self.state, id) {
            let volume = self.volume(of)?;
            volume.spread_over(stride);
            volume.map.wanted = volume.map.replicas(); // a clone may have to move too
            self.lie_on_set(of, domain);
        }
        let news = VolumeNews::Copies(replicas, copies.domain);
        self.say(Change::VolumeChanged(id, news));
        self.wake_holders(id);
        Ok(Reply::Done)
    }

    /// Adds a missing replica on a store.
    pub(super) fn fill(
        &mut self,
        id: VolumeId,
        place: Place,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if !volume.can_fill(place) {
            return Ok(Reply::Done);
        }
        self.let_come(id, place, to)
    }

    /// Adds a replica of some of the shards of `from` on another store. When all such pieces are in sync, `from` can be
    /// removed.
    pub(super) fn split(
        &mut self,
        id: VolumeId,
        from: StoreId,
        place: Place,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if !volume.can_have(place) || !volume.is_piece_of(from, place) {
            return Ok(Reply::Done);
        }
        self.let_come(id, place, to)?;
        // From now on, the replicas of each shard are counted separately.
        for of in copies::family(self.state, id) {
            let map = &mut self.volume(of)?.map;
            map.wanted = map.replicas();
            self.views_follow(of);
        }
        Ok(Reply::Done)
    }

    fn let_come(&mut self, id: VolumeId, place: Place, to: StoreId) -> Result<Reply, Refusal> {
        may_take(self.state, &self.state.volumes[&id], place, &[], to)?;
        let seat = self.seat_for(id, place, to)?;
        let to = self.take_seat(id, seat, place, to);
        self.volume(id)?.coming.insert(to);
        self.settle(id);
        self.say(Change::VolumeChanged(id, VolumeNews::Filling(to)));
        self.wake_holders(id);
        self.hurry_maintenance(id);
        Ok(Reply::Done)
    }

    /// Removes a surplus replica, or a joining replica that was never in sync.
    pub(super) fn spare(&mut self, id: VolumeId, store: StoreId) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if volume.map.seat_of(store).is_none() || volume.leaving.contains(&store) {
            return Ok(Reply::Done);
        }
        let replicas = volume.map.replicas();
        if !volume.coming.contains(&store) && !volume.can_spare(store) {
            return Err(Refusal::new(
                RefusalCode::LastReplica,
                format!(
                    "without {} some data of volume {} would have fewer than {replicas} in-sync replicas",
                    self.state.store_name(store),
                    volume.name
                ),
                format!(
                    "wait until others are in sync (`ubsctl volume explain {}`)",
                    volume.name
                ),
            ));
        }
        below_no_clone(self.state, id, store)?;
        if let Some(heir) = coming_for(volume, store) {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                text!(
                    "{replacement} is currently replacing {store} in volume {name}",
                    replacement = heir,
                    store,
                    name = volume.name
                ),
                text!("remove the replacement first"),
            ));
        }
        self.say(Change::VolumeChanged(id, VolumeNews::Spared(store)));
        if self.volume(id)?.isr.contains(&store) {
            self.volume(id)?.leaving.insert(store);
            self.wake_holders(id);
            self.hurry_maintenance(id);
        } else {
            self.let_go(id, store);
            self.look_again(id);
        }
        Ok(Reply::Done)
    }

    /// Returns a free replica slot in the shard group, after checking that the store has the capacity.
    pub(super) fn seat_for(&self, id: VolumeId, place: Place, to: StoreId) -> Result<u16, Refusal> {
        let volume = &self.state.volumes[&id];
        self.check_promise(to, 0, part_bytes(self.state.level(), volume, place))?;
        free_seat(self.state, id, place).ok_or_else(|| no_seat(volume))
    }

    /// Puts a store into a replica slot and creates its slice. Returns the alias that the volume uses for the store.
    pub(super) fn take_seat(
        &mut self,
        id: VolumeId,
        seat: u16,
        place: Place,
        to: StoreId,
    ) -> StoreId {
        let volume = &self.state.volumes[&id];
        let is_free = |store: &StoreId| volume.map.seat_of(*store).is_none();
        let last = volume.left.get(&to.disk());
        let newer = to.parts().filter(|name| Some(name) > last);
        let mut names = newer.chain(to.parts()).filter(is_free);
        let store = names
            .next()
            .expect("there are more aliases than replica slots");
        let promised_bytes = part_bytes(self.state.level(), volume, place);
        let nsid = self.mint_slice(id, seat, store, promised_bytes);
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.map.seat(seat, store, place.layer);
        volume.left.insert(store.disk(), store);
        let before = volume.map.seats().filter(|(other, _)| *other < seat);
        volume.slices.insert(before.count(), nsid);
        self.wake_store(store);
        self.views_follow(id);
        store
    }

    /// Frees the slots of out-of-sync stores that were leaving, or that a newer store has replaced. Skips an unverified
    /// volume, because only its stores know the in-sync set.
    pub(super) fn end_moves(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.phase != Phase::Deleting && v.verified) else {
            return;
        };
        let goes = |store: &StoreId| {
            let place = volume.map.place_of_store(*store);
            let has_heir = successor(volume, *store).is_some_and(|s| volume.isr.contains(&s));
            let is_left = volume.leaving.contains(store);
            is_left && (has_heir || place.is_some_and(|place| volume.is_left(place)))
                || has_heir && is_replaced(volume, *store) && !has_clones_on(self.state, id, *store)
        };
        let gone: Vec<StoreId> = volume.out_of_sync().filter(goes).collect();
        let any = !gone.is_empty();
        gone.into_iter().for_each(|store| self.let_go(id, store));
        if any {
            self.look_again(id); // clears the write-intent bits kept for it
        }
    }

    /// Cancels the removal of surplus replicas that are needed again. This is safe only when the volume gets a new
    /// holder: the previous one could have removed these stores without keeping write-intent bits for them.
    pub(super) fn keep_needed(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let is_needed = |store: &StoreId| {
            let has_heir = successor(volume, *store).is_some();
            volume.isr.contains(store) && !has_heir && !volume.can_spare(*store)
        };
        let needed: Vec<StoreId> = volume.leaving.iter().copied().filter(is_needed).collect();
        if needed.is_empty() {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.leaving.retain(|store| !needed.contains(store));
        self.settle(id);
    }

    fn let_go(&mut self, id: VolumeId, store: StoreId) {
        self.free_seat_of(id, store);
        self.say(Change::VolumeChanged(id, VolumeNews::Moved(store)));
        self.wake_holders(id);
        self.finish_growth(id); // it may have waited for this one
    }

    /// Frees a store's replica slot, and marks its slice for removal.
    pub(super) fn free_seat_of(&mut self, id: VolumeId, store: StoreId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.leaving.remove(&store);
        volume.coming.remove(&store);
        volume.left.entry(store.disk()).or_insert(store);
        let part = volume.parts().position(|(_, other, _)| other == store);
        let nsid = volume
            .slices
            .remove(part.expect("the store has a replica slot"));
        let seat = volume.map.seat_of(store).expect("just seen");
        volume.map.free(seat);
        volume.map.trim();
        let slice = self.state.slices.get_mut(&nsid);
        slice.expect("a volume's slice").dropped = true;
        if let Some(of) = self.state.volumes[&id].clone_of {
            self.touch(of.volume); // the parent may have waited for this clone
        }
        self.wake_store(store);
        self.settle(id);
        self.finish_arrival(id);
    }

    /// Updates the stride set of a volume whose stores have changed, and deletes the previous set if no volume uses it.
    pub(super) fn settle(&mut self, id: VolumeId) {
        let set = self.state.volumes[&id].set;
        let domain = self.state.sets[&set].domain.clone();
        self.lie_on_set(id, &domain);
    }

    /// Assigns the volume the stride set that has the stores of its first replica set and this failure domain.
    fn lie_on_set(&mut self, id: VolumeId, domain: &Domain) {
        let volume = &self.state.volumes[&id];
        let before = volume.set;
        let mut stores = volume.resting_map().stores;
        stores.retain(|store| *store != NOBODY);
        let fits = |set: &StrideSet| set.domain == *domain && is_turned(&set.stores, &stores);
        if fits(&self.state.sets[&before]) {
            return self.views_follow(id);
        }
        let known = self.state.sets.iter().find(|(_, set)| fits(set));
        let set = known.map(|(id, _)| *id).unwrap_or_else(|| {
            self.state.minted.set += 1;
            let id = SetId(self.state.minted.set);
            let domain = domain.clone();
            self.state.sets.insert(id, StrideSet { stores, domain });
            id
        });
        self.state.volumes.get_mut(&id).expect("just read").set = set;
        self.views_follow(id);
        if !self.state.volumes.values().any(|v| v.set == before) {
            self.state.sets.remove(&before);
        }
    }

    /// Copies a volume's placement to its views.
    fn views_follow(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let (map, set) = (volume.map.clone(), volume.set);
        let views = self.state.volumes.with(VolumeMark::Origin(id));
        let views = views.filter(|(_, v)| v.origin.is_some());
        let views: Vec<VolumeId> = views.map(|(view, _)| *view).collect();
        for view in &views {
            let it = self.state.volumes.get_mut(view).expect("just seen");
            let size_blocks = it.map.size_blocks;
            it.map = VolumeMap {
                size_blocks,
                ..map.clone()
            };
            it.isr = it.map.seats().map(|(_, store)| store).collect();
            it.set = set;
        }
        views.into_iter().for_each(|view| self.wake_holders(view));
    }
}

#[cfg(test)]
mod test;
