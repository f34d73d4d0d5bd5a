//! Tests of what only the `poll` driver does: worker threads, disks that hang, and fairness between sockets.

use super::workers::THREADS_MAX;
use super::*;
use crate::test::files::{create, folder, read, write};
use crate::test::sockets::recv;
use crate::test::{Bench, config, pattern, token};
use crate::{AnyDriver, DriverKind, UringConfig};
use std::sync::{Arc, RwLock};
use std::time::Duration;

const POLL: DriverKind = DriverKind::Poll;

fn workers(bench: &mut Bench, file: Handle) -> &workers::Workers {
    match &mut bench.io {
        AnyDriver::Poll(driver) => &driver.handles.file(file).unwrap().workers,
        AnyDriver::Uring(_) => panic!("not a poll driver"),
    }
}

/// Opens a file on a disk. Its calls block while the returned lock is held for writing.
fn stallable_file(bench: &mut Bench, folder: &tempfile::TempDir) -> (Handle, Arc<RwLock<()>>) {
    let (file, _) = create(bench, folder, 1 << 20);
    (file, workers(bench, file).stall())
}

/// Submits reads with the token values `0..count` to a stalled file, and waits until threads have taken all they can.
fn submit_stalled_reads(bench: &mut Bench, file: Handle, count: usize) -> Vec<OpId> {
    let submit = |value| {
        let op = Op::Read {
            file,
            offset_bytes: 0,
            into: bench.window(4096, |_| {}),
        };
        bench.io.submit(token(value), op)
    };
    let ops = (0..count as u64).map(submit).collect();
    let began = Instant::now();
    while workers(bench, file).queued_calls() > count.saturating_sub(THREADS_MAX) {
        assert!(began.elapsed() < Duration::from_secs(60), "no threads");
        std::thread::yield_now();
    }
    ops
}

#[test]
fn a_disk_that_hangs_stops_only_its_own_file() {
    let mut bench = Bench::new(POLL);
    let folders = [folder(), folder()];
    let (stuck, stall) = stallable_file(&mut bench, &folders[0]);
    let (healthy, _) = create(&mut bench, &folders[1], 1 << 20);
    let stalled = stall.write().unwrap();
    submit_stalled_reads(&mut bench, stuck, THREADS_MAX + 4);
    write(&mut bench, healthy, 0, &pattern(4096, 1), true);
    assert!(read(&mut bench, healthy, 0, 4096) == pattern(4096, 1));
    bench.pair();
    assert!(bench.inbox.arrived.is_empty());
    drop(stalled);
    for value in 0..THREADS_MAX as u64 + 4 {
        assert_eq!(bench.result(value).1, Ok(Done::Bytes(4096)));
    }
}

#[test]
fn cancel_and_close_end_queued_calls_and_wait_for_running_ones() {
    const RUNNING: u64 = THREADS_MAX as u64;
    let (mut bench, folder) = (Bench::new(POLL), folder());
    let (file, stall) = stallable_file(&mut bench, &folder);
    let stalled = stall.write().unwrap();
    let ops = submit_stalled_reads(&mut bench, file, THREADS_MAX + 2);
    bench.io.cancel(ops[0]);
    bench.io.cancel(ops[THREADS_MAX]);
    assert_eq!(bench.result(RUNNING).1, Err(Errno::CANCELED));
    bench.io.submit(token(99), Op::close(file));
    assert_eq!(bench.result(RUNNING + 1).1, Err(Errno::CANCELED));
    assert_eq!(bench.run(Op::Flush { file }).1, Err(Errno::BAD_HANDLE));
    assert_eq!(bench.run(Op::close(file)).1, Err(Errno::BAD_HANDLE));
    assert!(bench.inbox.arrived.is_empty());
    assert_eq!(bench.io.arena().in_use_bytes(), RUNNING * 4096);
    drop(stalled);
    while bench.inbox.arrived.len() <= THREADS_MAX {
        bench.io.run_once(&mut bench.inbox);
    }
    assert_eq!(bench.inbox.arrived[THREADS_MAX].token, token(99));
    for value in 0..RUNNING {
        assert_eq!(bench.result(value).1, Ok(Done::Bytes(4096)));
    }
    assert_eq!(bench.io.ops_and_handles(), (0, 0));
}

