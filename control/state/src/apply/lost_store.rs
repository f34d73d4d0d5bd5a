//! Declares a store permanently lost (`ubsctl store give-up`), so that volumes no longer wait for it.

use super::super::command::{Change, Reply, Subject};
use super::super::model::{Approval, InventoryCheck, Phase, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use crate::query::shard_without;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    /// Removes a lost store from the in-sync sets of detached volumes. The host of an attached volume removes the store
    /// itself. For an unverified volume, the other stores determine the newest in-sync set at the next attach.
    pub(super) fn declare_store_lost(&mut self, id: StoreId) -> Result<Reply, Refusal> {
        if !self.state.stores.contains_key(&id) {
            return Err(Refusal::not_found("store", id));
        }
        let volumes = self.state.volumes.iter();
        let concerned = volumes.filter(|(_, v)| {
            v.phase != Phase::Deleting && v.origin.is_none() && v.aliases_on(id).next().is_some()
        });
        let concerned: Vec<VolumeId> = concerned.map(|(id, _)| *id).collect();
        for volume in &concerned {
            check_not_last(id, &self.state.volumes[volume], self.state.level())?;
        }
        for volume in concerned {
            self.remove_lost_store(id, volume);
            self.release_images_from(id, volume);
        }
        if self.state.level() >= Level(14) && self.state.lineage() > 1 {
            self.recovery_mut().lost_stores.insert(id);
        }
        let text = text!(
            "{store} was declared lost",
            store = self.state.store_name(id)
        );
        self.emit(Change::Noted(Subject::Store(id), text));
        Ok(Reply::Done)
    }

    /// Tells the next holder of an unverified volume not to wait for stores that joined this store's shard group after
    /// the metadata backup, nor for the store itself if it does not respond.
    pub(super) fn declare_lost_for_volume(
        &mut self,
        id: VolumeId,
        store: ReplicaId,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let name = volume.name.clone();
        if volume.verified {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} is verified, so it is not waiting for a store that metad does not know",
                    name
                ),
                format!("`ubsctl volume explain {name}` says what it waits for"),
            ));
        }
        if volume.map.slot_of(store).is_none() {
            return Err(Refusal::invalid(
                text!("{store} has no replica of volume {name}", store, name),
                "name a store of the volume",
            ));
        }
        volume.declared_lost.insert(store);
        if volume.inventory_check.needs_approval() {
            let approval = volume.inventory_check.approval().cloned();
            let approval = approval.unwrap_or(Approval::empty(id));
            self.allow_verification(id, InventoryCheck::RecordChosen(approval));
        }
        self.retry_offline_resilver(id);
        Ok(Reply::Done)
    }

    /// Discards the out-of-sync replicas of a lost store, so that no held image waits for their newer data (rule B24).
    fn release_images_from(&mut self, store: StoreId, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        if volume.verified && !volume.held_members().is_empty() {
            let lost = volume
                .out_of_sync()
                .filter(|it| it.real_id() == store && !volume.is_held(*it));
            self.mark_divergent(id, lost.collect());
        }
    }

    fn remove_lost_store(&mut self, store: StoreId, id: VolumeId) {
        let level = self.state.level();
        let volume = self.state.volumes.get_mut(&id).expect("just seen");
        let parts: BTreeSet<ReplicaId> = volume.aliases_on(store).collect();
        if !volume.verified {
            volume.declared_lost.extend(parts);
            return;
        }
        let left: Vec<ReplicaId> = volume.isr.intersection(&parts).copied().collect();
        let others = &volume.isr - &parts;
        // Every shard keeps a member, even one that has lost its data in a revert.
        let is_last = level >= Level(15) && shard_without(&volume.map, &others).is_some();
        if volume.attachment.is_some() || left.is_empty() || is_last {
            return;
        }
        volume.isr = others;
        volume.reverted_stores = &volume.reverted_stores - &parts;
        volume.seq.0 += 1;
        let seq = volume.seq;
        if volume.offline_resilver.is_some_and(|m| m.epoch.is_some()) {
            self.set_offline_resilver(id, None); // it would wait for that store
        }
        self.touch(id);
        self.emit(Change::IsrChanged {
            volume: id,
            seq,
            left,
            joined: Vec::new(),
        });
        if self.is_being_created(id) {
            self.finish_creation(id);
        }
    }
}

