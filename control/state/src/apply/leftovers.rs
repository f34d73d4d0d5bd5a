//! Applies the commands that follow from the inventories of the stores, and tracks the removal of leftover slices.

use super::{Step, check_limit};
use crate::adoption::{LeftoverSlice, RecoveryChange};
use crate::command::{Change, Reply, Subject};
use crate::limits::{NSIDS_SKIPPED, VOLUMES_MAX};
use crate::model::{Approval, InventoryCheck, Recovery, State};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::{Nsid, StoreId, VolumeId};

/// The maximum number of leftover slices that wait for their removal.
const DISCARDED_MAX: usize = 16_384;

impl Step<'_> {
    pub(super) fn change_recovery(&mut self, change: RecoveryChange) -> Result<Reply, Refusal> {
        match change {
            RecoveryChange::AdoptLeftovers { volume, .. }
            | RecoveryChange::DeleteLeftovers { volume, .. } => {
                return Err(Refusal::new(
                    RefusalCode::NotFound,
                    format!("no matching leftover slice of volume {volume} is reported"),
                    "`ubsctl store leftovers` lists them, and `ubsctl doctor` says if a volume still needs them",
                ));
            }
            RecoveryChange::KeepRecords(approvals) => {
                approvals
                    .into_iter()
                    .for_each(|approval| self.keep_record(approval));
            }
            RecoveryChange::Adopt(adoption) => self.adopt(&adoption)?,
            RecoveryChange::SkipNsids(last) => self.skip_nsids(last),
            RecoveryChange::Discard { volume, slices } => self.discard(volume, &slices)?,
            RecoveryChange::ReplaceSlice(nsid) => self.replace_slice(nsid)?,
        }
        Ok(Reply::Done)
    }

    pub(super) fn recovery_mut(&mut self) -> &mut Recovery {
        &mut self
            .state
            .cluster
            .as_mut()
            .expect("checked by dispatch")
            .recovery
    }

    /// Raises the NSID counter, unless no lineage can have come near this NSID.
    pub(super) fn skip_nsids(&mut self, last: Nsid) {
        if last.0 <= self.state.highest_plausible_nsid().0 + NSIDS_SKIPPED {
            self.state.last_ids.nsid = self.state.last_ids.nsid.max(last.0);
        }
    }

    fn keep_record(&mut self, approval: Approval) {
        let id = approval.volume;
        let check = match self.state.volumes.get(&id).map(|v| &v.inventory_check) {
            Some(InventoryCheck::Awaited | InventoryCheck::Approved(_)) => {
                InventoryCheck::Approved(approval)
            }
            Some(InventoryCheck::RecordChosen(_)) => InventoryCheck::RecordChosen(approval),
            Some(InventoryCheck::NotNeeded | InventoryCheck::Done) | None => return,
        };
        self.allow_verification(id, check);
        self.retry_offline_resilver(id);
    }

    /// Lets the stores create the volume's missing slices, and a holder verify it.
    pub(super) fn allow_verification(&mut self, id: VolumeId, check: InventoryCheck) {
        self.volume(id).expect("just read").inventory_check = check;
        self.wake_stores(id);
        self.wake_holders(id);
    }

    /// Keeps a deleted volume from being adopted automatically. If the list is full, no new volume is.
    pub(super) fn remember_deletion(&mut self, id: VolumeId) {
        let recovery = self.recovery_mut();
        if recovery.deleted_volumes.len() >= VOLUMES_MAX {
            recovery.backup_last_nsid = None;
            recovery.deleted_volumes.clear();
        } else if recovery.backup_last_nsid.is_some() {
            recovery.deleted_volumes.insert(id);
        }
    }

    fn discard(&mut self, volume: VolumeId, slices: &[LeftoverSlice]) -> Result<(), Refusal> {
        let pending = self.state.recovery().discarded.values().flatten().count();
        check_limit("pending deletion", pending + slices.len(), DISCARDED_MAX)?;
        slices
            .iter()
            .try_for_each(|slice| check_unused(self.state, *slice))?;
        for &LeftoverSlice { store, nsid } in slices {
            self.recovery_mut()
                .discarded
                .entry(store)
                .or_default()
                .insert(nsid, volume);
            self.skip_nsids(nsid);
            self.state.slices.note_change(self.index, nsid);
            self.wake_store(store);
        }
        self.remember_deletion(volume);
        let text = format!(
            "leftover slices of volume {volume} are being deleted: {}",
            slices.len()
        );
        self.emit(Change::Noted(Subject::Cluster, text));
        Ok(())
    }

    /// Records that a store has removed a leftover slice.
    pub(super) fn end_discard(&mut self, store: StoreId, nsid: Nsid) {
        let discarded = &mut self.recovery_mut().discarded;
        discarded.entry(store).or_default().remove(&nsid);
        discarded.retain(|_, slices| !slices.is_empty());
        self.state.slices.note_change(self.index, nsid);
        self.wake_store(store);
    }
}

/// Refuses a slice whose NSID is in use on its server, because a server's desired state lists each NSID once.
fn check_unused(
    state: &State,
    LeftoverSlice { store, nsid }: LeftoverSlice,
) -> Result<(), Refusal> {
    let server_of = |store| state.stores.get(&store).map(|s| s.server);
    let server = server_of(store).ok_or_else(|| Refusal::not_found("store", store))?;
    let recorded = state.slices.get(&nsid);
    match recorded.filter(|slice| server_of(slice.store.real_id()) == Some(server)) {
        None => Ok(()),
        Some(slice) => Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "volume {} uses {nsid} on {}",
                state.volume_name(slice.volume),
                state.server_name(server)
            ),
            "run `ubsctl store leftovers` again; if it still lists the slice, delete that volume first",
        )),
    }
}
