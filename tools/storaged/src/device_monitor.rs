//! Examines the file or device of an open store, so that [`Integrity`] can detect that it was truncated or deleted.
//! It also notices a removed device, which an idle store would not.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use storaged_core::integrity::{Integrity, Observation};
use store::{Store, SysfsEntry};

#[derive(Debug)]
enum Medium {
    /// The numbers of its file system and inode; `None` if it was already gone.
    File(Option<(u64, u64)>),
    /// `None` if sysfs did not list the device when the store opened.
    Block(Option<SysfsEntry>),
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
                Medium::Block(SysfsEntry::of(found.rdev()))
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

    /// Examines the file or device. Returns true if it was removed or truncated, which the store itself must handle.
    pub(crate) fn check(&mut self) -> bool {
        let observation = self.observe();
        let is_removed = matches!(
            (&self.medium, observation),
            (Medium::Block(_), Observation::Size(0))
        );
        if !is_removed && self.integrity.fault().is_none() && self.integrity.observe(observation) {
            self.on_size_decreased();
        }
        is_removed || self.integrity.fault().is_some()
    }

    fn on_size_decreased(&mut self) {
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
            Medium::Block(entry) => entry
                .as_ref()
                .and_then(SysfsEntry::bytes)
                .map_or(Observation::Unknown, Observation::Size),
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

fn inode(of: &Metadata) -> (u64, u64) {
    (of.dev(), of.ino())
}
