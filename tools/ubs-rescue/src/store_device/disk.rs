//! Opens the disk below a store device, and derives the device's parameters from it.

use crate::failure::Failure;
use crate::ublk_queue::basic_params;
use libublk::sys;
use rescue::store_device::DiskLimits;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// A block device that is open exclusively, for direct IO.
pub(super) struct Disk {
    pub(super) file: File,
    pub(super) limits: DiskLimits,
    size_bytes: u64,
}

impl Disk {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let name = path.display();
        let failed = |error: io::Error| match error.raw_os_error() {
            Some(libc::ENOENT) => Failure::NotFound(format!("{name} does not exist; see `lsblk`")),
            Some(libc::EBUSY) => Failure::Unsafe(format!(
                "{name} is in use; stop the storaged or the other program that has it open, or unmount it"
            )),
            Some(libc::EACCES | libc::EPERM) => {
                Failure::Error(format!("cannot open {name}: {error}; run as root"))
            }
            _ => Failure::Error(format!("cannot open {name}: {error}")),
        };
        if !fs::metadata(path)
            .map_err(failed)?
            .file_type()
            .is_block_device()
        {
            return Err(Failure::Usage(format!(
                "{name} is not a block device; for a store in a file, create one with `losetup --find --show {name}`"
            )));
        }
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .custom_flags(libc::O_EXCL | libc::O_DIRECT);
        let mut file = options.open(path).map_err(failed)?;
        let size_bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
        if size_bytes == 0 {
            return Err(Failure::Usage(format!(
                "{name} has a size of zero; see `lsblk`"
            )));
        }
        let queue = queue_directory(file.metadata().map_err(failed)?.rdev());
        let limits = DiskLimits::from_sysfs(|file| fs::read_to_string(queue.join(file)).ok())
            .ok_or_else(|| {
                Failure::Error(format!(
                    "cannot read the block size of {name} from {}; mount /sys",
                    queue.display()
                ))
            })?;
        Ok(Self {
            file,
            limits,
            size_bytes,
        })
    }

    pub(super) fn params(&self) -> sys::ublk_params {
        let limits = self.limits;
        let mut params = basic_params(
            self.size_bytes,
            limits.logical_block_bytes,
            limits.physical_block_bytes,
        );
        if limits.volatile_cache {
            // If the disk lacks FUA, the kernel emulates it there with a flush.
            params.basic.attrs |= sys::UBLK_ATTR_VOLATILE_CACHE | sys::UBLK_ATTR_FUA;
        }
        if limits.rotational {
            params.basic.attrs |= sys::UBLK_ATTR_ROTATIONAL;
        }
        params.types |= sys::UBLK_PARAM_TYPE_DISCARD;
        params.discard = sys::ublk_param_discard {
            discard_granularity: limits.discard_granularity_bytes,
            max_discard_sectors: limits.discard_bytes_max / 512,
            max_write_zeroes_sectors: limits.zero_bytes_max / 512,
            max_discard_segments: 1,
            ..Default::default()
        };
        params
    }
}

/// Returns the sysfs directory of a device's request queue. A partition uses the queue of its disk.
fn queue_directory(device: u64) -> PathBuf {
    let base = PathBuf::from(format!(
        "/sys/dev/block/{}:{}",
        libc::major(device),
        libc::minor(device)
    ));
    match base.join("queue").is_dir() {
        true => base.join("queue"),
        false => base.join("../queue"),
    }
}
