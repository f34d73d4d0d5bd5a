//! Decides whether a held slice is kept, is discarded or must wait (rules B22 to B26).

use super::shard_without;
use crate::held::{FoundMembers, HeldReport, HoldState};
use crate::model::{Phase, State, Volume};
use crate::query::family;
use shardmap::map::VolumeMap;
use shardmap::units::{ReplicaId, ShardIndex, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The next step for a held slice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Wait(HoldState),
    /// Give an unverified volume this in-sync set, and the version and size that the inventories show.
    Record(BTreeSet<ReplicaId>),
    /// Remove these held members from the in-sync set of an unverified volume.
    LeaveOut(BTreeSet<ReplicaId>),
    /// Continue with the old data of these replicas.
    Keep(BTreeSet<ReplicaId>),
    /// The slice was kept.
    Serve,
    /// The slice stays for an in-sync clone, and the replica is recreated later (rule T17).
    Recreate,
    Discard,
}

impl Volume {
    /// Returns whether a replica waits for the decision on its slice.
    pub fn is_held(&self, replica: ReplicaId) -> bool {
        self.holds.get(&replica).is_some_and(|it| it.is_undecided())
    }

    /// Returns whether a replica is held or kept, by a decision that still applies. An image that the metadata backup
    /// lists as kept only carries the warning, because its store may have been reverted again.
    pub(crate) fn has_current_hold(&self, replica: ReplicaId) -> bool {
        self.holds.get(&replica).is_some_and(|hold| {
            hold.is_undecided()
                || !self.awaits_verification()
                || self.reverted_since_restore.contains(&replica.real_id())
        })
    }

    /// Returns the held replicas in the in-sync set.
    pub fn held_members(&self) -> BTreeSet<ReplicaId> {
        let replicas = self.holds.keys().copied();
        replicas
            .filter(|it| self.is_held(*it) && self.isr.contains(it))
            .collect()
    }

    /// Returns the members whose data counts. The reverts in a metadata backup say nothing about the present.
    fn intact_members(&self) -> BTreeSet<ReplicaId> {
        let members = &self.isr - &self.held_members();
        match self.awaits_verification() {
            true => members,
            false => &members - &self.reverted_stores,
        }
    }

    fn has_intact_member_on(&self, store: StoreId) -> bool {
        self.intact_members().iter().any(|it| it.real_id() == store)
    }

    fn shards_of(&self, replica: ReplicaId) -> impl Iterator<Item = ShardIndex> {
        let shards = self.map.existing_period();
        shards.filter(move |shard| self.map.stores_of(*shard).any(|it| it == replica))
    }

    fn has_other_copy(
        &self,
        shard: ShardIndex,
        replica: ReplicaId,
        among: &BTreeSet<ReplicaId>,
    ) -> bool {
        self.map
            .stores_of(shard)
            .any(|it| it != replica && among.contains(&it))
    }

    /// Returns whether other replicas in `by` have all shards of this one.
    fn is_covered(&self, replica: ReplicaId, by: &BTreeSet<ReplicaId>) -> bool {
        self.shards_of(replica)
            .all(|shard| self.has_other_copy(shard, replica, by))
    }

    /// Returns the largest size up to `size_blocks` at which every shard has an in-sync replica. If that is less than
    /// `size_blocks`, the growth never finished, and no host has written beyond it.
    pub(crate) fn covered_size(&self, size_blocks: u64) -> u64 {
        let grown = VolumeMap {
            size_blocks,
            ..self.map.clone()
        };
        let uncovered = shard_without(&grown, &self.isr);
        uncovered.map_or(size_blocks, |shard| {
            u64::from(shard.0) * u64::from(grown.shape.shard_blocks)
        })
    }

    /// Returns whether a replica that is not reverted may have left the in-sync set after this image was taken.
    fn may_have_newer_stale_copy(&self, image: ReplicaId) -> bool {
        let mut stale = BTreeSet::from_iter(self.out_of_sync());
        stale.retain(|it| {
            !self.is_held(*it)
                && !self.joining.contains(it)
                && !self.divergent.contains(it)
                && !self.map.is_s3_store(*it)
        });
        let mut shards = self.shards_of(image);
        self.verified
            && self.holds[&image].image.stamp_seq < self.seq
            && shards.any(|shard| self.has_other_copy(shard, image, &stale))
    }

    fn awaits_held_reports(&self) -> bool {
        self.held_members()
            .iter()
            .any(|it| self.holds[it].state == HoldState::Report)
    }
}

impl State {
    /// Returns the replica that a report describes, unless no volume uses that slice.
    pub(crate) fn held_replica(&self, report: &HeldReport) -> Option<ReplicaId> {
        let slice = self.slices.get(&report.nsid)?;
        let is_used = !slice.dropped
            && (slice.volume, slice.store.real_id()) == (report.volume, report.store)
            && self.volumes.get(&report.volume)?.phase != Phase::Deleting;
        is_used.then_some(slice.store)
    }

    /// Returns whether the report would change nothing, and its slice must still wait.
    pub fn repeats_wait(&self, report: &HeldReport) -> bool {
        let Some(replica) = self.held_replica(report) else {
            return !self.may_discard_unused(report);
        };
        let hold = self.volumes[&report.volume].holds.get(&replica);
        hold.is_some_and(|hold| {
            report.image == Some(hold.image)
                && self.decide_held(report, replica) == Decision::Wait(hold.state)
        })
    }

