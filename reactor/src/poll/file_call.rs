//! The blocking system calls for an op on a file, in a form that another thread can run.

use crate::driver::{Done, FileKind, Op};
use crate::error::Errno;
use crate::file::{SECTOR_BYTES, discard_device};
use rustix::fs::{self, FallocateFlags};
use rustix::io::{self, ReadWriteFlags, retry_on_intr};
use std::io::IoSlice;
use std::os::fd::{BorrowedFd, RawFd};

/// An open file or block device.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileTarget {
    pub(super) fd: RawFd,
    pub(super) kind: FileKind,
    pub(super) direct: bool,
}

enum Action {
    Read { into: *mut [u8] },
    Write { from: *const [u8], durable: bool },
    Flush,
    Discard { len_bytes: u64 },
}

/// An op on a file. Windows cannot leave the reactor's thread, so it has only the address of the op's window.
pub(super) struct FileCall {
    target: FileTarget,
    offset_bytes: u64,
    action: Action,
}

// SAFETY: the pointers refer to plain bytes, which the contract of `FileCall::new` reserves for the call.
unsafe impl Send for FileCall {}

impl FileCall {
    /// Describes a read, write, flush or discard.
    ///
    /// # Safety
    /// Until the call has run or has been dropped, the target must stay open, the op must stay alive, and nothing else
    /// may access the window of a read. The op may move, because its window stays at the same address.
    pub(super) unsafe fn new(target: FileTarget, op: &mut Op) -> Self {
        let (offset_bytes, action) = match op {
            Op::Read {
                offset_bytes, into, ..
            } => {
                let len = into.len_bytes() as usize;
                let into = std::ptr::slice_from_raw_parts_mut(into.as_mut_ptr(), len);
                (*offset_bytes, Action::Read { into })
            }
            Op::Write {
                offset_bytes,
                from,
                durable,
                ..
            } => {
                let from = std::ptr::slice_from_raw_parts(from.as_ptr(), from.len_bytes() as usize);
                let durable = *durable;
                (*offset_bytes, Action::Write { from, durable })
            }
            Op::Flush { .. } => (0, Action::Flush),
            Op::Discard {
                offset_bytes,
                len_bytes,
                ..
            } => {
                let len_bytes = *len_bytes;
                (*offset_bytes, Action::Discard { len_bytes })
            }
            Op::Accept { .. }
            | Op::Connect { .. }
            | Op::Secure { .. }
            | Op::Recv { .. }
            | Op::Send { .. }
            | Op::Command { .. }
            | Op::Close { .. } => unreachable!("not an op on a file"),
        };
        Self {
            target,
            offset_bytes,
            action,
        }
    }

    /// Makes the system calls, which block for as long as the device takes.
    pub(super) fn run(self) -> Result<Done, Errno> {
        let (target, offset_bytes) = (self.target, self.offset_bytes);
        // SAFETY: the creator of the call keeps the target open.
        let fd = unsafe { BorrowedFd::borrow_raw(target.fd) };
        match self.action {
            // SAFETY: the creator keeps the window alive and does not access it, and no other window covers its bytes.
            Action::Read { into } => read(fd, offset_bytes, unsafe { &mut *into }, target.direct),
            // SAFETY: the creator keeps the window alive, and the bytes of a shared window are never written.
            Action::Write { from, durable } => write(fd, offset_bytes, unsafe { &*from }, durable),
            Action::Flush => {
                retry_on_intr(|| fs::fdatasync(fd))?;
                Ok(Done::Nothing)
            }
            Action::Discard { len_bytes } => {
                discard(fd, target.kind, offset_bytes, len_bytes)?;
                Ok(Done::Nothing)
            }
        }
    }
}

fn bytes(count: usize) -> Done {
    Done::Bytes(u32::try_from(count).expect("at most one window"))
}

fn read(fd: BorrowedFd<'_>, offset: u64, into: &mut [u8], direct: bool) -> Result<Done, Errno> {
    let mut done = 0;
    while done < into.len() {
        let count = retry_on_intr(|| io::pread(fd, &mut into[done..], offset + done as u64))?;
        done += count;
        // A direct read of the remainder after an unaligned count would be rejected as misaligned.
        if count == 0 || direct && !count.is_multiple_of(SECTOR_BYTES as usize) {
            break;
        }
    }
    Ok(bytes(done))
}

fn write(fd: BorrowedFd<'_>, offset: u64, from: &[u8], durable: bool) -> Result<Done, Errno> {
    let mut done = 0;
    while done < from.len() {
        let (rest, at) = (&from[done..], offset + done as u64);
        let count = retry_on_intr(|| {
            if durable {
                io::pwritev2(fd, &[IoSlice::new(rest)], at, ReadWriteFlags::DSYNC)
            } else {
                io::pwrite(fd, rest, at)
            }
        })?;
        if count == 0 {
            return Err(Errno::IO);
        }
        done += count;
    }
    Ok(bytes(done))
}

fn discard(fd: BorrowedFd<'_>, kind: FileKind, offset: u64, len: u64) -> io::Result<()> {
    match kind {
        FileKind::File => {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            retry_on_intr(|| fs::fallocate(fd, mode, offset, len))
        }
        FileKind::BlockDevice => discard_device(fd, offset, len),
    }
}