#[test]
fn shutdown_delivers_the_result_of_a_running_call() {
    let (mut bench, folder) = (Bench::new(POLL), folder());
    let (file, stall) = stallable_file(&mut bench, &folder);
    let stalled = stall.write().unwrap();
    submit_stalled_reads(&mut bench, file, 1);
    bench.inbox.finished = true;
    drop(stalled);
    bench.io.run(&mut bench.inbox);
    assert_eq!(bench.inbox.arrived.len(), 1);
    assert_eq!(bench.result(0).1, Ok(Done::Bytes(4096)));
}

#[test]
fn dropping_the_driver_keeps_the_buffer_and_the_file_of_a_call_that_hangs() {
    let drain_ms = 20;
    let mut bench = Bench::with(
        POLL,
        UringConfig {
            drain_ms,
            ..config()
        },
    );
    let (arena, folder) = (bench.io.arena().clone(), folder());
    let (file, stall) = stallable_file(&mut bench, &folder);
    let _stalled = stall.write().unwrap();
    submit_stalled_reads(&mut bench, file, 1);
    drop(bench);
    assert_eq!(arena.in_use_bytes(), 4096);
    let other = std::fs::File::open(folder.path().join("backing")).unwrap();
    assert!(other.try_lock().is_err(), "the file is still open");
}

#[test]
fn the_threads_of_a_file_exit_when_it_is_closed() {
    let (mut bench, folder) = (Bench::new(POLL), folder());
    // The threads hold the only other reference to this lock.
    let (file, stall) = stallable_file(&mut bench, &folder);
    write(&mut bench, file, 0, &pattern(4096, 1), false);
    bench.run(Op::close(file)).1.unwrap();
    let began = Instant::now();
    while Arc::strong_count(&stall) > 1 {
        assert!(began.elapsed() < Duration::from_secs(60), "still running");
        std::thread::yield_now();
    }
}

#[test]
fn reads_and_writes_on_tmpfs_need_no_worker() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut bench = Bench::new(POLL);
    let (file, stall) = stallable_file(&mut bench, &folder);
    let _stalled = stall.write().unwrap();
    write(&mut bench, file, 4096, &pattern(8192, 5), true);
    assert!(read(&mut bench, file, 4096, 8192) == pattern(8192, 5));
}

#[test]
fn a_socket_that_is_always_readable_does_not_starve_another() {
    /// Receives one byte at a time from the busy socket, until the other one has delivered its data.
    #[derive(Default)]
    struct Greedy {
        received: u32,
        is_other_served: bool,
    }
    impl App for Greedy {
        fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
            self.is_other_served |= completion.token == token(2);
            if let (Event::Op { op, .. }, false) = (completion.event, self.is_other_served) {
                self.received += 1;
                io.submit(completion.token, op);
            }
        }
        fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
        fn is_finished(&self) -> bool {
            self.is_other_served
        }
    }
    let (mut bench, mut app) = (Bench::new(POLL), Greedy::default());
    let mut peers = Vec::new();
    for value in [1, 2] {
        let (ours, mut peer) = std::os::unix::net::UnixStream::pair().unwrap();
        std::io::Write::write_all(&mut peer, &[0; 4096]).unwrap();
        peers.push(peer);
        let socket = bench.io.adopt(ours.into()).unwrap();
        let op = recv(socket, bench.window(1, |_| {}));
        bench.io.submit(token(value), op);
        bench.io.run_once(&mut app);
    }
    assert!(app.is_other_served && app.received <= 2, "{}", app.received);
}

#[test]
fn a_disarmed_timer_does_not_wake_the_reactor() {
    let mut bench = Bench::new(POLL);
    let bell = bench.io.doorbell(token(1)).unwrap();
    let timer = bench.io.arm(token(2), bench.io.now_ns() + 50_000_000);
    // The first event of a new socket ends a sleep for which the kernel's timer was set.
    let (ours, _peer) = std::os::unix::net::UnixStream::pair().unwrap();
    bench.io.adopt(ours.into()).unwrap();
    bench.io.run_once(&mut bench.inbox);
    bench.io.disarm(timer);
    let before = bench.io.counters().iterations;
    let ringer = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(150));
        bell.ring();
    });
    bench.wait(1);
    ringer.join().unwrap();
    assert_eq!(bench.io.counters().iterations, before + 1);
}

#[test]
fn a_device_is_refused() {
    let mut bench = Bench::new(POLL);
    let device = std::fs::File::open("/dev/zero").unwrap();
    let message = bench.io.adopt(device.into()).unwrap_err().to_string();
    assert!(
        message.contains("ublk device is not available"),
        "{message}"
    );
}
