//! A simulated clock for the backup tests. It advances only when the test advances it, so that timeouts take no real
//! time and a seeded test repeats exactly.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A clock that advances only when the test tells it to.
#[derive(Clone, Debug)]
pub(crate) struct Time(Arc<Mutex<Timers>>);

#[derive(Debug)]
struct Timers {
    began: (Instant, SystemTime),
    now_ms: u64,
    count: u64,
    due: BTreeMap<(u64, u64), Waker>,
}

/// Completes at a virtual time.
pub(crate) struct Sleep {
    time: Time,
    /// The deadline, and a serial number.
    key: (u64, u64),
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut timers = locked(&self.time.0);
        if timers.now_ms >= self.key.0 {
            return Poll::Ready(());
        }
        timers.due.insert(self.key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        locked(&self.time.0).due.remove(&self.key);
    }
}

impl Time {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Timers {
            began: (Instant::now(), SystemTime::now()),
            now_ms: 0,
            count: 0,
            due: BTreeMap::new(),
        })))
    }

    pub(crate) fn now_ms(&self) -> u64 {
        locked(&self.0).now_ms
    }

    pub(crate) fn now(&self) -> (Instant, SystemTime) {
        let timers = locked(&self.0);
        let passed = Duration::from_millis(timers.now_ms);
        (timers.began.0 + passed, timers.began.1 + passed)
    }

    pub(crate) fn sleep(&self, ms: u64) -> Sleep {
        self.until(self.now_ms() + ms)
    }

    /// Runs a future to its end, and advances the time whenever it waits.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let waker = Waker::from(Arc::clone(&woken));
        let mut future = pin!(future);
        loop {
            if !woken.0.swap(false, Ordering::Relaxed) {
                assert!(self.advance(), "deadlock: no task waits for a timer");
            } else if let Poll::Ready(result) =
                future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return result;
            }
        }
    }

    pub(crate) fn until(&self, until_ms: u64) -> Sleep {
        let mut timers = locked(&self.0);
        timers.count += 1;
        Sleep {
            time: self.clone(),
            key: (until_ms, timers.count),
        }
    }

    /// Advances to the earliest deadline and wakes its task. Returns `false` if no task sleeps.
    pub(crate) fn advance(&self) -> bool {
        let mut timers = locked(&self.0);
        let Some(((at, _), waker)) = timers.due.pop_first() else {
            return false;
        };
        timers.now_ms = timers.now_ms.max(at);
        drop(timers);
        waker.wake();
        true
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}
