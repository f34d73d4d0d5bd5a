//! Answers questions about a volume's S3 replica: whether its slices can be placed, and whether it protects the data.

use super::domain_of;
use crate::model::{State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use crate::s3_replica::S3Replica;
use crate::schedule::{RunRecord, unnamed_schedule};
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{Generation, ReplicaId};

impl Volume {
    /// Returns the volume's S3 replica, unless the operator has removed it.
    pub fn wanted_s3_replica(&self) -> Option<&S3Replica> {
        self.s3_replica.as_ref().filter(|s3| !s3.removing)
    }

    /// Returns the snapshot that a new S3 slice starts from: that of the newest backup, if the stores still have it.
    /// Without the snapshot, a resilver could not find out what has changed since the backup.
    pub fn s3_base(&self) -> Option<Generation> {
        let base = self.s3_replica.as_ref()?.newest.as_ref()?.generation;
        (self.snapshots.contains_key(&base) || self.retained.contains_key(&base)).then_some(base)
    }

    /// Returns the run record of the schedule that makes the backups of the S3 replica, once that has run.
    pub fn s3_run(&self) -> Option<&RunRecord> {
        let bucket = &self.s3_replica.as_ref()?.bucket;
        self.runs.get(&unnamed_schedule(bucket))
    }

    /// Iterates over the shard groups that an S3 replica of this volume consists of.
    pub fn s3_groups(&self) -> impl Iterator<Item = ShardGroup> + use<> {
        (0..self.map.shape.stride).map(|position| ShardGroup {
            replica_set: ReplicaSet::S3,
            position,
        })
    }

    /// Returns whether a store is in sync, was not reverted, and is not leaving.
    pub(crate) fn stays_in_sync(&self, store: ReplicaId) -> bool {
        self.isr.contains(&store)
            && !self.reverted_stores.contains(&store)
            && !self.leaving.contains(&store)
    }

    /// Returns whether a surplus full replica must stay, because the volume should have an S3 replica that is not in
    /// sync for some of its shards, or that has a problem (rule V14).
    pub fn awaits_s3_replica(&self, store: ReplicaId) -> bool {
        let (Some(s3), Some(ours)) = (self.wanted_s3_replica(), self.map.group_of_store(store))
        else {
            return false;
        };
        let is_in_sync = |group| {
            self.map
                .stores_of_group(group)
                .any(|s| self.stays_in_sync(s))
        };
        let mut groups = self
            .s3_groups()
            .filter(|group| self.map.overlap(ours, *group));
        !ours.replica_set.is_s3() && (s3.has_problem || !groups.all(is_in_sync))
    }
}

/// Returns whether a full replica and an S3 slice have shards in common and are in the same failure domain.
pub(crate) fn shares_domain(
    state: &State,
    volume: &Volume,
    full: ReplicaId,
    s3: ReplicaId,
) -> bool {
    let groups = volume
        .map
        .group_of_store(full)
        .zip(volume.map.group_of_store(s3));
    groups.is_some_and(|(full, s3)| volume.map.overlap(full, s3))
        && state.domain_of(volume).is_some_and(|domain| {
            domain_of(state, domain, full.real_id()) == domain_of(state, domain, s3.real_id())
        })
}

/// Returns whether a full replica is in the failure domain of an S3 slice that has some of the same shards.
pub(crate) fn is_beside_s3_slice(state: &State, volume: &Volume, full: ReplicaId) -> bool {
    let mut slices = volume
        .map
        .s3_stores()
        .filter(|s3| !volume.leaving.contains(s3));
    volume.wanted_s3_replica().is_some() && slices.any(|s3| shares_domain(state, volume, full, s3))
}

/// Checks that the volume should have S3 slices, and that a new one has a backup to start from.
pub(crate) fn may_add_s3_slice(volume: &Volume) -> Result<(), Refusal> {
    let name = &volume.name;
    let Some(s3) = volume.wanted_s3_replica() else {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!("the S3 replica of volume {name} is being removed"),
            "wait until the full replicas are in sync (`ubsctl moves`)",
        ));
    };
    if volume.s3_base().is_some() {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::NotReady,
        format!(
            "volume {name} has no backup in bucket {} that a gateway could start from",
            s3.bucket
        ),
        "check that `ubsctl backup run` is running (ubs-backups.service)",
    ))
}
