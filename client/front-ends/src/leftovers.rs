//! Lists and removes the block devices that an earlier clientd left in the kernel, whichever driver they use, and
//! finds the devices and exports that a program still uses.

use crate::device_users;
use crate::error::Error;
use crate::last_grants::LastGrants;
use crate::nbd_devices::Registry;
use crate::nbd_front_end::load_records;
use crate::settings::Settings;
use crate::takeover_state::TakeoverStore;
use crate::ublk_front_end::owner_tag_of;
use crate::ublk_leftovers;
use shardmap::units::VolumeId;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(Clone, Debug)]
pub struct Leftovers {
    host: Uuid,
    /// If false, clientd may lack the permission to use the ublk driver.
    is_ublk_enabled: bool,
    /// If true, a ublk driver that does not work is no fault.
    has_nbd_devices: bool,
    ublk: TakeoverStore,
    nbd: Registry,
    exports: TakeoverStore,
    runtime_dir: PathBuf,
    pub grants: LastGrants,
}

impl Leftovers {
    pub fn open(settings: &Settings, host: Uuid) -> Result<Self, Error> {
        Ok(Self {
            runtime_dir: settings.runtime_dir.clone(),
            grants: LastGrants::new(&settings.runtime_dir),
            exports: load_records(&settings.runtime_dir)?.trusted,
            host,
            is_ublk_enabled: settings.ublk.enabled,
            has_nbd_devices: settings.nbd.devices,
            ublk: TakeoverStore::new(&settings.runtime_dir),
            nbd: Registry::open(&settings.runtime_dir, host)?,
        })
    }

    /// Returns the volumes that may have a device, a client of their export, or a released record.
    pub fn volumes(&self) -> Result<Vec<VolumeId>, Error> {
        let mut volumes = [self.ublk.volumes()?, self.nbd.volumes()?].concat();
        volumes.extend(load_records(&self.runtime_dir)?.volumes_with_clients());
        for store in [&self.exports, &self.nbd.takeover] {
            let recorded = store.volumes()?.into_iter();
            volumes.extend(recorded.filter(|volume| store.released(*volume).is_some()));
        }
        volumes.sort();
        volumes.dedup();
        Ok(volumes)
    }

    /// Returns whether a volume's device or export has a released record.
    pub fn is_released(&self, volume: VolumeId) -> bool {
        let stores = [&self.ublk, &self.nbd.takeover, &self.exports];
        stores.iter().any(|store| store.released(volume).is_some())
    }

    /// Returns whether a program or a file system still uses a volume's device or export. If the check fails,
    /// the volume counts as in use. Blocks while it searches `/proc`.
    pub fn is_in_use(&self, volume: VolumeId) -> bool {
        self.has_user(volume).unwrap_or_else(|error| {
            tracing::warn!(%volume, %error, "cannot check whether the device is in use");
            true
        })
    }

    /// Never opens a device, because that can wait for IO that no process serves yet.
    fn has_user(&self, volume: VolumeId) -> Result<bool, Box<dyn std::error::Error>> {
        let used_exports = load_records(&self.runtime_dir)?.volumes_with_clients();
        if used_exports.contains(&volume) {
            return Ok(true);
        }
        let devices = self.nbd.devices_of(volume)?;
        let mut paths: Vec<_> = devices.iter().map(nbd::kernel::Device::path).collect();
        if self.is_ublk_enabled && self.ublk.has(volume) {
            paths.extend(ublk_leftovers::paths(owner_tag_of(self.host, volume))?);
        }
        for path in paths {
            if device_users::has_user(Path::new("/"), path.strip_prefix("/dev")?)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes a volume's devices and their takeover state. Blocks until the drivers have finished.
    pub fn remove(&self, volume: VolumeId) -> Result<(), String> {
        self.grants.forget(volume);
        for store in [&self.ublk, &self.nbd.takeover, &self.exports] {
            store.set_released(volume, None)?;
        }
        self.nbd.remove(volume).map_err(|error| error.to_string())?;
        let is_replaced =
            self.has_nbd_devices && !self.ublk.has(volume) && ublk::Control::open().is_err();
        if self.is_ublk_enabled && !is_replaced {
            ublk_leftovers::remove(owner_tag_of(self.host, volume))?;
        }
        self.ublk.forget(volume);
        Ok(())
    }

    /// Makes a volume's devices return IO errors, without waiting for their users.
    pub fn fail(&self, volume: VolumeId) -> Result<(), String> {
        self.nbd.remove(volume).map_err(|error| error.to_string())?;
        if self.ublk.has(volume) {
            ublk_leftovers::fail(owner_tag_of(self.host, volume))?;
        }
        Ok(())
    }
}
