//! Chooses the out-of-sync replicas with which a volume continues after its last in-sync replica was lost (rule D14).

use super::reverted::{lacks_snapshot, stale_head};
use crate::held_slices::{in_state, is_held, rivals_of_images};
use crate::problem::Problem;
use control_api::{Liveness, SliceView, VolumeView};
use control_state::{HoldState, Phase, StaleAcceptance};
use shardmap::generations::VolumeGenerations;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Generation, Lba, Nsid, REGION_BLOCKS, RegionIndex, ReplicaId, ShardIndex};
use slice::SliceStatus;
use std::collections::{BTreeMap, BTreeSet};

/// What a store has reported about its slice.
#[derive(Clone, Debug, Default)]
pub struct Found {
    pub status: SliceStatus,
    pub has: VolumeGenerations,
}

impl Found {
    /// Returns whether the slice was in the middle of a resilver, so that its data belongs to no single moment.
    pub fn is_partial(&self) -> bool {
        self.status.incomplete || self.status.unfinished == Unfinished::Resilver
    }

    /// Returns whether the slice was still in sync when the image of a held replica was taken, or later.
    fn is_newer_than(&self, held: &SliceView) -> bool {
        let image = held.hold.filter(|hold| hold.state != HoldState::Report);
        !self.is_partial() && image.is_some_and(|it| self.status.stamp_seq >= it.image.stamp_seq)
    }

