//! Zero-copy sends (`IORING_OP_SENDMSG_ZC`), in which the network card reads the buffers itself.
//!
//! The kernel needs the buffers until the peer has acknowledged them, and then posts a second CQE, the *notification*.
//! An op that waited for it would limit a socket to one send per round trip. The op therefore completes as usual, and
//! the driver keeps its own windows of the buffers, a *loan*. A loan can outlive its socket.
//!
//! The kernel holds references to the pages, so a driver that is dropped does not wait for its loans.
//!
//! A loan also keeps the ring alive after its process has exited, until the peer acknowledges the bytes or the
//! connection times out. The driver therefore registers no files with the ring. They would stay open for that long, and
//! the next process could not take over its ports, its stores and its ublk devices.

use super::UringDriver;
use super::in_flight::is_refusal;
use super::ring::Cqe;
use crate::arena::Buf;
use crate::driver::{Handle, Op};
use crate::error::SetupError;
use crate::probe::ZERO_COPY_SEND;
use crate::slab::Key;
use std::collections::BTreeMap;

/// A shorter send is copied, which saves pinning its pages and a notification.
const SEND_BYTES_MIN: u32 = 64 * 1024;
/// The maximum number of windows in all loans of a driver, which hold at most 32 MiB. Further sends are copied.
const LENT_WINDOWS_MAX: usize = 256;
/// A socket stops trying after the kernel has copied or refused this many sends in a row. It copies all sends within
/// a machine.
const ATTEMPTS: u8 = 4;

/// `IORING_NOTIF_USAGE_ZC_COPIED`, in the result of a notification.
const COPIED: u32 = 1 << 31;

/// The loans, by the `user_data` of their sends. Only the first SQE of an op is zero-copy, so an op has at most one.
#[derive(Default)]
pub(super) struct Loans {
    all: BTreeMap<u64, (Handle, Vec<Buf>)>,
    windows: usize,
}

impl Loans {
    /// Begins a loan, or returns false if the parts must be copied.
    pub(super) fn begin(&mut self, op: Key, socket: Handle, parts: &[Buf]) -> bool {
        let is_eligible = parts.iter().all(Buf::allows_zero_copy)
            && parts.iter().map(Buf::len_bytes).sum::<u32>() >= SEND_BYTES_MIN
            && self.windows + parts.len() <= LENT_WINDOWS_MAX
            && !self.all.contains_key(&op.to_u64());
        if is_eligible {
            self.all.insert(op.to_u64(), (socket, parts.to_vec()));
            self.windows += parts.len();
        }
        is_eligible
    }

    /// Ends a loan and returns its socket, unless it has ended already.
    fn end(&mut self, user_data: u64) -> Option<Handle> {
        let (socket, parts) = self.all.remove(&user_data)?;
        self.windows -= parts.len();
        Some(socket)
    }
}

impl UringDriver {
    /// Returns how many zero-copy sends may fail in a row on a new socket.
    pub(super) fn zero_copy_attempts(&self) -> u8 {
        // Loans count as locked memory of the user. Under a low limit they would leave none for that user's next ring.
        let is_limit_low = matches!(
            self.ring.memlock_shortage,
            Some(SetupError::MemlockTooLow { limit_bytes, needed_bytes }) if limit_bytes < needed_bytes
        );
        let is_enabled = self.config.zero_copy_sends && self.ring.features.has(ZERO_COPY_SEND);
        if is_enabled && !is_limit_low {
            ATTEMPTS
        } else {
            0
        }
    }

    /// Updates the loan of an op whose result has arrived, if it is a zero-copy send.
    pub(super) fn on_zero_copy_result(&mut self, cqe: Cqe) {
        let in_flight = self.ops.get(Key::from_u64(cqe.user_data));
        let op = in_flight.filter(|it| it.zero_copy).map(|it| &it.op);
        let Some(&Op::Send { socket, .. }) = op else {
            return;
        };
        let is_refused = is_refusal(cqe.result);
        if is_refused {
            self.ring.counters.zero_copy_refused += 1;
            self.record_attempt(socket, false);
        }
        if is_refused || !cqe.more {
            self.loans.end(cqe.user_data);
        }
    }

    pub(super) fn on_notification(&mut self, cqe: Cqe) {
        if let Some(socket) = self.loans.end(cqe.user_data) {
            let was_copied = cqe.result.cast_unsigned() & COPIED != 0;
            self.ring.counters.zero_copy_copied += u64::from(was_copied);
            self.record_attempt(socket, !was_copied);
        }
    }

