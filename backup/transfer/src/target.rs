//! An image file or block device that is written in place.

use crate::file_io::cannot;
use crate::stream::Header;
use crate::target_name;
use backup::jobs::JobError;
use rustix::fs::{FallocateFlags, fallocate};
use shardmap::units::BLOCK_BYTES;
use shardmap::zeroes::is_zero;
use std::fs::{File, OpenOptions};
use std::io::{Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

/// How many bytes at the start of a device must be zero for it to count as blank.
pub(crate) const BLANK_CHECK_BYTES: usize = 1 << 20;
/// The size of each write of zeroes if the target does not support punching holes.
const ZERO_BYTES: usize = 1 << 20;

pub(crate) struct Target<'a> {
    file: File,
    path: &'a Path,
}

impl<'a> Target<'a> {
    /// Wraps a file or device that the caller has opened and checked.
    pub(crate) const fn new(file: File, path: &'a Path) -> Self {
        Self { file, path }
    }

    /// Opens and prepares the target. A full stream clears it, which needs `overwrite` unless it is blank. An
    /// incremental stream is applied on top of what the previous import left.
    pub(crate) fn open(path: &'a Path, begin: &Header, overwrite: bool) -> Result<Self, JobError> {
        target_name::refuse_standard_output(path)?;
        target_name::refuse_missing_device(path)?;
        let is_full = begin.since == 0;
        let needed = begin.size_blocks * u64::from(BLOCK_BYTES);
        let exists = path.exists();
        if !exists && !is_full {
            return Err(JobError::Usage(format!(
                "{} does not exist, and the stream contains only the changes since {}; import that snapshot first",
                path.display(),
                begin.since_name
            )));
        }
        let device = exists && is_device(path)?;
        let file = open_file(path, device).map_err(|e| cannot("open", path, e))?;
        let target = Self { file, path };
        let have = target.len_bytes()?;
        if device && have < needed {
            return Err(JobError::Usage(format!(
                "{} has {have} bytes, but the volume has {needed}; use a larger device",
                path.display()
            )));
        }
        if is_full {
            if !overwrite && !target.is_blank(device)? {
                return Err(JobError::Unsafe(format!(
                    "{} is not empty; use --overwrite to replace its contents",
                    path.display()
                )));
            }
            target.zero(0, have.min(needed))?;
        } else if have == 0 {
            return Err(JobError::Usage(format!(
                "{} is empty and does not hold {}@{}; import that snapshot first",
                path.display(),
                begin.volume_name,
                begin.since_name
            )));
        }
        // The volume may have grown since the base snapshot. The added range starts as zeroes.
        if !device && have < needed {
            let grown = target.file.set_len(needed);
            grown.map_err(|e| cannot("extend", path, e))?;
        }
        Ok(target)
    }

    fn len_bytes(&self) -> Result<u64, JobError> {
        let end = (&self.file).seek(SeekFrom::End(0));
        end.map_err(|e| cannot("examine", self.path, e))
    }

    /// Returns whether a whole file, or the start of a device, contains only zeroes.
    fn is_blank(&self, is_device: bool) -> Result<bool, JobError> {
        let mut buffer = vec![0; BLANK_CHECK_BYTES];
        let mut at = 0;
        while !is_device || at < BLANK_CHECK_BYTES as u64 {
            // Skips holes. If the file system cannot find them, they are read.
            match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(at)) {
                Ok(data) => at = data,
                Err(rustix::io::Errno::NXIO) => break,
                Err(_) => {}
            }
            let read = self.file.read_at(&mut buffer, at);
            match read.map_err(|e| cannot("read", self.path, e))? {
                0 => break,
                read if !is_zero(&buffer[..read]) => return Ok(false),
                read => at += read as u64,
            }
        }
        Ok(true)
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), JobError> {
        let written = self.file.write_all_at(bytes, offset);
        written.map_err(|e| cannot("write", self.path, e))
    }

    /// Zeroes a range by punching a hole or, if the file system or device cannot do that, by writing zeroes.
    pub(crate) fn zero(&self, offset: u64, len: u64) -> Result<(), JobError> {
        if len == 0 {
            return Ok(());
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if fallocate(&self.file, hole, offset, len).is_ok() {
            return Ok(());
        }
        let zeroes = vec![0; ZERO_BYTES];
        let mut at = offset;
        while at < offset + len {
            let now = (offset + len - at).min(ZERO_BYTES as u64);
            self.write(&zeroes[..usize::try_from(now).expect("at most 1 MiB")], at)?;
            at += now;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), JobError> {
        self.file
            .sync_all()
            .map_err(|e| cannot("write", self.path, e))
    }
}

fn open_file(path: &Path, is_device: bool) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if is_device {
        // With `O_EXCL`, the open fails if the device is mounted or is part of another device. Together with `O_CREAT`,
        // it would fail because the device exists.
        let excl = rustix::fs::OFlags::EXCL.bits();
        options.custom_flags(i32::try_from(excl).expect("O_EXCL fits into an i32"));
    } else {
        options.create(true).truncate(false);
    }
    options.open(path)
}

fn is_device(path: &Path) -> Result<bool, JobError> {
    let meta = std::fs::metadata(path).map_err(|e| cannot("examine", path, e))?;
    let kind = meta.file_type();
    if kind.is_block_device() || kind.is_file() {
        Ok(kind.is_block_device())
    } else {
        Err(JobError::Usage(format!(
            "{} is neither a block device nor a file",
            path.display()
        )))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_existing_device_can_be_opened() {
        open_file(Path::new("/dev/null"), true).unwrap();
    }
}
