//! Handles stores whose disks were reverted to an old image, for example by a VM snapshot. Records the ID of each
//! store's latest opening (*open ID*), which a reverted disk lacks, and decides which of its replicas are discarded.
//! From level 15, `held_slices.rs` makes that decision, except for the slices of rule B8.

use super::super::command::{Change, Reply, SnapshotEvent, VolumeEvent};
use super::super::indexes::SliceKey;
use super::super::model::{Origin, Phase, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::checks::not_verified;
use super::instant_restore::check_not_restoring;
use super::rollback::check_not_in_rollback;
use super::view::check_no_views;
use crate::wording::text;
use shardmap::generations::FIRST_GENERATION;
use shardmap::level::Level;
use shardmap::units::{Generation, Nsid, OpenId, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    /// Records a store's latest open ID, which must be in its history when it returns.
    pub(super) fn record_open_id(
        &mut self,
        id: StoreId,
        open_id: OpenId,
    ) -> Result<Reply, Refusal> {
        let only_advances = self.state.level() >= Level(15);
        let store = self.state.stores.get_mut(&id);
        let store = store.ok_or_else(|| Refusal::not_found("store", id))?;
        // A server that resumes from an image of its memory repeats the request that was in flight (rule Z5).
        if !only_advances || open_id.number() >= store.open_id.number() {
            store.open_id = open_id;
        }
        Ok(Reply::Done)
    }

    /// Decides which slices a reverted store keeps. Most are discarded and resilvered, because other stores have newer
    /// data. If all replicas were reverted, the store that reports last has the only copy and keeps it. The S3 slices
    /// on `gateways` were reverted too, and never take precedence over a full replica (rule V17).
    pub(super) fn report_reverted(
        &mut self,
        id: StoreId,
        gateways: &BTreeSet<StoreId>,
    ) -> Result<Reply, Refusal> {
        if !self.state.stores.contains_key(&id) {
            return Err(Refusal::not_found("store", id));
        }
        let here = self.state.slices.by_key(SliceKey::Store(id));
        // After a restore, a store may have confirmed its slice to the lost metad.
        let here = here.filter(|(nsid, s)| {
            s.confirmed || self.has_missed_growth(**nsid) || self.tracks_reverts_of(s.volume)
        });
        let volumes: BTreeSet<VolumeId> = here.map(|(_, s)| s.volume).collect();
        let (mut kept, mut lost) = (BTreeSet::new(), BTreeSet::new());
        for volume in volumes {
            let is_deleting = self.state.volumes[&volume].phase == Phase::Deleting;
            let stays = !is_deleting && self.is_last_copy(id, volume, gateways)?;
            let into = if stays { &mut kept } else { &mut lost };
            into.insert(volume);
        }
        for clone in &kept {
            self.check_clone_can_stay(id, *clone, &lost)?;
        }
        for volume in &kept {
            self.note_reverted(*volume);
            self.note_unverified_revert(*volume, id);
            let record = self.state.volumes.get_mut(volume).expect("it has slices");
            let superseded = superseded_s3_slices(record, id, gateways);
            record.reverted_stores.extend(&superseded);
            for store in superseded {
                self.touch(*volume);
                self.announce_blank(*volume, store.real_id());
            }
        }
        for volume in lost {
            self.touch(volume);
            let record = self.state.volumes.get_mut(&volume).expect("it has slices");
            let parts: BTreeSet<ReplicaId> = record.aliases_on(id).collect();
            let known = record.reverted_stores.len();
            record.reverted_stores.extend(&record.isr & &parts);
            if record.reverted_stores.len() > known {
                self.announce_blank(volume, id);
            }
        }
        let here = self.state.slices.by_key(SliceKey::Store(id));
        let stay = here.filter(|(_, s)| kept.contains(&s.volume));
        Ok(Reply::Kept(stay.map(|(nsid, _)| *nsid).collect()))
    }

    /// Reports that an in-sync replica has lost its data, also to the volume's holder (rule B9).
    pub(super) fn announce_blank(&mut self, volume: VolumeId, store: StoreId) {
        self.emit(Change::SliceBlank(volume, store));
        if self.state.level() >= Level(14) {
            self.wake_holders(volume);
        }
    }

    /// Treats the store of a slice as reverted, but only for the slice's volume (rule B8).
    pub(super) fn slice_reverted(&mut self, id: VolumeId, nsid: Nsid) -> Result<Reply, Refusal> {
        let slice = self
            .state
            .slices
            .get(&nsid)
            .filter(|slice| slice.volume == id);
        if slice.is_some_and(|it| !it.dropped && self.state.volumes[&id].is_held(it.store)) {
            // The store has noticed the revert too, and holds the slice until metad has decided on its image.
            return Ok(Reply::Kept([nsid].into()));
        }
        let volume = self.state.volumes.get(&id).filter(|volume| volume.verified);
        let (Some(slice), Some(volume)) = (slice, volume) else {
            if let Some(store) = slice.filter(|s| !s.dropped).map(|s| s.store.real_id()) {
                self.note_unverified_revert(id, store);
            }
            return Ok(Reply::Done); // a restored metad has yet to adopt or verify it
        };
        if slice.dropped || volume.phase == Phase::Deleting {
            return Ok(Reply::Kept(BTreeSet::new()));
        }
        let (replica, store) = (slice.store, slice.store.real_id());
        let is_last = self.is_last_copy(store, id, &BTreeSet::new())?;
        let discarded: BTreeSet<ReplicaId> = match is_last {
            true => volume.out_of_sync().collect(), // no write-intent bits cover the lost writes
            false => volume.aliases_on(store).collect(),
        };
        if is_last {
            self.note_reverted(id);
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.reverted_stores.extend(&volume.isr & &discarded);
        self.mark_divergent(id, discarded.into_iter().collect());
        let is_kept = !self.state.volumes[&id].divergent.contains(&replica);
        Ok(Reply::Kept(is_kept.then_some(nsid).into_iter().collect()))
    }

    /// Flags a volume whose last replica was reverted. A volume that has never had a snapshot needs no flag, and can be
    /// attached as it is. Neither does an unverified volume, whose stores decide which snapshots exist.
    pub(super) fn note_reverted(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        if self.state.level() >= Level(13) && volume.verified && volume.head > FIRST_GENERATION {
            self.state.volumes.get_mut(&id).expect("just read").reverted = true;
        }
        self.abort_group_after_revert(id);
        self.end_assignments(id);
    }

    /// Aborts the pending group snapshot of a volume whose last replica was reverted (rule G6). The replica may lack
    /// its finished part, or writes that precede the cut.
    pub(super) fn abort_group_after_revert(&mut self, id: VolumeId) {
        if self.state.level() >= Level(14)
            && let Some(part) = self.state.volumes[&id].pending_part()
        {
            self.abort_group(part.group);
        }
    }

    /// Returns whether the verification of this volume is pending, and will consider the reverts until then.
    fn tracks_reverts_of(&self, id: VolumeId) -> bool {
        self.state.level() >= Level(14) && self.is_outdated(id)
    }

    /// Records a revert for [`Self::remove_reverted_members`] and [`Self::fence_if_reverted`]. Only the verification
    /// shows whether it affects a last copy.
    pub(super) fn note_unverified_revert(&mut self, id: VolumeId, store: StoreId) {
        if self.tracks_reverts_of(id) {
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            volume.reverted_since_restore.insert(store);
        }
    }

    /// Removes the reverted members from the in-sync set of a volume that was just verified, unless a shard needs them
    /// (rule B10). A vote could otherwise choose their old data. Their slices stay, and are resilvered (rule T11).
    pub(super) fn remove_reverted_members(&mut self, id: VolumeId) {
        for store in replaceable_reverted_members(&self.state.volumes[&id]) {
            let volume = self.state.volumes.get_mut(&id).expect("just verified");
            volume.isr.remove(&store);
            self.announce_blank(id, store.real_id());
        }
    }

    /// Deletes the complete snapshots that a reverted replica lacks. Their generations are never used again: the caller
    /// advances the replica to the volume's head afterwards, and then calls [`Self::end_revert`].
    pub(super) fn accept_reverted(
        &mut self,
        id: VolumeId,
        lost: &BTreeSet<Generation>,
    ) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        if !volume.verified {
            return Err(not_verified(self.state, volume));
        }
        let known = volume.generations();
        let lost: Vec<Generation> = known.complete().filter(|g| lost.contains(g)).collect();
        for generation in &lost {
            check_not_in_rollback(volume, *generation)?;
            check_not_restoring(volume, *generation)?;
            check_no_views(self.state, id, Some(*generation))?;
            check_no_clones(self.state, id, *generation)?;
        }
        self.volume(id)?.reverted = true;
        self.rewind_guesses(id, None);
        for generation in lost {
            if self.state.volumes[&id].snapshots.contains_key(&generation) {
                self.drop_snapshot(id, generation);
            } else {
                let origin = Origin {
                    volume: id,
                    generation,
                };
                self.remove_retained(origin, SnapshotEvent::ReleasedByResilver);
            }
        }
        self.discard_stale_s3_slices(id);
        Ok(Reply::Done)
    }

    pub(super) fn end_revert(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let holds = volume.holds.len();
        volume.holds.retain(|_, hold| hold.is_undecided());
        if std::mem::take(&mut volume.reverted) || volume.holds.len() < holds {
            self.emit(Change::VolumeChanged(id, VolumeEvent::RevertAccepted));
        }
        Ok(Reply::Done)
    }

    /// Returns whether the store has the last in-sync replica of the volume that is not known to be reverted, and
    /// refuses if that is true for only some shards. Always true for an unverified volume, because only the stamps show
    /// its in-sync set.
    fn is_last_copy(
        &self,
        id: StoreId,
        volume: VolumeId,
        gateways: &BTreeSet<StoreId>,
    ) -> Result<bool, Refusal> {
        let volume = &self.state.volumes[&volume];
        if !volume.verified {
            return Ok(true);
        }
        let parts: BTreeSet<ReplicaId> = volume.aliases_on(id).collect();
        let mut intact = &volume.isr - &volume.reverted_stores;
        if intact.is_disjoint(&parts) {
            return Ok(false);
        }
        intact = &(&intact - &parts) - &superseded_s3_slices(volume, id, gateways);
        let map = &volume.map;
        let here = map
            .existing_period()
            .filter(|shard| map.stores_of(*shard).any(|s| parts.contains(&s)));
        let is_elsewhere = |shard| map.stores_of(shard).any(|s| intact.contains(&s));
        let elsewhere: BTreeSet<bool> = here.map(is_elsewhere).collect();
        if elsewhere.len() < 2 {
            return Ok(elsewhere.contains(&false));
        }
        Err(Refusal::new(
            RefusalCode::LastReplica,
            text!(
                "{id} was reverted to an old image, and has the only in-sync replica of some data of volume {name}, \
                 while other stores have newer data of that volume",
                id,
                name = volume.name
            ),
            match self.state.level() >= Level(15) {
                true => {
                    "bring back the other stores of the volume, or copy its data with `ubs-rescue export`"
                }
                false => text!(
                    "bring back the other stores of the volume, or delete it; if all were reverted, restore metad too"
                ),
            },
        ))
    }

    /// Refuses to keep a clone's slice if its parent's slice is discarded, because the clone reads from it.
    fn check_clone_can_stay(
        &self,
        id: StoreId,
        clone: VolumeId,
        lost: &BTreeSet<VolumeId>,
    ) -> Result<(), Refusal> {
        let volume = &self.state.volumes[&clone];
        let has_parent = volume
            .aliases_on(id)
            .any(|store| !volume.map.is_s3_store(store));
        let Some(origin) = volume
            .clone_of
            .filter(|origin| has_parent && lost.contains(&origin.volume))
        else {
            return Ok(());
        };
        if self.tracks_reverts_of(clone) {
            let name = &volume.name;
            return Err(Refusal::new(
                RefusalCode::LastReplica,
                format!(
                    "{id} was reverted to an old image, and may have the only in-sync replica of clone {name}, which \
                     is not verified yet"
                ),
                format!(
                    "if the clone has another in-sync replica, run `ubsctl store give-up {id} --volume {name}`; \
                     otherwise delete the clone"
                ),
            ));
        }
        Err(Refusal::new(
            RefusalCode::LastReplica,
            text!(
                "{id} was reverted to an old image, and has the only in-sync replica of clone {name}, while other \
                 stores have newer data of its parent {parent}",
                id,
                name = volume.name,
                parent = self.state.volumes[&origin.volume].name
            ),
            "bring back another store of the clone, or delete the clone",
        ))
    }
}

/// Returns the members that were reverted since the restore of metad, and whose shards all have a member that was not.
fn replaceable_reverted_members(volume: &Volume) -> BTreeSet<ReplicaId> {
    let (map, intact) = (&volume.map, volume.members_not_reverted_since_restore());
    let needed: BTreeSet<ReplicaId> = map
        .existing_period()
        .filter(|shard| !map.stores_of(*shard).any(|store| intact.contains(&store)))
        .flat_map(|shard| map.stores_of(shard))
        .collect();
    &(&volume.isr - &intact) - &needed
}

/// Returns the in-sync S3 slices on the reverted `gateways` whose shards all have an in-sync full replica on the store
/// `id`. A reverted S3 slice may not exist in the old image, or may need a backup that was pruned since.
fn superseded_s3_slices(
    volume: &Volume,
    id: StoreId,
    gateways: &BTreeSet<StoreId>,
) -> BTreeSet<ReplicaId> {
    let (map, intact) = (&volume.map, &volume.isr - &volume.reverted_stores);
    let is_full_here = |store: ReplicaId| {
        store.real_id() == id && intact.contains(&store) && !map.is_s3_store(store)
    };
    let is_superseded = |s3: &ReplicaId| {
        let mut shards = map
            .period()
            .filter(|shard| map.stores_of(*shard).any(|store| store == *s3));
        shards.all(|shard| map.stores_of(shard).any(is_full_here))
    };
    let reverted = map
        .s3_stores()
        .filter(|s3| volume.verified && intact.contains(s3) && gateways.contains(&s3.real_id()));
    reverted.filter(is_superseded).collect()
}

fn check_no_clones(state: &State, id: VolumeId, generation: Generation) -> Result<(), Refusal> {
    // The deletion of a clone may be waiting for the store that was lost.
    let stays = |clone: &&Volume| state.level() < Level(15) || clone.phase != Phase::Deleting;
    let Some(Volume { name, .. }) = state.clones_of(id, Some(generation)).find(stays) else {
        return Ok(());
    };
    let (which, wait) = match state.level() < Level(15) {
        true => ("reverted", " --wait"),
        false => ("remaining", ""),
    };
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "volume {name} is a clone of a snapshot that the {which} replica of volume {} lacks",
            state.volume_name(id)
        ),
        format!("delete the clone (`ubsctl volume delete {name} --now{wait}`), and try again"),
    ))
}

