//! Lists and removes the block devices that an earlier clientd left in the kernel, whichever driver they use.

use crate::error::Error;
use crate::nbd_devices::Registry;
use crate::settings::Settings;
use crate::takeover_state::TakeoverStore;
use crate::ublk_front_end::owner_tag_of;
use crate::ublk_leftovers;
use shardmap::units::VolumeId;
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
}

impl Leftovers {
    pub fn open(settings: &Settings, host: Uuid) -> Result<Self, Error> {
        Ok(Self {
            host,
            is_ublk_enabled: settings.ublk.enabled,
            has_nbd_devices: settings.nbd.devices,
            ublk: TakeoverStore::new(&settings.runtime_dir),
            nbd: Registry::open(&settings.runtime_dir, host)?,
        })
    }

    /// Returns the volumes that may have a device.
    pub fn volumes(&self) -> Result<Vec<VolumeId>, Error> {
        let mut volumes = [self.ublk.volumes()?, self.nbd.volumes()?].concat();
        volumes.sort();
        volumes.dedup();
        Ok(volumes)
    }

    /// Removes a volume's devices and their takeover state. Blocks until the drivers have finished.
    pub fn remove(&self, volume: VolumeId) -> Result<(), String> {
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
