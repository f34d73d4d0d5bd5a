//! Recreates an out-of-sync replica that has dropped a snapshot which is still in use (rule T16), or that may have
//! snapshots of a lost history (rule T17).
//!
//! A store cannot receive a snapshot again after completing or dropping it. It gets an empty slice in a new replica
//! slot instead, and is resilvered like the target of a move.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use super::super::command::{Change, Reply, Subject};
use super::super::model::State;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::view::check_no_views;
use crate::query::family;
use crate::query::{may_add_s3_slice, movable, next_free_slot, no_free_slot, shard_without};
use shardmap::map::ShardGroup;
use shardmap::units::{Epoch, Generation, ReplicaId, VolumeId};

impl Step<'_> {
    /// Handles the holder's report that `store` lacks a snapshot.
    pub(super) fn recreate_replica(
        &mut self,
        id: VolumeId,
        generation: Generation,
        epoch: Epoch,
        store: ReplicaId,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        let (state, volume) = (&*self.state, &self.state.volumes[&id]);
        if volume.map.group_of_store(store).is_none() {
            return Ok(Reply::Done); // a repeated report
        }
        let has_clones = state.clones_of(id, Some(generation)).next().is_some();
        if !has_clones && check_no_views(state, id, Some(generation)).is_ok() {
            return Ok(Reply::Done); // deleting the snapshot is enough (rule T8)
        }
        self.recreate_with_clones(id, store, "it lacks a snapshot that has clones or views")?;
        Ok(Reply::Done)
    }

    /// Recreates a replica, and the clones' replicas that read from its slice. A refusal changes nothing.
    pub(super) fn recreate_with_clones(
        &mut self,
        id: VolumeId,
        store: ReplicaId,
        reason: &str,
    ) -> Result<(), Refusal> {
        let (state, volume) = (&*self.state, &self.state.volumes[&id]);
        let (shard_group, replicas) = plan_recreation(state, id, store)?;
        let text = format!(
            "the replica of volume {} on {} is recreated, because {reason}",
            volume.name,
            state.store_name(store.real_id())
        );
        self.emit(Change::Noted(Subject::Volume(id), text));
        for (member, aliases, slot) in replicas {
            let new = self.assign_slot(member, slot, shard_group, store.real_id());
            for old in aliases {
                let volume = self.state.volumes.get_mut(&member).expect("just read");
                if volume.joining.contains(&old) {
                    volume.joining.insert(new);
                }
                self.keep_until_stamped(member, old);
                self.free_slot_of(member, old);
            }
            self.wake_holders(member);
            self.retry_offline_resilver(member);
        }
        Ok(())
    }
}

/// A replica to recreate: its volume, its aliases and its new replica slot. An adoption can leave several aliases.
type Recreation = (VolumeId, Vec<ReplicaId>, u16);

/// Returns the shard group of a replica and all replicas that must be recreated with it, if that is allowed.
pub(super) fn plan_recreation(
    state: &State,
    id: VolumeId,
    store: ReplicaId,
) -> Result<(ShardGroup, Vec<Recreation>), Refusal> {
    let volume = &state.volumes[&id];
    let shard_group = volume.map.group_of_store(store);
    let shard_group = shard_group.ok_or_else(|| Refusal::not_found("replica", store))?;
    let mut replicas = Vec::new();
    let members = match shard_group.replica_set.is_s3() {
        true => may_add_s3_slice(volume).map(|()| vec![id])?, // no clone reads from an S3 slice
        false => family(state, id),
    };
    for member in members {
        let relative = &state.volumes[&member];
        let here = relative
            .map
            .stores_of_group(shard_group)
            .filter(|s| s.real_id() == store.real_id());
        let aliases: Vec<ReplicaId> = here.collect();
        let Some((first, others)) = aliases.split_first() else {
            continue;
        };
        // Refusals are replicated, so these checks keep the order of release 0.4.
        check_may_discard(state, member, shard_group, *first)?;
        let slot = next_free_slot(state, member, shard_group);
        let slot = slot.ok_or_else(|| no_free_slot(relative))?;
        for old in others {
            check_may_discard(state, member, shard_group, *old)?;
        }
        replicas.push((member, aliases, slot));
    }
    Ok((shard_group, replicas))
}

