//! Data on encrypted, clear and plaintext connections.

use super::*;
use crate::limits::SMALL_INPUT_BYTES;

/// Both ends send `len` bytes at the same time, and verify what they receive.
fn exchange(kind: DriverKind, ends: [&Credentials; 2], relay: Relay, sizes: [usize; 3]) {
    let [len, part_bytes, window] = sizes;
    let talk = |end: &mut End, socket, side, seed| {
        end.secure(socket, side).unwrap().unwrap();
        end.submit(1, end.send_op(socket, &random_bytes(seed, len), part_bytes));
        assert!(end.receive_all(socket, len, window) == random_bytes(seed ^ 1, len));
        assert_eq!(end.wait(1).1, Ok(Done::Bytes(u32::try_from(len).unwrap())));
    };
    connect(
        kind,
        ends,
        relay,
        |end, socket| talk(end, socket, Side::Server, 0),
        |end, socket| talk(end, socket, TO_SERVER, 1),
    );
}

#[test]
fn a_connection_is_encrypted_if_either_end_asks_for_it() {
    for kind in DRIVERS {
        for asks in [[false, false], [false, true], [true, false], [true, true]] {
            let ends = [&credentials(SERVER, asks[0]), &credentials(HOST, asks[1])];
            let encrypted = asks[0] || asks[1];
            let expected = (Ok(proved(HOST, encrypted)), Ok(proved(SERVER, encrypted)));
            assert_eq!(handshake(kind, ends), expected);
            for counters in ends.map(Credentials::counters) {
                let expected = (u64::from(encrypted), u64::from(!encrypted));
                assert_eq!((counters.encrypted, counters.clear), expected);
            }
        }
    }
}

#[test]
fn sends_of_every_size_arrive_in_both_directions() {
    let all = [
        [1, 1, 1],
        [64 * 7, 7, 5],
        [16_362, 4096, 4096],
        [16_363, 16_363, 100_000],
        [32 * 4168, 4168, 16_384],
        [8 << 20, 128 * 1024, 128 * 1024],
    ];
    for kind in DRIVERS {
        for encrypt in [false, true] {
            let ends = [&credentials(SERVER, encrypt), &credentials(HOST, encrypt)];
            for sizes in all {
                exchange(kind, ends, Relay::None, sizes);
            }
        }
    }
}

#[test]
fn records_may_be_split_anywhere() {
    for kind in DRIVERS {
        for encrypt in [false, true] {
            let ends = [&credentials(SERVER, encrypt), &credentials(HOST, encrypt)];
            exchange(kind, ends, Relay::Split(1), [2000, 100, 300]);
            exchange(kind, ends, Relay::Split(1021), [200_000, 4096, 7000]);
        }
    }
}

#[test]
fn keys_change_during_a_transfer() {
    for kind in DRIVERS {
        for records in [1, 3] {
            let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
            ends.iter().for_each(|end| end.set_records_per_key(records));
            exchange(kind, ends, Relay::None, [1 << 20, 50_000, 30_000]);
            assert!(ends.iter().all(|end| end.counters().key_updates >= 20));
        }
    }
}

#[test]
fn the_first_bytes_of_a_plaintext_client_reach_the_app() {
    for kind in DRIVERS {
        let ends = [&credentials(SERVER, true), &Credentials::new()];
        let mut sent = random_bytes(1, 10_000);
        sent[0] = 0;
        let serve = |end: &mut End, socket| {
            assert_eq!(end.secure(socket, Side::Server), Ok(None));
            let duplicate = |end: &mut End| end.io(|io| io.duplicate(socket).map(drop));
            assert_eq!(duplicate(end), Err(Errno::NOT_SUPPORTED));
            end.send(socket, b"reply").unwrap();
            assert_eq!(end.receive_all(socket, sent.len(), 128), sent);
            end.assert_empty();
            assert_eq!(duplicate(end), Ok(()));
        };
        let call = |end: &mut End, socket| {
            assert!(!end.io(|io| io.secures()));
            end.send(socket, &sent).unwrap();
            assert_eq!(end.receive_all(socket, 5, 5), b"reply");
        };
        connect(kind, ends, Relay::None, serve, call);
        assert_eq!(ends[0].counters().plaintext, 1);
    }
}

