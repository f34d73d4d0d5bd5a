//! Tests of waking a reactor from another thread (doorbells). No wake-up may be lost.

use super::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

on_both_drivers!(
    no_wakeup_is_lost_when_the_reactor_sleeps,
    each_ring_of_a_ping_pong_wakes_the_sleeper,
    ringing_an_awake_reactor_makes_no_system_call,
    each_doorbell_is_delivered_with_its_own_token,
    a_doorbell_may_outlive_its_reactor,
);

/// Reads a shared counter on each doorbell event, and finishes when it reaches `wanted`.
struct Counter {
    shared: Arc<AtomicU64>,
    seen: u64,
    wanted: u64,
    rings: u64,
}

impl App for Counter {
    fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
        assert!(matches!(completion.event, Event::Rung));
        self.rings += 1;
        self.seen = self.shared.load(SeqCst);
    }
    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
    fn is_finished(&self) -> bool {
        self.seen == self.wanted
    }
}

fn no_wakeup_is_lost_when_the_reactor_sleeps(kind: DriverKind) {
    every_ring_counts(kind, 0);
}

pub(crate) fn every_ring_counts(kind: DriverKind, spin_us: u32) {
    const THREADS: u64 = 3;
    const RINGS: u64 = 20_000;
    let mut io = driver(
        kind,
        UringConfig {
            spin_us,
            ..config()
        },
    );
    let bell = io.doorbell(token(1)).unwrap();
    let shared = Arc::new(AtomicU64::new(0));
    let threads: Vec<_> = (0..THREADS)
        .map(|thread| {
            let (bell, shared) = (bell.clone(), shared.clone());
            std::thread::spawn(move || {
                for i in 0..RINGS {
                    shared.fetch_add(1, SeqCst);
                    bell.ring();
                    // Vary the interval, so that some calls race with the reactor going to sleep.
                    for _ in 0..(i * 7 + thread * 13) % 300 {
                        std::hint::spin_loop();
                    }
                }
            })
        })
        .collect();
    let mut app = Counter {
        shared,
        seen: 0,
        wanted: THREADS * RINGS,
        rings: 0,
    };
    // Nothing else wakes the reactor, so a lost wake-up hangs the test here.
    io.run(&mut app);
    for thread in threads {
        thread.join().unwrap();
    }
    assert!(app.rings >= 1);
    assert_eq!(io.counters().stale_cqes, 0);
}

fn each_ring_of_a_ping_pong_wakes_the_sleeper(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let bell = bench.io.doorbell(token(1)).unwrap();
    let (ask, asked) = std::sync::mpsc::channel::<()>();
    let ringer = std::thread::spawn(move || {
        for () in asked {
            bell.ring();
        }
    });
    for _ in 0..2000 {
        ask.send(()).unwrap();
        assert!(matches!(bench.wait(1), Event::Rung));
    }
    drop(ask);
    ringer.join().unwrap();
}

fn ringing_an_awake_reactor_makes_no_system_call(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let bell = bench.io.doorbell(token(1)).unwrap();
    for _ in 0..100 {
        bell.ring();
        assert!(matches!(bench.wait(1), Event::Rung));
    }
    assert_eq!(bench.io.counters().wakeups, 0);
    assert_eq!(bench.io.counters().sleeps, 0);
}

fn each_doorbell_is_delivered_with_its_own_token(kind: DriverKind) {
    let mut bench = Bench::new(kind);
    let first = bench.io.doorbell(token(1)).unwrap();
    let second = bench.io.doorbell(token(2)).unwrap();
    second.ring();
    second.ring();
    assert!(matches!(bench.wait(2), Event::Rung));
    assert!(bench.inbox.arrived.is_empty());
    first.ring();
    assert!(matches!(bench.wait(1), Event::Rung));
    assert!(bench.inbox.arrived.is_empty());
}

fn a_doorbell_may_outlive_its_reactor(kind: DriverKind) {
    let bell = Bench::new(kind).io.doorbell(token(1)).unwrap();
    bell.ring();
}
