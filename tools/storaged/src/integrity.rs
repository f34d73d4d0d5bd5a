//! Notices that the file or device of an open store was truncated, deleted or replaced.
//!
//! The store keeps its descriptor and notices none of this while it is idle. A truncated store is reported as faulted.
//! A store whose file was deleted stays online with a warning, because its descriptor may hold the last copy of some
//! data, and only an online store can be evacuated.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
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
pub(crate) struct Integrity {
    path: PathBuf,
    medium: Medium,
    /// The last size that was seen. The superblock is read only if the medium becomes smaller.
    bytes: u64,
    /// A fault is permanent, because later writes extend a truncated file without restoring its data.
    fault: Option<String>,
    /// The path no longer names the open file.
    is_unlinked: bool,
}

impl Integrity {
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
            bytes: capacity_bytes,
            fault: None,
            is_unlinked: false,
        };
        it.check();
        it
    }

    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    pub(crate) fn warning(&self) -> Option<&'static str> {
        self.is_unlinked.then_some(
            "its file was deleted, moved or replaced while it was open; evacuate the store before storaged stops",
        )
    }

    pub(crate) fn check(&mut self) {
        if self.fault.is_none()
            && let Err(why) = self.examine()
        {
            let fault = format!("{} {why}", self.path.display());
            tracing::error!(fault, "the store is faulted");
            self.fault = Some(fault);
        }
    }

    fn examine(&mut self) -> Result<(), String> {
        let Some(bytes) = self.size() else {
            return Ok(());
        };
        if bytes >= std::mem::replace(&mut self.bytes, bytes) {
            return Ok(());
        }
        match Store::inspect(&self.path) {
            Ok(info) if bytes >= info.device_bytes => Ok(()),
            Ok(_) | Err(_) => Err(format!(
                "was truncated to {bytes} bytes while the store was open, and has lost data"
            )),
        }
    }

    /// `None` if the size cannot be read. That is no evidence of a fault: a container may have no sysfs, for example.
    fn size(&mut self) -> Option<u64> {
        match &self.medium {
            Medium::Block(size) => {
                let sectors: u64 = fs::read_to_string(size).ok()?.trim().parse().ok()?;
                Some(sectors * SECTOR_BYTES)
            }
            Medium::File(opened) => match fs::metadata(&self.path) {
                Ok(found) if opened.is_none_or(|ours| ours == inode(&found)) => {
                    self.is_unlinked = false;
                    Some(found.len())
                }
                Err(error) if error.kind() != ErrorKind::NotFound => None,
                Ok(_) | Err(_) => {
                    self.is_unlinked = true;
                    None
                }
            },
        }
    }
}

fn inode(of: &Metadata) -> (u64, u64) {
    (of.dev(), of.ino())
}