    /// A greater value means better data.
    fn rank(&self) -> impl Ord + use<> {
        let status = &self.status;
        let is_whole = (!self.is_partial(), !status.incomplete);
        (is_whole, status.stamp_seq, self.has.head)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The replicas whose older data the volume continues with.
    pub accepted: BTreeSet<ReplicaId>,
    /// The accepted replicas that were in the middle of a resilver.
    pub partial: BTreeSet<ReplicaId>,
    /// The accepted replicas that the next holder must compare with the other members, because they share shards.
    pub overlapping: BTreeSet<ReplicaId>,
    /// Some shards still have an in-sync replica, so the volume gets data of different moments.
    pub is_mixed: bool,
    /// The command for metad, with the epoch and membership of the listing.
    pub acceptance: StaleAcceptance,
}

/// Iterates over the slices whose state decides the choice.
pub fn readable(volume: &VolumeView) -> impl Iterator<Item = &SliceView> {
    let slices = volume.slices.iter();
    slices.filter(|it| it.liveness == Liveness::Online && (it.in_sync || may_be_accepted(it)))
}

fn may_be_accepted(slice: &SliceView) -> bool {
    slice.liveness == Liveness::Online
        && slice.confirmed
        && !slice.layer.is_s3()
        && !is_held(slice)
        && slice.recreation_obstacle.is_empty()
}

fn slices_of(volume: &VolumeView, shard: ShardIndex) -> impl Iterator<Item = &SliceView> {
    let slices = volume.slices.iter();
    slices.filter(move |it| volume.map.stores_of(shard).any(|store| store == it.store))
}

fn serves(slice: &SliceView) -> bool {
    slice.in_sync && slice.liveness < Liveness::Suspect
}

/// Iterates over the shards without a reachable in-sync replica, unless metad is about to choose a held one.
fn unserved_shards(volume: &VolumeView) -> impl Iterator<Item = ShardIndex> {
    let shards = volume.map.existing_period();
    shards.filter(move |shard| !slices_of(volume, *shard).any(|it| serves(it) || is_held(it)))
}

/// Returns whether only the acceptance of older data, or the return of a store, can make the volume available.
pub fn is_needed(volume: &VolumeView) -> bool {
    let has_candidate = |shard| slices_of(volume, shard).any(may_be_accepted);
    let mut shards = unserved_shards(volume).peekable();
    volume.unverified.is_none()
        && matches!(volume.phase, Phase::Ready | Phase::RollingBack)
        && volume.slices.iter().any(|it| it.in_sync)
        && shards.peek().is_some()
        && shards.all(has_candidate)
}

/// Names the command that continues with an out-of-sync replica, if that replica cannot be resilvered.
pub(crate) fn problem(volume: &VolumeView, slice: &SliceView) -> Option<Problem> {
    let has_slice = |shard| slices_of(volume, shard).any(|it| it.store == slice.store);
    let applies =
        is_needed(volume) && may_be_accepted(slice) && unserved_shards(volume).any(has_slice);
    applies.then(|| {
        let (store, server) = (slice.store.real_id(), &slice.server_name);
        Problem::new(
            format!("{store} on {server} is out of sync, and no in-sync replica is reachable to resilver it"),
            format!(
                "bring back an in-sync store, or, if the newer data is permanently lost, continue with the older data: \
                 `ubsctl volume accept-stale {}`",
                volume.name
            ),
        )
    })
}

/// Refuses a volume whose newer data may still be available. `all` lists the volumes of the cluster.
pub fn check(volume: &VolumeView, all: &[VolumeView]) -> Result<(), String> {
    let name = &volume.name;
    if volume.unverified.is_some() {
        return Err(format!(
            "volume {name} has not been verified since metad was restored; see `ubsctl volume explain {name}`"
        ));
    }
    let is_undecided =
        |it: &&SliceView| matches!(it.liveness, Liveness::Unknown | Liveness::Suspect);
    if let Some(slice) = volume.slices.iter().find(is_undecided) {
        return Err(format!(
            "{} has a replica of volume {name}, and may come back at any moment; try again when `ubsctl server ls` \
             shows it as online or offline",
            slice.server_name
        ));
    }
    let asks = in_state(volume, HoldState::Operator).next().is_some();
    let needs_image =
        |shard| slices_of(volume, shard).any(is_held) && !slices_of(volume, shard).any(serves);
    if !asks && volume.map.existing_period().any(needs_image) {
        return Err(image_may_be_newer(volume));
    }
    let Some(clone) = undecided_clone(volume, all) else {
        return Ok(());
    };
    let remedy = match is_needed(clone) {
        true => format!("run `ubsctl volume accept-stale {}` first", clone.name),
        false => format!("first follow `ubsctl volume explain {}`", clone.name),
    };
    Err(format!(
        "clone {} of volume {name} has lost its in-sync replicas too; {remedy}",
        clone.name
    ))
}

/// Returns a direct or indirect clone that may need its own out-of-sync replicas. metad would recreate them together
/// with those of the volume.
fn undecided_clone<'a>(volume: &VolumeView, all: &'a [VolumeView]) -> Option<&'a VolumeView> {
    let is_clone = |it: &&VolumeView| it.begins_with.is_some_and(|of| of.volume == volume.id);
    all.iter().filter(is_clone).find_map(|clone| {
        let is_undecided = is_needed(clone) || !rivals_of_images(clone).is_empty();
        undecided_clone(clone, all).or((is_undecided && !clone.is_deleted()).then_some(clone))
    })
}

