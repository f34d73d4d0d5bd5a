//! Decides from the stamps which slices of a volume hold every flushed write.
//!
//! The newest stamp names the in-sync replica slots. If each of them has a slice with an intact stamp, no later
//! membership has acknowledged a write (rules T2 to T4). Otherwise the missing slice may have gone on alone, and the
//! result is in doubt.

use crate::inventory::{Slice, Stamp};
use crate::report::{Doubt, Obstacle};
use crate::stamps::{Freshness, InSyncSet, freshness};
use crate::survey::Found;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(crate) struct Membership<'a> {
    /// The newest stamp. Its `seq` is 0 if the volume was never attached.
    pub(crate) stamp: &'a Stamp,
    /// The slices that are in sync according to the stamp.
    pub(crate) members: Vec<Found<'a>>,
    /// The slices that can be resilvered from the members.
    pub(crate) stale: Vec<Found<'a>>,
    /// The slots of the slices that may belong to another history, and must not be recorded.
    pub(crate) diverged: BTreeSet<u16>,
    pub(crate) doubt: Option<Doubt>,
}

impl<'a> Membership<'a> {
    /// Evaluates the slices of one volume. There must be at least one.
    pub(crate) fn of(slices: &[Found<'a>]) -> Result<Self, Obstacle> {
        let stamp = newest_stamp(slices)?.expect("there is a slice");
        let mut slices = slices.to_vec();
        let diverged = slices.extract_if(.., |found| may_have_diverged(found.slice, stamp));
        let diverged = diverged.map(|found| found.slice.slot).collect();
        let current = one_per_slot(&slices, stamp);
        let newest_epoch = current.iter().map(|found| found.slice.epoch).max();
        let (mut members, mut stale): (Vec<_>, Vec<_>) = current.into_iter().partition(|found| {
            is_member(found.slice, stamp, Some(found.slice.epoch) == newest_epoch)
        });
        // A snapshot is complete on all members before the next one begins, so their heads differ by at most one.
        let top = members.iter().map(|m| m.slice.head.0).max().unwrap_or(0);
        stale.extend(members.extract_if(.., |member| member.slice.head.0 + 1 < top));
        let bottom = members.iter().map(|m| m.slice.head.0).min();
        let is_ahead = |other: &mut Found<'_>| bottom.is_some_and(|b| other.slice.head.0 > b + 1);
        let ahead = stale.extract_if(.., is_ahead).count();

        let missing = &stamp.in_sync - &slots_of(&members);
        let doubt = if !missing.is_empty() {
            Some(Doubt::MissingMembers(missing))
        } else if members.iter().any(|found| found.slice.held) {
            Some(Doubt::Reverted)
        } else {
            (ahead > 0).then_some(Doubt::NewerSnapshots)
        };
        Ok(Self {
            stamp,
            members,
            stale,
            diverged,
            doubt,
        })
    }

    pub(crate) const fn is_stamped(&self) -> bool {
        self.stamp.seq.0 > 0
    }
}

pub(crate) fn newest_stamp<'a>(slices: &[Found<'a>]) -> Result<Option<&'a Stamp>, Obstacle> {
    let stamps = || slices.iter().map(|found| &found.slice.stamp);
    let newest = stamps().max_by_key(|s| InSyncSet::from(*s).recency());
    if newest
        .map(InSyncSet::from)
        .is_some_and(|set| stamps().any(|s| set.contradicts(s.into())))
    {
        return Err(Obstacle::Contradiction("in-sync sets of the same version"));
    }
    Ok(newest)
}

/// Iterates over the intact slices that have this stamp and are in this slot.
pub(crate) fn claims<'a>(
    slices: &[Found<'a>],
    stamp: &Stamp,
    slot: u16,
) -> impl Iterator<Item = Found<'a>> {
    let slices = slices.iter().copied();
    slices.filter(move |Found { slice, .. }| {
        slice.slot == slot && slice.stamp.seq == stamp.seq && !slice.incomplete
    })
}

/// Returns whether no holder can have written to these slices. Only an open-access volume is written without a stamp.
pub(crate) fn were_never_attached(slices: &[Found<'_>]) -> bool {
    slices.iter().all(|Found { slice, .. }| {
        slice.stamp.seq.0 == 0 && !slice.open_access && (!slice.incomplete || slice.epoch.0 == 0)
    })
}

pub(crate) fn slots_of(slices: &[Found<'_>]) -> BTreeSet<u16> {
    slices.iter().map(|found| found.slice.slot).collect()
}

/// Returns whether a slice was last used before an earlier restore or rebuild of metad. The volume may have continued
/// without it, and reused the generations of its snapshots for other data. A resilver would keep those snapshots, and
/// rule T8 would delete the ones that the slice lacks.
pub(crate) fn may_have_diverged(slice: &Slice, newest: &Stamp) -> bool {
    let lineage = match (slice.stamp.seq.0, slice.epoch.0) {
        (0, 0) => return false,
        (0, _) => slice.epoch.lineage(),
        _ => slice.stamp.seq.lineage(),
    };
    lineage < newest.seq.lineage() && !awaits_first_stamp(slice, newest)
}

/// Returns whether the verification that ended that restore has opened a slice and found it in sync, but the holder has
/// stopped before it stamped the slice. The volume cannot have continued without it under that stamp.
fn awaits_first_stamp(slice: &Slice, newest: &Stamp) -> bool {
    newest.seq.0 == slice.epoch.lineage() << 48 && newest.in_sync.contains(&slice.slot)
}

/// Picks the slice that occupies each replica slot. A slot has several if a store that was removed still has its old
/// slice. The higher NSID is the later one, unless metad was restored in between, which the newest stamp reveals.
fn one_per_slot<'a>(slices: &[Found<'a>], newest: &Stamp) -> Vec<Found<'a>> {
    let mut ranked = slices.to_vec();
    ranked.sort_by_key(|Found { slice, .. }| {
        let has_newest_stamp = newest.seq.0 > 0 && slice.stamp.seq == newest.seq;
        (has_newest_stamp && !slice.incomplete, slice.nsid)
    });
    // An open-access volume has one replica, and no stamps that could tell it from an abandoned first attempt.
    let slot = |slice: &Slice| if slice.open_access { 0 } else { slice.slot };
    let by_slot: BTreeMap<_, _> = ranked.into_iter().map(|f| (slot(f.slice), f)).collect();
    by_slot.into_values().collect()
}

/// Returns whether a slice is the one that the newest stamp lists as in sync. A slice that was never stamped may be an
/// earlier occupant of the slot, unless the last holder has opened it.
fn is_member(slice: &Slice, newest: &Stamp, has_newest_epoch: bool) -> bool {
    match freshness(slice, newest) {
        Freshness::Current => true,
        Freshness::OneBehind => slice.stamp.seq.0 > 0 || has_newest_epoch,
        Freshness::Outdated | Freshness::NotInSync => false,
    }
}
