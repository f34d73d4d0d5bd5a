//! Records the limits on a volume's operations and bytes per second. Its host enforces them.

use super::Step;
use crate::command::{Change, Reply, VolumeEvent};
use crate::limits::{BYTES_PER_S_LIMIT_MIN, IOPS_LIMIT_MIN};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::VolumeId;

/// Refuses limits that are so low that waiting requests could time out. 0 means no limit.
pub fn check_io_limits(iops_max: u64, bytes_per_s_max: u64) -> Result<(), Refusal> {
    if (1..IOPS_LIMIT_MIN).contains(&iops_max) {
        return Err(Refusal::invalid(
            format!("a limit of {iops_max} IOPS is too low"),
            format!("use at least {IOPS_LIMIT_MIN}, or 0 for no limit"),
        ));
    }
    if (1..BYTES_PER_S_LIMIT_MIN).contains(&bytes_per_s_max) {
        return Err(Refusal::invalid(
            format!("a limit of {bytes_per_s_max} bytes per second is too low"),
            format!(
                "use at least {} MiB, or 0 for no limit",
                BYTES_PER_S_LIMIT_MIN >> 20
            ),
        ));
    }
    Ok(())
}

/// Like [`check_io_limits`], and also refuses limits that no clientd would enforce.
pub(super) fn check_limits_of(
    name: &str,
    open_access: bool,
    (iops_max, bytes_per_s_max): (u64, u64),
) -> Result<(), Refusal> {
    check_io_limits(iops_max, bytes_per_s_max)?;
    if open_access && (iops_max > 0 || bytes_per_s_max > 0) {
        return Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("volume {name} is open to standard NVMe hosts, which do not enforce limits"),
            "use a volume that is attached by clientd",
        ));
    }
    Ok(())
}

impl Step<'_> {
    pub(super) fn set_io_limits(
        &mut self,
        id: VolumeId,
        iops_max: Option<u64>,
        bytes_per_s_max: Option<u64>,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let before = (volume.iops_max, volume.bytes_per_s_max);
        let now = (
            iops_max.unwrap_or(before.0),
            bytes_per_s_max.unwrap_or(before.1),
        );
        check_limits_of(&volume.name, volume.open_access, now)?;
        if now != before {
            (volume.iops_max, volume.bytes_per_s_max) = now;
            self.emit(Change::VolumeChanged(id, VolumeEvent::Limits(now.0, now.1)));
            self.wake_holders(id);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::desired_state::attachments_of_host;
    use crate::fixtures::{TestCluster, VOL, volume};
    use crate::{Command, HostId, NewVolume, VolumeChange};
    use shardmap::level::Level;

    fn limit(iops_max: Option<u64>, bytes_per_s_max: Option<u64>) -> Command {
        let change = VolumeChange::Limits {
            iops_max,
            bytes_per_s_max,
        };
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    #[test]
    fn each_limit_changes_alone_and_reaches_the_host() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.attach(1);
        for (command, expected) in [
            (limit(Some(100), None), (100, 0)),
            (limit(None, Some(8 << 20)), (100, 8 << 20)),
            (limit(Some(0), None), (0, 8 << 20)),
        ] {
            assert_eq!(command.required_level(), Level(14));
            it.woken.hosts.clear();
            assert_eq!(it.run(command), Reply::Done);
            assert!(it.woken.hosts.contains(&HostId(1)));
            let desired = &attachments_of_host(&it.state, HostId(1))[0];
            assert_eq!((desired.iops_max, desired.bytes_per_s_max), expected);
        }
        for low in [limit(Some(99), None), limit(Some(500), Some((8 << 20) - 1))] {
            assert_eq!(it.refused(low), RefusalCode::Invalid);
        }
    }

    #[test]
    fn an_open_access_volume_cannot_have_limits() {
        let mut it = TestCluster::with_servers(1);
        let create = |iops_max| {
            Command::CreateVolume(NewVolume {
                replicas: 1,
                open_access: true,
                iops_max,
                ..volume("v")
            })
        };
        assert_eq!(it.refused(create(100)), RefusalCode::StillUsed);
        assert_eq!(it.run(create(0)), Reply::Volume(VOL));
        assert_eq!(it.refused(limit(Some(100), None)), RefusalCode::StillUsed);
    }
}