/// Chooses the newest replica for each shard that has no in-sync one. `found` has the [`readable`] slices, and
/// `snapshots` the complete snapshots. Returns `None` if there is no such shard.
pub fn choose(
    volume: &VolumeView,
    found: &BTreeMap<Nsid, Found>,
    snapshots: &BTreeSet<Generation>,
) -> Result<Option<Choice>, String> {
    let read = |slice: &SliceView| Some((slice.store, found.get(&slice.nsid)?));
    let current = volume
        .slices
        .iter()
        .filter(|it| it.in_sync)
        .filter_map(read);
    let current = current.filter(|(store, found)| is_current(volume, *store, found));
    let current: BTreeSet<ReplicaId> = current.map(|(store, _)| store).collect();
    let mut accepted = BTreeMap::new();
    for shard in volume.map.existing_period() {
        if slices_of(volume, shard).any(|it| current.contains(&it.store)) {
            continue;
        }
        let candidates = slices_of(volume, shard).filter(|it| may_be_accepted(it));
        let best = candidates
            .filter_map(read)
            .max_by_key(|(store, found)| (found.rank(), accepted.contains_key(store)));
        let mut images = slices_of(volume, shard).filter(|it| is_held(it));
        if images.any(|image| best.is_none_or(|(_, found)| !found.is_newer_than(image))) {
            return Err(image_may_be_newer(volume));
        }
        accepted.extend([best.ok_or_else(|| no_replica(volume))?]);
    }
    if accepted.is_empty() {
        return Ok(None);
    }
    let members: BTreeSet<ReplicaId> = current.iter().chain(accepted.keys()).copied().collect();
    let is_older = |(store, theirs): &(ReplicaId, &Found)| {
        let is_behind = |ours: &&Found| {
            theirs.status.stamp_seq <= ours.status.stamp_seq && theirs.has.head <= ours.has.head
        };
        !members.contains(store) && !theirs.is_partial() && accepted.values().all(is_behind)
    };
    let older = volume.slices.iter().filter_map(read).filter(is_older);
    // The snapshots of an incomplete slice are not trusted (rule N7).
    let is_lost = |snapshot: &Generation| {
        let mut found = accepted.values();
        found.any(|it| it.status.incomplete || lacks_snapshot(&it.has, *snapshot))
    };
    let records = accepted.values().map(|it| it.status.unfinished);
    let stores = || accepted.keys().copied();
    Ok(Some(Choice {
        accepted: stores().collect(),
        partial: stores().filter(|it| accepted[it].is_partial()).collect(),
        overlapping: stores()
            .filter(|it| shares_shard(volume, *it, &members))
            .collect(),
        is_mixed: !current.is_empty(),
        acceptance: StaleAcceptance {
            epoch: volume.epoch,
            seq: volume.seq,
            older: older.map(|(store, _)| store).collect(),
            lost_snapshots: snapshots.iter().copied().filter(is_lost).collect(),
            unfinished: Unfinished::among(records.filter(|it| *it != Unfinished::Resilver)),
            members,
        },
    }))
}

/// Returns whether an in-sync replica can serve. One that an interrupted command has accepted may not have been
/// completed, or may not have reached the volume's head.
fn is_current(volume: &VolumeView, replica: ReplicaId, found: &Found) -> bool {
    let head = Generation(volume.head.0 - u32::from(!volume.pending_snapshot.is_empty()));
    let is_behind = !volume.map.is_s3_store(replica) && stale_head(&found.has, head).is_some();
    !(found.status.incomplete || volume.reverted && is_behind)
}

fn image_may_be_newer(volume: &VolumeView) -> String {
    let (name, rivals) = (&volume.name, rivals_of_images(volume));
    match rivals.iter().find(|it| it.liveness != Liveness::Online) {
        Some(SliceView {
            store, server_name, ..
        }) => format!(
            "{} on {server_name} is offline, and may have the newest data of volume {name}; start it, or, if it is \
             permanently lost, run `ubsctl volume accept-reverted {name}`",
            store.real_id()
        ),
        None => format!(
            "a reverted store holds a replica of volume {name}, which may be newer than the stale ones; `ubsctl volume \
             explain {name}` says how to continue with it"
        ),
    }
}

fn no_replica(volume: &VolumeView) -> String {
    format!(
        "some data of volume {} has no reachable full replica; start the servers of its other replicas, or restore it \
         from a backup",
        volume.name
    )
}

fn shares_shard(volume: &VolumeView, replica: ReplicaId, members: &BTreeSet<ReplicaId>) -> bool {
    volume.map.existing_period().any(|shard| {
        let here = || {
            volume
                .map
                .stores_of(shard)
                .filter(|it| members.contains(it))
        };
        here().any(|it| it == replica) && here().count() > 1
    })
}

/// Iterates over the regions of a replica. Their write-intent bits make the next holder compare them.
pub fn regions_of(volume: &VolumeView, replica: ReplicaId) -> impl Iterator<Item = RegionIndex> {
    let (map, blocks) = (&volume.map, u64::from(REGION_BLOCKS));
    let regions = (0..).map(move |region| (RegionIndex(region), Lba(u64::from(region) * blocks)));
    let regions = regions.take_while(|(_, first)| first.0 < map.size_blocks);
    let is_held = move |first| {
        map.stores_of(map.shape.shard_of(first))
            .any(|it| it == replica)
    };
    regions.filter_map(move |(region, first)| is_held(first).then_some(region))
}

#[cfg(test)]
mod test;
