//! Decides whether a volume can be recovered from its slices, and with which replicas, size and snapshots.

use crate::membership::{Membership, slots_of};
use crate::report::{Doubt, Obstacle};
use crate::stamps::{Freshness, freshness, was_joining};
use crate::survey::Found;
use crate::{backups, blank_replicas, layout};
use control_state::{AdoptedBackups, Origin, State, Volume};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::VolumeMap;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, MembershipSeq, ShardIndex};
use std::collections::BTreeSet;

pub(crate) const PARENTS_DIFFER: Obstacle = Obstacle::Contradiction("parents");

/// Everything that the stores show about a volume that can be recovered.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) map: VolumeMap,
    /// The slices of the map that exist, in slot order.
    pub(crate) slices: Vec<Found<'a>>,
    /// The replica slots that are in sync.
    pub(crate) in_sync: BTreeSet<u16>,
    /// Those of them that missed the last stamp or attach.
    pub(crate) lagging: BTreeSet<u16>,
    pub(crate) seq: MembershipSeq,
    pub(crate) epoch: Epoch,
    pub(crate) generations: VolumeGenerations,
    pub(crate) clone_of: Option<Origin>,
    /// The doubt that the operator has accepted.
    pub(crate) doubt: Option<Doubt>,
    /// The number of slices that are not in the map.
    pub(crate) unused_slices: usize,
    pub(crate) backups: AdoptedBackups,
    pub(crate) had_s3_replica: bool,
    pub(crate) unfinished: Unfinished,
}

/// Evaluates all slices of one volume. `state` has the volumes that were recovered so far, including its parent.
/// `has_gaps` says that some store of the cluster may not have been read.
pub(crate) fn recover<'a>(
    state: &State,
    has_gaps: bool,
    all: &[Found<'a>],
    clone_of: Option<Origin>,
    accept_stale: bool,
) -> Result<Plan<'a>, Obstacle> {
    let membership = Membership::of(all)?;
    let parent = clone_of.map(|origin| &state.volumes[&origin.volume]);
    let (mut members, mut stale) = usable_slices(state, &membership, clone_of.is_some());
    add_last_copies(&mut members, &mut stale, &membership, has_gaps);
    // An out-of-sync slice may read from a backup that was deleted, or belongs to another history.
    stale.retain(|found| !backups::reads_from_backup(found.slice));
    layout::checked_strides(&members)?;
    let (in_sync, lagging) = choose_in_sync(&members, &membership).map_err(|shard| {
        let holds = |m: &&Found<'_>| m.slice.shape.holds(m.slice.slot, shard);
        match membership.members.iter().find(holds).map(|m| m.slice) {
            Some(slice) if slice.s3 => Obstacle::OnlyS3Replica(shard),
            Some(slice) if slice.restoring => Obstacle::UnfinishedRestore(shard),
            Some(_) | None => Obstacle::MissingShard(shard),
        }
    })?;

    let mut slices = [members, stale].concat();
    let nsids: BTreeSet<_> = slices.iter().map(|found| found.slice.nsid).collect();
    if nsids.len() < slices.len() || nsids.iter().any(|nsid| state.slices.contains_key(nsid)) {
        return Err(Obstacle::DuplicateNsid);
    }
    let mut map = match parent {
        Some(parent) => layout::map_of_clone(state, parent, &slices)?,
        None => layout::map_of(&slices)?,
    };
    map.size_blocks = smallest_size(&in_sync);
    set_replica_count(&mut map, parent, has_gaps, &membership, all);
    match parent {
        Some(parent) => blank_replicas::add_beside(parent, &mut map, all),
        None => blank_replicas::add(state, &mut map, all),
    }
    // metad needs a store even for the shards that the volume would get if it grew.
    if let Some(shard) = map.period().find(|s| !layout::has_full_replica(&map, *s)) {
        return Err(Obstacle::MissingShard(shard));
    }

    let never_attached = || doubt_without_stamps(&map, parent, has_gaps, &membership);
    let doubt = membership.doubt.clone().or_else(never_attached);
    let doubt = doubt.or_else(|| doubt_about_joins(&membership).filter(|_| has_gaps));
    if let Some(doubt) = doubt.clone().filter(|_| !accept_stale) {
        return Err(Obstacle::MayBeStale(doubt));
    }
    let unfinished = Unfinished::among(in_sync.iter().map(|found| found.slice.stamp.unfinished));
    let in_sync = slots_of(&in_sync);
    slices.sort_by_key(|found| found.slice.slot);
    // Another in-sync set needs a newer version, so that the first holder prefers it to the stamps.
    let seq = membership.stamp.seq.0 + u64::from(in_sync != membership.stamp.in_sync);
    let epochs = all.iter().map(|found| found.slice.epoch);
    Ok(Plan {
        generations: generations_of(&slices, &in_sync)?,
        seq: MembershipSeq(seq),
        epoch: epochs.max().unwrap_or_default(),
        unused_slices: all.len() - slices.len(),
        backups: backups::of_slices(&slices)?,
        had_s3_replica: all.iter().any(|found| found.slice.s3),
        map,
        slices,
        in_sync,
        lagging,
        clone_of,
        doubt,
        unfinished,
    })
}

