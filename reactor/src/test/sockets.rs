//! Tests of both kernel drivers on TCP sockets: connecting, sending, receiving, cancelling and closing.

use super::*;

on_both_drivers!(
    a_send_that_is_followed_by_a_close_arrives,
    the_end_of_the_stream_is_seen_after_data_that_arrived_with_it,
    a_duplicated_socket_works_in_another_reactor,
    a_blocked_send_fails_when_the_peer_resets,
    a_cancelled_connect_leaves_no_handle_unless_it_succeeded,
    large_multipart_sends_arrive_intact_and_in_order,
    sends_with_one_part_and_with_the_maximum_number_of_parts_work,
    data_of_concurrent_connections_is_not_mixed,
    a_cancelled_receive_returns_its_buffer_and_leaves_the_connection_usable,
    a_cancelled_half_done_send_fails_and_is_not_continued,
    close_completes_after_everything_on_its_handle,
    a_closed_connection_ends_the_peers_stream,
    a_reset_reaches_the_peer_immediately,
    connecting_to_a_port_without_a_listener_is_refused,
    a_stale_handle_is_rejected,
    connections_beyond_the_handle_limit_are_refused,
    the_error_for_an_address_in_use_names_the_address,
);

pub(crate) fn recv(socket: Handle, into: BufMut) -> Op {
    Op::Recv {
        socket,
        into: (into, None),
    }
}

pub(crate) fn send(socket: Handle, parts: Vec<Buf>) -> Op {
    Op::Send { socket, parts }
}

/// Receives exactly `len` bytes through windows of odd sizes, one or two at a time.
pub(crate) fn drain(bench: &mut Bench, socket: Handle, len: usize) -> Vec<u8> {
    let mut got = Vec::new();
    let mut round = 0;
    while got.len() < len {
        round += 1;
        let first = bench.window(1 + round * 977 % 3000, |_| {});
        let second = (round % 3 != 0).then(|| bench.window(1 + round * 7919 % 60_000, |_| {}));
        let capacity = first.len_bytes() + second.as_ref().map_or(0, BufMut::len_bytes);
        let (op, result) = bench.run(Op::Recv {
            socket,
            into: (first, second),
        });
        let Op::Recv {
            into: (first, second),
            ..
        } = op
        else {
            panic!("{op:?}")
        };
        let Ok(Done::Bytes(count)) = result else {
            panic!("{result:?}")
        };
        assert!(count > 0 && count <= capacity);
        let both = [
            first.bytes(),
            second.as_ref().map_or(&[][..], BufMut::bytes),
        ]
        .concat();
        got.extend_from_slice(&both[..count as usize]);
    }
    got
}

fn large_multipart_sends_arrive_intact_and_in_order(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    let mut expected = Vec::new();
    for round in 0..40 {
        // The data exceeds the socket buffers, so each send stalls until the peer reads.
        let sizes: [usize; 4] = [1 + round % 72, 128 * 1024 - round, 4095, 16 * 1024];
        let bytes: Vec<_> = sizes.iter().map(|len| pattern(*len, round)).collect();
        let parts = bytes.iter().map(|b| bench.buf(b)).collect();
        bench.io.submit(token(1), send(near, parts));
        let sent = bytes.concat();
        expected.extend_from_slice(&sent);
        assert!(drain(&mut bench, far, sent.len()) == sent, "round {round}");
        let (op, result) = bench.result(1);
        assert_eq!(result, Ok(Done::Bytes(u32::try_from(sent.len()).unwrap())));
        assert!(matches!(op, Op::Send { parts, .. } if parts.len() == 4));
    }
    assert_eq!(bench.io.counters().stale_cqes, 0);
    assert_eq!(bench.io.arena().in_use_bytes(), 0);
}

fn sends_with_one_part_and_with_the_maximum_number_of_parts_work(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    bench
        .io
        .submit(token(1), send(near, vec![bench.buf(b"alone")]));
    assert_eq!(drain(&mut bench, far, 5), b"alone");
    bench.result(1).1.unwrap();
    let all = bench.buf(&pattern(SEND_PARTS_MAX * 3, 9));
    let parts = (0..SEND_PARTS_MAX)
        .map(|i| all.slice(u32::try_from(i * 3).unwrap(), 3))
        .collect();
    bench.io.submit(token(1), send(near, parts));
    assert_eq!(drain(&mut bench, far, SEND_PARTS_MAX * 3), all.bytes());
    bench.result(1).1.unwrap();
}

