//! Per-op scratch memory that the kernel reads while an op is in flight: the `msghdr`, its iovecs
//! and the socket address.

use crate::driver::SEND_PARTS_MAX;
use rustix::net::SocketAddrAny;
use rustix::net::addr::SocketAddrArg;
use std::net::SocketAddr;
use std::ptr::NonNull;

/// The address and length of one iovec.
pub(super) type Part = (*const u8, u32);

struct Scratch {
    message: libc::msghdr,
    vectors: [libc::iovec; SEND_PARTS_MAX],
    address: Option<SocketAddrAny>,
}

/// Scratch memory lent to one op. It is accessed only through a raw pointer, because the kernel reads it
/// too.
#[derive(Debug)]
pub(super) struct ScratchLoan(NonNull<Scratch>);

impl ScratchLoan {
    /// Fills the iovecs with `parts`, skipping the first `skip_bytes`, and returns the message
    /// header that points to them. Panics if there are more than [`SEND_PARTS_MAX`] parts.
    pub(super) fn fill(
        &mut self,
        parts: impl Iterator<Item = Part>,
        mut skip_bytes: u32,
    ) -> *mut libc::msghdr {
        let scratch = self.0.as_ptr();
        let mut count = 0;
        for (base, len_bytes) in parts {
            let skipped = skip_bytes.min(len_bytes);
            skip_bytes -= skipped;
            if skipped == len_bytes {
                continue;
            }
            assert!(
                count < SEND_PARTS_MAX,
                "reactor: more than {SEND_PARTS_MAX} parts in one op"
            );
            let vector = libc::iovec {
                iov_base: base.wrapping_add(skipped as usize).cast_mut().cast(),
                iov_len: (len_bytes - skipped) as usize,
            };
            // SAFETY: `scratch` points to a live allocation (see `ScratchPool`), lent to us alone; the
            // kernel has no op on it while its owner fills it. `count` is within the array.
            unsafe { (*scratch).vectors[count] = vector };
            count += 1;
        }
        // SAFETY: as above; a place projection of a live allocation.
        let vectors = unsafe { &raw mut (*scratch).vectors }.cast::<libc::iovec>();
        // SAFETY: as above.
        let message = unsafe { &mut (*scratch).message };
        message.msg_iov = vectors;
        message.msg_iovlen = count;
        message
    }

    /// Stores a socket address and returns the pointer and length to pass to the kernel.
    pub(super) fn keep_address(
        &mut self,
        address: SocketAddr,
    ) -> (*const libc::sockaddr, libc::socklen_t) {
        // SAFETY: as in `fill`: a live allocation lent to us alone.
        let field = unsafe { &mut (*self.0.as_ptr()).address };
        let kept = field.insert(address.as_any());
        (kept.as_ptr().cast(), kept.addr_len())
    }
}

/// A free list of scratch allocations, which later ops reuse.
pub(super) struct ScratchPool {
    free: Vec<ScratchLoan>,
}

impl ScratchPool {
    pub(super) fn new() -> Self {
        Self { free: Vec::new() }
    }

    pub(super) fn take(&mut self) -> ScratchLoan {
        self.free.pop().unwrap_or_else(|| {
            let empty = libc::iovec {
                iov_base: std::ptr::null_mut(),
                iov_len: 0,
            };
            let scratch = Scratch {
                // SAFETY: msghdr is plain integers and pointers; all zero is a valid value.
                message: unsafe { std::mem::zeroed() },
                vectors: [empty; SEND_PARTS_MAX],
                address: None,
            };
            ScratchLoan(NonNull::from(Box::leak(Box::new(scratch))))
        })
    }

    /// Returns scratch memory to the pool. The kernel must have finished using it.
    pub(super) fn release(&mut self, loan: ScratchLoan) {
        self.free.push(loan);
    }
}

impl Drop for ScratchPool {
    fn drop(&mut self) {
        for loan in self.free.drain(..) {
            // SAFETY: the pointer came from `Box::leak` in `take`. A loan in the free list is the
            // only one for its allocation, and no op uses it. Loans of ops in flight are not in the list:
            // if the driver cannot drain those ops, their allocations must leak.
            drop(unsafe { Box::from_raw(loan.0.as_ptr()) });
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_continued_send_skips_what_was_sent() {
        let mut pool = ScratchPool::new();
        let mut loan = pool.take();
        let (a, b, c) = ([0u8; 10], [0u8; 5], [0u8; 7]);
        let parts = [(a.as_ptr(), 10), (b.as_ptr(), 5), (c.as_ptr(), 7)];
        let message = loan.fill(parts.into_iter(), 12);
        // SAFETY: `fill` returned a pointer into the live allocation, which only this test uses.
        let message = unsafe { &*message };
        let (vectors, count) = (message.msg_iov, message.msg_iovlen);
        assert_eq!(count, 2);
        // SAFETY: two vectors were filled.
        let filled = unsafe { std::slice::from_raw_parts(vectors, 2) };
        assert_eq!(
            (filled[0].iov_base.cast_const().cast(), filled[0].iov_len),
            (&raw const b[2], 3)
        );
        assert_eq!(
            (filled[1].iov_base.cast_const().cast(), filled[1].iov_len),
            (c.as_ptr(), 7)
        );
        pool.release(loan);
    }
}