    fn record_attempt(&mut self, socket: Handle, succeeded: bool) {
        if let Some(open) = self.handles.get_mut(socket) {
            let left = &mut open.zero_copy_attempts;
            *left = if succeeded {
                ATTEMPTS
            } else {
                left.saturating_sub(1)
            };
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::test::sockets::{drain, recv, send};
    use crate::test::{Bench, config, pattern, socket, token};
    use crate::{AnyDriver, Arena, ArenaConfig, Done, Driver, DriverKind, Errno};
    use std::io::Read as _;
    use std::net::{SocketAddr, TcpListener};
    use std::os::unix::net::UnixStream;
    use std::process::Command;
    use std::time::Duration;

    const PART_BYTES: u32 = 128 * 1024;
    const EXITED_DURING_LOAN: i32 = 42;

    fn lending_arena() -> Arena {
        Arena::for_zero_copy(&ArenaConfig::of([0, 0, 8])).unwrap()
    }

    fn parts(arena: &Arena, bytes: &[u8]) -> Vec<Buf> {
        let part = |chunk: &[u8]| {
            let mut window = arena.take(u32::try_from(chunk.len()).unwrap()).unwrap();
            window.bytes_mut().copy_from_slice(chunk);
            window.freeze()
        };
        bytes.chunks(PART_BYTES as usize).map(part).collect()
    }

    fn wait_for_loans(bench: &mut Bench, arena: &Arena) {
        let deadline_ns = bench.io.now_ns() + 30_000_000_000;
        let timer = bench.io.arm(token(9), deadline_ns);
        while arena.in_use_bytes() > 0 {
            assert!(bench.io.now_ns() < deadline_ns, "a loan does not end");
            bench.io.run_once(&mut bench.inbox);
        }
        bench.io.disarm(timer);
        assert_eq!(bench.io.counters().stale_cqes, 0);
    }

    #[test]
    fn only_long_sends_from_a_suitable_arena_are_lent_up_to_a_limit() {
        let (mut loans, arena) = (Loans::default(), lending_arena());
        let key = |index| Key {
            index,
            generation: 0,
        };
        let socket = Handle {
            index: 0,
            generation: 0,
        };
        let data = pattern(SEND_BYTES_MIN as usize, 1);
        let ordinary = Arena::on_demand(&ArenaConfig::of([0, 0, 1])).unwrap();
        assert!(!loans.begin(key(0), socket, &parts(&ordinary, &data)));
        assert!(!loans.begin(key(0), socket, &parts(&arena, &data[1..])));
        let long = parts(&arena, &data);
        let lent = (0..1000)
            .filter(|index| loans.begin(key(*index), socket, &long))
            .count();
        assert_eq!(lent, LENT_WINDOWS_MAX);
        assert_eq!(loans.end(key(0).to_u64()), Some(socket));
        assert!(loans.begin(key(1000), socket, &long));
        drop(long);
        assert_eq!(arena.in_use_bytes(), u64::from(PART_BYTES));
    }

    #[test]
    fn unacknowledged_bytes_survive_the_send_the_close_and_the_reuse_of_the_arena() {
        let (mut bench, arena) = (Bench::new(DriverKind::Uring), lending_arena());
        let (near, far) = bench.pair();
        // This exceeds the peer's receive window, and fits the send buffer.
        let data = pattern(3 * PART_BYTES as usize, 1);
        let result = bench.run(send(near, parts(&arena, &data))).1;
        assert_eq!(result, Ok(Done::Bytes(3 * PART_BYTES)));
        assert_eq!(bench.io.counters().zero_copy_sends, 1);
        bench.run(Op::close(near)).1.unwrap();
        let free: Vec<_> = std::iter::from_fn(|| arena.take(PART_BYTES)).collect();
        for mut window in free {
            window.bytes_mut().fill(0);
        }
        assert!(drain(&mut bench, far, data.len()) == data);
        wait_for_loans(&mut bench, &arena);
    }

    /// Opens an idle and a stalled connection, and exits without closing them, as a daemon does that is killed.
    fn exit_during_a_loan(to: SocketAddr) -> ! {
        let (mut bench, arena) = (Bench::new(DriverKind::Uring), lending_arena());
        let [idle, stalled] = [(); 2].map(|()| socket(bench.run(Op::Connect { to }).1).0);
        let into = bench.window(8, |_| {});
        bench.io.submit(token(1), recv(idle, into));
        // This exceeds the peer's receive window, and fits the send buffer.
        let data = pattern(3 * PART_BYTES as usize, 1);
        bench.run(send(stalled, parts(&arena, &data))).1.unwrap();
        assert!(arena.in_use_bytes() > 0);
        std::process::exit(EXITED_DURING_LOAN)
    }

    #[test]
    fn a_process_that_exits_during_a_loan_releases_its_other_files() {
        const NAME: &str = "a_process_that_exits_during_a_loan_releases_its_other_files";
        const PEER: &str = "UBS_TEST_PEER";
        if let Ok(address) = std::env::var(PEER) {
            exit_during_a_loan(address.parse().unwrap());
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.env(PEER, listener.local_addr().unwrap().to_string());
        let output = child.arg(NAME).output().unwrap();
        assert_eq!(output.status.code(), Some(EXITED_DURING_LOAN), "{output:?}");
        let (mut idle, _) = listener.accept().unwrap();
        let hang_limit = Duration::from_secs(30);
        idle.set_read_timeout(Some(hang_limit)).unwrap();
        assert_eq!(idle.read_to_end(&mut Vec::new()).unwrap(), 0);
    }

    #[test]
    fn a_reset_ends_a_blocked_send_and_its_loan() {
        let ordinary = Arena::on_demand(&ArenaConfig::of([0, 0, 8])).unwrap();
        for arena in [lending_arena(), ordinary] {
            let mut bench = Bench::new(DriverKind::Uring);
            let (near, _far) = bench.pair();
            // The peer acknowledges so small a buffer at once, which wakes the send just before the cancel.
            let fd = bench.io.duplicate(near).unwrap();
            rustix::net::sockopt::set_socket_send_buffer_size(fd, 4096).unwrap();
            let data = pattern(8 * PART_BYTES as usize, 1);
            bench.io.submit(token(1), send(near, parts(&arena, &data)));
            bench.run(Op::reset(near)).1.unwrap();
            assert_eq!(bench.result(1).1, Err(Errno::CANCELED));
            wait_for_loans(&mut bench, &arena);
        }
    }

    fn assert_copies(mut bench: Bench) {
        let (near, far) = bench.pair();
        let data = pattern(PART_BYTES as usize, 1);
        let op = send(near, parts(&lending_arena(), &data));
        bench.io.submit(token(1), op);
        assert!(drain(&mut bench, far, data.len()) == data);
        assert_eq!(bench.io.counters().zero_copy_sends, 0);
    }

    #[test]
    fn zero_copy_sends_can_be_disabled() {
        let mut config = config();
        config.zero_copy_sends = false;
        assert_copies(Bench::with(DriverKind::Uring, config));
    }

    #[test]
    fn a_driver_that_is_short_of_locked_memory_copies_its_sends() {
        let mut bench = Bench::new(DriverKind::Uring);
        let AnyDriver::Uring(driver) = &mut bench.io else {
            panic!("not a uring driver")
        };
        driver.ring.memlock_shortage = Some(SetupError::MemlockTooLow {
            limit_bytes: 8 << 20,
            needed_bytes: 64 << 20,
        });
        assert_copies(bench);
    }

    #[test]
    fn a_socket_stops_trying_if_the_kernel_copies_or_refuses_its_sends() {
        for is_tcp in [true, false] {
            let (mut bench, arena) = (Bench::new(DriverKind::Uring), lending_arena());
            let (near, far) = if is_tcp {
                bench.pair()
            } else {
                let (near, far) = UnixStream::pair().unwrap();
                let mut adopt = |end: UnixStream| bench.io.adopt(end.into()).unwrap();
                (adopt(near), adopt(far))
            };
            for seed in 0..2 * usize::from(ATTEMPTS) {
                let data = pattern(PART_BYTES as usize, seed);
                bench.io.submit(token(1), send(near, parts(&arena, &data)));
                assert!(drain(&mut bench, far, data.len()) == data);
                assert_eq!(bench.result(1).1, Ok(Done::Bytes(PART_BYTES)));
                wait_for_loans(&mut bench, &arena);
            }
            let counters = bench.io.counters();
            let failed = counters.zero_copy_copied + counters.zero_copy_refused;
            assert_eq!([counters.zero_copy_sends, failed], [u64::from(ATTEMPTS); 2]);
        }
    }
}
