//! Begins to reclaim the devices that are in use when a restore of metad ends their attachments (rule T28). See
//! `docs/internals/reclaim.md`.
//!
//! A device of this process continues as a [`VmDisk`]. For the device of an earlier process, the reclaim only makes
//! metad record the attachment again, and an ordinary takeover follows.

use super::Host;
use crate::core::event::{Effect, VolumeEvent};
use crate::core::takeover::LastGrant;
use crate::core::vm_disk::VmDisk;
use crate::core::volume_state::{Stage, VolumeState};
use control_api::VolumeHealth;
use shardmap::units::{Moment, VolumeId};

/// The pause before a reclaim is repeated.
const RETRY_MS: u64 = 2_000;

pub(super) fn effect(volume: VolumeId, last: &LastGrant) -> Effect {
    Effect::Reclaim {
        volume,
        epoch: last.epoch,
        via: last.via,
        ticket: last.ticket.clone(),
        held_since: last.held_since,
    }
}

impl Host {
    /// Follows a refused detach. Reclaims the device if a restore of metad has ended its attachment.
    pub(super) fn reclaim_if_restored(&mut self, volume: VolumeId) {
        let restored = self.attachment_of(volume).filter(|a| {
            self.lineage > Some(a.epoch.lineage())
                && self.has_ended(volume, a.epoch)
                && !(a.failed || a.is_force_detached || a.device.read_only)
        });
        let disk = restored.map(|a| Box::new(VmDisk::new(&a.device, a.reactor)));
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        state.disk = state.disk.take().or(disk);
        if let Some(disk) = &mut state.disk {
            disk.is_found_in_use = true;
        }
    }

    /// Names the grant of a leftover. Call it before the first desired state.
    pub fn set_last_grant(&mut self, volume: VolumeId, last: LastGrant) {
        self.last_grants.insert(volume, last);
    }

    /// Returns whether the volume has a leftover in use whose attachment a restore may have ended.
    pub(super) fn may_reclaim_leftover(&self, volume: VolumeId) -> bool {
        let is_forgotten = self
            .desired
            .get(&volume)
            .is_none_or(|d| d.unverified && d.epoch.is_none());
        is_forgotten && self.in_use.contains(&volume) && self.last_grants.contains_key(&volume)
    }

    /// Reclaims such a leftover. Returns false for any other volume.
    pub(super) fn begin_reclaim(&mut self, volume: VolumeId, out: &mut Vec<Effect>) -> bool {
        if !self.may_reclaim_leftover(volume) {
            return false;
        }
        let last = self.last_grants[&volume].clone();
        out.push(effect(volume, &last));
        let stage = Stage::Reclaiming {
            last,
            is_refused: false,
            granted: None,
        };
        self.volumes
            .insert(volume, VolumeState::new(stage, VolumeHealth::Attaching));
        true
    }

    /// Handles metad's reply to the reclaim of a leftover. Returns false for any other event.
    pub(super) fn on_reclaim_reply(
        &mut self,
        now: Moment,
        volume: VolumeId,
        event: &VolumeEvent,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Some(state) = self.volumes.get_mut(&volume) else {
            return false;
        };
        let Stage::Reclaiming {
            is_refused,
            granted,
            ..
        } = &mut state.stage
        else {
            return false;
        };
        if let VolumeEvent::Granted(grant) = event {
            granted.get_or_insert(grant.epoch);
        } else if let VolumeEvent::NotGranted(reason) = event {
            state.note.clone_from(reason);
        } else if matches!(event, VolumeEvent::Refused(_)) {
            *is_refused = true;
        } else {
            return false;
        }
        state.due = Some(now.plus_ms(RETRY_MS));
        self.advance_reclaim(now, volume, out);
        true
    }

    /// Ends a reclaim that has succeeded or is of no more use, unless a call is in flight.
    pub(super) fn advance_reclaim(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        let state = &self.volumes[&volume];
        let Stage::Reclaiming {
            is_refused,
            granted,
            ..
        } = state.stage
        else {
            unreachable!("the caller has checked it");
        };
        let is_recorded = granted.is_some()
            && self
                .desired
                .get(&volume)
                .is_some_and(|d| d.epoch >= granted);
        if state.due.is_some() && (is_recorded || is_refused || !self.in_use.contains(&volume)) {
            if !is_recorded {
                self.last_grants.remove(&volume);
            }
            self.volumes.remove(&volume);
            self.clear_unless_listed(volume, out);
            self.converge(now, volume, out);
        }
    }
}
