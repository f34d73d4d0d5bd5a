//! Finds, stops and removes the ublk devices that an earlier clientd left in the kernel.

use std::collections::BTreeSet;
use std::path::PathBuf;
use ublk::control::block_path;
use ublk::{Control, ControlError, DeviceInfo, DeviceState};

/// The operations of the ublk driver that this module uses.
trait Driver {
    /// Lists the devices whose numbers `is_wanted` accepts. Each costs a command.
    fn list(&mut self, is_wanted: &dyn Fn(u32) -> bool) -> Result<Vec<DeviceInfo>, ControlError>;
    fn stop(&mut self, device: u32, force: bool) -> Result<(), ControlError>;
    fn delete(&mut self, device: u32) -> Result<(), ControlError>;
}

impl Driver for Control {
    fn list(&mut self, is_wanted: &dyn Fn(u32) -> bool) -> Result<Vec<DeviceInfo>, ControlError> {
        self.list_only(is_wanted)
    }

    fn stop(&mut self, device: u32, force: bool) -> Result<(), ControlError> {
        Self::stop(self, device, force)
    }

    fn delete(&mut self, device: u32) -> Result<(), ControlError> {
        Self::delete(self, device)
    }
}

/// Returns the device with this owner tag, if there is one. A device that never became live is removed
/// instead. The search begins at the number `expected`, and skips the devices of `others`.
pub(crate) fn find(
    owner_tag: u64,
    expected: Option<u32>,
    others: &BTreeSet<u32>,
) -> Result<Option<DeviceInfo>, String> {
    let found =
        Control::open().and_then(|mut control| find_by(&mut control, owner_tag, expected, others));
    found.map_err(|error| error.to_string())
}

/// Returns the paths of the devices with this owner tag.
pub(crate) fn paths(owner_tag: u64) -> Result<Vec<PathBuf>, ControlError> {
    let all = Control::open()?.list()?;
    let ours = all.iter().filter(|device| device.owner_tag == owner_tag);
    Ok(ours.map(|device| block_path(device.id)).collect())
}

/// Removes the devices with this owner tag, so that programs that have them open get errors instead of hanging. Blocks
/// until the driver has finished.
pub(crate) fn remove(owner_tag: u64) -> Result<(), String> {
    let removed = match Control::open() {
        // Without the driver there are no devices.
        Err(ControlError::ModuleMissing) => return Ok(()),
        Err(error) => Err(error),
        Ok(mut control) => remove_by(&mut control, owner_tag),
    };
    removed.map_err(|error| error.to_string())
}

/// Stops the devices with this owner tag by force. Programs that have them open get errors from now on, and are not
/// waited for.
pub(crate) fn fail(owner_tag: u64) -> Result<(), String> {
    let failed = match Control::open() {
        Err(ControlError::ModuleMissing) => return Ok(()),
        Err(error) => Err(error),
        Ok(mut control) => fail_by(&mut control, owner_tag),
    };
    failed.map_err(|error| error.to_string())
}

fn fail_by(driver: &mut impl Driver, owner_tag: u64) -> Result<(), ControlError> {
    let ours = |d: &DeviceInfo| d.owner_tag == owner_tag && d.state != DeviceState::Dead;
    for device in driver.list(&|_| true)?.into_iter().filter(ours) {
        driver.stop(device.id, true)?;
        tracing::info!(
            device = device.id,
            "stopped the device, because no clientd will serve it"
        );
    }
    Ok(())
}

fn find_by(
    driver: &mut impl Driver,
    owner_tag: u64,
    expected: Option<u32>,
    others: &BTreeSet<u32>,
) -> Result<Option<DeviceInfo>, ControlError> {
    let ours = |all: Vec<DeviceInfo>| all.into_iter().find(|d| d.owner_tag == owner_tag);
    let mut found = ours(driver.list(&|number| Some(number) == expected)?);
    if found.is_none() {
        found = ours(driver.list(&|number| !others.contains(&number))?);
    }
    match found {
        Some(device) if device.state == DeviceState::Dead => {
            driver.delete(device.id)?;
            Ok(None)
        }
        other => Ok(other),
    }
}