/// Checks that a replica is out of sync, that other stores have all data of its volume, and that no move leads away
/// from it.
fn check_may_discard(
    state: &State,
    id: VolumeId,
    shard_group: ShardGroup,
    store: ReplicaId,
) -> Result<(), Refusal> {
    let volume = movable(state, id)?; // the in-sync set of an unverified volume is not known
    let (name, on) = (&volume.name, state.store_name(store.real_id()));
    let intact = &volume.isr - &volume.reverted_stores;
    if volume.isr.contains(&store) || shard_without(&volume.map, &intact).is_some() {
        return Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "the replica of volume {name} on {on} may have needed data, and is not recreated"
            ),
            "delete the clones and views of the snapshot that the store lacks, and then the snapshot",
        ));
    }
    let group = volume.slices_by_slot();
    let group: Vec<_> = group
        .filter(|(slot, ..)| volume.map.group_of_slot(*slot) == shard_group)
        .collect();
    let newest = group.iter().max_by_key(|(.., nsid)| *nsid);
    let is_newest = newest.is_some_and(|(_, newest, _)| *newest == store);
    // A family that returns to this store waits for the recreation, which makes the replica the newest.
    let first = &state.volumes[&state.first_parent(id)];
    let is_destination = first.destination(shard_group) == Some(store.real_id());
    if volume.leaving.contains(&store) || !(is_newest || is_destination) {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!("the replica of volume {name} on {on} is being moved, and is not recreated"),
            "wait until the move has finished",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use crate::apply::clone::test::create;
    use crate::desired_state::{UNREACHABLE_ADDRESS, slice_addresses};
    use crate::model::Destination;
    use crate::placement::moves::{MoveStatus, PlanInput, moves};
    use crate::query::next_free_slot;
    use crate::test::{TestCluster, VOL, replicas, requests};
    use crate::{Command, RefusalCode, Reply, VolumeChange};
    use shardmap::level::Level;
    use shardmap::map::ShardGroup;
    use shardmap::units::{Epoch, Generation, Nsid, ReplicaId, StoreId, VolumeId};

    const CLONE: VolumeId = VolumeId([9; 16]);

    fn report(epoch: Epoch, store: u32) -> Command {
        let change = VolumeChange::RecreateReplica {
            epoch,
            store: ReplicaId(store),
            generation: Generation(1),
        };
        let volume = VOL;
        Command::ChangeVolume { volume, change }
    }

    /// Builds an attached volume on three stores, with snapshot 1.
    fn with_snapshot() -> (TestCluster, Epoch) {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        (it, epoch)
    }

    fn remove_store_3(it: &mut TestCluster, epoch: Epoch) {
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
    }

    fn add_clone(it: &mut TestCluster) {
        it.run(create(CLONE, "c", VOL, 1));
        it.confirm_all();
    }

    fn slice_on_store_3(it: &TestCluster, volume: VolumeId) -> Nsid {
        let parts = it.state.volumes[&volume].slices_by_slot();
        let here: Vec<_> = parts
            .filter(|(_, s, _)| s.real_id() == StoreId(3))
            .collect();
        assert_eq!(here.len(), 1);
        here[0].2
    }

    #[test]
    fn a_replica_that_lacks_a_cloned_snapshot_is_recreated_once_with_its_clones() {
        let (mut it, epoch) = with_snapshot();
        remove_store_3(&mut it, epoch);
        add_clone(&mut it);
        it.run(requests::delete_snapshot(VOL, 1));
        let slices = |it: &TestCluster| [VOL, CLONE].map(|volume| slice_on_store_3(it, volume));
        let old = slices(&it);
        assert_eq!(report(epoch, 3).required_level(), Level(13));
        assert_eq!(it.run(report(epoch, 3)), Reply::Done);
        let new = slices(&it);
        assert!(old.iter().all(|nsid| it.state.slices[nsid].dropped));
        assert!(new.iter().all(|nsid| !it.state.slices[nsid].dropped));
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2]));
        assert_eq!(it.run(report(epoch, 3)), Reply::Done);
        assert_eq!(slices(&it), new);
    }

    #[test]
    fn a_verification_recreates_a_replica_only_if_a_store_was_declared_lost() {
        for is_lost in [false, true] {
            let (mut it, _) = with_snapshot();
            let old = slice_on_store_3(&it, VOL);
            it.run(Command::BeginLineage { lineage: 2 });
            if is_lost {
                it.run(Command::DeclareStoreLost { store: StoreId(3) });
            }
            it.verify(VOL, &[1, 2]);
            assert_eq!(it.state.slices[&old].dropped, is_lost);
        }
    }

    #[test]
    fn a_lost_replica_is_recreated_once_its_clones_are_verified() {
        for order in [[VOL, CLONE], [CLONE, VOL]] {
            let (mut it, _) = with_snapshot();
            add_clone(&mut it);
            let old = [VOL, CLONE].map(|volume| slice_on_store_3(&it, volume));
            it.run(Command::BeginLineage { lineage: 2 });
            it.run(Command::DeclareStoreLost { store: StoreId(3) });
            it.verify(order[0], &[1, 2]);
            assert!(!it.state.slices[&old[0]].dropped);
            it.verify(order[1], &[1, 2]);
            assert!(old.iter().all(|nsid| it.state.slices[nsid].dropped));
        }
    }

    fn report_revert(it: &mut TestCluster, nsid: Nsid) -> Reply {
        let (volume, change) = (VOL, VolumeChange::SliceReverted(nsid));
        it.run(Command::ChangeVolume { volume, change })
    }

    #[test]
    fn a_reverted_slice_has_no_address_and_is_recreated_once_it_is_out_of_sync() {
        let (mut it, epoch) = with_snapshot();
        let old = slice_on_store_3(&it, VOL);
        assert_eq!(report_revert(&mut it, old), Reply::Kept([].into()));
        for slice in slice_addresses(&it.state, &it.state.volumes[&VOL]) {
            assert_eq!(slice.address == UNREACHABLE_ADDRESS, slice.nsid == old);
        }
        assert!(!it.state.slices[&old].dropped);
        remove_store_3(&mut it, epoch);
        let new = slice_on_store_3(&it, VOL);
        assert_ne!(new, old);
        assert_eq!(report_revert(&mut it, old), Reply::Kept([].into()));
        assert_eq!(slice_on_store_3(&it, VOL), new);
    }

    /// The holder may have sent its request before the revert.
    #[test]
    fn a_reverted_slice_never_becomes_the_only_member() {
        let (mut it, epoch) = with_snapshot();
        let nsid = slice_on_store_3(&it, VOL);
        report_revert(&mut it, nsid);
        let reply = it.run(requests::set_isr(VOL, epoch, 1, replicas(&[3])));
        assert!(matches!(reply, Reply::Stale { .. }), "{reply:?}");
        it.run(requests::set_isr(VOL, epoch, 2, replicas(&[2, 3])));
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[2, 3]));
    }

    #[test]
    fn a_new_clone_is_not_in_sync_on_a_reverted_slice() {
        let (mut it, epoch) = with_snapshot();
        let old = slice_on_store_3(&it, VOL);
        report_revert(&mut it, old);
        add_clone(&mut it);
        assert_eq!(it.state.volumes[&CLONE].isr, replicas(&[1, 2]));
        remove_store_3(&mut it, epoch);
        assert_ne!(slice_on_store_3(&it, VOL), old);
    }

    #[test]
    fn the_last_reverted_slice_is_kept_and_out_of_sync_replicas_are_recreated() {
        let (mut it, epoch) = with_snapshot();
        remove_store_3(&mut it, epoch);
        let stale = slice_on_store_3(&it, VOL);
        let mut members = it.state.volumes[&VOL].slices.clone();
        members.retain(|nsid| *nsid != stale);
        assert_eq!(report_revert(&mut it, members[0]), Reply::Kept([].into()));
        assert!(!it.state.volumes[&VOL].reverted && !it.state.slices[&stale].dropped);
        assert_eq!(
            report_revert(&mut it, members[1]),
            Reply::Kept([members[1]].into())
        );
        let volume = &it.state.volumes[&VOL];
        assert!(volume.reverted);
        assert!(it.state.slices[&stale].dropped || volume.divergent.contains(&ReplicaId(3)));
    }

    #[test]
    fn a_reverted_slice_is_discarded_only_after_the_verification() {
        let (mut it, _) = with_snapshot();
        let nsid = slice_on_store_3(&it, VOL);
        it.run(Command::BeginLineage { lineage: 2 });
        assert_eq!(report_revert(&mut it, nsid), Reply::Done);
        it.request_verification(VOL, &[1, 2, 3]);
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2]));
        assert_eq!(report_revert(&mut it, nsid), Reply::Kept([].into()));
    }

    /// Restores metad, and declares store 3 lost.
    fn restore_without_store_3(it: &mut TestCluster) {
        it.run(Command::BeginLineage { lineage: 2 });
        it.run(Command::DeclareStoreLost { store: StoreId(3) });
    }

    fn set_isr(it: &mut TestCluster, volume: VolumeId, isr: &[u32]) -> Reply {
        let record = &it.state.volumes[&volume];
        it.run(requests::set_isr(
            volume,
            record.epoch,
            record.seq.0,
            replicas(isr),
        ))
    }

    /// Checks that holders get no address for the replica on store 3, that it cannot join, and that an event says why.
    fn check_waits(it: &mut TestCluster, volume: VolumeId, reason: &str) {
        let isr = it.state.volumes[&volume].isr.clone();
        let with_store_3: Vec<u32> = isr.iter().map(|store| store.0).chain([3]).collect();
        let reply = set_isr(it, volume, &with_store_3);
        assert!(matches!(reply, Reply::Stale { .. }), "{reply:?}");
        assert_eq!(it.state.volumes[&volume].isr, isr);
        for slice in slice_addresses(&it.state, &it.state.volumes[&volume]) {
            assert_eq!(slice.address == UNREACHABLE_ADDRESS, slice.store.0 == 3);
        }
        let events = it.state.events.iter();
        let mut events = events.filter(|e| e.subject == crate::Subject::Volume(volume));
        assert!(
            events.any(|e| e.text.contains(reason)),
            "{:?}",
            it.state.events
        );
    }

    #[test]
    fn a_divergent_replica_cannot_rejoin_while_a_clone_is_in_sync_on_its_store() {
        let (mut it, _) = with_snapshot();
        add_clone(&mut it);
        let old = [VOL, CLONE].map(|volume| slice_on_store_3(&it, volume));
        restore_without_store_3(&mut it);
        it.verify(CLONE, &[1, 2, 3]);
        it.verify(VOL, &[1, 2]);
        check_waits(&mut it, VOL, "volume c on");
        set_isr(&mut it, CLONE, &[1, 2]);
        assert!(old.iter().all(|nsid| it.state.slices[nsid].dropped));
        // The clone's newest stamp still lists the old slice (rule V23).
        assert_eq!(
            it.state.slices[&old[1]].awaited_stamp,
            it.state.volumes[&CLONE].seq
        );
        assert!(it.state.volumes.values().all(|v| v.divergent.is_empty()));
    }

    #[test]
    fn a_new_clone_of_a_divergent_replica_is_divergent_too() {
        let (mut it, _) = with_snapshot();
        add_clone(&mut it);
        restore_without_store_3(&mut it);
        it.verify(VOL, &[1, 2]);
        check_waits(&mut it, VOL, "is not verified");
        let new = VolumeId([8; 16]);
        it.run(create(new, "new", VOL, 1));
        it.confirm_all();
        it.attach_volume(new, 1);
        check_waits(&mut it, new, "its parent v");
        let old = slice_on_store_3(&it, new);
        it.verify(CLONE, &[1, 2]);
        assert!(it.state.slices[&old].dropped);
    }

    #[test]
    fn a_divergent_replica_that_is_being_moved_waits_for_the_end_of_the_move() {
        let (mut it, _) = with_snapshot();
        it.run(crate::test::server(4));
        it.run(crate::test::store(4, 4));
        let (volume, from, to) = (VOL, ReplicaId(3), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        let old = slice_on_store_3(&it, VOL);
        restore_without_store_3(&mut it);
        it.verify(VOL, &[1, 2]);
        check_waits(&mut it, VOL, "is being moved");
        // The target was out of sync too, and has been recreated under a new alias.
        let target = it.state.volumes[&VOL].last_alias[&StoreId(4)];
        it.confirm_all();
        let reply = set_isr(&mut it, VOL, &[1, 2, target.0]);
        assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}");
        assert!(it.state.slices[&old].dropped);
    }

    #[test]
    fn the_divergent_target_of_a_move_is_removed_if_no_slot_is_free_for_it() {
        let (mut it, _) = with_snapshot();
        it.run(crate::test::server(4));
        it.run(crate::test::store(4, 4));
        let (volume, from, to) = (VOL, ReplicaId(3), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        // No store deletes its slices, so each recreation occupies another slot.
        for lineage in 2..66 {
            it.run(Command::BeginLineage { lineage });
            it.run(Command::DeclareStoreLost { store: StoreId(3) });
            it.verify(VOL, &[1, 2]);
        }
        let stores = it.state.volumes[&VOL].map.slots();
        let stores = Vec::from_iter(stores.map(|(_, store)| store.real_id().0));
        assert_eq!(stores, [1, 2, 3]);
    }

    #[test]
    fn clones_leave_a_divergent_replica_that_a_move_has_replaced() {
        let (mut it, _) = with_snapshot();
        add_clone(&mut it);
        it.run(crate::test::server(4));
        it.run(crate::test::store(4, 4));
        let (volume, from, to) = (VOL, ReplicaId(3), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        it.confirm_all();
        set_isr(&mut it, VOL, &[1, 2, 3, 4]);
        set_isr(&mut it, VOL, &[1, 2, 4]);
        it.state.volumes.get_mut(&VOL).unwrap().divergent = replicas(&[3]);
        let planned = moves(&it.state, &PlanInput::default()).into_iter();
        let planned: Vec<_> = planned.map(|m| (m.volume, m.from, m.step)).collect();
        assert_eq!(
            planned,
            [
                (VOL, from, MoveStatus::Waits),
                (CLONE, from, MoveStatus::Next(to))
            ]
        );

        // The parent cannot return, so the family moves on if the new store is drained too.
        it.run(crate::test::server(5));
        it.run(crate::test::store(5, 5));
        let input = PlanInput {
            to_drain: [StoreId(4)].into(),
            ..PlanInput::default()
        };
        let next = moves(&it.state, &input)
            .into_iter()
            .filter(|m| m.change().is_some());
        let next: Vec<_> = next.map(|m| (m.volume, m.from, m.step)).collect();
        assert_eq!(next, [(VOL, to, MoveStatus::Next(ReplicaId(5)))]);
    }

    /// Builds a family whose parent has moved from store 3 to store 4, and has kept a divergent replica for its clone.
    fn with_displaced_divergent_replica() -> (TestCluster, ShardGroup) {
        let (mut it, epoch) = with_snapshot();
        remove_store_3(&mut it, epoch);
        add_clone(&mut it);
        it.run(crate::test::server(4));
        it.run(crate::test::store(4, 4));
        let (volume, from, to) = (VOL, ReplicaId(3), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        it.run(Command::ChangeVolume { volume, change });
        it.confirm_all();
        set_isr(&mut it, VOL, &[1, 2, 4]);
        let record = it.state.volumes.get_mut(&VOL).unwrap();
        record.divergent = replicas(&[3]);
        let shard_group = record.map.group_of_store(from).unwrap();
        (it, shard_group)
    }

    fn return_to_store_3(it: &mut TestCluster, shard_group: ShardGroup) {
        let (volume, store) = (VOL, StoreId(3));
        let change = VolumeChange::SetDestination(Destination { shard_group, store });
        let reply = it.run(Command::ChangeVolume { volume, change });
        assert_eq!(reply, Reply::Done);
    }

    #[test]
    fn a_divergent_replica_is_recreated_if_its_family_returns_to_its_store() {
        let (mut it, shard_group) = with_displaced_divergent_replica();
        let old = slice_on_store_3(&it, VOL);
        return_to_store_3(&mut it, shard_group);
        assert!(it.state.slices[&old].dropped);
        assert!(it.state.volumes[&VOL].divergent.is_empty());
    }

    #[test]
    fn two_aliases_on_one_store_are_recreated_as_one_replica() {
        let (mut it, shard_group) = with_displaced_divergent_replica();
        let first = slice_on_store_3(&it, VOL);
        let slot = next_free_slot(&it.state, VOL, shard_group).unwrap();
        it.state.last_ids.nsid += 1;
        let second = Nsid(it.state.last_ids.nsid);
        let mut slice = it.state.slices[&first].clone();
        let record = it.state.volumes.get_mut(&VOL).unwrap();
        let alias = record.next_alias(StoreId(3));
        record.map.assign_slot(slot, alias, shard_group.replica_set);
        record.last_alias.insert(StoreId(3), alias);
        record.slices.push(second);
        record.divergent.insert(alias);
        (slice.store, slice.position) = (alias, slot);
        it.state.slices.insert(second, slice);

        return_to_store_3(&mut it, shard_group);
        assert!(it.state.slices[&first].dropped && it.state.slices[&second].dropped);
        assert!(slice_on_store_3(&it, VOL) > second);
        let record = &it.state.volumes[&VOL];
        assert_eq!(record.slices.len(), record.map.slots().count());
    }

    #[test]
    fn a_divergent_s3_slice_is_recreated_after_the_next_backup() {
        let mut it = TestCluster::with_s3_replica(3);
        let old = slice_on_store_3(&it, VOL);
        restore_without_store_3(&mut it);
        // The stores have dropped the snapshot of the last backup that metad knows.
        let volume = it.state.volumes.get_mut(&VOL).unwrap();
        volume.snapshots.clear();
        it.verify(VOL, &[1]);
        check_waits(&mut it, VOL, "has no backup");
        it.back_up(VOL);
        assert!(it.state.slices[&old].dropped);
    }

    #[test]
    fn a_report_about_an_unused_snapshot_or_from_another_epoch_changes_nothing() {
        let (mut it, epoch) = with_snapshot();
        remove_store_3(&mut it, epoch);
        let old = slice_on_store_3(&it, VOL);
        assert_eq!(it.run(report(epoch, 3)), Reply::Done);
        add_clone(&mut it);
        let other = Epoch(epoch.0 + 1);
        assert_eq!(it.run(report(other, 3)), Reply::Fenced { epoch });
        assert_eq!(slice_on_store_3(&it, VOL), old);
    }

    #[test]
    fn an_in_sync_replica_of_the_volume_or_of_a_clone_is_never_discarded() {
        let (mut it, epoch) = with_snapshot();
        add_clone(&mut it);
        assert_eq!(it.refused(report(epoch, 3)), RefusalCode::StillUsed);
        remove_store_3(&mut it, epoch);
        assert_eq!(it.refused(report(epoch, 3)), RefusalCode::StillUsed);
    }

    #[test]
    fn a_replica_is_kept_while_the_in_sync_stores_have_lost_data() {
        let (mut it, epoch) = with_snapshot();
        remove_store_3(&mut it, epoch);
        add_clone(&mut it);
        it.state.volumes.get_mut(&VOL).unwrap().reverted_stores = replicas(&[1, 2]);
        assert_eq!(it.refused(report(epoch, 3)), RefusalCode::StillUsed);
    }
}
