//! Fails a device that stays in use after a forced detach (rule E3 in `docs/internals/replication-io.md`). Its programs
//! could otherwise read old data from a store that the next holder has not opened.

use super::Host;
use crate::core::event::{Effect, Request};
use control_state::DesiredAttachment;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

impl Host {
    /// Finds the attachments that the previous desired state recorded, and that metad has dropped without a restore. The
    /// current state alone proves nothing, because it may be older than the grant.
    pub(super) fn find_forced_detaches(
        &mut self,
        previous: &BTreeMap<VolumeId, DesiredAttachment>,
    ) {
        for (volume, state) in &mut self.volumes {
            let Some(attachment) = state.attachment() else {
                continue;
            };
            let epoch = attachment.epoch;
            let was_recorded = previous.get(volume).is_some_and(|d| d.epoch == Some(epoch));
            let is_dropped = self
                .desired
                .get(volume)
                .is_none_or(|d| d.epoch.is_none() && d.has_ended(epoch));
            attachment.is_force_detached |=
                was_recorded && is_dropped && self.lineage == Some(epoch.lineage());
        }
    }

    /// Follows a refused detach. A device that no program uses is flushed and removed instead.
    pub(super) fn fence_if_force_detached(&self, volume: VolumeId, out: &mut Vec<Effect>) {
        // An adoption ends the attachment of a reclaimed device in the same way, so metad decides about that device.
        let may_reclaim = self
            .disk_of(volume)
            .is_some_and(|disk| disk.is_ordinary() && disk.may_reclaim());
        if self
            .attachment_of(volume)
            .is_some_and(|a| a.is_force_detached && !a.failed && !may_reclaim)
        {
            out.push(Effect::Request(volume, Request::Fence));
        }
    }
}