fn remove_by(driver: &mut impl Driver, owner_tag: u64) -> Result<(), ControlError> {
    let all = driver.list(&|_| true)?;
    for device in all.iter().filter(|d| d.owner_tag == owner_tag) {
        match device.state {
            DeviceState::Dead => {}
            // No process serves the device, so a graceful stop could not save any writes.
            DeviceState::Waiting | DeviceState::Failing => driver.stop(device.id, true)?,
            // The kernel has not noticed yet that its daemon is gone.
            DeviceState::Live => driver.stop(device.id, false)?,
        }
        driver.delete(device.id)?;
        tracing::info!(
            device = device.id,
            "removed the device of an earlier clientd"
        );
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    const OURS: u64 = 1;
    const OTHER: u64 = 2;

    /// A fake driver that records its calls.
    struct Fake {
        devices: Vec<DeviceInfo>,
        asked: Vec<String>,
        in_use: bool,
        listed: usize,
    }

    impl Driver for Fake {
        fn list(
            &mut self,
            is_wanted: &dyn Fn(u32) -> bool,
        ) -> Result<Vec<DeviceInfo>, ControlError> {
            let mut devices = self.devices.clone();
            devices.retain(|device| is_wanted(device.id));
            self.listed += devices.len();
            Ok(devices)
        }

        fn stop(&mut self, device: u32, force: bool) -> Result<(), ControlError> {
            self.asked.push(format!("stop {device} {force}"));
            if self.in_use && !force {
                return Err(ControlError::InUse { device });
            }
            Ok(())
        }

        fn delete(&mut self, device: u32) -> Result<(), ControlError> {
            self.asked.push(format!("delete {device}"));
            Ok(())
        }
    }

    fn fake(devices: &[(u32, u64, DeviceState)]) -> Fake {
        let info = |&(id, owner_tag, state): &(u32, u64, DeviceState)| DeviceInfo {
            id,
            state,
            queue_count: 1,
            queue_depth: 128,
            daemon_pid: None,
            owner_tag,
            flags: 0,
        };
        Fake {
            devices: devices.iter().map(info).collect(),
            asked: Vec::new(),
            in_use: true,
            listed: 0,
        }
    }

    #[test]
    fn a_waiting_device_is_stopped_by_force_and_other_devices_stay() {
        let mut driver = fake(&[
            (3, OTHER, DeviceState::Waiting),
            (4, OURS, DeviceState::Waiting),
        ]);
        remove_by(&mut driver, OURS).unwrap();
        assert_eq!(driver.asked, ["stop 4 true", "delete 4"]);
    }

    #[test]
    fn a_live_device_that_is_in_use_is_not_removed() {
        let mut driver = fake(&[(4, OURS, DeviceState::Live)]);
        assert!(remove_by(&mut driver, OURS).is_err());
        assert_eq!(driver.asked, ["stop 4 false"]);
    }

    #[test]
    fn failing_devices_stops_them_by_force_without_waiting_for_their_users() {
        let mut driver = fake(&[
            (3, OTHER, DeviceState::Waiting),
            (4, OURS, DeviceState::Dead),
            (5, OURS, DeviceState::Live),
            (6, OURS, DeviceState::Waiting),
        ]);
        fail_by(&mut driver, OURS).unwrap();
        assert_eq!(driver.asked, ["stop 5 true", "stop 6 true"]);
    }

    #[test]
    fn a_search_asks_about_few_devices_and_does_not_depend_on_the_saved_number() {
        let tag = |id| if id == 700 { OURS } else { OTHER };
        let all: Vec<_> = (0..1000)
            .map(|id| (id, tag(id), DeviceState::Waiting))
            .collect();
        for (expected, others, listed) in [(Some(700), 0, 1), (Some(3), 0, 1001), (None, 700, 300)]
        {
            let mut driver = fake(&all);
            let found = find_by(&mut driver, OURS, expected, &(0..others).collect());
            assert_eq!((found.unwrap().unwrap().id, driver.listed), (700, listed));
        }
    }

    #[test]
    fn a_dead_device_is_deleted_instead_of_taken_over() {
        let mut driver = fake(&[(4, OURS, DeviceState::Dead)]);
        assert!(
            find_by(&mut driver, OURS, None, &[].into())
                .unwrap()
                .is_none()
        );
        assert_eq!(driver.asked, ["delete 4"]);
        let mut driver = fake(&[(5, OURS, DeviceState::Waiting)]);
        let found = find_by(&mut driver, OURS, None, &[].into()).unwrap();
        assert_eq!(found.map(|device| device.id), Some(5));
        assert!(driver.asked.is_empty());
    }
}
