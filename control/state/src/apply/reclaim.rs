//! Gives a volume back to the host whose attachment a restore of metad has ended (rule T28). A host can reclaim the disk
//! of a virtual machine from cluster level 14 on, and any other device from level 15 on.

use super::Step;
use super::attach::check_grantable;
use crate::command::Reply;
use crate::model::HostId;
use crate::query::shard_without;
use crate::refusal::{Refusal, RefusalCode};
use shardmap::device::Via;
use shardmap::level::Level;
use shardmap::units::{Epoch, VolumeId};

impl Step<'_> {
    /// Records the attachment that a restore of metad has ended, under a new epoch. `held_since` is 0 for the disk of a
    /// virtual machine.
    ///
    /// No holder writes to an unverified volume, so none has written in this lineage. The leader has checked that none
    /// followed `epoch` in the lost lineage. The host's device therefore still matches the volume.
    pub(super) fn reclaim(
        &mut self,
        id: VolumeId,
        host: HostId,
        epoch: Epoch,
        via: Via,
        held_since: Epoch,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.is_reclaimable_by(host) || epoch > volume.epoch {
            return Err(Refusal::new(
                RefusalCode::NotDesired,
                format!(
                    "volume {} was force-detached or deleted, or may have had another holder since {epoch}",
                    volume.name
                ),
                "stop the applications that use its device, and attach the volume again",
            ));
        }
        check_grantable(volume)?;
        let since = if held_since == Epoch(0) {
            self.assign_reclaimed_disk(id, host, via)?;
            epoch
        } else {
            self.assign_reclaimed_device(id, host, via)?;
            held_since.min(epoch)
        };
        // End an offline resilver first, because the end of its epoch must not affect the new one.
        self.set_offline_resilver(id, None);
        let grant = self.begin_attachment(id, host, Some(since));
        Ok(Reply::Granted(Box::new(grant)))
    }

    fn assign_reclaimed_disk(
        &mut self,
        id: VolumeId,
        host: HostId,
        via: Via,
    ) -> Result<(), Refusal> {
        if self.state.level() >= Level(15) {
            self.withdraw_outdated_request(id, host)?;
        }
        if self.state.volumes[&id].user() != Some(host) {
            self.assign_vm(id, host, via)?;
        }
        Ok(())
    }

    fn assign_reclaimed_device(
        &mut self,
        id: VolumeId,
        host: HostId,
        via: Via,
    ) -> Result<(), Refusal> {
        let volume = &self.state.volumes[&id];
        if volume.vm {
            return Err(Refusal::new(
                RefusalCode::AttachedElsewhere,
                format!(
                    "volume {} was attached with --vm after metad was restored",
                    volume.name
                ),
                "stop the applications that use its earlier device",
            ));
        }
        if volume.user() != Some(host) {
            self.withdraw_outdated_request(id, host)?;
            self.set_desired(id, host)?;
        }
        self.volume(id)?.via = via;
        Ok(())
    }

    /// Withdraws a request that may come from the metadata backup, in favour of the host that uses the volume.
    fn withdraw_outdated_request(&mut self, id: VolumeId, host: HostId) -> Result<(), Refusal> {
        if !self.state.volumes[&id].is_assigned_since_restore() {
            self.check_attachable(id, host)?;
            self.clear_desired(id)?;
        }
        Ok(())
    }

    /// Takes a volume from a host by force, even if a restore of metad has lost the record of its attachment.
    pub(super) fn force_release(&mut self, id: VolumeId, host: HostId) -> Result<Reply, Refusal> {
        let reply = self.release(id, Some(host), true)?;
        self.forbid_reclaim(id, host);
        Ok(reply)
    }

    /// Records that a host was force-detached from an unverified volume.
    pub(super) fn forbid_reclaim(&mut self, id: VolumeId, host: HostId) {
        if self.state.hosts.contains_key(&host)
            && let Some(volume) = self.state.volumes.get_mut(&id)
            && volume.awaits_verification()
        {
            volume.force_detached.insert(host);
        }
    }

    /// Applies rule B6 to a volume that was just verified. Fences a reclaimed device if all members of a shard were
    /// reverted since the restore of metad. Any other holder has served nothing yet, and continues.
    pub(super) fn fence_if_reverted(&mut self, id: VolumeId) -> Option<Reply> {
        let level = self.state.level();
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        let intact = volume.members_not_reverted_since_restore();
        volume.reverted_since_restore.clear();
        let held = volume.attachment?;
        let is_reclaimed =
            (volume.vm || level >= Level(15)) && held.since.lineage() < held.epoch.lineage();
        if !is_reclaimed || intact == volume.isr || shard_without(&volume.map, &intact).is_none() {
            return None;
        }
        if volume.vm {
            self.end_assignments(id);
        } else {
            self.fence_holder(id);
        }
        let epoch = self.state.volumes[&id].epoch;
        Some(Reply::Fenced { epoch })
    }
}

#[cfg(test)]
mod test;
