//! Continues a volume on out-of-sync replicas after its last in-sync replica was lost (`ubsctl volume accept-stale`,
//! rule D14 in `docs/internals/replication-failures.md`).

use super::Step;
use super::attach::check_members;
use super::checks::not_verified;
use crate::command::{Change, Reply, StaleAcceptance, Subject};
use crate::model::{HostId, Phase};
use crate::query::{not_ready, shard_without};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::unfinished::Unfinished;
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    pub(super) fn attach_for_recovery(
        &mut self,
        id: VolumeId,
        host: HostId,
    ) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        if !self.state.hosts.contains_key(&host) {
            return Err(Refusal::not_found("host", host));
        }
        if !matches!(volume.phase, Phase::Ready | Phase::RollingBack) {
            return Err(not_ready(volume));
        }
        let has_replicas = volume.origin.is_none() && !volume.open_access;
        if !has_replicas || self.state.hosts[&host].is_standard() {
            return Err(Refusal::invalid(
                format!("volume {} cannot be attached for a recovery", volume.name),
                "name a replicated volume and a host that runs ubsctl",
            ));
        }
        if !volume.verified {
            return Err(not_verified(self.state, volume));
        }
        let rollback = volume.rollback.map(Unfinished::from).unwrap_or_default();
        self.abort_rollback(id);
        self.release(id, None, true)?;
        let volume = self.volume(id)?;
        volume.unfinished = volume.unfinished.merge(rollback);
        volume.desired = Some(host);
        self.emit(Change::DesiredAttachment(id, Some(host)));
        self.wake_host(host);
        Ok(Reply::Done)
    }

    pub(super) fn accept_stale(
        &mut self,
        id: VolumeId,
        acceptance: &StaleAcceptance,
    ) -> Result<Reply, Refusal> {
        let accepted = self.check_stale_members(id, acceptance)?;
        self.accept_reverted(id, &acceptance.lost_snapshots)?;
        let volume = self.volume(id)?;
        let left = Vec::from_iter(&volume.isr - &acceptance.members);
        volume.isr.clone_from(&acceptance.members);
        volume.seq.0 += 1;
        volume.reverted_stores.clear();
        volume.joining = &volume.joining - &volume.isr;
        volume.unfinished = volume.unfinished.merge(acceptance.unfinished);
        let seq = volume.seq;
        let others = volume.out_of_sync();
        let newer = Vec::from_iter(others.filter(|it| !acceptance.older.contains(it)));
        self.confirm_in_sync_slices(id);
        self.emit(Change::IsrChanged {
            volume: id,
            seq,
            left,
            joined: accepted.iter().copied().collect(),
        });
        for replica in accepted {
            let text = format!(
                "volume {} continues with the older data on {}; the writes that this replica has missed are lost",
                self.state.volume_name(id),
                self.state.store_name(replica.real_id())
            );
            self.emit(Change::Noted(Subject::Volume(id), text));
        }
        self.abort_group_after_revert(id);
        // It was requested for newer data, with which some member may have completed it.
        if let Some((pending, _)) = self.state.volumes[&id].pending_snapshot() {
            self.drop_snapshot(id, pending);
        }
        self.mark_divergent(id, newer);
        self.finish_growth(id);
        self.review_paused_removals(id);
        self.wake_stores(id);
        Ok(Reply::Done)
    }

    /// Refuses a set that the volume cannot continue with. Returns its members that are not in sync.
    fn check_stale_members(
        &self,
        id: VolumeId,
        acceptance: &StaleAcceptance,
    ) -> Result<BTreeSet<ReplicaId>, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        let (name, members) = (&volume.name, &acceptance.members);
        let refusal = |sentence| {
            let remedy = format!("run `ubsctl volume accept-stale {name}` again");
            Err(Refusal::new(RefusalCode::NotReady, sentence, remedy))
        };
        let epoch = volume.attachment.map(|held| held.epoch);
        if epoch != Some(acceptance.epoch) || volume.seq != acceptance.seq {
            return refusal(format!(
                "the attachment or the in-sync set of volume {name} has just changed"
            ));
        }
        check_members(volume, members)?;
        if let Some(shard) = shard_without(&volume.map, members) {
            return refusal(format!("volume {name}: {shard} has no replica in that set"));
        }
        let accepted = members - &(&volume.isr - &volume.reverted_stores);
        for (_, replica, nsid) in volume.slices_by_slot() {
            let is_unfit = volume.divergent.contains(&replica)
                || volume.is_held(replica)
                || volume.map.is_s3_store(replica)
                || !self.state.slices[&nsid].confirmed
                || self.has_missed_growth(nsid);
            if is_unfit && accepted.contains(&replica) {
                let store = self.state.store_name(replica.real_id());
                return refusal(format!(
                    "the replica of volume {name} on {store} is not ready to be used"
                ));
            }
        }
        Ok(accepted)
    }
}

#[cfg(test)]
mod test;
