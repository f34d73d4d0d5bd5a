//! Publishes each device's volume name and ID for udev. `deploy/udev/61-ublkstor.rules` uses them to create the link
//! `/dev/ublkstor/NAME`.

use shardmap::units::VolumeId;
use std::io;
use std::path::{Path, PathBuf};

/// The udev properties: one file per device, in a directory that a reboot empties.
#[derive(Debug)]
pub(crate) struct Udev {
    dir: PathBuf,
}

impl Udev {
    pub(crate) fn new(runtime_dir: &Path) -> Self {
        Self {
            dir: runtime_dir.join("udev"),
        }
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("ublkb{number}"))
    }

    /// Records which volume `/dev/ublkbN` serves. Call it before the kernel announces the device.
    pub(crate) fn describe(&self, number: u32, volume: VolumeId, name: &str) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        // Volume names contain no characters that need quoting.
        let text = format!("UBLKSTOR_NAME={name}\nUBLKSTOR_ID={volume}\n");
        std::fs::write(self.path(number), text)
    }

    pub(crate) fn forget(&self, number: u32) {
        match std::fs::remove_file(self.path(number)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(
                    number,
                    %error,
                    "cannot delete the device's udev properties; a later device may get a wrong link"
                );
            }
            Ok(()) | Err(_) => {}
        }
    }
}
