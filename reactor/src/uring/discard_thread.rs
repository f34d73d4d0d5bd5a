//! Discards a range of a block device on a thread, where io_uring has no discard command (before Linux 6.12).
//!
//! io_uring's `fallocate` is no substitute. On a device it means write-zeroes, which SATA SSDs do not offer.

use crate::error::Errno;
use crate::file;
use io_uring::{opcode, squeue, types};
use std::io::PipeReader;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::thread::JoinHandle;

/// One discard in progress. Each has a thread of its own, whose start takes far less time than the discard.
pub(super) struct DiscardThread {
    thread: JoinHandle<Result<(), Errno>>,
    /// The thread closes the other end when the discard has ended.
    ended: PipeReader,
}

impl DiscardThread {
    pub(super) fn start(
        device: BorrowedFd<'_>,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> std::io::Result<Self> {
        // The thread has its own descriptor, because it outlives a driver that stops waiting for a hung device.
        let device = device.try_clone_to_owned()?;
        let (ended, running) = std::io::pipe()?;
        let builder = std::thread::Builder::new().name("discard".to_owned());
        let thread = builder.spawn(move || {
            let result = file::discard_device(device.as_fd(), offset_bytes, len_bytes);
            drop(device);
            drop(running);
            Ok(result?)
        })?;
        Ok(Self { thread, ended })
    }

    /// Returns an SQE that completes when the discard has ended. It must not be cancelled, because the owner of a
    /// completed discard may write to its range.
    pub(super) fn await_end(&self) -> squeue::Entry {
        let readable = u32::from(libc::POLLIN.unsigned_abs());
        opcode::PollAdd::new(types::Fd(self.ended.as_raw_fd()), readable).build()
    }

    /// Waits for the thread, and returns the result of the discard.
    pub(super) fn join(self) -> Result<(), Errno> {
        self.thread.join().expect("a system call does not panic")
    }
}
