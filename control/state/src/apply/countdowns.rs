//! Starts and reduces the countdowns that keep a wrong clock from shortening a retention (ADR 0084). Available from
//! cluster level 15.

use super::Step;
use crate::command::Reply;
use crate::limits::RESTORE_HOLD_S;
use crate::model::{Countdown, State};
use shardmap::level::Level;
use shardmap::units::VolumeId;

/// Returns a new countdown, or the default at a level that cannot store one.
pub(super) fn countdown_at(level: Level, remaining_ms: u64) -> Countdown {
    if level >= Level(15) {
        Countdown::new(remaining_ms)
    } else {
        Countdown::default()
    }
}

fn volumes_in_trash(state: &State) -> Vec<VolumeId> {
    let in_trash = state.volumes.iter().filter(|(_, v)| v.trash.is_some());
    in_trash.map(|(id, _)| *id).collect()
}

impl Step<'_> {
    pub(super) fn count_retention(&mut self, elapsed_ms: u64) -> Reply {
        for id in volumes_in_trash(self.state) {
            let volume = self.state.volumes.get_mut(&id).expect("just listed");
            volume.trash_countdown.count(elapsed_ms);
        }
        let cluster = self.state.cluster.as_mut().expect("checked by dispatch");
        cluster.restore_hold.count(elapsed_ms);
        Reply::Done
    }

    /// Starts the countdowns when the cluster reaches level 15. No record proves how much of a retention has passed.
    pub(super) fn start_countdowns(&mut self) {
        for id in volumes_in_trash(self.state) {
            let volume = self.state.volumes.get_mut(&id).expect("just listed");
            let trash = volume.trash.expect("it is in the trash");
            volume.trash_countdown = Countdown::new(trash.retention_ms());
        }
        let cluster = self.state.cluster.as_mut().expect("checked by dispatch");
        if cluster.restored_unix_ms > 0 {
            let passed_ms = self.at_unix_ms.saturating_sub(cluster.restored_unix_ms);
            cluster.restore_hold =
                Countdown::new((RESTORE_HOLD_S * 1000).saturating_sub(passed_ms));
        }
    }
}
