//! Refuses an attach to a host that has reported that it takes no further volume (ADR 0089).
//!
//! Concurrent attaches can pass this check together, and a host may not have reported to this leader. The host
//! therefore enforces its limits too.

use crate::LeaderView;
use control_state::{Command, HostId, Refusal, RefusalCode, VolumeChange, VolumeKey};
use shardmap::device::Via;
use shardmap::units::VolumeId;

/// Returns the volume, the host and the front end of a command that asks a host to attach a volume.
const fn requested_attachment(command: &Command) -> Option<(VolumeId, HostId, Via)> {
    if let Command::SetDesiredAttachment { volume, host } = command {
        return Some((*volume, *host, Via::Auto));
    }
    let Command::ChangeVolume { volume, change } = command else {
        return None;
    };
    if let VolumeChange::Publish(host) = change {
        Some((*volume, *host, Via::Auto))
    } else if let VolumeChange::AttachVia { host, via } = change {
        Some((*volume, *host, *via))
    } else if let VolumeChange::AttachForVm(request) = change {
        Some((*volume, request.host, request.via))
    } else {
        None
    }
}

impl LeaderView<'_> {
    pub(crate) fn check_host_capacity(&self, command: &Command) -> Result<(), Refusal> {
        let Some((volume, host, via)) = requested_attachment(command) else {
            return Ok(());
        };
        let Some(report) = self.health.host_report(host) else {
            return Ok(());
        };
        let assigned = || self.state.volumes.by_key(VolumeKey::Host(host));
        // A repeated request changes nothing, and metad refuses an unknown volume for that reason.
        if !self.state.volumes.contains_key(&volume) || assigned().any(|(id, _)| *id == volume) {
            return Ok(());
        }
        let refuse = |count: usize, max: u32, what: &str, remedy: &str| {
            if max == 0 || count < max as usize {
                return Ok(());
            }
            let (name, host) = (self.state.volume_name(volume), self.state.host_name(host));
            Err(Refusal::new(
                RefusalCode::Limit,
                format!(
                    "{host} cannot attach volume {name}: it has {count} {what}, and its limit is {max}"
                ),
                format!(
                    "detach a volume there, use another host, or {remedy} and restart its clientd"
                ),
            ))
        };
        let remedy = "raise volumes_max in its clientd.toml";
        refuse(
            assigned().count(),
            report.capacity.volumes,
            "volumes",
            remedy,
        )?;
        if !matches!(via, Via::Auto | Via::Ublk) {
            return Ok(());
        }
        let devices = report.volumes.iter();
        let devices = devices.filter(|v| v.device.starts_with("/dev/ublkb"));
        let remedy = "give it more memory or a lower ublk.queue_depth in its clientd.toml,";
        let max = report.capacity.ublk_devices;
        refuse(devices.count(), max, "ublk devices", remedy)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{first_report, view};
    use crate::health_reports::HealthReports;
    use control_api::{HostCapacity, ReportContents, Reporter, VolumeHealth, VolumeReport};
    use control_state::fixtures::{TestCluster, VOL, requests};
    use shardmap::units::Moment;

    /// Returns the reports of a leader to which host 1 has reported these limits, and a ublk device for [`VOL`].
    fn reported(volumes: u32, ublk_devices: u32) -> HealthReports {
        let device = VolumeReport {
            volume: VOL,
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        };
        let contents = ReportContents {
            volumes: vec![device],
            capacity: HostCapacity {
                volumes,
                ublk_devices,
            },
            ..ReportContents::default()
        };
        let mut health = HealthReports::new(10, 30);
        let report = first_report(Reporter::Host(HostId(1)), contents);
        health.on_report(Moment(0), 1, report);
        health
    }

    #[test]
    fn one_volume_too_many_is_refused_with_the_remedy() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.attach(1);
        let (volume, host) = (it.second_volume(), HostId(1));
        let change = |change| Command::ChangeVolume { volume, change };
        let via = |via| change(VolumeChange::AttachVia { host, via });
        let check = |health: &HealthReports, command: &Command| {
            let checked = view(&it.state, health, 0).check_host_capacity(command);
            checked.err().map(|r| r.to_string()).unwrap_or_default()
        };
        for command in [
            requests::request_attach(volume, 1),
            requests::attach_for_vm(volume, 1, false),
            change(VolumeChange::Publish(host)),
            via(Via::Ublk),
        ] {
            assert!(check(&reported(1, 1), &command).contains("volumes_max"));
            assert!(check(&reported(2, 1), &command).contains("ublk.queue_depth"));
            assert_eq!(check(&reported(2, 2), &command), "");
            assert_eq!(check(&reported(0, 0), &command), "", "an earlier release");
        }
        assert_eq!(check(&reported(2, 1), &via(Via::Nbd)), "");
        for (volume, host) in [(VOL, 1), (volume, 2)] {
            let command = requests::request_attach(volume, host);
            assert_eq!(check(&reported(1, 1), &command), "");
        }
    }
}
