//! Device IO of the store's shell. It limits the number of operations in flight, and transfers metadata through
//! dedicated buffers.

use super::Store;
use crate::api::StoreEvent;
use crate::buffers::Origin;
use crate::core::io::{CommandId, Event as CoreEvent, IoId};
use crate::limits::DEVICE_OPS_MAX;
use crate::read_plan::Transfer;
use crate::sysfs_entry::SysfsEntry;
use reactor::{Buf, BufMut, Done, Driver, Op, Token};

const EIO: i32 = 5;

/// The context that the shell keeps for an outstanding device operation.
#[derive(Debug)]
pub(crate) enum OpContext {
    ReadPart {
        command: CommandId,
        part: usize,
    },
    /// A transfer of a combined read into the command's buffer.
    ReadInPlace {
        command: CommandId,
        part: usize,
    },
    /// A transfer of a combined read into its scratch buffer.
    ReadScratch {
        command: CommandId,
        transfer: Transfer,
    },
    Data,
    ComputeChecksum,
    /// A metadata read, with the unused rest of its buffer.
    MetaRead {
        rest: Option<BufMut>,
    },
    MetaWrite {
        whole: Buf,
    },
    CopyRead(CopyRead),
    CopyWrite {
        whole: Buf,
        origin: Origin,
    },
    Plain,
}

/// The read half of a copy, with the destination offset and the unused rest of its buffer.
#[derive(Debug)]
pub(crate) struct CopyRead {
    to_bytes: u64,
    rest: BufMut,
    origin: Origin,
}

/// A metadata read or write that is waiting for a buffer.
#[derive(Debug)]
pub(crate) enum MetaJob {
    Read {
        id: IoId,
        offset_bytes: u64,
        len_bytes: u32,
    },
    Write {
        id: IoId,
        offset_bytes: u64,
        bytes: Vec<u8>,
        durable: bool,
    },
}

/// A copy within the device that is waiting for a buffer.
#[derive(Debug)]
pub(crate) struct CopyJob {
    pub(crate) id: IoId,
    pub(crate) from_bytes: u64,
    pub(crate) to_bytes: u64,
    pub(crate) len_bytes: u32,
}

impl MetaJob {
    fn len_bytes(&self) -> usize {
        match self {
            Self::Read { len_bytes, .. } => *len_bytes as usize,
            Self::Write { bytes, .. } => bytes.len(),
        }
    }
}

impl Store {
    /// Takes the store out of service if its device was removed or truncated. [`StoreEvent::Poisoned`] then follows.
    pub fn check_device(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.check_removal(io, out);
        self.found_truncated = self.is_serving() && self.is_truncated(io);
        self.fail_if_truncated(io, out);
    }

    fn is_truncated(&self, io: &dyn Driver) -> bool {
        io.size_bytes(self.file)
            .is_ok_and(|bytes| bytes < self.geometry().device_bytes)
    }

    /// Returns whether an operation would give a truncated file its full size again, so that no check could notice.
    fn hides_truncation(&self, io: &dyn Driver, op: &Op) -> bool {
        let Op::Write {
            offset_bytes, from, ..
        } = op
        else {
            return false;
        };
        let end = offset_bytes + u64::from(from.len_bytes());
        end >= self.geometry().device_bytes && self.opened && self.is_truncated(io)
    }

    pub(super) fn fail_if_truncated(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        if std::mem::take(&mut self.found_truncated) {
            let what = "access to the truncated device";
            self.step(io, CoreEvent::DeviceLost { what, errno: EIO }, out);
        }
    }

    /// Takes the store out of service if the kernel has removed its device.
    pub(super) fn check_removal(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        if self.is_serving() && self.sysfs_entry.as_ref().and_then(SysfsEntry::bytes) == Some(0) {
            let errno = rustix::io::Errno::NODEV.raw_os_error();
            let what = "access to the removed device";
            self.step(io, CoreEvent::DeviceLost { what, errno }, out);
        }
    }

    pub(crate) fn start(&mut self, io: &mut dyn Driver, id: IoId, context: OpContext, op: Op) {
        if self.hides_truncation(io, &op) {
            self.found_truncated = true;
            return;
        }
        let index = id.0 as usize;
        if self.contexts.len() <= index {
            self.contexts.resize_with(index + 1, || None);
        }
        assert!(
            self.contexts[index].replace(context).is_none(),
            "io {index} is outstanding"
        );
        self.counters.device.record(&op);
        let token = Token {
            owner: self.token_owner,
            index: self.index,
            value: id.0.into(),
        };
        if self.in_flight == 0 {
            self.last_completion_ns = io.now_ns();
        }
        if self.in_flight < DEVICE_OPS_MAX {
            self.in_flight += 1;
            io.submit(token, op);
        } else {
            self.counters.device_ops_queued += 1;
            self.queue.push_back((token, op));
        }
    }

    pub(crate) fn start_queued(&mut self, io: &mut dyn Driver) {
        while self.in_flight < DEVICE_OPS_MAX {
            let Some((token, op)) = self.queue.pop_front() else {
                return;
            };
            self.in_flight += 1;
            io.submit(token, op);
        }
    }

