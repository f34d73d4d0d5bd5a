//! Simulates an operator who detaches and attaches a neighbour whose device has failed, as `ubsctl volume explain`
//! advises.

use crate::sim::Sim;
use control_api::VolumeHealth;
use control_health::assessment::Health;
use control_state::{Command, HostId};
use shardmap::units::VolumeId;

impl Sim {
    /// Returns the host to which a neighbour is attached, if its device has failed there.
    pub(crate) fn host_of_failed_neighbour(&self, volume: VolumeId) -> Option<HostId> {
        let id = self.metad.state.volumes[&volume].attachment?.host;
        let host = self.hosts.iter().find(|host| host.id == Some(id))?;
        let mut reports = host.control.reports().into_iter();
        let has_failed = reports.any(|r| r.volume == volume && r.health == VolumeHealth::Failed);
        (has_failed && self.neighbours.has(volume)).then_some(id)
    }

    /// Checks that the leader reports a neighbour with a failed device as unavailable. Then detaches the neighbour
    /// without force, and requests it on the same host again.
    pub(crate) fn reattach_failed_neighbour(&mut self, volume: VolumeId) {
        let host = self.host_of_failed_neighbour(volume);
        let Some(host) = host.filter(|_| self.finding.is_none()) else {
            return;
        };
        let name = self.metad.state.volume_name(volume);
        let reported = self.reported_health(volume);
        if reported != Some(Health::Unavailable) {
            self.log_volume_state(volume);
            return self.fail(format!(
                "the device of volume {name} has failed, and the leader reports {reported:?}"
            ));
        }
        self.log(format_args!(
            "operator: reattaches volume {name}, whose device has failed"
        ));
        self.execute_or_fail(Command::ClearDesiredAttachment { volume });
        self.wait_briefly("a neighbour with a failed device is detached", |sim| {
            sim.metad.state.volumes[&volume].attachment.is_none()
        });
        self.execute_or_fail(Command::SetDesiredAttachment { volume, host });
    }
}
