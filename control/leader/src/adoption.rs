//! Adopts what the stores hold after a restore of metad, and lists, adopts and deletes leftover slices for the operator
//! (ADR 0065). `control_rebuild` plans each volume.

use crate::inventories::AdoptionStatus;
use crate::{LeaderView, Page};
use control_api::{LeftoverState, LeftoverView, Leftovers, Liveness};
use control_health::guards::stop;
use control_rebuild::{Consent, Hold, Holdings, approval, members_beside_held, plan};
use control_state::{
    Command, LeftoverSlice, Phase, RecoveryChange, Refusal, RefusalCode, State, Volume,
    check_slice_replacement,
};
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

const ADOPTED_PER_ROUND: usize = 256;
/// The maximum number of volumes in a listing.
const LISTED_MAX: usize = 2048;
/// This many approvals of 64 slices each fit into a log entry of 64 KiB.
const APPROVALS_PER_COMMAND: usize = 128;
/// The maximum number of slices that one command deletes. They fit into a log entry.
const DISCARDS_PER_COMMAND: usize = 1024;

/// Plans every volume that is unverified or unknown. Returns the commands that need no operator.
pub(crate) fn adopt_volumes(view: LeaderView<'_>) -> (Vec<Command>, AdoptionStatus) {
    let (state, mut status) = (view.state, AdoptionStatus::default());
    if state.level() < Level(14) || state.lineage() == 1 {
        return (Vec::new(), status);
    }
    let holdings = view.holdings();
    let unverified = state.volumes.iter().filter(|(_, v)| is_undecided(v));
    let ids: BTreeSet<VolumeId> = unverified
        .map(|(id, _)| *id)
        .chain(holdings.volumes())
        .collect();
    let (mut changes, mut approvals) = (avoid_nsids_of_leftovers(&holdings, state), Vec::new());
    for id in ids {
        let record = state.volumes.get(&id).filter(|v| is_undecided(v));
        let planned = plan(&holdings, id, Consent::None);
        if record.is_some()
            || planned
                .as_ref()
                .map_or_else(|hold| !hold.is_final(), Option::is_some)
        {
            for (store, _) in holdings.leftovers(id) {
                status.pending.entry(store).or_default().insert(id);
            }
        }
        status.absent.extend(
            record
                .into_iter()
                .flat_map(|record| holdings.absent_members(id, record)),
        );
        if let (Ok(None), Some(record)) = (&planned, record) {
            let found = members_beside_held(&holdings, id, record);
            status.found.extend(found.map(|found| (id, found)));
        }
        match (planned, record) {
            (Ok(Some(adoption)), _) => changes.push(RecoveryChange::Adopt(Box::new(adoption))),
            (Ok(None), Some(record)) if record.inventory_check.needs_approval() => {
                let new = approval(&holdings, id, record);
                if record.inventory_check.approval() != Some(&new) {
                    approvals.push(new);
                }
            }
            (Err(hold), Some(record)) => status.hold_back(id, record, hold),
            (Ok(None), _) | (Err(_), None) => {}
        }
    }
    changes.truncate(ADOPTED_PER_ROUND);
    let batches = approvals.chunks(APPROVALS_PER_COMMAND);
    changes.extend(batches.map(|batch| RecoveryChange::KeepRecords(batch.to_vec())));
    (changes.into_iter().map(Command::Recovery).collect(), status)
}

/// Raises the NSID counter above the leftovers, and then replaces the new slices that have got one of their NSIDs.
fn avoid_nsids_of_leftovers(holdings: &Holdings<'_>, state: &State) -> Vec<RecoveryChange> {
    let mut colliding = holdings.colliding_nsids();
    colliding.retain(|nsid| check_slice_replacement(state, *nsid).is_ok());
    let skip = holdings.nsids_to_skip().map(RecoveryChange::SkipNsids);
    skip.into_iter()
        .chain(colliding.into_iter().map(RecoveryChange::ReplaceSlice))
        .collect()
}

/// Returns whether the volume may still adopt slices.
fn is_undecided(volume: &Volume) -> bool {
    volume.awaits_verification() && volume.phase != Phase::Deleting
}

