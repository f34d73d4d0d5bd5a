//! Computes a value when a request asks for it. The computation outlives a request that cannot wait for it, so that the
//! next request gets its result.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

#[derive(Debug)]
pub struct OnDemand<T> {
    start: Notify,
    is_running: Cell<bool>,
    /// The last result, and when it was complete.
    latest: watch::Sender<Option<(Rc<T>, Instant)>>,
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        Self {
            start: Notify::new(),
            is_running: Cell::new(false),
            latest: watch::Sender::new(None),
        }
    }
}

impl<T> OnDemand<T> {
    /// Performs the computations that requests start, one at a time.
    pub async fn run(&self, compute: impl AsyncFn() -> T) -> Infallible {
        loop {
            self.start.notified().await;
            let value = Rc::new(compute().await);
            self.is_running.set(false);
            self.latest.send_replace(Some((value, Instant::now())));
        }
    }

    /// Starts a computation unless one is running, and returns its result. If that takes longer than `wait`, returns
    /// the previous result, provided that it is younger than `age_max`.
    pub(crate) async fn get(&self, wait: Duration, age_max: Duration) -> Option<Rc<T>> {
        let mut results = self.latest.subscribe();
        if !self.is_running.replace(true) {
            self.start.notify_one();
        }
        let is_new = tokio::time::timeout(wait, results.changed()).await.is_ok();
        let (value, at) = results.borrow().clone()?;
        (is_new || at.elapsed() < age_max).then_some(value)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn a_slow_computation_delays_no_request_and_runs_only_on_demand() {
        let (zero, long) = (Duration::ZERO, Duration::from_secs(60));
        let (it, finish, started) = (OnDemand::<u32>::default(), Notify::new(), Cell::new(0_u32));
        let compute = async || {
            started.set(started.get() + 1);
            finish.notified().await;
            started.get()
        };
        let requests = async {
            assert_eq!(started.get(), 0);
            assert_eq!(it.get(zero, long).await, None);
            finish.notify_one();
            assert_eq!(it.get(long, zero).await, Some(Rc::new(1)));
            assert_eq!(started.get(), 1, "both requests share one computation");
            assert_eq!(it.get(zero, long).await, Some(Rc::new(1)));
            assert_eq!(it.get(zero, zero).await, None, "the result is too old");
            finish.notify_one();
            assert_eq!(it.get(long, long).await, Some(Rc::new(2)));
        };
        tokio::select! {
            biased;
            never = it.run(compute) => match never {},
            () = requests => {}
        }
    }
}