    /// Returns whether a slice that no volume uses was deleted or replaced. After a restore of metad, it may instead be
    /// all that is left of a volume (rule B26).
    pub(crate) fn may_discard_unused(&self, report: &HeldReport) -> bool {
        let Some(image) = report.image else {
            return true;
        };
        let lineage = u64::from(self.lineage());
        let was_known = (lineage == 1 || image.stamp_seq.lineage() == lineage)
            && report.nsid.0 <= self.last_ids.nsid;
        let is_obsolete = match self.volumes.get(&report.volume) {
            Some(volume) => was_known || volume.phase == Phase::Deleting,
            None => was_known || self.recovery().deleted_volumes.contains(&report.volume),
        };
        is_obsolete && !report.has_clones
    }

    /// Returns the next step for a replica whose image is recorded.
    pub(crate) fn decide_held(&self, report: &HeldReport, replica: ReplicaId) -> Decision {
        let volume = &self.volumes[&report.volume];
        if !volume.is_held(replica) && volume.isr.contains(&replica) {
            return Decision::Serve;
        }
        if volume.awaits_verification() {
            let step = step_before_verification(volume, replica, report.found.as_ref());
            return step.unwrap_or_else(|| self.choose_images(volume, replica));
        }
        let intact = volume.intact_members();
        if !volume.is_covered(replica, &intact) {
            self.choose_images(volume, replica)
        } else if !volume.is_covered(replica, &(&intact & &report.sources)) {
            Decision::Wait(HoldState::NewerCopy)
        } else if !report.has_clones {
            Decision::Discard
        } else if !volume.divergent.contains(&replica) && self.has_clone_in_sync(report) {
            Decision::Recreate
        } else {
            Decision::Wait(HoldState::Clones)
        }
    }

    /// Returns whether a clone of the volume has an existing in-sync slice on the store.
    fn has_clone_in_sync(&self, report: &HeldReport) -> bool {
        let clones = family(self, report.volume)
            .into_iter()
            .filter(|id| *id != report.volume);
        clones.map(|id| &self.volumes[&id]).any(|clone| {
            let intact = clone.intact_members();
            let mut slices = clone.slices.iter().map(|nsid| &self.slices[nsid]);
            clone.verified
                && clone.phase != Phase::Deleting
                && slices.any(|it| {
                    it.confirmed
                        && it.store.real_id() == report.store
                        && intact.contains(&it.store)
                        && !clone.map.is_s3_store(it.store)
                })
        })
    }

    /// Chooses the images for the shards that have no intact member (rules B23 and B24).
    fn choose_images(&self, volume: &Volume, replica: ReplicaId) -> Decision {
        let parent = volume
            .clone_of
            .and_then(|origin| self.volumes.get(&origin.volume));
        let mut images = Vec::from_iter(&volume.held_members() - &volume.divergent);
        if !images.contains(&replica) {
            return Decision::Wait(HoldState::NewerCopy);
        }
        let awaits_parent = images.len() > 1 && parent.is_some_and(Volume::awaits_held_reports);
        if volume.awaits_held_reports() || awaits_parent {
            return Decision::Wait(HoldState::OtherSlices);
        }
        // A clone that stays beside a held parent keeps that parent from being resilvered.
        images.sort_by_cached_key(|it| {
            let has_parent = parent.is_some_and(|parent| parent.has_intact_member_on(it.real_id()));
            (
                !volume.map.is_s3_store(*it),
                has_parent,
                volume.holds[it].image,
                Reverse(*it),
            )
        });
        let intact = volume.intact_members();
        let mut members: BTreeSet<ReplicaId> = intact.iter().chain(&images).copied().collect();
        for worst in images {
            if volume.is_covered(worst, &members) {
                members.remove(&worst);
            }
        }
        let kept = &members - &intact;
        let needs_consent = |it: &ReplicaId| {
            let mut shards = volume.shards_of(*it);
            !volume.holds[it].accepted
                && (shards.any(|shard| volume.has_other_copy(shard, *it, &members))
                    || volume.may_have_newer_stale_copy(*it))
        };
        match (kept.iter().any(needs_consent), kept.contains(&replica)) {
            (false, _) => Decision::Keep(kept),
            (true, true) => Decision::Wait(HoldState::Operator),
            (true, false) => Decision::Wait(HoldState::OtherSlices),
        }
    }
}

/// Returns the next step for an unverified volume, or `None` if the replica is a last copy (rule B25).
fn step_before_verification(
    volume: &Volume,
    replica: ReplicaId,
    found: Option<&FoundMembers>,
) -> Option<Decision> {
    let wait = Some(Decision::Wait(HoldState::Verification));
    let Some(found) = found.filter(|found| found.seq >= volume.seq) else {
        return wait;
    };
    let mut members = BTreeSet::new();
    for (_, member, nsid) in volume.slices_by_slot() {
        if found.held.contains(&nsid) && !volume.has_current_hold(member) {
            return Some(Decision::Wait(HoldState::OtherSlices));
        }
        members.extend(found.members.contains(&nsid).then_some(member));
    }
    if members.len() < found.members.len() || shard_without(&volume.map, &members).is_some() {
        return wait;
    }
    let lacks_growth = volume.covered_size(found.size_blocks) > volume.map.size_blocks;
    if found.seq > volume.seq || members != volume.isr || lacks_growth {
        return Some(Decision::Record(members));
    }
    let (intact, mut spare) = (volume.intact_members(), volume.held_members());
    spare.retain(|it| volume.is_covered(*it, &intact));
    if !spare.is_empty() {
        return Some(Decision::LeaveOut(spare));
    }
    wait.filter(|_| !members.contains(&replica))
}
