//! The request loop of a ublk device with one queue, on libublk's ring.

use io_uring::{cqueue, squeue};
use libublk::helpers::IoBuf;
use libublk::io::{UblkDev, UblkIOCtx, UblkQueue};
use libublk::{BufDesc, BufDescList, UblkError, UblkIORes, UblkUringData, sys};
use rescue::store_device::{Kind, Request};
use std::io;

/// The size of the largest read or write.
pub(crate) const IO_BYTES_MAX: u32 = 256 << 10;

/// Serves requests. Each request in progress has its own `tag`, which is less than the queue depth, and its own buffer.
/// The buffer stays at its address for as long as the process runs.
pub(crate) trait Handler {
    fn begin(&mut self, tag: u16, request: Request, buffer: &mut [u8]) -> Next;

    /// Continues a request after the operation of a [`Next::Submit`] has ended with `result`.
    fn resume(&mut self, tag: u16, result: i32, buffer: &mut [u8]) -> Next;
}

pub(crate) enum Next {
    /// Complete the request with a number of bytes or a negated error number.
    Complete(i32),
    /// Run an operation on the queue's ring.
    Submit(squeue::Entry),
}

pub(crate) struct Queue<'a> {
    queue: UblkQueue<'a>,
    buffers: &'static mut [IoBuf<u8>],
}

impl<'a> Queue<'a> {
    /// Prepares the queue. The device can start when [`Self::serve`] runs, which must happen on the same thread.
    pub(crate) fn open(device: &'a UblkDev) -> Result<Self, UblkError> {
        let mut buffers = device.alloc_queue_io_bufs();
        buffers.iter_mut().for_each(IoBuf::zero_buf);
        let queue = UblkQueue::new(0, device)?;
        let queue = queue.submit_fetch_commands_unified(BufDescList::Slices(Some(&buffers)))?;
        // The buffers are never freed, because the kernel may still use them after `serve` has failed.
        let buffers = buffers.leak();
        Ok(Self { queue, buffers })
    }

    /// Serves requests until the device has been stopped.
    pub(crate) fn serve(self, handler: &mut impl Handler) -> Result<(), UblkError> {
        let Self { queue, buffers } = self;
        loop {
            let mut handled = Ok(());
            let on_completion = |_, completion: &cqueue::Entry, _| {
                if handled.is_ok() {
                    handled = handle(&queue, buffers, handler, completion);
                }
            };
            match queue.flush_and_wake_io_tasks(on_completion, 1) {
                Ok(_) => handled?,
                Err(UblkError::IOError(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(UblkError::QueueIsDown) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Handles a new request, or the end of an operation that the handler has submitted.
fn handle(
    queue: &UblkQueue<'_>,
    buffers: &mut [IoBuf<u8>],
    handler: &mut impl Handler,
    completion: &cqueue::Entry,
) -> Result<(), UblkError> {
    let (user_data, result) = (completion.user_data(), completion.result());
    let tag = u16::try_from(UblkIOCtx::user_data_to_tag(user_data)).expect("a tag has 16 bits");
    let buffer = buffers[usize::from(tag)].as_mut_slice();
    let next = match result {
        _ if user_data & UblkUringData::Target as u64 != 0 => handler.resume(tag, result, buffer),
        0 => match decode(queue.get_iod(tag)) {
            Some(request) => handler.begin(tag, request, buffer),
            None => Next::Complete(-libc::EOPNOTSUPP),
        },
        sys::UBLK_IO_RES_ABORT => return Ok(()),
        _ => return Err(UblkError::UringIOError(result)),
    };
    match next {
        Next::Complete(result) => queue.complete_io_cmd_unified(
            tag,
            BufDesc::Slice(buffer),
            Ok(UblkIORes::Result(result)),
        ),
        Next::Submit(entry) => {
            queue.ublk_submit_sqe_sync(entry.user_data(UblkIOCtx::build_user_data(tag, 0, 0, true)))
        }
    }
}

fn decode(descriptor: &sys::ublksrv_io_desc) -> Option<Request> {
    let kind = match descriptor.op_flags & 0xff {
        sys::UBLK_IO_OP_READ => Kind::Read,
        sys::UBLK_IO_OP_WRITE => Kind::Write,
        sys::UBLK_IO_OP_FLUSH => Kind::Flush,
        sys::UBLK_IO_OP_DISCARD => Kind::Discard,
        sys::UBLK_IO_OP_WRITE_ZEROES => Kind::WriteZeroes,
        _ => return None,
    };
    Some(Request {
        kind,
        offset: descriptor.start_sector << 9,
        length: descriptor.nr_sectors.checked_mul(512)?,
        fua: descriptor.op_flags & sys::UBLK_IO_F_FUA != 0,
        no_unmap: descriptor.op_flags & sys::UBLK_IO_F_NOUNMAP != 0,
    })
}

/// Returns the parameters of a device without attributes. Block sizes are powers of two.
pub(crate) fn basic_params(
    size_bytes: u64,
    logical_block_bytes: u32,
    physical_block_bytes: u32,
) -> sys::ublk_params {
    let shift = |bytes: u32| u8::try_from(bytes.trailing_zeros()).expect("at most 32");
    sys::ublk_params {
        types: sys::UBLK_PARAM_TYPE_BASIC,
        basic: sys::ublk_param_basic {
            logical_bs_shift: shift(logical_block_bytes),
            physical_bs_shift: shift(physical_block_bytes),
            io_min_shift: shift(physical_block_bytes),
            io_opt_shift: shift(IO_BYTES_MAX),
            max_sectors: IO_BYTES_MAX / 512,
            dev_sectors: size_bytes / 512,
            ..Default::default()
        },
        ..Default::default()
    }
}

/// Describes an error of libublk. Its own messages omit the error number.
pub(crate) fn describe(error: &UblkError) -> String {
    match error {
        UblkError::UringIOError(code) | UblkError::OtherError(code) => {
            io::Error::from_raw_os_error(code.saturating_abs()).to_string()
        }
        UblkError::IOError(error) => error.to_string(),
        UblkError::UringTimeout
        | UblkError::UringIoQueued
        | UblkError::JsonError(_)
        | UblkError::QueueIsDown
        | UblkError::InvalidVal => error.to_string(),
    }
}