/// Returns the members and the stale slices that metad can record.
fn usable_slices<'a>(
    state: &State,
    membership: &Membership<'a>,
    is_clone: bool,
) -> (Vec<Found<'a>>, Vec<Found<'a>>) {
    let usable = |slices: &[Found<'a>]| {
        let mut slices = slices.to_vec();
        slices.retain(|found| {
            is_usable(state, *found, is_clone)
                && !backups::has_missed_end_of_restore(found.slice, &membership.members)
        });
        slices
    };
    (usable(&membership.members), usable(&membership.stale))
}

/// If the members lack a shard, adds the slices that are in an in-sync slot but cannot prove that they are its member.
/// The membership still reports their slots as missing, so the operator must accept the result.
fn add_last_copies<'a>(
    members: &mut Vec<Found<'a>>,
    stale: &mut Vec<Found<'a>>,
    membership: &Membership<'_>,
    has_gaps: bool,
) {
    let top = members.iter().map(|found| found.slice.head.0).max();
    let Some(top) = top.filter(|_| missing_shard(members).is_some()) else {
        return;
    };
    let size_blocks = smallest_size(members);
    members.extend(stale.extract_if(.., |Found { slice, .. }| {
        let may_be_member = match freshness(slice, membership.stamp) {
            Freshness::OneBehind => true,
            Freshness::Outdated => !has_gaps, // its successor may be on a store that was not read
            Freshness::Current | Freshness::NotInSync => false,
        };
        may_be_member && slice.head.0 + 1 >= top && slice.size_blocks >= size_blocks
    }));
}

/// Returns the slots whose slices may have failed to join, so that the members are on stores that were not read.
fn doubt_about_joins(membership: &Membership<'_>) -> Option<Doubt> {
    let mut joining = membership.members.clone();
    joining.retain(|found| was_joining(found.slice, membership.stamp.seq));
    (!joining.is_empty()).then(|| Doubt::MissingMembers(slots_of(&joining)))
}

/// Returns whether the rebuilt metad can describe a slice to its store. It must know the backup or parent that the
/// slice reads from.
pub(crate) fn is_usable(state: &State, Found { store, slice }: Found<'_>, is_clone: bool) -> bool {
    let is_recorded = |nsid| {
        state
            .slices
            .get(&nsid)
            .is_some_and(|s| s.store.real_id() == store && !s.dropped)
    };
    let parent = slice.parent.filter(|_| is_clone);
    (!backups::reads_from_backup(slice) || backups::is_known(state, slice))
        && parent.is_none_or(|parent| is_recorded(parent.nsid))
}

