//! Sends that worker threads encrypt.

use super::*;
use crate::limits::OFFLOAD_BYTES_MIN;
use reactor::Doorbell;
use reactor::offload::Workers;
use std::num::NonZeroUsize;

const PART_BYTES: usize = 128 * 1024;

fn encrypt_on_one_worker(end: &mut End) -> Workers {
    let workers = Workers::start("test", NonZeroUsize::MIN).unwrap();
    let secured = &mut end.secured;
    secured
        .encrypt_on(&mut end.driver, workers.clone())
        .unwrap();
    workers
}

/// Calls `test` with a reactor that has a worker, and the two ends of an encrypted connection within it.
fn with_pair(records_per_key: u64, test: impl Fn(&mut End, &Workers, [Handle; 2])) {
    for kind in DRIVERS {
        let credentials = credentials(SERVER, true);
        credentials.set_records_per_key(records_per_key);
        let mut end = End::new(kind, &credentials);
        let workers = encrypt_on_one_worker(&mut end);
        let sockets = end.socket_pair();
        for (value, (socket, side)) in (1..).zip(sockets.into_iter().zip([Side::Server, TO_SERVER]))
        {
            end.submit(value, Op::Secure { socket, side });
        }
        assert!(end.wait(1).1.is_ok() && end.wait(2).1.is_ok());
        test(&mut end, &workers, sockets);
    }
}

fn begin_long_send(end: &mut End, socket: Handle) -> OpId {
    let op = end.send_op(socket, &random_bytes(1, OFFLOAD_BYTES_MIN), PART_BYTES);
    let id = end.submit(1, op);
    assert_eq!(end.secured.sockets.shared.sealing.len(), 1);
    id
}

#[test]
fn long_and_short_sends_arrive_in_order_across_key_updates() {
    for records_per_key in [1, 5, 1 << 20] {
        with_pair(records_per_key, |end, _, [receiver, sender]| {
            for len in [
                OFFLOAD_BYTES_MIN,
                1,
                9 * PART_BYTES + 7,
                OFFLOAD_BYTES_MIN - 1,
            ] {
                let data = random_bytes(len as u64, len);
                end.submit(1, end.send_op(sender, &data, 50_001));
                let is_offloaded = !end.secured.sockets.shared.sealing.is_empty();
                assert_eq!(is_offloaded, len >= OFFLOAD_BYTES_MIN);
                assert!(end.receive_all(receiver, len, PART_BYTES) == data);
                assert_eq!(end.wait(1).1, Ok(Done::Bytes(len.try_into().unwrap())));
            }
        });
    }
}

#[test]
fn a_busy_worker_does_not_delay_other_sends() {
    with_pair(1 << 20, |end, workers, [receiver, sender]| {
        let (resume, paused) = mpsc::channel::<()>();
        let no_windows = (Vec::new(), Vec::new());
        let _task = workers.spawn(no_windows, Doorbell::new(|| ()), move |_, _| paused.recv());
        let resume = resume; // dropped before the task if an assertion fails
        begin_long_send(end, sender);
        assert_eq!(end.send(receiver, b"reply"), Ok(Done::Bytes(5)));
        assert_eq!(end.receive(sender, 5).unwrap(), b"reply");
        drop(resume);
        let data = end.receive_all(receiver, OFFLOAD_BYTES_MIN, PART_BYTES);
        assert!(data == random_bytes(1, OFFLOAD_BYTES_MIN));
    });
}

#[test]
fn after_a_cancelled_send_all_later_ones_fail() {
    with_pair(1 << 20, |end, _, [_, sender]| {
        let id = begin_long_send(end, sender);
        end.io(|io| io.cancel(id));
        assert_eq!(end.wait(1).1, Err(Errno::CANCELED));
        assert_eq!(end.send(sender, b"more"), Err(Errno::CONNECTION_RESET));
    });
}

#[test]
fn a_close_completes_after_the_send_and_frees_its_buffers() {
    with_pair(1 << 20, |end, _, [receiver, sender]| {
        begin_long_send(end, sender);
        end.run(Op::close(sender)).unwrap();
        let done = &end.secured.app().done;
        assert!(matches!(done[..], [(1, _, Err(Errno::CANCELED))]));
        end.run(Op::close(receiver)).unwrap();
        end.assert_empty();
    });
}

#[test]
fn a_shutdown_completes_the_send() {
    with_pair(1 << 20, |end, _, [_, sender]| {
        begin_long_send(end, sender);
        end.secured.app_mut().is_finished = true;
        end.driver.run(&mut end.secured);
        assert!(matches!(end.secured.app().done[..], [(1, ..)]));
    });
}