#[cfg(test)]
mod test {
    use crate::apply::clone::test::create;
    use crate::desired_state::attachments_of_host;
    use crate::test::{TestCluster, VOL, replicas, requests};
    use crate::{Command, HostId, NewVolume, RefusalCode, Reply, VolumeChange};
    use shardmap::level::Level;
    use shardmap::units::{Generation, OpenId, ReplicaId, StoreId, VolumeId};

    fn kept(it: &mut TestCluster, store: u32) -> usize {
        let store = StoreId(store);
        let Reply::Kept(kept) = it.run(Command::ReportReverted { store }) else {
            panic!("the reply does not list the kept slices")
        };
        assert!(
            kept.iter()
                .all(|nsid| it.state.slices[nsid].store.real_id() == store)
        );
        kept.len()
    }

    #[test]
    fn the_report_of_a_revert_wakes_the_holder_from_level_14() {
        for level in [13, 14] {
            let mut it = TestCluster::at_level(Level(level), 3);
            it.ready_volume();
            it.attach(1);
            let before = it.state.hosts[&HostId(1)].desired_index;
            assert_eq!(kept(&mut it, 2), 0);
            let is_woken = it.state.hosts[&HostId(1)].desired_index > before;
            assert_eq!(is_woken, level == 14);
            let desired = attachments_of_host(&it.state, HostId(1));
            assert_eq!(desired[0].reverted_stores, replicas(&[2]));
        }
    }

