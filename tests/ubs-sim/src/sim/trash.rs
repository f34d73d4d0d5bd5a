//! Checks that the leader deletes a volume when its retention in the trash has expired, and at no other time.

use crate::sim::Sim;
use control_state::{Command, Phase};

/// The longest retention that the operator chooses, in seconds.
pub(crate) const RETENTION_S_MAX: u64 = 30;

impl Sim {
    /// Checks a command of the leader just before it is applied.
    pub(crate) fn check_expiry(&mut self, command: &Command) {
        let Command::DeleteVolume { volume, .. } = command else {
            return;
        };
        if self.is_in_use(*volume) {
            return self.fail(format!(
                "the leader deletes volume {volume}, which is in use"
            ));
        }
        let volume = self.metad.state.volumes.get(volume);
        let Some(volume) = volume.filter(|volume| volume.phase != Phase::Deleting) else {
            return;
        };
        let unix_ms = self.time().unix_ms;
        if volume.trash.is_none_or(|t| t.until_unix_ms > unix_ms) {
            let name = &volume.name;
            self.fail(format!(
                "the leader deletes volume {name}, which has not expired in the trash"
            ));
        }
    }

    pub(crate) fn check_trash_expires(&mut self) {
        // A volume expires one round after its clones.
        self.wait_for(RETENTION_S_MAX + 60, "the trash is emptied", |sim| {
            let mut volumes = sim.metad.state.volumes.values();
            volumes.all(|volume| volume.trash.is_none())
        });
    }
}
