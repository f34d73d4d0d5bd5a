//! Decides whether a recorded volume has got other replicas since the metadata backup (rules T20 and T21), and
//! which of its recorded slices the verification may count (rule T23).
//!
//! Epochs play no part here, because a failed verification raises them on the recorded stores only.

mod placement;

use crate::hold::{Consent, Hold, NOT_ALL_USABLE, UNTRUSTED};
use crate::holdings::Holdings;
use crate::inventory::Stamp;
use crate::membership::{claims, may_have_diverged, newest_stamp, slots_of, were_never_attached};
use crate::report::Doubt;
use crate::stamps::{Freshness, freshness, stamp_proves_member, was_joining};
use crate::survey::Found;
use crate::volume::is_usable;
use control_state::{Adoption, Approval, FoundMembers, Volume};
use placement::Replicas;
use shardmap::units::{MembershipSeq, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What the inventories show about an in-sync slot of the newest membership.
#[derive(Clone, Copy, Debug)]
enum Occupant<'a> {
    Recorded,
    /// The slot may have been reused since this slice got its last stamp.
    Lagging(Found<'a>),
    New(Found<'a>),
    Missing,
}

pub(crate) fn plan(
    holdings: &Holdings<'_>,
    id: VolumeId,
    record: &Volume,
    consent: Consent,
) -> Result<Option<Adoption>, Hold> {
    let all = holdings.slices_of(id);
    if all.is_empty() {
        holdings.await_all_stores(consent)?;
        return Err(Hold::Missing);
    }
    let stamp = newest_membership(record, all)?;
    let occupants = stamp
        .in_sync
        .iter()
        .map(|slot| Ok((*slot, occupant(holdings, record, all, &stamp, *slot)?)));
    let occupants: BTreeMap<u16, Occupant<'_>> = occupants.collect::<Result<_, Hold>>()?;
    let bases = bases_of_clones(holdings, all, &stamp);
    if !bases.is_empty() || !is_as_recorded(record, &stamp, &occupants) {
        holdings.await_all_stores(consent)?;
    }
    let is_settled = |it: &Occupant<'_>| matches!(it, Occupant::Recorded | Occupant::Missing);
    if is_half_created(record, all, &occupants) {
        check_half_created(record, all, &occupants, consent)?;
    } else if bases.is_empty() && occupants.values().all(is_settled) {
        return Ok(None); // the verification waits for a missing member (rule T2)
    }
    let has_stamp =
        |found: &Found<'_>| found.slice.stamp.seq == stamp.seq && !found.slice.incomplete;
    let is_confirmed = bases.is_empty()
        && all
            .iter()
            .any(|found| has_stamp(found) && holdings.is_recorded(*found));
    let mut replicas = Replicas {
        added: bases,
        ..Replicas::default()
    };
    let (mut missing, mut is_exact) = (BTreeSet::new(), true);
    for (slot, occupant) in &occupants {
        match occupant {
            Occupant::Missing => missing.insert(*slot),
            Occupant::Lagging(found) => {
                if !holdings.is_recorded(*found) {
                    replicas.added.push(*found);
                }
                missing.insert(*slot)
            }
            Occupant::Recorded => replicas.in_sync.insert(*slot),
            Occupant::New(found) => {
                replicas.added.push(*found);
                is_exact &= has_stamp(found);
                replicas.in_sync.insert(*slot)
            }
        };
    }
    leave_out_unusable(holdings, record, &mut replicas)?;
    keep_last_copies(holdings, record, all, &occupants, &mut replicas);
    if !missing.is_empty() && consent < Consent::AcceptStale {
        return Err(Hold::MayBeStale(Doubt::MissingMembers(missing)));
    }
    let is_reduced = replicas.in_sync != stamp.in_sync;
    consent.confirm(holdings.is_secure() && !is_confirmed, UNTRUSTED)?;
    consent.confirm(is_reduced || !is_exact, NOT_ALL_USABLE)?;
    Ok(Some(Adoption {
        // Another in-sync set needs a newer version, so that the first holder prefers it to the stamps.
        seq: MembershipSeq(stamp.seq.0.saturating_add(is_reduced.into())),
        may_be_stale: !missing.is_empty(),
        ..placement::adoption(holdings, id, record, &replicas)?
    }))
}

/// Returns whether the record can be kept without the inventories of other stores.
fn is_as_recorded(
    record: &Volume,
    newest: &Stamp,
    occupants: &BTreeMap<u16, Occupant<'_>>,
) -> bool {
    let recorded: BTreeSet<u16> = record.map.slots().map(|(slot, _)| slot).collect();
    occupants
        .values()
        .all(|it| matches!(it, Occupant::Recorded))
        && newest.members.is_subset(&recorded)
}

/// Returns whether no slice is stamped, and the verification would wait forever for one that may never have existed.
fn is_half_created(
    record: &Volume,
    all: &[Found<'_>],
    occupants: &BTreeMap<u16, Occupant<'_>>,
) -> bool {
    let mut awaited = record
        .map
        .slots()
        .filter(|(_, store)| !record.declared_lost.contains(store));
    all.iter().all(|found| found.slice.stamp.seq.0 == 0)
        && awaited.any(|(slot, _)| matches!(occupants.get(&slot), Some(Occupant::Missing)))
}

/// Allows such a volume to continue with the slices that exist. The operator must accept that, because a host may have
/// used only the missing ones.
fn check_half_created(
    record: &Volume,
    all: &[Found<'_>],
    occupants: &BTreeMap<u16, Occupant<'_>>,
    consent: Consent,
) -> Result<(), Hold> {
    let has_slice = |slot| matches!(occupants.get(&slot), Some(Occupant::Recorded));
    if were_never_attached(all) && !covers_all_shards(record, has_slice) {
        Err(Hold::NeverCreated { is_recorded: true })
    } else if consent < Consent::AcceptStale {
        Err(Hold::MayBeStale(Doubt::NeverStamped))
    } else {
        Ok(())
    }
}

/// Returns whether each shard has a recorded slot that `counts` accepts.
fn covers_all_shards(record: &Volume, counts: impl Fn(u16) -> bool) -> bool {
    let map = &record.map;
    map.existing_period().all(|shard| {
        map.slots()
            .any(|(slot, _)| counts(slot) && map.holds(map.group_of_slot(slot), shard))
    })
}

/// Returns what the verification of a volume whose record is kept may find.
pub fn approval(holdings: &Holdings<'_>, id: VolumeId, record: &Volume) -> Approval {
    let Ok((seq, mut members)) = apparent_members(holdings, id, record) else {
        return Approval::empty(id);
    };
    members.retain(|_, is_proved| *is_proved);
    Approval {
        volume: id,
        seq,
        members: members.into_keys().collect(),
    }
}

/// Returns the newest membership of a volume that has held slices and whose record is kept (rule B25).
///
/// A reverted store may have lost the only stamp that names another store, so all stores must have reported.
pub fn members_beside_held(
    holdings: &Holdings<'_>,
    id: VolumeId,
    record: &Volume,
) -> Option<FoundMembers> {
    let mut recorded = holdings.slices_of(id).to_vec();
    recorded.retain(|found| holdings.is_recorded(*found));
    let has_held = !record.holds.is_empty() || recorded.iter().any(|found| found.slice.held);
    if !has_held || !holdings.silent.is_empty() {
        return None;
    }
    let stamp = newest_membership(record, &recorded).ok()?;
    let members = approval(holdings, id, record).members;
    recorded.retain(|found| members.contains(&found.slice.nsid));
    let missing = &stamp.in_sync - &slots_of(&recorded);
    let is_lost = |slot: &u16| match record.map.slots().find(|(it, _)| it == slot) {
        Some((_, replica)) => record.declared_lost.contains(&replica),
        None => !record.declared_lost.is_empty(),
    };
    let (held, intact): (Vec<_>, Vec<_>) =
        recorded.iter().map(|it| it.slice).partition(|it| it.held);
    let size_blocks = intact.iter().map(|it| it.size_blocks).min();
    let size_blocks = size_blocks.or_else(|| held.iter().map(|it| it.size_blocks).max())?;
    missing.iter().all(is_lost).then(|| FoundMembers {
        // Another in-sync set needs a newer version, so that the first holder prefers it to the stamps.
        seq: MembershipSeq(stamp.seq.0.saturating_add((!missing.is_empty()).into())),
        members,
        held: held.iter().map(|it| it.nsid).collect(),
        size_blocks,
    })
}

/// Returns whether a holder would find a member for each shard, and none that [`approval`] leaves out.
pub(crate) fn is_verifiable(holdings: &Holdings<'_>, id: VolumeId, record: &Volume) -> bool {
    apparent_members(holdings, id, record).is_ok_and(|(_, members)| {
        let is_member = |slot| {
            let mut slices = record.slices_by_slot();
            slices.any(|(it, _, nsid)| it == slot && members.contains_key(&nsid))
        };
        members.values().all(|is_proved| *is_proved) && covers_all_shards(record, is_member)
    })
}

/// Returns the version that a holder finds on the recorded slices that have reported, and the slices that it counts as
/// members, each with whether the inventories prove that.
fn apparent_members(
    holdings: &Holdings<'_>,
    id: VolumeId,
    record: &Volume,
) -> Result<(MembershipSeq, BTreeMap<Nsid, bool>), Hold> {
    let all = holdings.slices_of(id);
    let mut recorded = all.to_vec();
    recorded.retain(|found| holdings.is_recorded(*found));
    let stamp = newest_membership(record, &recorded)?;
    recorded.retain(|found| freshness(found.slice, &stamp) != Freshness::NotInSync);
    let members = recorded.iter().map(|Found { slice, .. }| {
        let found = occupant(holdings, record, all, &stamp, slice.slot);
        (slice.nsid, matches!(found, Ok(Occupant::Recorded)))
    });
    Ok((stamp.seq, members.collect()))
}

/// Returns the newest membership among the record and the intact slices, as the verification does.
fn newest_membership(record: &Volume, all: &[Found<'_>]) -> Result<Stamp, Hold> {
    let mut newer = all.to_vec();
    newer.retain(|found| !found.slice.incomplete && found.slice.stamp.seq > record.seq);
    Ok(newest_stamp(&newer)?.cloned().unwrap_or_else(|| Stamp {
        seq: record.seq,
        in_sync: record
            .isr
            .iter()
            .filter_map(|store| record.map.slot_of(*store))
            .collect(),
        ..Stamp::default()
    }))
}

fn occupant<'a>(
    holdings: &Holdings<'_>,
    record: &Volume,
    all: &[Found<'a>],
    newest: &Stamp,
    slot: u16,
) -> Result<Occupant<'a>, Hold> {
    let is_newer = newest.seq > record.seq;
    let mut candidates: Vec<_> = claims(all, newest, slot).filter(|_| is_newer).collect();
    if candidates.is_empty() {
        let intact = all
            .iter()
            .filter(|found| found.slice.slot == slot && !found.slice.incomplete);
        candidates.extend(intact.filter(|found| {
            holdings.is_recorded(**found) || is_newer && !may_have_diverged(found.slice, newest)
        }));
    }
    let found = match candidates[..] {
        [] => return Ok(Occupant::Missing),
        [found] => found,
        _ => return Err(Hold::Ambiguous(slot)),
    };
    let is_proved = stamp_proves_member(found.slice, newest.seq);
    Ok(match (holdings.is_recorded(found), is_proved) {
        (true, true) => Occupant::Recorded,
        (true, false) if record_proves_member(record, slot, newest.seq) => Occupant::Recorded,
        (false, true) => Occupant::New(found),
        (false, false) if !was_joining(found.slice, newest.seq) => Occupant::Missing,
        (_, false) => Occupant::Lagging(found),
    })
}

/// Returns whether the record proves that its slice in this slot is the member that version `seq` lists there. It takes
/// two versions for one slice to leave and another to join.
pub fn record_proves_member(record: &Volume, slot: u16, seq: MembershipSeq) -> bool {
    let mut members = record.isr.iter();
    record.seq.0.saturating_add(1) >= seq.0
        && members.any(|store| record.map.slot_of(*store) == Some(slot))
}

/// Returns the unrecorded out-of-sync slices that clones read from. Other out-of-sync slices remain leftovers.
fn bases_of_clones<'a>(
    holdings: &Holdings<'_>,
    all: &[Found<'a>],
    newest: &Stamp,
) -> Vec<Found<'a>> {
    let is_base = |found: &Found<'_>| {
        let Found { store, slice } = *found;
        holdings.reader_of(store, slice.nsid).is_some()
            && !holdings.is_recorded(*found)
            && holdings.is_of_lost_history(slice)
            && !may_have_diverged(slice, newest)
            && !newest.in_sync.contains(&slice.slot)
            && all
                .iter()
                .filter(|other| other.slice.slot == slice.slot)
                .count()
                == 1
            && (holdings.await_parent(*found).is_err() || is_usable(holdings.state, *found, true))
    };
    all.iter().copied().filter(is_base).collect()
}

/// Removes the added slices that metad could not describe to their stores, and decides whether the volume is a clone.
fn leave_out_unusable(
    holdings: &Holdings<'_>,
    record: &Volume,
    replicas: &mut Replicas<'_>,
) -> Result<(), Hold> {
    let is_flattened = replicas
        .added
        .iter()
        .any(|found| !found.slice.s3 && found.slice.parent.is_none());
    replicas.clone_of = record.clone_of.filter(|_| !is_flattened);
    replicas
        .added
        .iter()
        .try_for_each(|found| holdings.await_parent(*found))?;
    let is_clone = replicas.clone_of.is_some();
    for unusable in replicas
        .added
        .extract_if(.., |found| !is_usable(holdings.state, *found, is_clone))
    {
        replicas.in_sync.remove(&unusable.slice.slot);
    }
    Ok(())
}

/// Keeps a lagging slice in sync if one of its shards has no other member. The operator must accept that.
fn keep_last_copies(
    holdings: &Holdings<'_>,
    record: &Volume,
    all: &[Found<'_>],
    occupants: &BTreeMap<u16, Occupant<'_>>,
    replicas: &mut Replicas<'_>,
) {
    let (mut map, in_sync) = (record.map.clone(), &mut replicas.in_sync);
    for (slot, occupant) in occupants {
        let Occupant::Lagging(found) = *occupant else {
            continue;
        };
        let is_added = replicas.added.iter().any(|it| it.slice.slot == *slot);
        if !is_added && !holdings.is_recorded(found) {
            continue;
        }
        // The volume may have got more shards since the backup. The verification finds that size (rule T12).
        let recorded = all.iter().filter(|it| {
            holdings.is_recorded(**it)
                && matches!(occupants.get(&it.slice.slot), Some(Occupant::Recorded))
        });
        let members = recorded
            .chain(&replicas.added)
            .filter(|it| in_sync.contains(&it.slice.slot));
        let smallest = members
            .map(|it| it.slice.size_blocks)
            .fold(found.slice.size_blocks, u64::min);
        map.size_blocks = record.map.size_blocks.max(smallest);
        let has_member = |shard| {
            all.iter().any(|Found { slice, .. }| {
                in_sync.contains(&slice.slot) && slice.shape.holds(slice.slot, shard)
            })
        };
        if map
            .existing_period()
            .any(|shard| found.slice.shape.holds(*slot, shard) && !has_member(shard))
        {
            in_sync.insert(*slot);
        }
    }
}
