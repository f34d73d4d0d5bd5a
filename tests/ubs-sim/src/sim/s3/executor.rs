//! Runs asynchronous code in the simulation's thread and in its virtual time.
//!
//! A task cannot borrow the simulation. It sends a closure through a [`Handle`] instead, which the event loop runs.

use backup::format::{Claim, Clock, LeaseClock};
use futures::channel::oneshot;
use futures::executor::LocalPool;
use futures::future::{AbortHandle, Either, FutureExt as _, abortable, select};
use futures::task::LocalSpawnExt as _;
use reactor::sim::Prng;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The clock of the tasks. It is behind a mutex only because the traits of the code under test require `Sync`.
#[derive(Clone, Debug)]
pub(super) struct VirtualClock(Arc<Mutex<Timers>>);

#[derive(Debug)]
struct Timers {
    /// Only differences to this instant are used.
    origin: Instant,
    now_ns: u64,
    prng: Prng,
    created: u64,
    /// The timers by deadline and serial number.
    waiting: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

impl VirtualClock {
    pub(super) fn now_ns(&self) -> u64 {
        locked(&self.0).now_ns
    }

    pub(super) async fn sleep_ns(&self, ns: u64) {
        let (sender, expired) = oneshot::channel();
        {
            let mut timers = locked(&self.0);
            timers.created += 1;
            let key = (timers.now_ns.saturating_add(ns.max(1)), timers.created);
            timers.waiting.insert(key, sender);
        }
        expired.await.expect("a timer is kept until it expires");
    }

    /// Returns `None` if `work` takes longer than `ns`.
    pub(super) async fn timeout<T>(&self, ns: u64, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), pin!(self.sleep_ns(ns))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    fn advance_to(&self, now_ns: u64) {
        let mut timers = locked(&self.0);
        timers.now_ns = now_ns;
        while let Some(first) = timers.waiting.first_entry()
            && (first.key().0 <= now_ns || first.get().is_canceled())
        {
            _ = first.remove().send(()); // the task may no longer be waiting
        }
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> (Instant, SystemTime) {
        let timers = locked(&self.0);
        let elapsed = Duration::from_nanos(timers.now_ns);
        (timers.origin + elapsed, SystemTime::UNIX_EPOCH + elapsed)
    }
}

impl LeaseClock for VirtualClock {
    async fn sleep_for(&self, time: Duration) {
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.sleep_ns(ns).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}

    fn random(&self) -> u64 {
        locked(&self.0).prng.next_u64()
    }
}

type Call<S> = Box<dyn FnOnce(&mut S)>;

/// Gives a task access to the simulation `S` and to the clock.
pub(super) struct Handle<S> {
    calls: Rc<RefCell<Vec<Call<S>>>>,
    pub(super) clock: VirtualClock,
}

impl<S> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Self {
            calls: Rc::clone(&self.calls),
            clock: self.clock.clone(),
        }
    }
}

impl<S> Handle<S> {
    /// Queues a closure, which the event loop runs before the virtual time advances.
    pub(super) fn send(&self, call: impl FnOnce(&mut S) + 'static) {
        self.calls.borrow_mut().push(Box::new(call));
    }

    /// Like `send`, and returns the closure's result.
    pub(super) async fn call<T: 'static>(&self, call: impl FnOnce(&mut S) -> T + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.send(move |sim| drop(sender.send(call(sim))));
        result.await.expect("the event loop runs every call")
    }
}

/// A running task. Dropping this ends the task at the point where it waits, as if its process were killed.
#[derive(Debug)]
pub(super) struct TaskGuard(AbortHandle);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(super) struct Executor<S> {
    pool: LocalPool,
    handle: Handle<S>,
}

impl<S> Executor<S> {
    /// `prng` provides the random parts of the names of backup jobs.
    pub(super) fn new(prng: Prng) -> Self {
        let timers = Timers {
            origin: Instant::now(),
            now_ns: 0,
            prng,
            created: 0,
            waiting: BTreeMap::new(),
        };
        Self {
            pool: LocalPool::new(),
            handle: Handle {
                calls: Rc::default(),
                clock: VirtualClock(Arc::new(Mutex::new(timers))),
            },
        }
    }

    pub(super) fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    pub(super) fn clock(&self) -> VirtualClock {
        self.handle.clock.clone()
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskGuard {
        let (task, abort) = abortable(task);
        let spawned = self.pool.spawner().spawn_local(task.map(drop));
        spawned.expect("the pool exists");
        TaskGuard(abort)
    }

    /// Advances the clock, and polls the tasks until they all wait. Returns the closures that they have queued.
    pub(super) fn run(&mut self, now_ns: u64) -> Vec<Call<S>> {
        self.handle.clock.advance_to(now_ns);
        self.pool.run_until_stalled();
        self.handle.calls.take()
    }

    pub(super) fn next_timer_ns(&self) -> Option<u64> {
        let timers = locked(&self.handle.clock.0);
        timers
            .waiting
            .first_key_value()
            .map(|((at_ns, _), _)| *at_ns)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn tasks_follow_the_virtual_time_and_end_with_their_guard() {
        let mut executor = Executor::<Vec<u64>>::new(Prng::new(1));
        let ticker = |handle: Handle<Vec<u64>>| async move {
            loop {
                handle.clock.sleep_ns(10).await;
                let now_ns = handle.clock.now_ns();
                handle.send(move |ticks| ticks.push(now_ns));
            }
        };
        let mut guard = Some(executor.spawn(ticker(executor.handle())));
        let mut ticks = Vec::new();
        for now_ns in 0..100 {
            guard.take_if(|_| now_ns == 30);
            let calls = executor.run(now_ns);
            calls.into_iter().for_each(|call| call(&mut ticks));
        }
        assert_eq!(ticks, [10, 20]);
        assert_eq!(executor.next_timer_ns(), None);
    }
}