    pub(crate) fn queue_meta(&mut self, io: &mut dyn Driver, job: MetaJob) {
        self.meta.push_back(job);
        self.start_meta(io);
    }

    /// Starts queued copies while buffers are available. No copy of a batch depends on another, so they may finish in
    /// any order.
    pub(crate) fn start_copies(&mut self, io: &mut dyn Driver) {
        while let Some(job) = self.copies.pop_front() {
            let Some((mut rest, origin)) = self.buffers.take_copy(io.arena(), job.len_bytes) else {
                self.copies.push_front(job);
                return;
            };
            let op = Op::Read {
                file: self.file,
                offset_bytes: job.from_bytes,
                into: rest.split_to(job.len_bytes),
            };
            let read = CopyRead {
                to_bytes: job.to_bytes,
                rest,
                origin,
            };
            self.start(io, job.id, OpContext::CopyRead(read), op);
        }
    }

    /// Writes the data of a copy to its destination, or reports that it could not be read.
    pub(crate) fn on_copy_read(
        &mut self,
        io: &mut dyn Driver,
        id: IoId,
        read: CopyRead,
        mut whole: BufMut,
        result: Result<(), i32>,
        out: &mut Vec<StoreEvent>,
    ) {
        let (len_bytes, origin) = (whole.len_bytes(), read.origin);
        whole.join(read.rest);
        if result.is_err() {
            self.buffers.put_copy(whole, origin);
            return self.step(io, CoreEvent::IoDone { io: id, result }, out);
        }
        let whole = whole.freeze();
        let op = Op::Write {
            file: self.file,
            offset_bytes: read.to_bytes,
            from: whole.slice(0, len_bytes),
            durable: false,
        };
        self.start(io, id, OpContext::CopyWrite { whole, origin }, op);
    }

    /// Reads into a buffer for checksum blocks. These have their own buffers, so they never delay other metadata.
    pub(crate) fn read_block(
        &mut self,
        io: &mut dyn Driver,
        id: IoId,
        offset_bytes: u64,
        context: OpContext,
    ) {
        let op = Op::Read {
            file: self.file,
            offset_bytes,
            into: self.buffers.take_checksums(),
        };
        self.start(io, id, context, op);
    }

    pub(crate) fn write_checksums(
        &mut self,
        io: &mut dyn Driver,
        id: IoId,
        offset_bytes: u64,
        bytes: &[u8],
    ) {
        let mut buffer = self.buffers.take_checksums();
        buffer.bytes_mut().copy_from_slice(bytes);
        let whole = buffer.freeze();
        let op = Op::Write {
            file: self.file,
            offset_bytes,
            from: whole.slice(0, whole.len_bytes()),
            durable: false,
        };
        self.start(io, id, OpContext::MetaWrite { whole }, op);
    }

    /// Starts queued metadata operations while buffers are available.
    pub(crate) fn start_meta(&mut self, io: &mut dyn Driver) {
        let file = self.file;
        while let Some(job) = self.meta.pop_front() {
            let Some(mut buffer) = self.buffers.take(job.len_bytes()) else {
                self.meta.push_front(job);
                return;
            };
            match job {
                MetaJob::Read {
                    id,
                    offset_bytes,
                    len_bytes,
                } => {
                    let into = buffer.split_to(len_bytes);
                    let op = Op::Read {
                        file,
                        offset_bytes,
                        into,
                    };
                    let rest = Some(buffer);
                    self.start(io, id, OpContext::MetaRead { rest }, op);
                }
                MetaJob::Write {
                    id,
                    offset_bytes,
                    bytes,
                    durable,
                } => {
                    buffer.bytes_mut()[..bytes.len()].copy_from_slice(&bytes);
                    let whole = buffer.freeze();
                    let from =
                        whole.slice(0, u32::try_from(bytes.len()).expect("at most a buffer"));
                    let op = Op::Write {
                        file,
                        offset_bytes,
                        from,
                        durable,
                    };
                    self.start(io, id, OpContext::MetaWrite { whole }, op);
                }
            }
        }
    }
}

/// Treats a short read or write as a failure, because all IO lies within the device or the preallocated file.
pub(crate) fn full_length(op: &Op, result: Result<Done, reactor::Errno>) -> Result<(), i32> {
    let wanted = match op {
        Op::Read { into, .. } => Some(into.len_bytes()),
        Op::Write { from, .. } => Some(from.len_bytes()),
        Op::Accept { .. }
        | Op::Connect { .. }
        | Op::Secure { .. }
        | Op::Recv { .. }
        | Op::Send { .. }
        | Op::Flush { .. }
        | Op::Discard { .. }
        | Op::Command { .. }
        | Op::Close { .. } => None,
    };
    match (result, wanted) {
        (Err(errno), _) => Err(errno.0),
        (Ok(Done::Bytes(n)), Some(wanted)) if n != wanted => Err(EIO),
        (Ok(_), _) => Ok(()),
    }
}
