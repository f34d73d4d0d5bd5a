//! Decides what a restored metad does about one volume, from the slices that the running stores report (rules T20 to
//! T22). A wrong adoption destroys data, so every doubt ends in a [`Hold`].

use crate::hold::{Consent, Hold, NOT_ALL_USABLE, UNTRUSTED, WITHOUT_PARENT};
use crate::holdings::Holdings;
use crate::inventory::Stamp;
use crate::membership::{claims, newest_stamp, were_never_attached};
use crate::report::{Doubt, Obstacle};
use crate::{moved_volume, record, volume};
use control_state::{Adoption, InventoryCheck, Origin, Phase, check_adoption};
use shardmap::units::{Epoch, VolumeId};

/// Returns the adoption that the volume needs, or `None` if metad's state stays as it is.
pub fn plan(
    holdings: &Holdings<'_>,
    id: VolumeId,
    consent: Consent,
) -> Result<Option<Adoption>, Hold> {
    let state = holdings.state;
    let planned = |consent| match state.volumes.get(&id) {
        None => plan_new(holdings, id, consent),
        // A verified volume may have been written since, so a late slice belongs to another history.
        Some(record) if !record.awaits_verification() || record.phase == Phase::Deleting => {
            Ok(None)
        }
        Some(record) => {
            let adoption = moved_volume::plan(holdings, id, record, consent)?;
            adoption
                .iter()
                .try_for_each(|adoption| check(holdings, adoption))?;
            Ok(adoption)
        }
    };
    let mut result = planned(consent);
    // Do not ask the operator for a consent that would not help.
    if matches!(result, Err(Hold::Unconfirmed(_) | Hold::MayBeStale(_))) {
        result = planned(Consent::AcceptStale).and(result);
    }
    match result {
        Err(_) if consent == Consent::None && keeps_record(holdings, id) => Ok(None),
        Err(Hold::MayBeStale(Doubt::MissingMembers(slots))) => {
            Err(Hold::MembersLost(holdings.stores_of_slots(id, &slots)))
        }
        result => result,
    }
}

/// Returns whether the operator has chosen to continue with the recorded stores, and a holder can verify them.
fn keeps_record(holdings: &Holdings<'_>, id: VolumeId) -> bool {
    holdings
        .state
        .volumes
        .get(&id)
        .is_some_and(|record| match record.inventory_check {
            InventoryCheck::RecordChosen(_) => moved_volume::is_verifiable(holdings, id, record),
            // metad was restored below level 14, so the record cannot hold the choice.
            InventoryCheck::NotNeeded => {
                let lost = &holdings.state.recovery().lost_stores;
                record
                    .declared_lost
                    .iter()
                    .any(|store| !lost.contains(&store.real_id()))
                    && moved_volume::is_verifiable(holdings, id, record)
            }
            InventoryCheck::Awaited | InventoryCheck::Approved(_) | InventoryCheck::Done => false,
        })
}

fn check(holdings: &Holdings<'_>, adoption: &Adoption) -> Result<(), Obstacle> {
    if adoption.epoch.lineage().max(adoption.seq.lineage()) > holdings.state.lineage().into() {
        return Err(Obstacle::Refused(
            "a later lineage of metad has used the volume".into(),
        ));
    }
    check_adoption(holdings.state, adoption).map_err(|refusal| Obstacle::Refused(refusal.sentence))
}

/// Refuses an epoch or stamp that metad cannot have issued. Incrementing it could overflow.
fn check_counters(holdings: &Holdings<'_>, id: VolumeId) -> Result<(), Obstacle> {
    let limit = Epoch::new(holdings.state.lineage(), 1 << 47).expect("the counter has 48 bits");
    let mut slices = holdings.slices_of(id).iter().map(|found| found.slice);
    match slices.any(|slice| slice.epoch.0.max(slice.stamp.seq.0) > limit.0) {
        true => Err(Obstacle::Refused(
            "a slice has an epoch or stamp that is invalid or from a later lineage of metad".into(),
        )),
        false => Ok(()),
    }
}

/// Plans a volume without a record, as a rebuild does.
fn plan_new(
    holdings: &Holdings<'_>,
    id: VolumeId,
    consent: Consent,
) -> Result<Option<Adoption>, Hold> {
    let (state, all) = (holdings.state, holdings.slices_of(id));
    let Some(stamp) = newest_stamp(all)? else {
        return Ok(None);
    };
    check_counters(holdings, id)?;
    holdings.await_all_stores(consent)?;
    if let Some(slot) = stamp
        .in_sync
        .iter()
        .find(|slot| claims(all, stamp, **slot).count() > 1)
    {
        return Err(Hold::Ambiguous(*slot));
    }
    if let Err(hold) = all
        .iter()
        .try_for_each(|found| holdings.await_parent(*found))
    {
        return match consent {
            Consent::AcceptStale => adopt_new(holdings, id, stamp, None, consent).map(Some),
            Consent::None | Consent::Adopt => Err(hold),
        };
    }
    let planned = volume::origin_of(state, all)
        .map_err(Hold::from)
        .and_then(|origin| adopt_new(holdings, id, stamp, origin, consent));
    let is_clone = all
        .iter()
        .all(|found| found.slice.s3 || found.slice.parent.is_some());
    match planned {
        // A store keeps the snapshot that a clone's slice reads from, whatever has become of the parent in metad.
        Err(hold)
            if is_clone && hold.is_final() && hold != Hold::Impossible(volume::PARENTS_DIFFER) =>
        {
            let adoption = adopt_new(holdings, id, stamp, None, consent.max(Consent::Adopt))?;
            consent.confirm(true, WITHOUT_PARENT)?;
            Ok(Some(adoption))
        }
        planned => planned.map(Some),
    }
}

/// Plans a volume without a record as a clone of `origin`, or else as an independent volume.
fn adopt_new(
    holdings: &Holdings<'_>,
    id: VolumeId,
    stamp: &Stamp,
    origin: Option<Origin>,
    consent: Consent,
) -> Result<Adoption, Hold> {
    let (state, all) = (holdings.state, holdings.slices_of(id));
    let accept_stale = consent == Consent::AcceptStale;
    let plan = match volume::recover(state, holdings.has_gaps(), all, origin, accept_stale) {
        Err(Obstacle::MissingShard(_)) if were_never_attached(all) => {
            return Err(Hold::NeverCreated { is_recorded: false });
        }
        plan => plan?,
    };
    let adoption = Adoption {
        // This shows a host from before the restore that its attachment has ended.
        epoch: plan
            .epoch
            .max(Epoch::new(state.lineage(), 0).expect("counter zero fits")),
        may_be_stale: plan.doubt.is_some(),
        ..record::adoption_of(state, id, &plan)
    };
    check(holdings, &adoption)?;
    let is_lost = all
        .iter()
        .all(|found| holdings.is_of_lost_history(found.slice))
        && !state.recovery().deleted_volumes.contains(&id);
    consent.confirm(
        !is_lost,
        "the volume may have been deleted, or a rebuild has left it out",
    )?;
    consent.confirm(holdings.is_secure(), UNTRUSTED)?;
    let is_as_stamped = match stamp.seq.0 {
        0 => plan.in_sync.len() == all.len(),
        _ => plan.in_sync == stamp.in_sync,
    };
    consent.confirm(!is_as_stamped || !plan.lagging.is_empty(), NOT_ALL_USABLE)?;
    Ok(adoption)
}
