//! Retries with exponential backoff, and the timeout that ends them.

use crate::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use std::time::{Duration, Instant};

const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// An attempt counts toward the timeout with at most this duration. A longer one was making progress, or was queued.
const ATTEMPT_COUNTED_MAX: Duration = Duration::from_secs(10);

/// The pauses between the attempts of one request. The upper bound of the pause doubles with each attempt.
#[derive(Debug)]
pub struct Backoff {
    bound: Duration,
    random: fastrand::Rng,
}

impl Backoff {
    /// Creates a backoff with jitter. The same seed gives the same pauses, so daemons that lost the same server need
    /// different seeds.
    pub fn new(seed: u64) -> Self {
        Self {
            bound: PAUSE_FIRST,
            random: fastrand::Rng::with_seed(seed),
        }
    }

    pub fn pause(&mut self) -> Duration {
        let bound = self.bound;
        self.bound = (2 * bound).min(PAUSE_MAX);
        bound.mul_f64(0.5 + self.random.f64() / 2.0)
    }
}

/// The retries of one request.
#[derive(Debug)]
struct Retries {
    backoff: Backoff,
    timeout: Duration,
    /// `None` before the first failure.
    spent: Option<Duration>,
}

impl Retries {
    /// Returns the pause after an attempt that failed after `took`, or `None` at the timeout. The first failure is
    /// always retried.
    fn failed(&mut self, took: Duration) -> Option<Duration> {
        let pause = self.backoff.pause();
        let spent = self.spent.unwrap_or_default() + took.min(ATTEMPT_COUNTED_MAX) + pause;
        let is_first = self.spent.replace(spent).is_none();
        (is_first || spent <= self.timeout).then_some(pause)
    }
}

/// A bucket that retries transient faults. After the timeout, a request fails with [`Fault::Unreachable`].
#[derive(Clone, Debug)]
pub struct Retrying<B> {
    inner: B,
    timeout: Duration,
}

impl<B: Bucket> Retrying<B> {
    /// Wraps a bucket. The timeout limits the retries of each request, and never interrupts an attempt.
    pub const fn new(inner: B, timeout: Duration) -> Self {
        Self { inner, timeout }
    }

    async fn retry<T, F>(&self, request: impl Fn() -> F + Send + Sync) -> Result<T, Fault>
    where
        T: Send,
        F: Future<Output = Result<T, Fault>> + Send,
    {
        let mut retries = Retries {
            backoff: Backoff::new(fastrand::u64(..)),
            timeout: self.timeout,
            spent: None,
        };
        loop {
            let began = Instant::now();
            let reason = match request().await {
                Err(Fault::Transient(reason)) => reason,
                answered => return answered,
            };
            let Some(pause) = retries.failed(began.elapsed()) else {
                return Err(Fault::Unreachable(reason));
            };
            tracing::debug!("{reason}; retrying in {} ms", pause.as_millis());
            tokio::time::sleep(pause).await;
        }
    }
}

impl<B: Bucket> Bucket for Retrying<B> {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.retry(|| self.inner.put(name, content.clone())).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.retry(|| self.inner.put_if_absent(name, content.clone()))
            .await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.retry(|| self.inner.get(name, part.clone())).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.retry(|| self.inner.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.retry(|| self.inner.delete(name)).await
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::memory::{Faults, MemoryBucket};

    #[test]
    fn pauses_grow_to_30_seconds_and_have_jitter() {
        let pauses = |seed| {
            let mut backoff = Backoff::new(seed);
            (0..20).map(|_| backoff.pause()).collect::<Vec<_>>()
        };
        let of_one = pauses(1);
        assert!(of_one[0] <= PAUSE_FIRST && of_one[0] >= PAUSE_FIRST / 2);
        assert!(of_one[19] <= PAUSE_MAX && of_one[19] >= PAUSE_MAX / 2);
        assert_ne!(of_one, pauses(2));
        assert_eq!(of_one, pauses(1));
    }

    #[test]
    fn a_long_upload_that_breaks_is_retried() {
        let attempts = |timeout_s| {
            let mut retries = Retries {
                backoff: Backoff::new(1),
                timeout: Duration::from_secs(timeout_s),
                spent: None,
            };
            (1..100).find(|_| retries.failed(Duration::from_secs(600)).is_none())
        };
        assert_eq!(attempts(1), Some(2));
        assert_eq!(attempts(60), Some(6));
    }

    fn run<T>(test: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_time().build().unwrap();
        runtime.block_on(test)
    }

    #[test]
    fn requests_to_a_busy_server_are_retried_until_they_succeed() {
        let faults = Faults {
            busy: 30,
            lost: 10,
            ..Faults::default()
        };
        let memory = MemoryBucket::new(7, faults);
        let retrying = Retrying::new(memory.clone(), Duration::from_secs(60));
        run(async {
            for name in ["a", "b", "c", "d"] {
                retrying.put(name, Bytes::from_static(b"x")).await.unwrap();
            }
        });
        assert_eq!(memory.objects().len(), 4);
        assert!(memory.requests().puts > 4, "this seed has faults");
    }

    #[test]
    fn retries_end_at_the_timeout() {
        let faults = Faults {
            busy: 100,
            ..Faults::default()
        };
        let retrying = Retrying::new(MemoryBucket::new(1, faults), Duration::from_millis(200));
        let message = run(retrying.delete("a"));
        assert_eq!(message, Err(Fault::Unreachable("503 SlowDown".into())));
    }
}
