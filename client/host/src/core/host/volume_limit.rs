//! Postpones the attach of a volume that the host has no capacity for. metad refuses most such requests itself, but not
//! concurrent ones, or those for a host that has not reported to the leader.

use super::{Host, is_held};
use crate::core::capacity::VolumeLimit;
use crate::core::volume_state::Stage;
use control_state::DesiredAttachment;
use shardmap::units::VolumeId;

impl Host {
    /// Sets the limit for the following desired states. A volume that metad has attached here is taken over regardless.
    pub const fn limit_volumes(&mut self, limit: VolumeLimit) {
        self.limit = limit;
    }

    /// Returns the reason if the volume must wait until another one has left.
    pub(super) fn lacks_capacity_for(&self, volume: VolumeId) -> Option<String> {
        if self.desired.len() <= self.limit.volumes
            || self.desired.get(&volume).is_some_and(is_held)
        {
            return None;
        }
        let is_counted = |d: &&DesiredAttachment| {
            let state = self.volumes.get(&d.volume);
            let has_begun = state.is_some_and(|state| !matches!(state.stage, Stage::AtLimit));
            d.volume != volume && (is_held(d) || has_begun)
        };
        let count = self.desired.values().filter(is_counted).count();
        (count >= self.limit.volumes).then(|| self.limit.refusal())
    }
}
