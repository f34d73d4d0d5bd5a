//! Reads the size of a block device from sysfs, which also shows whether the device was removed.

use std::io::ErrorKind;
use std::path::PathBuf;

/// The unit of a block device's size in sysfs.
const SECTOR_BYTES: u64 = 512;

/// The sysfs file with the size of a block device. The name of a device may change while it is open, but its number
/// does not. Reading the file involves no IO on the device.
#[derive(Debug)]
pub struct SysfsEntry(pub(crate) PathBuf);

impl SysfsEntry {
    /// Returns `None` if sysfs does not list the device, as in a container without sysfs.
    pub fn of(device_number: u64) -> Option<Self> {
        let (major, minor) = (
            rustix::fs::major(device_number),
            rustix::fs::minor(device_number),
        );
        let path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/size"));
        (device_number != 0 && path.exists()).then_some(Self(path))
    }

    /// Returns the size in bytes, or `None` if it is unknown. A removed device has the size zero: the kernel first
    /// sets that size, and then deletes the entry.
    pub fn bytes(&self) -> Option<u64> {
        match std::fs::read_to_string(&self.0) {
            Ok(sectors) => sectors
                .trim()
                .parse::<u64>()
                .ok()?
                .checked_mul(SECTOR_BYTES),
            Err(error) => (error.kind() == ErrorKind::NotFound).then_some(0),
        }
    }
}
