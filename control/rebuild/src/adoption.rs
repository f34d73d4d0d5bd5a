//! Decides what a restored metad does about one volume, from the slices that the running stores report (rules T20 to
//! T22). A wrong adoption destroys data, so every doubt ends in a [`Hold`].

use crate::hold::{Consent, Hold, NOT_ALL_USABLE, UNTRUSTED};
use crate::holdings::Holdings;
use crate::membership::{claims, newest_stamp};
use crate::report::Obstacle;
use crate::{moved_volume, record, volume};
use control_state::{Adoption, Phase, check_adoption};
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
        Some(record) => moved_volume::plan(holdings, id, record, consent),
    };
    let checked = |consent| {
        let adoption: Option<Adoption> = planned(consent)?;
        adoption
            .iter()
            .try_for_each(|adoption| check(holdings, adoption))?;
        Ok(adoption)
    };
    let mut result = checked(consent);
    // Do not ask the operator for a consent that would not help.
    if matches!(result, Err(Hold::Unconfirmed(_) | Hold::MayBeStale(_))) {
        result = checked(Consent::AcceptStale).and(result);
    }
    // With `ubsctl store give-up --volume`, the operator has chosen to continue with the recorded stores.
    let mut declared = state
        .volumes
        .get(&id)
        .filter(|v| !v.awaits_inventory())
        .into_iter()
        .flat_map(|v| &v.declared_lost);
    let keeps_record =
        declared.any(|store| !state.recovery().lost_stores.contains(&store.real_id()));
    match result {
        Err(_) if keeps_record && consent == Consent::None => Ok(None),
        result => result,
    }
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
    all.iter()
        .try_for_each(|found| holdings.await_parent(*found))?;
    if let Some(slot) = stamp
        .in_sync
        .iter()
        .find(|slot| claims(all, stamp, **slot).count() > 1)
    {
        return Err(Hold::Ambiguous(*slot));
    }
    let plan = volume::recover(
        state,
        holdings.has_gaps(),
        all,
        consent == Consent::AcceptStale,
    )?;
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
    Ok(Some(Adoption {
        // This shows a host from before the restore that its attachment has ended.
        epoch: plan
            .epoch
            .max(Epoch::new(state.lineage(), 0).expect("counter zero fits")),
        may_be_stale: plan.doubt.is_some(),
        ..record::adoption_of(state, id, &plan)
    }))
}