/// Returns a reactor with both ends of a secured connection.
pub(super) fn secured_pair(kind: DriverKind, encrypt: bool) -> (End, [Handle; 2]) {
    let mut end = End::new(kind, &credentials(SERVER, encrypt));
    let [server, socket] = end.socket_pair();
    let side = TO_SERVER;
    end.submit(1, Op::Secure { socket, side });
    end.secure(server, Side::Server).unwrap();
    end.wait(1).1.unwrap();
    (end, [server, socket])
}

#[test]
fn the_wrapper_forgets_a_clear_connection() {
    for kind in DRIVERS {
        secured_pair(kind, false).0.assert_empty();
    }
}

/// Receives a stream in small windows, each from the handler of the previous one, as a shell does.
struct Reader(usize);

impl App for Reader {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let Event::Op { op, result } = completion.event else {
            panic!("the test hangs")
        };
        if let (Op::Recv { .. }, Ok(Done::Bytes(len))) = (&op, result) {
            self.0 -= len as usize;
            if self.0 > 0 {
                io.submit(completion.token, op);
            }
        }
    }

    fn on_iteration_end(&mut self, _: &mut dyn Driver) {}

    fn is_finished(&self) -> bool {
        self.0 == 0
    }
}

#[test]
fn many_parts_need_one_send_and_buffered_plaintext_needs_no_op() {
    for kind in DRIVERS {
        let (mut end, [server, client]) = secured_pair(kind, true);
        let ops = end.driver.counters().ops;
        let send = end.send_op(client, &random_bytes(1, 6400), 100);
        end.run(send).unwrap();
        assert_eq!(end.driver.counters().ops, ops + 1);
        let receive = end.recv_op(server, 200);
        let mut reader = Secured::new(Reader(6400), Credentials::new());
        std::mem::swap(&mut reader.sockets, &mut end.secured.sockets);
        reader.with_io(&mut end.driver, |_, io| io.submit(token(1), receive));
        end.driver.run(&mut reader);
        assert_eq!(end.driver.counters().ops, ops + 2);
    }
}

#[test]
fn a_connection_returns_its_large_buffer_when_its_traffic_is_light() {
    for kind in DRIVERS {
        let (mut end, [server, client]) = secured_pair(kind, true);
        let mut in_use_after = |len| {
            end.submit(1, end.send_op(client, &random_bytes(1, len), 128 * 1024));
            end.receive_all(server, len, len);
            end.wait(1).1.unwrap();
            end.secured.sockets.shared.pool.in_use_bytes()
        };
        assert!(in_use_after(1 << 20) >= 128 * 1024);
        let light = (0..20).map(|_| in_use_after(100)).min().unwrap();
        assert!(light <= 2 * u64::from(SMALL_INPUT_BYTES), "{light}");
        assert_eq!(end.secured.sockets.connections_and_timer(), (2, false));
    }
}

#[test]
fn the_buffers_of_zero_copy_sends_are_reused_only_after_the_peer_has_their_records() {
    let mut end = End {
        // Zero-copy sends need an arena that fits the limit on locked memory, which is 8 MiB for ordinary users.
        driver: driver(DriverKind::Uring, [80, 4, 40]),
        secured: Secured::new(Inbox::default(), credentials(SERVER, true)),
    };
    let [receiver, sender] = end.socket_pair();
    let (socket, side) = (receiver, Side::Server);
    end.submit(1, Op::Secure { socket, side });
    assert_eq!(end.secure(sender, TO_SERVER), Ok(proved(SERVER, true)));
    end.wait(1).1.unwrap();

    // The peer does not read yet, so later records are encrypted while earlier ones wait in the socket.
    let data = random_bytes(1, 4 << 20);
    end.submit(1, end.send_op(sender, &data, 128 * 1024));
    (0..16).for_each(|_| end.iterate());
    assert!(end.receive_all(receiver, data.len(), 128 * 1024) == data);
    assert_eq!(end.wait(1).1, Ok(Done::Bytes(4 << 20)));
    assert!(end.driver.counters().zero_copy_sends > 1);

    for socket in [sender, receiver] {
        end.run(Op::close(socket)).unwrap();
    }
    while end.secured.sockets.shared.pool.in_use_bytes() > 0 {
        end.iterate();
    }
    end.assert_empty();
}
