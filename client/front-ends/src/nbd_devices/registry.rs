//! Identifies this host's devices among the kernel's NBD devices, keeps their takeover state, and removes those that an
//! earlier clientd left.
//!
//! A device's identifier names the host, the volume and the epoch of its creation. A disconnected device keeps it for
//! as long as a program has the device open, so the epoch distinguishes that device from its successor.

use crate::error::cannot;
use crate::takeover_state::TakeoverStore;
use crate::udev::Udev;
use host::DeviceDescription;
use nbd::kernel::{Device, Error};
use shardmap::units::{Epoch, VolumeId};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(crate) struct Registry {
    /// The beginning of this host's identifiers. `deploy/udev/61-ublkstor.rules` matches its first word.
    prefix: String,
    pub(crate) takeover: TakeoverStore,
    pub(super) udev: Udev,
    /// The numbers of the devices of an earlier clientd, for the volumes that this process has not opened yet. Without
    /// them, the takeover of each volume would examine all devices. Clones share them.
    inherited: Arc<Mutex<BTreeMap<VolumeId, Vec<u32>>>>,
}

impl Registry {
    pub(crate) fn open(runtime_dir: &Path, host: Uuid) -> Result<Self, crate::Error> {
        let dir = runtime_dir.join("nbd-devices");
        std::fs::create_dir_all(&dir).map_err(cannot("create", &dir))?;
        Ok(Self {
            prefix: format!("ublkstor:{host}:"),
            takeover: TakeoverStore::new(&dir),
            udev: Udev::new(runtime_dir),
            inherited: Arc::default(),
        })
    }

    fn inherited(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Vec<u32>>> {
        self.inherited.lock().expect("a panic aborts the process")
    }

    /// Records the devices of an earlier clientd. Call it before this process creates one.
    pub(crate) fn find_inherited(&self) -> Result<(), Error> {
        for device in Device::list()? {
            if let Some((volume, _)) = self.parse(&device) {
                self.inherited()
                    .entry(volume)
                    .or_default()
                    .push(device.number);
            }
        }
        Ok(())
    }

    /// Notes that the volume may get a device with another number from now on.
    pub(super) fn on_open(&self, volume: VolumeId) {
        self.inherited().remove(&volume);
    }

    pub(super) fn identifier(&self, volume: VolumeId, epoch: Epoch) -> String {
        format!("{}{volume}:{}", self.prefix, epoch.0)
    }

    fn parse(&self, device: &Device) -> Option<(VolumeId, Epoch)> {
        let (volume, epoch) = device
            .identifier
            .strip_prefix(&self.prefix)?
            .split_once(':')?;
        let volume = VolumeId(Uuid::parse_str(volume).ok()?.into_bytes());
        Some((volume, Epoch(epoch.parse().ok()?)))
    }

    /// Returns the volume of each device of this host.
    pub(crate) fn volumes(&self) -> Result<Vec<VolumeId>, Error> {
        let devices = Device::list()?;
        let ours = devices.iter().filter_map(|device| self.parse(device));
        Ok(ours.map(|(volume, _)| volume).collect())
    }

    pub(crate) fn devices_of(&self, volume: VolumeId) -> Result<Vec<Device>, Error> {
        let inherited = self.inherited().get(&volume).cloned();
        let mut devices = match inherited {
            Some(numbers) => {
                let found = numbers
                    .into_iter()
                    .filter_map(|n| Device::find(n).transpose());
                found.collect::<Result<_, _>>()?
            }
            None => Device::list()?,
        };
        devices.retain(|device| self.parse(device).is_some_and(|(of, _)| of == volume));
        Ok(devices)
    }

    /// Returns the device that was created since this host began to hold the volume, if there is one (rule K4).
    pub(crate) fn leftover(&self, wanted: &DeviceDescription) -> Result<Option<Device>, Error> {
        let volume = wanted.volume;
        // The disk of a virtual machine outlives its epochs. Without a record, it has failed or was disconnected.
        let has_record = self.takeover.has(volume) || self.takeover.released(volume).is_some();
        if wanted.is_vm() && !wanted.read_only && !has_record {
            return Ok(None);
        }
        Ok(self.newest_since(self.devices_of(volume)?, wanted.held_since))
    }

    fn newest_since(&self, devices: Vec<Device>, held_since: Epoch) -> Option<Device> {
        let epoch_of = |device: &Device| self.parse(device).map(|(_, epoch)| epoch);
        let newest = devices.into_iter().max_by_key(epoch_of);
        newest.filter(|device| epoch_of(device) >= Some(held_since))
    }

    /// Disconnects a volume's devices, so that their users get errors instead of waiting. Blocks until the driver has
    /// finished.
    pub(crate) fn remove(&self, volume: VolumeId) -> Result<(), Error> {
        self.takeover.forget(volume);
        self.disconnect(&self.devices_of(volume)?)
    }

    /// Like [`Self::remove`], but spares `keep` and does not block.
    pub(crate) fn remove_in_background(&self, volume: VolumeId, keep: Option<&Device>) {
        let log = move |error: &dyn std::fmt::Display| {
            tracing::error!(%volume, %error, "cannot disconnect an earlier NBD device; its users may hang");
        };
        if keep.is_none() {
            self.takeover.forget(volume);
        }
        let mut devices = match self.devices_of(volume) {
            Ok(devices) => devices,
            Err(error) => return log(&error),
        };
        devices.retain(|device| Some(device) != keep);
        if devices.is_empty() {
            return;
        }
        let this = self.clone();
        let work = move || {
            this.disconnect(&devices)
                .unwrap_or_else(|error| log(&error))
        };
        super::jobs::spawn(work).unwrap_or_else(|error| log(&error));
    }

    fn disconnect(&self, devices: &[Device]) -> Result<(), Error> {
        for device in devices {
            self.udev.forget(&device.identifier);
            device.disconnect()?;
            tracing::info!(device = %device.path().display(), "disconnected a device that no clientd will serve");
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_newest_device_of_this_host_and_this_attachment_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let [ours, other] =
            [1, 2].map(|host| Registry::open(dir.path(), Uuid::from_u128(host)).unwrap());
        let device = |of: &Registry, number: u32| Device {
            number,
            identifier: of.identifier(VolumeId([7; 16]), Epoch(number.into())),
        };
        let all = [device(&ours, 10), device(&ours, 9), device(&other, 12)];
        let taken_over = |since| ours.newest_since(all.to_vec(), Epoch(since));
        assert_eq!(ours.parse(&all[0]), Some((VolumeId([7; 16]), Epoch(10))));
        assert_eq!(taken_over(9).as_ref(), Some(&all[0]));
        assert_eq!(taken_over(10).as_ref(), Some(&all[0]));
        assert_eq!(taken_over(11), None);
    }
}