/// Refuses to declare the last in-sync replica lost. An unverified volume passes, because its in-sync set is not known
/// yet.
fn check_not_last(id: StoreId, volume: &Volume, level: Level) -> Result<(), Refusal> {
    // A held member becomes the last copy if the others are lost.
    let intact = &(&volume.isr - &volume.reverted_stores) | &volume.held_members();
    let others: BTreeSet<ReplicaId> = &intact - &volume.aliases_on(id).collect();
    if !volume.verified || others == intact || shard_without(&volume.map, &others).is_none() {
        return Ok(());
    }
    let remedy = match level >= Level(15) && volume.out_of_sync().next().is_some() {
        true => format!(
            "bring it back, or continue with an older replica: `ubsctl volume accept-stale {}`",
            volume.name
        ),
        false => "bring it back, or delete the volume".to_owned(),
    };
    Err(Refusal::new(
        RefusalCode::LastReplica,
        format!(
            "{id} has the only in-sync copy of data of volume {}",
            volume.name
        ),
        remedy,
    ))
}

#[cfg(test)]
mod test {
    use crate::test::{TestCluster, VOL, replicas, requests};
    use crate::{Command, RefusalCode, Reply, VolumeChange};
    use shardmap::units::{MembershipSeq, ReplicaId, StoreId};

    fn declare_lost(store: u32) -> Command {
        Command::DeclareStoreLost {
            store: StoreId(store),
        }
    }

    #[test]
    fn a_detached_volume_continues_without_a_lost_store() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let before = it.state.volumes[&VOL].seq;
        for again in [1, 0] {
            assert_eq!(it.run(declare_lost(2)), Reply::Done);
            let volume = &it.state.volumes[&VOL];
            assert_eq!(volume.isr, replicas(&[1, 3]), "{again} more to come");
            assert_eq!(volume.seq, MembershipSeq(before.0 + 1));
            assert!(volume.offline_resilver.is_some(), "it is degraded");
        }
        it.run(declare_lost(1));
        assert_eq!(it.refused(declare_lost(3)), RefusalCode::LastReplica);
        assert_eq!(it.refused(declare_lost(9)), RefusalCode::NotFound);
    }

    #[test]
    fn a_shard_keeps_its_last_member_although_that_has_lost_its_data() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(Command::ReportReverted { store: StoreId(1) });
        // The holder has not heard of the revert yet.
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1])));
        it.run(Command::ForceDetach { volume: VOL });
        assert_eq!(it.run(declare_lost(1)), Reply::Done);
        let volume = &it.state.volumes[&VOL];
        assert_eq!(volume.isr, replicas(&[1]));
        assert_eq!(volume.reverted_stores, replicas(&[1]));
    }

    #[test]
    fn the_host_of_an_attached_volume_removes_a_lost_store_itself() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.attach(1);
        it.run(declare_lost(2));
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2, 3]));
    }

    /// The stores themselves work, but the restored metad does not know the other stores of their shard groups.
    #[test]
    fn a_store_can_be_declared_lost_for_one_unverified_volume() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let declare_lost = |store| Command::ChangeVolume {
            volume: VOL,
            change: VolumeChange::DeclareLost(ReplicaId(store)),
        };
        assert_eq!(it.refused(declare_lost(2)), RefusalCode::Invalid);
        it.run(Command::BeginLineage { lineage: 2 });
        assert_eq!(it.refused(declare_lost(9)), RefusalCode::Invalid);
        assert_eq!(it.run(declare_lost(2)), Reply::Done);
        assert_eq!(it.attach(1).declared_lost, replicas(&[2]));
    }

    #[test]
    fn the_grant_of_an_unverified_volume_lists_the_lost_stores() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(Command::BeginLineage { lineage: 2 });
        it.run(declare_lost(2));
        it.run(declare_lost(3));
        let grant = it.attach(1);
        assert_eq!(
            (grant.verified, grant.declared_lost),
            (false, replicas(&[2, 3]))
        );
    }
}