fn refusal_of(state: &State, id: VolumeId, hold: &Hold) -> Refusal {
    Refusal::new(RefusalCode::LastReplica, hold.cause(state), hold.remedy(id))
}

fn leftovers_of(holdings: &Holdings<'_>, id: VolumeId) -> Vec<LeftoverSlice> {
    let slices = holdings.leftovers(id);
    slices
        .map(|(store, slice)| LeftoverSlice {
            store,
            nsid: slice.nsid,
        })
        .collect()
}

impl LeaderView<'_> {
    fn holdings(&self) -> Holdings<'_> {
        let is_online = |server| self.server_liveness(server) == Liveness::Online;
        self.health.inventories.holdings(self.state, is_online)
    }

    /// Counts the volumes that may still adopt leftovers on this store.
    pub(crate) fn pending_adoptions(&self, store: StoreId) -> u32 {
        let volumes = self.health.inventories.status.pending.get(&store);
        u32::try_from(volumes.map_or(0, BTreeSet::len)).unwrap_or(u32::MAX)
    }

    /// Refuses maintenance mode for a server whose leftovers an adoption may need.
    pub(crate) fn check_no_pending_adoption(&self, server: ServerId) -> Result<(), Refusal> {
        let (stores, _) = self.stores("", Page::ALL).unwrap_or_default();
        stop::adoption_objection(&stores, &[server]).map_or(Ok(()), |reason| {
            Err(Refusal::new(
                RefusalCode::LastReplica,
                reason,
                "adopt or delete them first",
            ))
        })
    }

    /// Returns why a recorded volume is held back, a semicolon and the remedy, or an empty text. A store in `awaited` is
    /// not named again.
    pub(crate) fn adoption_problem(&self, id: VolumeId, awaited: &BTreeSet<StoreId>) -> String {
        let hold = self.health.inventories.status.hold(self.state, id);
        let hold =
            hold.filter(|hold| !matches!(hold, Hold::Silent(store) if awaited.contains(store)));
        hold.map_or_else(
            || self.verification_problem(id),
            |hold| refusal_of(self.state, id, hold).to_string(),
        )
    }

    /// Lists the leftover slices of one volume, or of all.
    pub fn leftovers(&self, of: Option<Uuid>) -> Leftovers {
        let holdings = self.holdings();
        let mut list: Vec<_> = holdings
            .volumes()
            .filter_map(|id| self.leftover(&holdings, id))
            .collect();
        for (&store, slices) in &self.state.recovery().discarded {
            list.extend(slices.iter().map(|(&nsid, &volume)| LeftoverView {
                volume,
                name: self.recorded_name(volume),
                size_bytes: 0,
                slices: vec![LeftoverSlice { store, nsid }],
                state: LeftoverState::Deleting,
                note: format!(
                    "its store has not confirmed the removal; see `ubsctl store show {store}`"
                ),
            }));
        }
        list.retain(|view| of.is_none_or(|id| id.into_bytes() == view.volume.0));
        let omitted = u32::try_from(list.len().saturating_sub(LISTED_MAX)).unwrap_or(u32::MAX);
        list.truncate(LISTED_MAX);
        Leftovers {
            list,
            omitted,
            silent: holdings.silent,
        }
    }

    fn recorded_name(&self, id: VolumeId) -> String {
        self.state
            .volumes
            .get(&id)
            .map(|v| v.name.clone())
            .unwrap_or_default()
    }

    fn leftover(&self, holdings: &Holdings<'_>, id: VolumeId) -> Option<LeftoverView> {
        let size_blocks = holdings
            .leftovers(id)
            .map(|(_, slice)| slice.size_blocks)
            .max()?;
        let (state, note) = self.leftover_state(holdings, id);
        Some(LeftoverView {
            volume: id,
            name: self.recorded_name(id),
            size_bytes: size_blocks * u64::from(BLOCK_BYTES),
            slices: leftovers_of(holdings, id),
            state,
            note,
        })
    }

    fn leftover_state(&self, holdings: &Holdings<'_>, id: VolumeId) -> (LeftoverState, String) {
        let state = self.state;
        if state.level() < Level(14) {
            return (
                LeftoverState::Blocked,
                Refusal::needs_level(Level(14), state.level()).to_string(),
            );
        }
        match plan(holdings, id, Consent::None) {
            Err(hold) if hold.is_wait() => (
                LeftoverState::Waiting,
                refusal_of(state, id, &hold).to_string(),
            ),
            Err(hold) => (
                LeftoverState::Blocked,
                refusal_of(state, id, &hold).to_string(),
            ),
            Ok(Some(_)) => (
                LeftoverState::Waiting,
                "the volume is being adopted; no action is needed".into(),
            ),
            Ok(None) if state.volumes.get(&id).is_some_and(is_undecided) => (
                LeftoverState::Waiting,
                format!("the volume is not verified yet; see `ubsctl volume explain {id}`"),
            ),
            // No stamp shows which slice of such a volume is the newer one.
            Ok(None) if state.volumes.get(&id).is_some_and(|v| v.open_access) => (
                LeftoverState::Blocked,
                "these slices may have the data of the open-access volume; check the volume before you delete them".into(),
            ),
            Ok(None) => (
                LeftoverState::Unused,
                format!(
                    "the volume has continued without these slices; run `ubsctl store delete-leftovers {id}`"
                ),
            ),
        }
    }

    /// Replaces the operator's request with the change that carries it out. A request that matches no slice stays as it
    /// is, so that a retry gets the reply to the first attempt.
    pub(crate) fn resolve_leftovers(&self, change: &mut RecoveryChange) -> Result<(), Refusal> {
        let holdings = self.holdings();
        if let RecoveryChange::AdoptLeftovers {
            volume,
            accept_stale,
        } = *change
        {
            let consent = if accept_stale {
                Consent::AcceptStale
            } else {
                Consent::Adopt
            };
            let planned = plan(&holdings, volume, consent)
                .map_err(|hold| refusal_of(self.state, volume, &hold))?;
            if let Some(adoption) = planned {
                *change = RecoveryChange::Adopt(Box::new(adoption));
            }
        } else if let RecoveryChange::DeleteLeftovers { volume, store } = *change {
            let mut slices = leftovers_of(&holdings, volume);
            slices.retain(|slice| store.is_none_or(|store| store == slice.store));
            if !slices.is_empty() {
                self.check_discard(&holdings, volume, &slices, store.is_some())?;
                *change = RecoveryChange::Discard { volume, slices };
            }
        }
        Ok(())
    }

    /// Refuses to delete slices that a clone reads from, or that may have the newest data of a recorded volume. The
    /// operator may pick a single store to settle what the leader cannot decide.
    fn check_discard(
        &self,
        holdings: &Holdings<'_>,
        id: VolumeId,
        slices: &[LeftoverSlice],
        is_picked: bool,
    ) -> Result<(), Refusal> {
        if slices.len() > DISCARDS_PER_COMMAND {
            let count = slices.len();
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!(
                    "volume {id} has {count} leftover slices, and one command deletes at most {DISCARDS_PER_COMMAND}"
                ),
                "delete them on one store at a time, with --store",
            ));
        }
        if let Some(clone) = slices
            .iter()
            .find_map(|s| holdings.reader_of(s.store, s.nsid))
        {
            let sentence = format!("the clone {clone} reads from a leftover slice of volume {id}");
            return Err(Refusal::new(
                RefusalCode::StillUsed,
                sentence,
                "delete the leftovers of the clone first",
            ));
        }
        let is_decision =
            is_picked && self.leftover_state(holdings, id).0 == LeftoverState::Blocked;
        match self
            .state
            .volumes
            .get(&id)
            .filter(|v| is_undecided(v) && !is_decision)
        {
            None => Ok(()),
            Some(Volume { name, .. }) => Err(Refusal::new(
                RefusalCode::LastReplica,
                format!("volume {name} is not verified, and these slices may have its newest data"),
                format!("see `ubsctl volume explain {name}`, or delete the volume first"),
            )),
        }
    }
}

#[cfg(test)]
mod test;
