//! Tests of shutting down both kernel drivers while operations are in flight.

use super::*;

on_both_drivers!(
    shutdown_completes_every_op_once,
    ops_submitted_while_draining_are_cancelled_immediately,
    a_close_during_the_drain_still_closes,
    dropping_a_driver_drains_its_ops_and_frees_their_buffers,
);

/// Records each result and resubmits the op, until it has 20 results.
struct Resubmitter {
    ended: Vec<Result<Done, Errno>>,
    finished: bool,
}

impl App for Resubmitter {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if let Event::Op { op, result } = completion.event {
            self.ended.push(result);
            if self.ended.len() < 20 {
                io.submit(completion.token, op);
            }
        }
    }
    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
    fn is_finished(&self) -> bool {
        self.finished
    }
}

fn shutdown_completes_every_op_once(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, far) = bench.pair();
    for socket in [near, far, near] {
        let into = (bench.window(100, |_| {}), None);
        bench.io.submit(token(1), Op::Recv { socket, into });
    }
    bench.inbox.finished = true;
    bench.io.run(&mut bench.inbox);
    assert_eq!(bench.inbox.arrived.len(), 3);
    for _ in 0..3 {
        assert_eq!(bench.result(1).1, Err(Errno::CANCELED));
    }
    assert_eq!(
        (
            bench.io.ops_and_handles().0,
            bench.io.arena().in_use_bytes()
        ),
        (0, 0)
    );
}

fn ops_submitted_while_draining_are_cancelled_immediately(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let (near, _far) = bench.pair();
    let into = (bench.window(100, |_| {}), None);
    bench.io.submit(token(1), Op::Recv { socket: near, into });
    let mut app = Resubmitter {
        ended: Vec::new(),
        finished: true,
    };
    bench.io.run(&mut app);
    assert_eq!(app.ended, vec![Err(Errno::CANCELED); 20]);
    assert_eq!(bench.io.ops_and_handles().0, 0);
}

fn a_close_during_the_drain_still_closes(kind: DriverKind) {
    struct Closer(Handle, Vec<Result<Done, Errno>>);
    impl App for Closer {
        fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
            if let Event::Op { op, result } = completion.event {
                self.1.push(result);
                if !matches!(op, Op::Close { .. }) {
                    io.submit(token(2), Op::reset(self.0));
                }
            }
        }
        fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
        fn is_finished(&self) -> bool {
            true
        }
    }
    let mut bench = Bench::new(kind);
    let (near, _far) = bench.pair();
    let into = (bench.window(100, |_| {}), None);
    bench.io.submit(token(1), Op::Recv { socket: near, into });
    let mut app = Closer(near, Vec::new());
    bench.io.run(&mut app);
    assert_eq!(app.1, [Err(Errno::CANCELED), Ok(Done::Nothing)]);
}

fn dropping_a_driver_drains_its_ops_and_frees_their_buffers(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let arena = bench.io.arena().clone();
    let (near, far) = bench.pair();
    for value in 0..4 {
        let into = (bench.window(100, |_| {}), Some(bench.window(5000, |_| {})));
        bench
            .io
            .submit(token(value), Op::Recv { socket: near, into });
    }
    let big = bench.buf(&pattern(128 * 1024, 0));
    let parts = vec![big; SEND_PARTS_MAX];
    bench.io.submit(
        token(9),
        Op::Send {
            socket: near,
            parts,
        },
    );
    let listener = bench.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    bench.io.submit(token(10), Op::Accept { listener });
    bench.io.arm(token(11), bench.io.now_ns() + 1_000_000);
    bench.wait(11); // all ops have reached the kernel now
    let _ = far;
    assert!(arena.in_use_bytes() > 0);
    drop(bench);
    assert_eq!(arena.in_use_bytes(), 0);
}
