//! Probes for kernel behaviour that no feature bit announces. Each probe tries the operation and examines the result.

use super::in_flight::discard;
use super::ring::{Ring, Wait};
use crate::driver::Hangup;
use crate::slab::Key;
use crate::socket;
use io_uring::{opcode, squeue, types};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// The `user_data` of a probe's requests. The probe consumes their completions.
const PROBE_TAG: u64 = Key {
    index: u32::MAX,
    generation: 2,
}
.to_u64();

/// Returns whether the kernel releases a registered file as soon as it is unregistered and closed. The first two slots
/// of the file table must be free.
///
/// Before Linux 6.13, the kernel keeps the file until every older request has completed, and a waiting accept may never
/// complete. A closed socket then stays connected, and a closed device stays claimed.
pub(super) fn releases_files_promptly(ring: &mut Ring) -> bool {
    const READER: u32 = 0;
    const WRITER: u32 = 1;
    let Ok((reader, writer)) = std::io::pipe() else {
        return false;
    };
    if !(ring.register_file(READER, reader.as_raw_fd())
        && ring.register_file(WRITER, writer.as_raw_fd()))
    {
        return false;
    }
    let readable = u32::from(libc::POLLIN.unsigned_abs());
    let older_request = opcode::PollAdd::new(types::Fixed(READER), readable).build();
    // SAFETY: a poll points to no memory.
    unsafe { submit(ring, older_request) };

    ring.unregister_file(WRITER);
    drop(writer);
    let is_released = socket::peer_hangup(reader.as_fd()) != Hangup::None;

    // SAFETY: a cancel points to no memory.
    unsafe { submit(ring, opcode::AsyncCancel::new(PROBE_TAG).build()) };
    for _poll_and_cancel in 0..2 {
        next_result(ring);
    }
    ring.unregister_file(READER);
    is_released
}

/// Returns whether a block device accepts `BLOCK_URING_CMD_DISCARD`. The probe names an empty range, which never reaches
/// the device. A kernel with the command rejects the range, and any other kernel rejects the command.
pub(super) fn has_discard_command(ring: &mut Ring, device: BorrowedFd<'_>) -> bool {
    // SAFETY: a discard points to no memory.
    unsafe { submit(ring, discard(types::Fd(device.as_raw_fd()), 0, 0, true)) };
    matches!(-next_result(ring), 0 | libc::EINVAL)
}

/// # Safety
/// The entry must point to no memory.
unsafe fn submit(ring: &mut Ring, entry: squeue::Entry) {
    // SAFETY: the caller guarantees that there is no memory to keep valid.
    unsafe { ring.push(&entry.user_data(PROBE_TAG)) };
    ring.enter(Wait::No);
}

/// Waits for a completion of the probe. The completions of ops stay queued for the event loop.
fn next_result(ring: &mut Ring) -> i32 {
    loop {
        ring.reap();
        let found = ring.arrived.iter().position(|c| c.user_data == PROBE_TAG);
        if let Some(cqe) = found.and_then(|at| ring.arrived.remove(at)) {
            return cqe.result;
        }
        ring.enter(Wait::Forever);
    }
}
