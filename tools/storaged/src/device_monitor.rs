//! Examines the file or device of an open store, so that [`Integrity`] can detect that it was truncated or deleted.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use storaged_core::integrity::{Integrity, Observation};
use store::Store;

/// The unit of a block device's size in sysfs.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug)]
enum Medium {
    /// The numbers of its file system and inode; `None` if it was already gone.
    File(Option<(u64, u64)>),
    /// The sysfs file with its size. The name of a device may change while it is in use.
    Block(PathBuf),
}

/// Watches one opening of a store.
#[derive(Debug)]
pub(crate) struct DeviceMonitor {
    path: PathBuf,
    medium: Medium,
    integrity: Integrity,
}

impl DeviceMonitor {
    /// `capacity_bytes` is a lower limit for the size of the medium.
    pub(crate) fn new(path: &Path, capacity_bytes: u64) -> Self {
        let medium = match fs::metadata(path) {
            Ok(found) if found.file_type().is_block_device() => {
                let (major, minor) = (
                    rustix::fs::major(found.rdev()),
                    rustix::fs::minor(found.rdev()),
                );
                Medium::Block(format!("/sys/dev/block/{major}:{minor}/size").into())
            }
            found => Medium::File(found.ok().as_ref().map(inode)),
        };
        let mut it = Self {
            path: path.to_owned(),
            medium,
            integrity: Integrity::new(capacity_bytes),
        };
        it.check();
        it
    }

    pub(crate) const fn integrity(&self) -> &Integrity {
        &self.integrity
    }

    /// Examines the file or device, unless the store is already faulted.
    pub(crate) fn check(&mut self) {
        if self.integrity.fault().is_some() || !self.integrity.observe(self.observe()) {
            return;
        }
        let device_bytes = Store::inspect(&self.path)
            .ok()
            .map(|info| info.device_bytes);
        self.integrity.on_superblock(&self.path, device_bytes);
        if let Some(fault) = self.integrity.fault() {
            tracing::error!(fault, "the store is faulted");
        }
    }

    fn observe(&self) -> Observation {
        match &self.medium {
            Medium::Block(size) => {
                block_device_bytes(size).map_or(Observation::Unknown, Observation::Size)
            }
            Medium::File(opened) => match fs::metadata(&self.path) {
                Ok(found) if opened.is_none_or(|ours| ours == inode(&found)) => {
                    Observation::Size(found.len())
                }
                Err(error) if error.kind() != ErrorKind::NotFound => Observation::Unknown,
                Ok(_) | Err(_) => Observation::Unlinked,
            },
        }
    }
}

fn block_device_bytes(sysfs_size: &Path) -> Option<u64> {
    let sectors: u64 = fs::read_to_string(sysfs_size).ok()?.trim().parse().ok()?;
    Some(sectors * SECTOR_BYTES)
}

fn inode(of: &Metadata) -> (u64, u64) {
    (of.dev(), of.ino())
}