    #[test]
    fn if_all_stores_are_reverted_the_last_one_keeps_its_data() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let reported = [2, 1, 2, 3, 1, 3].map(|store| kept(&mut it, store));
        assert_eq!(
            reported,
            [0, 0, 0, 1, 0, 1],
            "a repeated report gets the same reply"
        );
    }

    #[test]
    fn a_resilvered_store_counts_as_a_replica_again() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        assert_eq!(kept(&mut it, 1), 0);
        let epoch = it.attach(1).epoch;
        for (seq, isr) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
            it.run(requests::set_isr(VOL, epoch, seq, replicas(isr)));
        }
        assert_eq!([2, 3, 1].map(|store| kept(&mut it, store)), [0, 0, 1]);
    }

    /// Each shard is on two of three stores, and the third store is out of sync.
    #[test]
    fn a_store_with_old_data_and_a_last_copy_does_not_open() {
        let mut it = TestCluster::with_servers(3);
        it.run(Command::CreateVolume(NewVolume {
            replicas: 2,
            stride: Some(3),
            ..NewVolume::new(VOL, "v", 1 << 30)
        }));
        it.confirm_all();
        let epoch = it.attach(1).epoch;
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
        let store = StoreId(1);
        let refused = it.refused(Command::ReportReverted { store });
        assert_eq!(refused, RefusalCode::LastReplica);
        assert_eq!(kept(&mut it, 3), 0, "it is resilvered anyway");

        // Follow the remedy in the refusal.
        it.run(Command::ForceDetach { volume: VOL });
        it.run(requests::delete(VOL, false));
        assert_eq!(kept(&mut it, 1), 0);
    }

    /// The clone would read from the parent's discarded slice.
    #[test]
    fn a_store_with_the_last_copy_of_a_clone_opens_when_that_is_deleted() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        let clone = VolumeId([9; 16]);
        it.run(create(clone, "c", VOL, 1));
        it.confirm_all();
        let epoch = it.attach_volume(clone, 2).epoch;
        it.run(requests::set_isr(clone, epoch, 1, replicas(&[1])));
        let store = StoreId(1);
        let refused = it.refused(Command::ReportReverted { store });
        assert_eq!(refused, RefusalCode::LastReplica);

        // Follow the remedy in the refusal.
        it.run(Command::ForceDetach { volume: clone });
        it.run(requests::delete(clone, false));
        assert_eq!(kept(&mut it, 1), 0);
    }

    #[test]
    fn a_store_with_an_unverified_clone_opens_when_the_clone_is_verified_without_it() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        let clone = VolumeId([9; 16]);
        it.run(create(clone, "c", VOL, 1));
        it.confirm_all();
        it.run(Command::BeginLineage { lineage: 2 });
        it.verify(VOL, &[2, 3]);
        let store = StoreId(1);
        let Reply::Refused(refusal) = it.run(Command::ReportReverted { store }) else {
            panic!("the store may have the last copy of the clone")
        };
        assert!(refusal.to_string().contains("--volume c`"), "{refusal}");

        let change = VolumeChange::DeclareLost(ReplicaId(1));
        it.run(Command::ChangeVolume {
            volume: clone,
            change,
        });
        it.verify(clone, &[2, 3]);
        assert_eq!(kept(&mut it, 1), 0);
    }

    #[test]
    fn a_slice_that_was_created_after_the_backup_of_metad_is_kept() {
        for (level, slices) in [(Level(13), 0), (Level(14), 1)] {
            let mut it = TestCluster::at_level(level, 3);
            it.run(Command::CreateVolume(NewVolume::new(VOL, "v", 1 << 30)));
            it.run(Command::BeginLineage { lineage: 2 });
            assert_eq!(kept(&mut it, 1), slices, "{level:?}");
        }
    }

    /// Restores metad, and then reverts these stores.
    fn revert_after_restore(it: &mut TestCluster, stores: &[u32]) {
        it.run(Command::BeginLineage { lineage: 2 });
        for store in stores {
            assert_eq!(kept(it, *store), 1, "it may have the last copy");
        }
    }

    #[test]
    fn a_verification_removes_a_reverted_member_if_another_is_intact() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let slices = it.state.volumes[&VOL].slices.clone();
        revert_after_restore(&mut it, &[1]);
        let reply = it.request_verification(VOL, &[1, 2]);
        let grant = it.attach(1);
        assert!(grant.verified);
        let (seq, isr) = (grant.seq, replicas(&[2]));
        assert_eq!(grant.isr, isr);
        assert_eq!(reply, Reply::Stale { seq, isr }, "it ends the first attach");
        assert_eq!(it.state.volumes[&VOL].slices, slices, "none is discarded");

        // The store joins again after its resilver.
        it.run(requests::set_isr(
            VOL,
            grant.epoch,
            seq.0,
            replicas(&[1, 2]),
        ));
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2]));
    }

    #[test]
    fn a_verification_keeps_a_reverted_member_below_level_14() {
        let mut it = TestCluster::at_level(Level(13), 3);
        it.ready_volume();
        revert_after_restore(&mut it, &[1]);
        it.verify(VOL, &[1, 2]);
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2]));
    }

    /// Store 3 was not reverted, but it is out of sync.
    #[test]
    fn a_verification_keeps_all_members_if_all_were_reverted() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        revert_after_restore(&mut it, &[1, 2]);
        it.verify(VOL, &[1, 2]);
        assert_eq!(it.state.volumes[&VOL].isr, replicas(&[1, 2]));
    }

    /// Each shard is on two neighbours in a ring of five stores.
    #[test]
    fn a_verification_keeps_only_the_reverted_members_that_a_shard_needs() {
        let mut it = TestCluster::with_servers(5);
        it.run(Command::CreateVolume(NewVolume {
            replicas: 2,
            stride: Some(5),
            ..NewVolume::new(VOL, "v", 1 << 30)
        }));
        it.confirm_all();
        let slots = it.state.volumes[&VOL].map.slots();
        let ring: Vec<u32> = slots.map(|(_, store)| store.0).collect();
        revert_after_restore(&mut it, &[ring[0], ring[1], ring[3]]);
        it.request_verification(VOL, &ring);
        let remaining = replicas(&[ring[0], ring[1], ring[2], ring[4]]);
        assert_eq!(it.state.volumes[&VOL].isr, remaining);
    }

    /// Builds a volume with snapshots 1 and 2, whose three stores were all reverted.
    fn reverted_with_snapshots(level: Level) -> TestCluster {
        let mut it = TestCluster::at_level(level, 3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        for (generation, name) in [(1, "mon"), (2, "tue")] {
            it.run(requests::snapshot(&[VOL], name));
            it.run(requests::complete(VOL, epoch, generation));
        }
        assert_eq!([1, 2].map(|store| kept(&mut it, store)), [0, 0]);
        assert!(
            !it.state.volumes[&VOL].reverted,
            "store 3 may have all data"
        );
        assert_eq!(kept(&mut it, 3), 1);
        it
    }

    fn accept(lost: &[u32]) -> Command {
        let lost = lost.iter().copied().map(Generation).collect();
        Command::ChangeVolume {
            volume: VOL,
            change: VolumeChange::AcceptReverted(lost),
        }
    }

    #[test]
    fn accepting_a_reverted_replica_deletes_the_lost_snapshots_and_keeps_the_head() {
        assert!(!reverted_with_snapshots(Level(12)).state.volumes[&VOL].reverted);
        let mut it = reverted_with_snapshots(Level::NEWEST);
        assert!(it.state.volumes[&VOL].reverted);
        it.run(requests::snapshot(&[VOL], "pending"));
        for _ in 0..2 {
            assert_eq!(it.run(accept(&[2, 3, 9])), Reply::Done);
            let volume = &it.state.volumes[&VOL];
            let names: Vec<&str> = volume.snapshots.values().map(|s| s.name.as_str()).collect();
            assert_eq!(
                (names, volume.head, volume.reverted),
                (vec!["mon", "pending"], Generation(4), true)
            );
        }
        let (volume, change) = (VOL, VolumeChange::EndRevert);
        let end = Command::ChangeVolume { volume, change };
        assert_eq!(end.required_level(), Level(13));
        assert_eq!(it.run(end), Reply::Done);
        assert!(!it.state.volumes[&VOL].reverted);
    }

    #[test]
    fn a_clone_of_a_lost_snapshot_must_be_deleted_first() {
        let mut it = reverted_with_snapshots(Level::NEWEST);
        let clone = VolumeId([9; 16]);
        it.run(create(clone, "c", VOL, 2));
        assert_eq!(it.refused(accept(&[1, 2])), RefusalCode::StillUsed);
        it.delete(clone);
        assert_eq!(it.run(accept(&[1, 2])), Reply::Done);
        assert!(it.state.volumes[&VOL].snapshots.is_empty());
    }

    #[test]
    fn a_completed_snapshot_shows_that_a_reverted_replica_works() {
        let mut it = reverted_with_snapshots(Level::NEWEST);
        it.run(requests::snapshot(&[VOL], "wed"));
        assert!(it.state.volumes[&VOL].reverted);
        it.run(requests::complete(VOL, it.state.volumes[&VOL].epoch, 3));
        assert!(!it.state.volumes[&VOL].reverted);
    }

    #[test]
    fn metad_records_the_last_open_id_that_a_store_reported() {
        let mut it = TestCluster::with_servers(1);
        let record_open_id = |store, open_id| Command::RecordOpenId {
            store: StoreId(store),
            open_id: OpenId(open_id),
        };
        it.run(record_open_id(1, 5));
        it.run(record_open_id(1, 6));
        assert_eq!(it.state.stores[&StoreId(1)].open_id, OpenId(6));
        it.run(record_open_id(1, 3 << 32));
        it.run(record_open_id(1, 2 << 32));
        assert_eq!(it.state.stores[&StoreId(1)].open_id, OpenId(3 << 32));
        assert_eq!(it.refused(record_open_id(9, 5)), RefusalCode::NotFound);
    }
}