/// Returns the snapshot that a clone starts from, or `None` if the volume is not a clone. One slice without a parent
/// shows that a flatten has begun. The storageds then flatten the others, and keep their parents until then.
pub(crate) fn origin_of(state: &State, all: &[Found<'_>]) -> Result<Option<Origin>, Obstacle> {
    let full = || all.iter().filter(|found| !found.slice.s3);
    if full().next().is_none() || full().any(|found| found.slice.parent.is_none()) {
        return Ok(None);
    }
    let origins = full()
        .filter(|found| is_usable(state, **found, true))
        .map(|found| {
            let parent = found.slice.parent?;
            Some((state.slices[&parent.nsid].volume, parent.generation))
        });
    let mut origins: BTreeSet<_> = origins.collect();
    if origins.len() > 1 {
        return Err(PARENTS_DIFFER);
    }
    let (volume, generation) = origins
        .pop_first()
        .flatten()
        .ok_or(Obstacle::ParentLeftOut)?;
    match state.volumes[&volume]
        .generations()
        .snapshots
        .get(&generation)
    {
        Some(SnapshotState::Complete) => Ok(Some(Origin { volume, generation })),
        Some(SnapshotState::Pending) | None => Err(Obstacle::ParentSnapshotMissing(generation)),
    }
}

/// Returns the members to record as in sync and the slots of those that lag, or a shard that no member holds.
///
/// A member that missed the last stamp or the last attach is usually current, but a reverted disk looks the same. It
/// is therefore resilvered, unless the volume depends on it.
fn choose_in_sync<'a>(
    members: &[Found<'a>],
    membership: &Membership<'_>,
) -> Result<(Vec<Found<'a>>, BTreeSet<u16>), ShardIndex> {
    let newest_epoch = members.iter().map(|found| found.slice.epoch).max();
    let mut lagging = members.to_vec();
    lagging.retain(|Found { slice, .. }| {
        slice.held || slice.stamp.seq != membership.stamp.seq || Some(slice.epoch) != newest_epoch
    });
    lagging.sort_by_key(|Found { slice, .. }| {
        // A reverted S3 slice never takes precedence over a full replica (rule V17).
        let is_reverted_s3 = slice.held && slice.s3;
        (!is_reverted_s3, !slice.held, slice.stamp.seq, slice.epoch)
    });
    let mut chosen = members.to_vec();
    for oldest in &lagging {
        let mut others = chosen.clone();
        others.retain(|found| found.slice.slot != oldest.slice.slot);
        if missing_shard(&others).is_none() {
            chosen = others;
        }
    }
    let needed = &slots_of(&lagging) & &slots_of(&chosen);
    missing_shard(&chosen).map_or(Ok((chosen, needed)), Err)
}

/// A volume grows only after its in-sync slices have, so no data lies beyond the smallest of them (rule T12).
fn smallest_size(slices: &[Found<'_>]) -> u64 {
    let sizes = slices.iter().map(|found| found.slice.size_blocks);
    sizes.min().unwrap_or(0)
}

/// Returns a shard of the volume that none of these slices holds.
fn missing_shard(slices: &[Found<'_>]) -> Option<ShardIndex> {
    let Some(any) = slices.first() else {
        return Some(ShardIndex(0));
    };
    let shards = smallest_size(slices).div_ceil(u64::from(any.slice.shape.shard_blocks));
    // The distribution repeats after a common multiple of the strides.
    let strides: BTreeSet<u16> = slices
        .iter()
        .map(|found| found.slice.shape.stride)
        .collect();
    let period = strides
        .into_iter()
        .map(u64::from)
        .fold(1, u64::saturating_mul);
    let count = u32::try_from(shards.min(period)).expect("sizes were checked");
    let is_held = |shard| {
        slices
            .iter()
            .any(|f| f.slice.shape.holds(f.slice.slot, shard))
    };
    (0..count).map(ShardIndex).find(|shard| !is_held(*shard))
}

fn set_replica_count(
    map: &mut VolumeMap,
    parent: Option<&Volume>,
    has_gaps: bool,
    membership: &Membership<'_>,
    all: &[Found<'_>],
) {
    let s3 = all.iter().filter(|found| found.slice.s3);
    let mapped = map.slots().map(|(slot, _)| slot);
    let explained: BTreeSet<u16> = mapped.chain(s3.map(|found| found.slice.slot)).collect();
    let stamp = membership.stamp;
    let unexplained = match membership.is_stamped() {
        true => &(&stamp.members | &membership.diverged) - &explained,
        false => &(0..map.shape.stride).collect() - &explained,
    };
    let lost = match has_gaps && membership.is_stamped() {
        true => &stamp.members - &explained,
        false => &stamp.in_sync - &explained,
    };
    let most = parent.map_or(u8::MAX, |parent| parent.map.replicas());
    let replicas = layout::replica_count(map, &lost, &unexplained).min(most);
    layout::set_replica_count(map, replicas);
}

/// Returns a doubt if no slice was ever stamped, and one may be missing. The first holder may have found only that one.
fn doubt_without_stamps(
    map: &VolumeMap,
    parent: Option<&Volume>,
    has_gaps: bool,
    membership: &Membership<'_>,
) -> Option<Doubt> {
    let positions = slots_of(&membership.members).into_iter();
    let positions: BTreeSet<u16> = positions.map(|slot| slot % map.shape.stride).collect();
    // A clone need not have a slice wherever its parent has one.
    let lacks_position = parent.is_none() && positions.len() < usize::from(map.shape.stride);
    let may_lack_slice = has_gaps || lacks_position || !membership.stale.is_empty();
    (!membership.is_stamped() && may_lack_slice).then_some(Doubt::NeverStamped)
}

/// Returns the generations that the first holder will find on these slices (rule T6).
fn generations_of(
    slices: &[Found<'_>],
    in_sync: &BTreeSet<u16>,
) -> Result<VolumeGenerations, Obstacle> {
    let of = |is_member: bool| -> Vec<VolumeGenerations> {
        let some = slices.iter().map(|found| found.slice);
        let some = some.filter(|slice| in_sync.contains(&slice.slot) == is_member);
        some.map(|slice| slice.generations()).collect()
    };
    let (members, others) = (of(true), of(false));
    let (members, others): (Vec<_>, Vec<_>) = (members.iter().collect(), others.iter().collect());
    let generations = VolumeGenerations::from_stores(&members, &others, true);
    match generations.is_valid() {
        true => Ok(generations),
        false => Err(Obstacle::Contradiction("snapshots")),
    }
}
