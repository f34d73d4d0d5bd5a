//! Keeps a guest's device when clientd restarts after a restore of metad, before the device has a new epoch. The reclaim
//! only makes metad record the attachment again. An ordinary takeover follows. See `docs/internals/switchover.md`.

use super::Host;
use crate::core::event::{Effect, VolumeEvent};
use crate::core::takeover::LastGrant;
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
    }
}

impl Host {
    /// Names the grant of a leftover that is the disk of a virtual machine. Call it before the first desired state.
    pub fn set_last_grant(&mut self, volume: VolumeId, last: LastGrant) {
        self.last_grants.insert(volume, last);
    }

    /// Reclaims a leftover in use whose attachment a restore may have ended. Returns false for any other leftover.
    pub(super) fn begin_reclaim(&mut self, volume: VolumeId, out: &mut Vec<Effect>) -> bool {
        let Some(last) = self.last_grants.remove(&volume) else {
            return false;
        };
        let is_forgotten = self
            .desired
            .get(&volume)
            .is_none_or(|d| d.unverified && d.epoch.is_none());
        if !is_forgotten || !self.in_use.contains(&volume) {
            return false;
        }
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
            self.volumes.remove(&volume);
            self.clear_unless_listed(volume, out);
            self.converge(now, volume, out);
        }
    }
}