fn data_of_concurrent_connections_is_not_mixed(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = bench.io.local_addr(listener).unwrap();
    let pairs: Vec<_> = (0..16).map(|_| bench.pair_through(listener, to)).collect();
    for (i, (near, far)) in pairs.iter().enumerate() {
        let value = i as u64;
        bench
            .io
            .submit(token(100 + value), recv(*far, bench.window(100, |_| {})));
        let part = bench.buf(&[u8::try_from(i).unwrap(); 8]);
        bench.io.submit(token(200 + value), send(*near, vec![part]));
    }
    for i in 0..pairs.len() as u64 {
        let (op, result) = bench.result(100 + i);
        assert_eq!(result, Ok(Done::Bytes(8)));
        let Op::Recv {
            into: (window, _), ..
        } = op
        else {
            panic!("{op:?}")
        };
        assert_eq!(window.bytes()[..8], [u8::try_from(i).unwrap(); 8]);
        bench.result(200 + i).1.unwrap();
    }
}

fn a_cancelled_receive_returns_its_buffer_and_leaves_the_connection_usable(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    let op = bench
        .io
        .submit(token(1), recv(far, bench.window(64, |_| {})));
    bench.io.cancel(op);
    let (op_back, result) = bench.result(1);
    assert_eq!(result, Err(Errno::CANCELED));
    assert!(matches!(op_back, Op::Recv { into: (window, None), .. } if window.len_bytes() == 64));
    bench.io.cancel(op); // stale: nothing happens
    bench
        .io
        .submit(token(2), send(near, vec![bench.buf(b"still here")]));
    assert_eq!(drain(&mut bench, far, 10), b"still here");
    bench.result(2).1.unwrap();
}

fn a_cancelled_half_done_send_fails_and_is_not_continued(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    let big = bench.buf(&pattern(128 * 1024, 1));
    // The peer does not read, and the socket buffers cannot hold 32 MiB.
    let mut last = None;
    for value in 0..5 {
        let parts = vec![big.clone(); SEND_PARTS_MAX];
        let op = bench.io.submit(token(value), send(near, parts));
        last = Some((op, value));
        bench.io.arm(token(99), bench.io.now_ns() + 20_000_000);
        bench.wait(99);
        if bench.inbox.arrived.is_empty() {
            break;
        }
        bench.result(value).1.unwrap();
    }
    let (op, value) = last.unwrap();
    bench.io.cancel(op);
    assert_eq!(bench.result(value).1, Err(Errno::CANCELED));
    bench.run(Op::reset(far)).1.unwrap();
}

fn close_completes_after_everything_on_its_handle(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, _far) = bench.pair();
    for value in 1..=8 {
        bench
            .io
            .submit(token(value), recv(near, bench.window(10, |_| {})));
    }
    bench.io.submit(token(9), Op::close(near));
    let late = recv(near, bench.window(10, |_| {}));
    bench.io.submit(token(10), late);
    while bench.inbox.arrived.len() < 10 {
        bench.io.run_once(&mut bench.inbox);
    }
    let order: Vec<_> = bench.inbox.arrived.iter().map(|c| c.token.value).collect();
    let close = order.iter().position(|value| *value == 9).unwrap();
    for value in 1..=8 {
        assert!(
            order.iter().position(|v| *v == value).unwrap() < close,
            "{order:?}"
        );
        assert_eq!(bench.result(value).1, Err(Errno::CANCELED));
    }
    assert_eq!(bench.result(9).1, Ok(Done::Nothing));
    assert_eq!(bench.result(10).1, Err(Errno::BAD_HANDLE));
}

fn a_closed_connection_ends_the_peers_stream(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    bench
        .io
        .submit(token(1), send(near, vec![bench.buf(b"bye")]));
    bench.result(1).1.unwrap();
    bench.run(Op::close(near)).1.unwrap();
    assert_eq!(drain(&mut bench, far, 3), b"bye");
    let end = bench.run(recv(far, bench.window(10, |_| {}))).1;
    assert_eq!(end, Ok(Done::Bytes(0)));
}

fn a_reset_reaches_the_peer_immediately(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    bench
        .io
        .submit(token(1), recv(near, bench.window(10, |_| {})));
    bench
        .io
        .submit(token(2), recv(far, bench.window(10, |_| {})));
    bench.io.submit(token(3), Op::reset(near));
    assert_eq!(bench.result(2).1, Err(Errno::CONNECTION_RESET));
    assert_eq!(bench.result(1).1, Err(Errno::CANCELED));
    assert_eq!(bench.result(3).1, Ok(Done::Nothing));
}

fn connecting_to_a_port_without_a_listener_is_refused(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = bench.io.local_addr(listener).unwrap();
    bench.run(Op::close(listener)).1.unwrap();
    assert_eq!(
        bench.run(Op::Connect { to }).1,
        Err(Errno::CONNECTION_REFUSED)
    );
    assert_eq!(bench.io.ops_and_handles().1, 0);
}

