//! Cancellation, close and shutdown, after every number of iterations of the event loop.

use super::streams::secured_pair;
use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interruption {
    Cancel,
    Close,
    Shutdown,
}

const INTERRUPTIONS: [Interruption; 3] = [
    Interruption::Cancel,
    Interruption::Close,
    Interruption::Shutdown,
];

/// Interrupts the ops, whose tokens count from 1, then closes the sockets. Asserts that each op completes exactly once,
/// before the close of its socket.
fn interrupt(mut end: End, how: Interruption, ops: &[(Handle, OpId)], sockets: [Handle; 2]) {
    const CLOSE: u64 = 100;
    let position = |end: &End, value| {
        let done = &end.secured.app().done;
        done.iter().position(|(found, ..)| *found == value)
    };
    if how == Interruption::Cancel {
        for (value, (_, id)) in (1..).zip(ops) {
            end.io(|io| io.cancel(*id));
            while position(&end, value).is_none() {
                end.driver.run_once(&mut end.secured);
            }
            end.io(|io| io.cancel(*id));
        }
    }
    if how == Interruption::Shutdown {
        end.secured.app_mut().is_finished = true;
        end.driver.run(&mut end.secured);
        assert_eq!(end.secured.app().done.len(), ops.len());
    }
    for (value, socket) in (CLOSE..).zip(sockets) {
        let before = end.secured.app().done.len();
        end.submit(value, Op::close(socket));
        assert_eq!(end.secured.app().done.len(), before);
        end.submit(0, end.send_op(socket, b"late", 4));
        assert_eq!(end.wait(0).1, Err(Errno::BAD_HANDLE));
        while position(&end, value).is_none() {
            end.driver.run_once(&mut end.secured);
        }
        for (op, _) in (1..).zip(ops).filter(|(_, (of, _))| *of == socket) {
            assert!(position(&end, op).unwrap() < position(&end, value).unwrap());
        }
    }
    end.iterate();
    assert_eq!(end.secured.app().done.len(), ops.len() + 2);
    end.assert_empty();
    end.secured.app_mut().done.clear();
    assert_eq!(end.driver.arena().in_use_bytes(), 0);
}

#[test]
fn a_handshake_can_be_interrupted_at_any_point() {
    let credentials = credentials(SERVER, true);
    for (kind, how) in DRIVERS
        .into_iter()
        .flat_map(|kind| INTERRUPTIONS.map(|how| (kind, how)))
    {
        for iterations in 0.. {
            let mut end = End::new(kind, &credentials);
            let mut sockets = end.socket_pair();
            let ops = [(1, Side::Server), (2, TO_SERVER)].map(|(value, side)| {
                let socket = sockets[usize::from(side != Side::Server)];
                (socket, end.submit(value, Op::Secure { socket, side }))
            });
            (0..iterations / 2).for_each(|_| end.iterate());
            let was_complete = end.secured.app().done.len() == 2;
            if iterations % 2 == 1 && how == Interruption::Close {
                sockets.reverse();
            }
            interrupt(end, how, &ops, sockets);
            if was_complete {
                assert!(iterations > 6);
                break;
            }
        }
    }
}

#[test]
fn sends_and_receives_can_be_interrupted_at_any_point() {
    let data = random_bytes(1, 8 << 20);
    for (kind, how) in DRIVERS
        .into_iter()
        .flat_map(|kind| INTERRUPTIONS.map(|how| (kind, how)))
    {
        for iterations in 0..6 {
            let (mut end, [server, client]) = secured_pair(kind, true);
            // The first receive below is served from buffered plaintext.
            end.send(server, b"ab").unwrap();
            end.receive_all(client, 1, 1);
            let ops = [
                (client, end.submit(1, end.recv_op(client, 1))),
                (client, end.submit(2, end.send_op(client, &data, 1 << 17))),
                (server, end.submit(3, end.recv_op(server, 1 << 17))),
            ];
            (0..iterations).for_each(|_| end.iterate());
            interrupt(end, how, &ops, [client, server]);
        }
    }
}

#[test]
fn cancelled_receives_lose_no_data() {
    for kind in DRIVERS {
        let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
        let sent = random_bytes(1, 300_000);
        let (proceed, may_proceed) = mpsc::channel();
        let serve = |end: &mut End, socket| {
            end.secure(socket, Side::Server).unwrap();
            let (mut all, mut rng) = (Vec::new(), fastrand::Rng::with_seed(1));
            let mut proceed = Some(proceed);
            while all.len() < sent.len() {
                let id = end.submit(1, end.recv_op(socket, rng.usize(1..9000)));
                (0..rng.u8(..3)).for_each(|_| end.iterate());
                end.io(|io| io.cancel(id));
                match received(end.wait(1)) {
                    Ok(bytes) => all.extend(bytes),
                    Err(errno) => assert_eq!(errno, Errno::CANCELED),
                }
                // The client waits for this, so at least the first receive is cancelled.
                proceed.take().inspect(|it| it.send(()).unwrap());
            }
            assert!(all == sent);
        };
        let call = |end: &mut End, socket| {
            end.secure(socket, TO_SERVER).unwrap();
            may_proceed.recv().unwrap();
            end.send(socket, &sent).unwrap();
        };
        connect(kind, ends, Relay::Split(701), serve, call);
    }
}

#[test]
fn no_send_follows_a_cancelled_one() {
    for kind in DRIVERS {
        let (mut end, [_, client]) = secured_pair(kind, true);
        let send = end.send_op(client, &vec![7; 8 << 20], 1 << 17);
        let id = end.submit(1, send);
        end.io(|io| io.cancel(id));
        assert_eq!(end.wait(1).1, Err(Errno::CANCELED));
        assert_eq!(end.send(client, b"next"), Err(Errno::CONNECTION_RESET));
    }
}

#[test]
fn a_handshake_on_a_closed_handle_does_not_affect_its_successor() {
    for kind in DRIVERS {
        let (mut end, [server, client]) = secured_pair(kind, true);
        let stale = Handle {
            generation: client.generation + 1,
            ..client
        };
        assert!(end.secure(stale, TO_SERVER).is_err());
        end.send(client, b"data").unwrap();
        assert_eq!(end.receive_all(server, 4, 4), b"data");
    }
}
