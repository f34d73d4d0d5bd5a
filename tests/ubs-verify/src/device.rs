//! The block device, file or NBD export under test, accessed synchronously and without a cache.

use crate::nbd::{self, Command, Export};
use anyhow::{Context, Result};
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use rustix::io::{Errno, ReadWriteFlags, preadv2, pwritev2};
use shardmap::units::{BLOCK_BYTES, BlockRange};
use std::fs::{File, OpenOptions};
use std::io::{IoSlice, IoSliceMut, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Direct IO requires buffers that are aligned to the device's block size.
const ALIGNMENT_BYTES: usize = BLOCK_BYTES as usize;

#[derive(Debug)]
enum Target {
    File(File),
    Nbd(Export),
}

#[derive(Debug)]
pub(crate) struct Device {
    target: Target,
    pub(crate) size_blocks: u64,
}

impl Device {
    /// Opens the device for up to `depth` concurrent requests.
    pub(crate) fn open(path: &Path, writable: bool, depth: u16) -> Result<Self> {
        if let Some(address) = path
            .to_str()
            .and_then(|uri| uri.strip_prefix(nbd::URI_PREFIX))
        {
            let export = Export::connect(address, depth)
                .with_context(|| format!("cannot connect to {}", path.display()))?;
            return Ok(Self {
                size_blocks: export.size_bytes / u64::from(BLOCK_BYTES),
                target: Target::Nbd(export),
            });
        }
        let flags = i32::try_from(OFlags::DIRECT.bits()).expect("a flag fits");
        let mut options = OpenOptions::new();
        options.read(true).write(writable).custom_flags(flags);
        let at = || format!("cannot open {} for direct IO", path.display());
        let mut file = options.open(path).with_context(at)?;
        let size_bytes = file.seek(SeekFrom::End(0)).with_context(at)?;
        Ok(Self {
            target: Target::File(file),
            size_blocks: size_bytes / u64::from(BLOCK_BYTES),
        })
    }

    pub(crate) fn read(&self, range: BlockRange, into: &mut Buffer) -> Result<(), Errno> {
        let bytes = into.bytes_mut(range);
        let file = match &self.target {
            Target::File(file) => file,
            Target::Nbd(export) => return export.request(Command::Read, Some(range), &[], bytes),
        };
        let wanted = bytes.len();
        let mut parts = [IoSliceMut::new(bytes)];
        let offset = range.offset_bytes();
        let got = preadv2(file, &mut parts, offset, ReadWriteFlags::empty())?;
        check_length(got, wanted)
    }

    pub(crate) fn write(&self, range: BlockRange, from: &Buffer, fua: bool) -> Result<(), Errno> {
        let bytes = from.bytes(range);
        let (flags, command) = if fua {
            (ReadWriteFlags::DSYNC, Command::WriteFua)
        } else {
            (ReadWriteFlags::empty(), Command::Write)
        };
        let file = match &self.target {
            Target::File(file) => file,
            Target::Nbd(export) => return export.request(command, Some(range), bytes, &mut []),
        };
        let parts = [IoSlice::new(bytes)];
        let done = pwritev2(file, &parts, range.offset_bytes(), flags)?;
        check_length(done, bytes.len())
    }

    /// Discards a range so that it reads as zeroes.
    pub(crate) fn zero(&self, range: BlockRange) -> Result<(), Errno> {
        match &self.target {
            Target::File(file) => zero_file(file, range),
            Target::Nbd(export) => export.request(Command::WriteZeroes, Some(range), &[], &mut []),
        }
    }

    pub(crate) fn flush(&self) -> Result<(), Errno> {
        match &self.target {
            Target::File(file) => rustix::fs::fdatasync(file),
            Target::Nbd(export) => export.request(Command::Flush, None, &[], &mut []),
        }
    }
}

/// Punches a hole, or lets the kernel write zeroes if the device cannot, like an NBD device of Linux 6.1.
fn zero_file(file: &File, range: BlockRange) -> Result<(), Errno> {
    let (offset, len) = (range.offset_bytes(), range.len_bytes());
    let zero = |how: FallocateFlags| fallocate(file, how | FallocateFlags::KEEP_SIZE, offset, len);
    match zero(FallocateFlags::PUNCH_HOLE) {
        Err(Errno::OPNOTSUPP) => zero(FallocateFlags::ZERO_RANGE),
        result => result,
    }
}

/// Treats a short read or write as an IO error.
fn check_length(done: usize, wanted: usize) -> Result<(), Errno> {
    if done == wanted {
        Ok(())
    } else {
        Err(Errno::IO)
    }
}

#[derive(Debug)]
pub(crate) struct Buffer {
    memory: Vec<u8>,
    start: usize,
}

impl Buffer {
    pub(crate) fn new(blocks: u32) -> Self {
        let memory = vec![0; blocks as usize * BLOCK_BYTES as usize + ALIGNMENT_BYTES];
        let start = memory.as_ptr().align_offset(ALIGNMENT_BYTES);
        Self { memory, start }
    }

    pub(crate) fn bytes(&self, range: BlockRange) -> &[u8] {
        &self.memory[self.start..][..len_bytes(range)]
    }

    pub(crate) fn bytes_mut(&mut self, range: BlockRange) -> &mut [u8] {
        &mut self.memory[self.start..][..len_bytes(range)]
    }
}

fn len_bytes(range: BlockRange) -> usize {
    usize::try_from(range.len_bytes()).expect("a request fits memory")
}