fn a_stale_handle_is_rejected(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    bench.run(Op::close(near)).1.unwrap();
    let again = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    assert_eq!(again.index, near.index.min(again.index));
    let op = recv(near, bench.window(10, |_| {}));
    assert_eq!(bench.run(op).1, Err(Errno::BAD_HANDLE));
    assert_eq!(bench.run(Op::reset(near)).1, Err(Errno::BAD_HANDLE));
    assert_eq!(bench.io.local_addr(near), None);
    assert!(bench.io.local_addr(far).is_some());
}

fn connections_beyond_the_handle_limit_are_refused(kind: DriverKind) {
    let mut bench = Bench::with(
        kind,
        UringConfig {
            handles_max: 2,
            ..config()
        },
    );
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = bench.io.local_addr(listener).unwrap();
    bench.io.submit(token(1), Op::Accept { listener });
    bench.io.submit(token(2), Op::Connect { to });
    let results = [bench.result(1).1, bench.result(2).1];
    assert_eq!(results.iter().filter(|r| r.is_ok()).count(), 1);
    assert!(results.contains(&Err(Errno::TOO_MANY_HANDLES)));
}

fn the_error_for_an_address_in_use_names_the_address(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let at = bench.io.local_addr(listener).unwrap();
    let message = bench.io.listen(at).unwrap_err().to_string();
    assert!(
        message.starts_with(&format!("listen on {at}: Address already in use")),
        "{message}"
    );
}

#[test]
#[should_panic(expected = "two sends in flight on one socket")]
fn two_sends_on_one_socket_are_a_bug_under_uring() {
    send_twice(DriverKind::Uring);
}

#[test]
#[should_panic(expected = "two sends in flight on one socket")]
fn two_sends_on_one_socket_are_a_bug_under_poll() {
    send_twice(DriverKind::Poll);
}

fn send_twice(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, _) = bench.pair();
    for value in 0..2 {
        bench
            .io
            .submit(token(value), send(near, vec![bench.buf(b"x")]));
    }
}

fn a_send_that_is_followed_by_a_close_arrives(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    let part = bench.buf(b"bye");
    bench.io.submit(token(1), send(near, vec![part]));
    bench.run(Op::close(near)).1.unwrap();
    assert_eq!(bench.result(1).1, Ok(Done::Bytes(3)));
    assert_eq!(drain(&mut bench, far, 3), b"bye");
}

fn the_end_of_the_stream_is_seen_after_data_that_arrived_with_it(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (ours, mut peer) = std::os::unix::net::UnixStream::pair().unwrap();
    std::io::Write::write_all(&mut peer, b"12345").unwrap();
    drop(peer);
    // One event reports all of this.
    let socket = bench.io.adopt(ours.into()).unwrap();
    for count in [2, 2, 1, 0, 0] {
        let result = bench.run(recv(socket, bench.window(2, |_| {}))).1;
        assert_eq!(result, Ok(Done::Bytes(count)));
    }
}

fn a_duplicated_socket_works_in_another_reactor(kind: DriverKind) {
    let (mut first, mut second) = (Bench::new(kind), Bench::new(kind));
    let (near, far) = first.pair();
    let duplicate = first.io.duplicate(far).unwrap();
    first.run(Op::close(far)).1.unwrap();
    first.run(send(near, vec![first.buf(b"moved")])).1.unwrap();
    // The data must not wake the first reactor.
    let before = first.io.counters().iterations;
    first.io.arm(token(1), first.io.now_ns() + 20_000_000);
    first.wait(1);
    assert_eq!(first.io.counters().iterations, before + 1);
    let far = second.io.adopt(duplicate).unwrap();
    assert_eq!(drain(&mut second, far, 5), b"moved");
}

fn a_blocked_send_fails_when_the_peer_resets(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    // The peer does not read, and the buffers of this socket cannot hold 8 MiB.
    let duplicate = bench.io.duplicate(near).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(duplicate, 4096).unwrap();
    let parts = vec![bench.buf(&pattern(128 * 1024, 1)); SEND_PARTS_MAX];
    bench.io.submit(token(1), send(near, parts));
    bench.run(Op::reset(far)).1.unwrap();
    let errno = bench.result(1).1.unwrap_err();
    assert!(
        [libc::ECONNRESET, libc::EPIPE].contains(&errno.0),
        "{errno}"
    );
}

fn a_cancelled_connect_leaves_no_handle_unless_it_succeeded(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = bench.io.local_addr(listener).unwrap();
    let op = bench.io.submit(token(1), Op::Connect { to });
    bench.io.cancel(op);
    let result = bench.result(1).1;
    assert!(matches!(result, Ok(_) | Err(Errno::CANCELED)), "{result:?}");
    assert_eq!(
        bench.io.ops_and_handles(),
        (0, 1 + usize::from(result.is_ok()))
    );
}
