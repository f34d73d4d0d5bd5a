//! Runs the steps of each request as operations on the disk, through the ring of the device's queue.

use super::disk::Disk;
use super::monitor::Monitor;
use crate::ublk_queue::{Handler, Next};
use io_uring::{opcode, squeue, types};
use rescue::store_device::{Fault, Faults, Outcome, Request, Step, Transfer};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Instant;

/// `BLOCK_URING_CMD_DISCARD`, from Linux 6.12.
const BLOCK_DISCARD: u32 = 0x1200;

pub(super) struct PassThrough {
    disk: Disk,
    faults: Faults,
    monitor: Arc<Monitor>,
    /// The request in progress for each tag. The kernel reads `InFlight::delay`, so the slots must not move.
    slots: Box<[Option<InFlight>]>,
}

#[derive(Clone)]
struct InFlight {
    transfer: Transfer,
    arrived: Instant,
    delay: types::Timespec,
}

impl PassThrough {
    pub(super) fn new(disk: Disk, faults: Faults, monitor: Arc<Monitor>, queue_depth: u16) -> Self {
        Self {
            disk,
            faults,
            monitor,
            slots: vec![None; queue_depth.into()].into(),
        }
    }

    fn run(&mut self, tag: u16, step: Step, buffer: &mut [u8]) -> Next {
        let in_flight = self.slots[usize::from(tag)]
            .as_mut()
            .expect("the tag has a request");
        let Request {
            kind,
            offset,
            length,
            ..
        } = in_flight.transfer.request();
        let fd = types::Fd(self.disk.file.as_raw_fd());
        Next::Submit(match step {
            Step::Complete(outcome) => {
                self.monitor
                    .record(kind, outcome, in_flight.arrived.elapsed());
                return Next::Complete(result_of(outcome));
            }
            Step::Wait(delay) => {
                in_flight.delay = delay.into();
                opcode::Timeout::new(&raw const in_flight.delay).build()
            }
            Step::Read => {
                let data = &mut buffer[..length as usize];
                opcode::Read::new(fd, data.as_mut_ptr(), length)
                    .offset(offset)
                    .build()
            }
            Step::Write { durable } => {
                let (data, flags) = (
                    &buffer[..length as usize],
                    if durable { libc::RWF_DSYNC } else { 0 },
                );
                opcode::Write::new(fd, data.as_ptr(), length)
                    .offset(offset)
                    .rw_flags(flags)
                    .build()
            }
            Step::Flush => opcode::Fsync::new(fd)
                .flags(types::FsyncFlags::DATASYNC)
                .build(),
            Step::Discard => discard(fd, offset, length),
            Step::WriteZeroes { no_unmap } => {
                // On a block device, both modes are write-zeroes requests.
                let mode = if no_unmap {
                    libc::FALLOC_FL_ZERO_RANGE
                } else {
                    libc::FALLOC_FL_PUNCH_HOLE
                };
                opcode::Fallocate::new(fd, length.into())
                    .offset(offset)
                    .mode(mode | libc::FALLOC_FL_KEEP_SIZE)
                    .build()
            }
        })
    }
}

impl Handler for PassThrough {
    fn begin(&mut self, tag: u16, request: Request, buffer: &mut [u8]) -> Next {
        let fault = match self.monitor.faults_on() {
            true => self.faults.choose(request.kind),
            false => Fault::default(),
        };
        let (transfer, step) = Transfer::begin(request, self.disk.limits.volatile_cache, fault);
        self.slots[usize::from(tag)] = Some(InFlight {
            transfer,
            arrived: Instant::now(),
            delay: types::Timespec::new(),
        });
        self.run(tag, step, buffer)
    }

    fn resume(&mut self, tag: u16, result: i32, buffer: &mut [u8]) -> Next {
        let in_flight = self.slots[usize::from(tag)]
            .as_mut()
            .expect("the tag has a request");
        let step = in_flight.transfer.resume(result);
        self.run(tag, step, buffer)
    }
}

const fn result_of(outcome: Outcome) -> i32 {
    match outcome {
        Outcome::Done(bytes) => bytes,
        Outcome::DiskError(errno) => -errno,
        Outcome::Short | Outcome::Injected => -libc::EIO,
    }
}

#[expect(
    clippy::host_endian_bytes,
    reason = "the kernel reads its own structs in host order"
)]
fn discard(fd: types::Fd, offset: u64, length: u32) -> squeue::Entry {
    // The length is `addr3`, which lies where the payload of a 64-byte entry begins.
    let mut payload = [0; 16];
    payload[..8].copy_from_slice(&u64::from(length).to_ne_bytes());
    opcode::UringCmd16::new(fd, BLOCK_DISCARD)
        .addr(Some(offset))
        .cmd(payload)
        .build()
}
