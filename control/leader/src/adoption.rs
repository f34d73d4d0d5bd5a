//! Adopts what the stores hold after a restore of metad, and lists, adopts and deletes leftover slices for the operator
//! (ADR 0065). `control_rebuild` plans each volume.

use crate::LeaderView;
use crate::inventories::Inventories;
use control_api::{LeftoverState, LeftoverView, Leftovers};
use control_rebuild::{Consent, Hold, Holdings, plan};
use control_state::{
    Command, LeftoverSlice, Phase, RecoveryChange, Refusal, RefusalCode, State, Volume,
};
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

const ADOPTED_PER_ROUND: usize = 256;
/// The maximum number of volumes in one command or listing.
const BATCH_MAX: usize = 2048;

/// Plans every volume that is unverified or unknown, and returns the commands that need no operator.
pub(crate) fn adopt_volumes(inventories: &mut Inventories, state: &State) -> Vec<Command> {
    if state.level() < Level(14) || state.lineage() == 1 {
        return Vec::new();
    }
    let holdings = inventories.holdings(state);
    let unverified = state.volumes.iter().filter(|(_, v)| is_undecided(v));
    let ids: BTreeSet<VolumeId> = unverified
        .map(|(id, _)| *id)
        .chain(holdings.volumes())
        .collect();
    let mut changes = Vec::from_iter(holdings.nsids_to_skip().map(RecoveryChange::SkipNsids));
    let (mut unchanged, mut holds) = (Vec::new(), BTreeMap::new());
    for id in ids {
        let record = state.volumes.get(&id);
        match plan(&holdings, id, Consent::None) {
            Ok(None) => {
                unchanged.extend(record.is_some_and(Volume::awaits_inventory).then_some(id))
            }
            Ok(Some(adoption)) => changes.push(RecoveryChange::Adopt(Box::new(adoption))),
            Err(hold) => holds.extend(record.map(|_| (id, hold))),
        }
    }
    inventories.holds = holds;
    changes.truncate(ADOPTED_PER_ROUND);
    let batches = unchanged.chunks(BATCH_MAX);
    changes.extend(batches.map(|ids| RecoveryChange::KeepRecords(ids.iter().copied().collect())));
    changes.into_iter().map(Command::Recovery).collect()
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
    /// Returns why a recorded volume is held back, a semicolon and the remedy, or an empty text. A store in `awaited` is
    /// not named again.
    pub(crate) fn adoption_problem(&self, id: VolumeId, awaited: &BTreeSet<StoreId>) -> String {
        let hold = self.health.inventories.holds.get(&id);
        let hold =
            hold.filter(|hold| !matches!(hold, Hold::Silent(store) if awaited.contains(store)));
        hold.map_or_else(String::new, |hold| {
            refusal_of(self.state, id, hold).to_string()
        })
    }

    /// Lists the leftover slices of one volume, or of all.
    pub fn leftovers(&self, of: Option<Uuid>) -> Leftovers {
        let holdings = self.health.inventories.holdings(self.state);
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
        let omitted = u32::try_from(list.len().saturating_sub(BATCH_MAX)).unwrap_or(u32::MAX);
        list.truncate(BATCH_MAX);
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
        let holdings = self.health.inventories.holdings(self.state);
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
