//! Moves, adds and removes the replicas of a volume while it is in use. Store replacement, draining and rebalancing all
//! use these commands.
//!
//! ```text
//! Move:    B gets an empty replica slot in A's shard group
//! SetIsr:  B is resilvered like any stale store, and joins the in-sync set
//! Move:    A is leaving; this is final for the holder, which stops keeping write-intent bits for it
//! SetIsr:  the holder removes A from the in-sync set, and its slot is freed
//! SliceStamped: a member has recorded that set, so the slice of A is deleted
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

use super::super::command::{Change, Replication, Reply, VolumeEvent};
use super::super::indexes::VolumeKey;
use super::super::model::{Destination, Domain, Phase, SetId, StrideSet};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::s3_replica::check_not_needed_for_s3;
use crate::placement::replication;
use crate::query::{
    check_no_clones_on, check_spare_slot, clones_joining, has_clones_on, is_replaced,
    is_replaced_on_its_store, is_rotation, joining_replacement, may_take, movable, next_free_slot,
    no_free_slot, replica_bytes, successor,
};
use crate::stride::StrideMode;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::map::{FREE_SLOT, ShardGroup, VolumeMap};
use shardmap::units::{MembershipSeq, Nsid, ReplicaId, StoreId, VolumeId};

impl Step<'_> {
    pub(super) fn move_slice(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        let Some(shard_group) = volume.map.group_of_store(from) else {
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
        let is_begun = successor.is_some_and(|s| s.real_id() == to && !volume.isr.contains(&s));
        if volume.leaving.contains(&from) || is_begun {
            return Ok(Reply::Done);
        }
        if successor.is_some_and(|s| volume.isr.contains(&s)) {
            check_no_clones_on(self.state, id, from)?;
            self.volume(id)?.leaving.insert(from);
        } else {
            if from.real_id() == to {
                return Err(Refusal::invalid(
                    text!(
                        "{store} already has this replica of volume {name}",
                        store = from,
                        name = volume.name
                    ),
                    "name another store",
                ));
            }
            let gone: Vec<ReplicaId> = successor.into_iter().chain([from]).collect();
            self.check_target(id, shard_group, &gone, to)?;
            let abandoned = successor.and_then(|successor| {
                let clones = clones_joining(self.state, id, successor)?;
                Some((successor, clones))
            });
            let slot = self.slot_for(id, shard_group, to)?;
            if let Some((successor, clones)) = abandoned {
                for (clone, store) in clones {
                    self.free_slot_of(clone, store);
                    self.wake_holders(clone);
                    self.retry_offline_resilver(clone);
                }
                self.free_slot_of(id, successor);
            }
            let to = self.assign_slot(id, slot, shard_group, to);
            self.record_destination(
                id,
                Destination {
                    shard_group,
                    store: to.real_id(),
                },
            );
            self.emit(Change::VolumeChanged(id, VolumeEvent::Moving(from, to)));
        }
        self.wake_holders(id);
        self.retry_offline_resilver(id);
        Ok(Reply::Done)
    }

    /// Sets the requested number of replicas, failure domain and stride.
    pub(super) fn set_replication(&mut self, replication: Replication) -> Result<Reply, Refusal> {
        let (id, requested) = (replication.volume, replication.stride);
        let replication = replication.resolved(self.state);
        replication::check(self.state, &replication)?;
        let reply = self.apply_replication(replication)?;
        if requested != 0 && self.state.volumes[&id].clone_of.is_none() {
            self.set_stride_mode(
                id,
                StrideMode::of_request(self.state.level(), Some(requested)),
            );
            self.review_stride(id);
        }
        Ok(reply)
    }

    /// Records a request that has passed [`replication::check`], unless it conflicts with the volume's `min_in_sync`.
    pub(super) fn apply_replication(&mut self, replication: Replication) -> Result<Reply, Refusal> {
        let (id, replicas, domain) = (
            replication.volume,
            replication.replicas,
            &replication.domain,
        );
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
        let stride = replication.stride_of(volume);
        let is_unchanged = volume.map.replicas() == replicas && volume.map.stride() == stride;
        let is_placed_correctly = self.state.domain_of(volume) == Some(domain)
            && (volume.map.desired_replicas > 0 || volume.misplaced(self.state, domain).is_empty());
        if is_unchanged && is_placed_correctly {
            return Ok(Reply::Done);
        }
        let setting = volume.durable_checksums;
        if setting.is_enabled(replicas) != setting.is_enabled(volume.map.replicas()) {
            self.wake_stores(id);
        }
        replication.apply_to(self.volume(id)?);
        for relative in crate::query::family(self.state, id) {
            let volume = self.volume(relative)?;
            volume.set_stride(stride);
            volume.map.desired_replicas = volume.map.replicas(); // a clone may have to move too
            self.assign_stride_set(relative, domain);
        }
        let event = VolumeEvent::Replication(replicas, replication.domain);
        self.emit(Change::VolumeChanged(id, event));
        self.wake_holders(id);
        Ok(Reply::Done)
    }

    /// Adds a missing replica on a store.
    pub(super) fn add_replica(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if !volume.can_fill(shard_group) {
            return Ok(Reply::Done);
        }
        self.add_joining_replica(id, shard_group, to)
    }

    /// Adds a replica of some of the shards of `from` on another store. When all such pieces are in sync, `from` can be
    /// removed.
    pub(super) fn split(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        shard_group: ShardGroup,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if !volume.can_have(shard_group) || !volume.is_piece_of(from, shard_group) {
            return Ok(Reply::Done);
        }
        let whole = volume.map.group_of_store(from).expect("it has pieces");
        check_spare_slot(self.state.level(), volume, whole, shard_group)?;
        self.add_joining_replica(id, shard_group, to)?;
        self.enforce_replication(id);
        Ok(Reply::Done)
    }

    /// Makes the planner count the replicas of each shard of a family separately from now on, and check their failure
    /// domains.
    fn enforce_replication(&mut self, id: VolumeId) {
        for relative in crate::query::family(self.state, id) {
            let volume = self.volume(relative).expect("just read");
            volume.map.desired_replicas = volume.map.replicas();
            self.update_views(relative);
        }
    }

    /// Returns whether another replica has taken the failure domain of a vacated one.
    fn has_displaced_replica(&self, id: VolumeId) -> bool {
        let (state, volume) = (&*self.state, &self.state.volumes[&id]);
        state.vacated_replicas(id).iter().any(|vacated| {
            let domain = state.domain_of(volume);
            domain.is_some_and(|it| volume.misplaced(state, it).contains(vacated))
        })
    }

    /// Checks that a store may get a new replica of a shard group, which replaces those in `gone`.
    pub(super) fn check_target(
        &self,
        id: VolumeId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
        to: StoreId,
    ) -> Result<(), Refusal> {
        let volume = &self.state.volumes[&id];
        let gone = self.state.with_vacated(id, shard_group, gone);
        let yielding = volume.yielding_to(shard_group, &gone);
        may_take(self.state, volume, shard_group, &yielding, to)
    }

    fn add_joining_replica(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        self.check_target(id, shard_group, &[], to)?;
        let slot = self.slot_for(id, shard_group, to)?;
        let to = self.assign_slot(id, slot, shard_group, to);
        self.volume(id)?.joining.insert(to);
        self.update_stride_set(id);
        self.emit(Change::VolumeChanged(id, VolumeEvent::AddingReplica(to)));
        self.wake_holders(id);
        self.retry_offline_resilver(id);
        Ok(Reply::Done)
    }

    /// Removes a surplus replica, or a joining replica that was never in sync.
    pub(super) fn remove_surplus_replica(
        &mut self,
        id: VolumeId,
        store: ReplicaId,
    ) -> Result<Reply, Refusal> {
        let volume = movable(self.state, id)?;
        if volume.map.slot_of(store).is_none() || volume.leaving.contains(&store) {
            return Ok(Reply::Done);
        }
        let replicas = volume.map.replicas();
        if !volume.joining.contains(&store) && !volume.can_spare(store) {
            check_not_needed_for_s3(self.state, volume, store)?;
            return Err(Refusal::new(
                RefusalCode::LastReplica,
                format!(
                    "without {} some data of volume {} would have fewer than {replicas} in-sync replicas",
                    self.state.store_name(store.real_id()),
                    volume.name
                ),
                format!(
                    "wait until others are in sync (`ubsctl volume explain {}`)",
                    volume.name
                ),
            ));
        }
        check_no_clones_on(self.state, id, store)?;
        if let Some(replacement) = joining_replacement(volume, store) {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                text!(
                    "{replacement} is currently replacing {store} in volume {name}",
                    replacement = replacement,
                    store,
                    name = volume.name
                ),
                text!("remove the replacement first"),
            ));
        }
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::RemovingReplica(store),
        ));
        if self.volume(id)?.isr.contains(&store) {
            self.volume(id)?.leaving.insert(store);
            self.wake_holders(id);
            self.retry_offline_resilver(id);
        } else {
            self.remove_replica(id, store);
            self.recheck_stores(id);
        }
        Ok(Reply::Done)
    }

    /// Returns a free replica slot in the shard group. From level 15 only the leader checks the overcommit limit, because
    /// it knows whether the move is a repair, and what will leave the store.
    pub(super) fn slot_for(
        &self,
        id: VolumeId,
        shard_group: ShardGroup,
        to: StoreId,
    ) -> Result<u16, Refusal> {
        let volume = &self.state.volumes[&id];
        if self.state.level() < Level(15) {
            let bytes = replica_bytes(self.state.level(), volume, shard_group);
            self.check_overcommit(to, 0, bytes)?;
        }
        next_free_slot(self.state, id, shard_group).ok_or_else(|| no_free_slot(volume))
    }

    /// Puts a store into a replica slot and creates its slice. Returns the alias that the volume uses for the store.
    pub(super) fn assign_slot(
        &mut self,
        id: VolumeId,
        slot: u16,
        shard_group: ShardGroup,
        to: StoreId,
    ) -> ReplicaId {
        let volume = &self.state.volumes[&id];
        let store = volume.next_alias(to);
        let provisioned_bytes = replica_bytes(self.state.level(), volume, shard_group);
        let nsid = self.add_slice(id, slot, store, provisioned_bytes);
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.map.assign_slot(slot, store, shard_group.replica_set);
        volume.last_alias.insert(store.real_id(), store);
        let before = volume.map.slots().filter(|(other, _)| *other < slot);
        volume.slices.insert(before.count(), nsid);
        volume.forget_reached_destination(shard_group);
        if self.has_displaced_replica(id) {
            self.enforce_replication(id); // the family returns to that replica if its destination is lost
        }
        self.on_access_changed(id);
        self.wake_store(store.real_id());
        self.update_views(id);
        store
    }

    /// Lets the older of two replicas on one store leave (rule V6). It was leaving when the newer one was added, but
    /// an adoption or a rebuild cannot know that, and the planner only moves replicas between stores.
    pub(super) fn resume_removals(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.phase != Phase::Deleting && v.verified) else {
            return;
        };
        if self.state.level() < Level(15) || volume.map.has_one_store_per_group() {
            return;
        }
        let mut older: Vec<ReplicaId> = volume.map.slots().map(|(_, it)| it).collect();
        older.retain(|it| {
            !volume.leaving.contains(it)
                && is_replaced_on_its_store(volume, *it)
                && !has_clones_on(self.state, id, *it) // metad does not know which of the two they read
        });
        if !older.is_empty() {
            self.volume(id).expect("just read").leaving.extend(older);
            self.wake_holders(id);
            self.retry_offline_resilver(id);
        }
    }

    /// Frees the slots of out-of-sync stores that were leaving, or that a newer store has replaced. Skips an unverified
    /// volume, because only its stores know the in-sync set.
    pub(super) fn end_moves(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.phase != Phase::Deleting && v.verified) else {
            return;
        };
        let has_left = |store: &ReplicaId| {
            let shard_group = volume.map.group_of_store(*store);
            let has_replacement =
                successor(volume, *store).is_some_and(|s| volume.isr.contains(&s));
            let is_left = volume.leaving.contains(store);
            is_left
                && (has_replacement
                    || shard_group.is_some_and(|shard_group| volume.is_group_leaving(shard_group)))
                || is_replaced(volume, *store) && !has_clones_on(self.state, id, *store)
        };
        let gone: Vec<ReplicaId> = volume.out_of_sync().filter(has_left).collect();
        let any = !gone.is_empty();
        gone.into_iter()
            .for_each(|store| self.remove_replica(id, store));
        if any {
            self.recheck_stores(id); // clears the write-intent bits kept for it
        }
    }

    /// Cancels the removal of leaving replicas that are needed again. This is safe only when the volume gets a new
    /// holder: the previous one could have removed these stores without keeping write-intent bits for them.
    pub(super) fn cancel_needed_removals(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let is_needed = |store: &ReplicaId| self.state.is_needed_again(volume, *store);
        let needed: Vec<ReplicaId> = volume.leaving.iter().copied().filter(is_needed).collect();
        if needed.is_empty() {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.leaving.retain(|store| !needed.contains(store));
        self.update_stride_set(id);
    }

    /// Keeps the slice of a departing store until a member is stamped without it. A restored metad would otherwise
    /// wait forever for the deleted slice (rule V23).
    pub(super) fn keep_until_stamped(&mut self, id: VolumeId, store: ReplicaId) {
        let volume = &self.state.volumes[&id];
        if self.state.level() < Level(14) || volume.joining.contains(&store) {
            return;
        }
        let found = volume
            .slices_by_slot()
            .find(|(_, other, _)| *other == store);
        let (_, _, nsid) = found.expect("the store has a replica slot");
        let seq = volume.seq;
        let slice = self.state.slices.get_mut(&nsid);
        slice.expect("a volume's slice").awaited_stamp = seq;
        self.wake_stores(id);
    }

    /// Lets the storageds delete the dropped slices that have waited for this stamp.
    pub(super) fn slice_stamped(
        &mut self,
        id: VolumeId,
        nsid: Nsid,
        seq: MembershipSeq,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let is_member = volume
            .slices_by_slot()
            .any(|(_, store, other)| other == nsid && volume.isr.contains(&store));
        let released: Vec<Nsid> = self
            .state
            .slices_awaiting_stamp(id)
            .filter(|(_, slice)| is_member && slice.awaited_stamp <= seq)
            .map(|(nsid, _)| *nsid)
            .collect();
        for nsid in released {
            self.wake_stores(id);
            let slice = self.state.slices.get_mut(&nsid);
            slice.expect("just read").awaited_stamp = MembershipSeq(0);
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_replica(&mut self, id: VolumeId, store: ReplicaId) {
        self.keep_until_stamped(id, store);
        self.free_slot_of(id, store);
        self.emit(Change::VolumeChanged(id, VolumeEvent::Moved(store)));
        self.wake_holders(id);
        self.finish_growth(id); // it may have waited for this one
    }

    /// Frees a store's replica slot, and marks its slice for removal.
    pub(super) fn free_slot_of(&mut self, id: VolumeId, store: ReplicaId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.leaving.remove(&store);
        volume.joining.remove(&store);
        volume.divergent.remove(&store);
        volume.last_alias.entry(store.real_id()).or_insert(store);
        let part = volume
            .slices_by_slot()
            .position(|(_, other, _)| other == store);
        let nsid = volume
            .slices
            .remove(part.expect("the store has a replica slot"));
        let slot = volume.map.slot_of(store).expect("just seen");
        let shard_group = volume.map.group_of_slot(slot);
        volume.map.free_slot(slot);
        volume.map.trim();
        volume.forget_reached_destination(shard_group);
        let slice = self.state.slices.get_mut(&nsid);
        slice.expect("a volume's slice").dropped = true;
        if let Some(origin) = self.state.volumes[&id].clone_of {
            self.touch(origin.volume); // the parent may have waited for this clone
        }
        self.on_access_changed(id);
        self.wake_store(store.real_id());
        self.update_stride_set(id);
        self.finish_instant_restore(id);
    }

    /// Updates the stride set of a volume whose stores have changed, and deletes the previous set if no volume uses it.
    pub(super) fn update_stride_set(&mut self, id: VolumeId) {
        let set = self.state.volumes[&id].set;
        let domain = self.state.sets[&set].domain.clone();
        self.assign_stride_set(id, &domain);
    }

    /// Assigns the volume the stride set that has the stores of its first replica set and this failure domain.
    pub(super) fn assign_stride_set(&mut self, id: VolumeId, domain: &Domain) {
        let volume = &self.state.volumes[&id];
        let before = volume.set;
        let mut stores = volume.settled_map().stores;
        stores.retain(|store| *store != FREE_SLOT);
        let fits = |set: &StrideSet| set.domain == *domain && is_rotation(&set.stores, &stores);
        if self.state.sets.get(&before).is_some_and(fits) {
            return self.update_views(id);
        }
        let known = self.state.sets.iter().find(|(_, set)| fits(set));
        let set = known.map(|(id, _)| *id).unwrap_or_else(|| {
            self.state.last_ids.set += 1;
            let id = SetId(self.state.last_ids.set);
            let domain = domain.clone();
            self.state.sets.insert(id, StrideSet { stores, domain });
            id
        });
        self.state.volumes.get_mut(&id).expect("just read").set = set;
        self.update_views(id);
        if self.state.sets.contains_key(&before)
            && !self.state.volumes.values().any(|v| v.set == before)
        {
            self.state.sets.remove(&before);
        }
    }

    /// Copies a volume's placement to its views.
    pub(super) fn update_views(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let (map, set) = (volume.map.clone(), volume.set);
        let views = self.state.volumes.by_key(VolumeKey::Origin(id));
        let views = views.filter(|(_, v)| v.origin.is_some());
        let views: Vec<VolumeId> = views.map(|(view, _)| *view).collect();
        for view in &views {
            let it = self.state.volumes.get_mut(view).expect("just seen");
            let size_blocks = it.map.size_blocks;
            it.map = VolumeMap {
                size_blocks,
                ..map.clone()
            };
            it.isr = it.map.slots().map(|(_, store)| store).collect();
            it.set = set;
        }
        views.into_iter().for_each(|view| self.wake_holders(view));
    }
}

#[cfg(test)]
mod test;
