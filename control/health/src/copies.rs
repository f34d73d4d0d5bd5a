//! Defines a *usable copy*: a slice that is in sync, on a store that answers, and known to be readable.
//!
//! [`defect`] lists the ways in which a copy can be unusable. Three predicates say which of them matter to whom.

use control_api::{Liveness, S3ReplicaView, SliceView, VolumeView};
use shardmap::map::ShardGroup;
use std::collections::BTreeSet;

/// Why a copy is not usable, from the most serious reason to the least. The predicates depend on this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// It lacks writes, or its disk was reverted to an old image.
    OutOfSync,
    /// Its store is faulted, or its server does not report.
    Offline,
    /// It belongs to an S3 replica whose gateway has a problem, or whose backup is damaged.
    S3Unreadable,
    /// Its server has not reported its store to this leader yet.
    NotReported,
    /// It belongs to an S3 replica whose gateway has not read the bucket recently.
    S3Unproved,
    /// It lacks data of an instant restore, and cannot fetch it.
    RestoreBlocked,
    /// metad was restored, and does not know yet which replicas are in sync.
    Unverified,
    /// Its gateway has read the bucket recently, but a scheduler cannot use it.
    BucketFailed,
    /// It has corrupt blocks that another replica may have. Blocks that no replica has make no copy worse than another.
    Corrupt,
}

impl Defect {
    /// Describes the defect as a predicate, for a sentence about the replica.
    pub const fn description(self) -> &'static str {
        match self {
            Self::OutOfSync => "is out of sync",
            Self::Offline => "is offline",
            Self::S3Unreadable => "cannot read its backups",
            Self::NotReported => "has not been reported yet",
            Self::S3Unproved => "has not read its bucket recently",
            Self::RestoreBlocked => "cannot fetch the backup that it is restored from",
            Self::Unverified => "has not been verified since metad was restored",
            Self::BucketFailed => "needs a bucket that the scheduler cannot use",
            Self::Corrupt => "has corrupt blocks",
        }
    }
}

const fn is_unreadable(s3: &S3ReplicaView) -> bool {
    s3.damaged || !s3.problem.is_empty()
}

/// Returns whether a gateway, a scheduler or a verification has found a problem of an S3 replica.
pub const fn has_problem(s3: &S3ReplicaView) -> bool {
    is_unreadable(s3) || !s3.bucket_failure.is_empty()
}

/// Returns the most serious reason why a copy is not usable.
pub fn defect(volume: &VolumeView, slice: &SliceView) -> Option<Defect> {
    let s3 = volume.s3_replica.as_ref().filter(|_| slice.layer.is_s3());
    let checks = [
        (Defect::OutOfSync, !slice.in_sync),
        (Defect::Offline, slice.liveness >= Liveness::Suspect),
        (Defect::S3Unreadable, s3.is_some_and(is_unreadable)),
        (Defect::NotReported, slice.liveness == Liveness::Unknown),
        (Defect::S3Unproved, s3.is_some_and(|s3| s3.unproved)),
        (Defect::RestoreBlocked, slice.restore_blocked),
        (Defect::Unverified, volume.unverified.is_some()),
        (Defect::BucketFailed, s3.is_some_and(has_problem)),
        (Defect::Corrupt, slice.corrupt_blocks > 0),
    ];
    checks
        .into_iter()
        .find_map(|(defect, applies)| applies.then_some(defect))
}

/// Returns whether another copy may be stopped or discarded because this one exists.
pub fn is_usable(volume: &VolumeView, slice: &SliceView) -> bool {
    defect(volume, slice).is_none()
}

/// Returns whether a failed copy may be rebuilt from this one without asking the operator. Waiting for a usable copy
/// would leave all other data without redundancy, because of a few blocks or a fault of the scheduler's machine.
pub fn is_repair_source(volume: &VolumeView, slice: &SliceView) -> bool {
    defect(volume, slice).is_none_or(|defect| defect >= Defect::BucketFailed)
}

/// Returns false if the copy is known not to serve reads. Only that makes a volume unavailable.
pub fn may_serve(volume: &VolumeView, slice: &SliceView) -> bool {
    defect(volume, slice).is_none_or(|defect| defect >= Defect::NotReported)
}

/// Returns whether a restored metad records a copy whose store has reported that it does not have the data.
pub(crate) fn is_absent(volume: &VolumeView, slice: &SliceView) -> bool {
    volume
        .unverified
        .as_ref()
        .is_some_and(|blockers| blockers.absent.contains(&slice.nsid))
}

/// Returns a lower bound for the number of blocks that no replica can read.
pub fn lost_blocks(volume: &VolumeView) -> u32 {
    let in_sync = volume.slices.iter().filter(|s| s.in_sync);
    in_sync.map(|s| s.lost_blocks).max().unwrap_or(0)
}

/// Counts, for each distinct shard layout of the volume, the in-sync replicas on slices that `counts` accepts. An S3
/// replica counts as one of them.
pub fn in_sync_replicas(
    volume: &VolumeView,
    counts: impl Fn(&SliceView) -> bool,
) -> impl Iterator<Item = usize> {
    let slices = volume.slices.iter().filter(move |s| s.in_sync && counts(s));
    let shard_groups = slices.map(|s| volume.map.shape.shard_group(s.layer, s.position));
    let shard_groups: BTreeSet<ShardGroup> = shard_groups.collect();
    let is_counted = move |shard_group| shard_groups.contains(&shard_group);
    let shards = volume.map.existing_period();
    shards.map(move |shard| {
        let s3 = usize::from(is_counted(volume.map.s3_group_of(shard)));
        volume.map.replicas_in_distinct_domains(shard, &is_counted) + s3
    })
}

/// Returns the smallest count of [`in_sync_replicas`].
pub fn fewest_copies(volume: &VolumeView, counts: impl Fn(&SliceView) -> bool) -> usize {
    in_sync_replicas(volume, counts).min().unwrap_or(0)
}

/// Like [`fewest_copies`], but returns the number that `--min-in-sync` applies to. An S3 replica counts only for a shard
/// that has no full replica.
pub fn fewest_for_io(volume: &VolumeView, counts: impl Fn(&SliceView) -> bool) -> usize {
    let full = fewest_copies(volume, |s| !s.layer.is_s3() && counts(s));
    full.max(fewest_copies(volume, counts).min(1))
}

/// Names one of the selected copies that is in sync but not usable, as a clause that ends a refusal. Returns an empty
/// text if there is none.
pub(crate) fn why_unusable(volume: &VolumeView, selected: impl Fn(&SliceView) -> bool) -> String {
    let mut slices = volume.slices.iter().filter(|s| s.in_sync && selected(s));
    let clause = slices.find_map(|s| {
        let (store, server, why) = (
            s.store.real_id(),
            &s.server_name,
            defect(volume, s)?.description(),
        );
        Some(format!(
            ", because the replica of {store} on {server} {why}"
        ))
    });
    clause.unwrap_or_default()
}
