//! Wraps the bucket client for an instant restore or for the S3 slices of a server. Each request waits for the
//! server's concurrency limit (`budget.rs`), and is retried after a failure.

use super::budget::Priority;
use super::clients::Client;
use super::error::Error;
use crate::format::LeaseClock;
use bucket::{Backoff, Bucket, Fault, Page, Part};
use bytes::Bytes;
use std::time::Duration;

/// A request fails after its retries have failed for this long. Time spent waiting for the budget does not count, and
/// neither does the first try, which may have transferred data for a long time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause between the attempts of an urgent request. A host waits for 30 s in total.
const URGENT_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Receives the outcome of each attempt.
pub(crate) trait RequestObserver: Sync {
    /// Records that a request has failed and may be retried.
    fn request_failed(&self, error: &Error);

    fn bucket_answered(&self);
}

pub(crate) struct Requests<'a, B, W> {
    pub(crate) client: &'a Client<B>,
    pub(crate) priority: Priority,
    pub(crate) observer: &'a dyn RequestObserver,
    pub(crate) clock: &'a W,
}

impl<B: Bucket, W: LeaseClock> Requests<'_, B, W> {
    async fn retry<T, F>(&self, request: impl Fn() -> F + Send + Sync) -> Result<T, Fault>
    where
        T: Send,
        F: Future<Output = Result<T, Fault>> + Send,
    {
        let mut backoff = Backoff::new(fastrand::u64(..));
        let mut failing_for = None;
        loop {
            let timed = async {
                let (began, _) = self.clock.now();
                let result = request().await;
                (result, self.clock.now().0.duration_since(began))
            };
            let (reason, took) = match self.client.share.run(self.priority, timed).await {
                (Err(Fault::Transient(reason) | Fault::Unreachable(reason)), took) => {
                    (reason, took)
                }
                (result, _) => {
                    self.observer.bucket_answered();
                    return result;
                }
            };
            let error = Error::Unreachable(self.client.name.clone(), reason.clone());
            self.observer.request_failed(&error);
            let pause = match self.priority {
                Priority::Urgent => backoff.pause().min(URGENT_PAUSE_MAX),
                Priority::Background => backoff.pause(),
            };
            let total = failing_for.map_or(pause, |before| before + took + pause);
            if total > RETRY_TIMEOUT {
                return Err(Fault::Unreachable(reason));
            }
            failing_for = Some(total);
            self.clock.sleep_for(pause).await;
        }
    }
}

impl<B: Bucket, W: LeaseClock> Bucket for Requests<'_, B, W> {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let bucket = &self.client.bucket;
        self.retry(|| bucket.put(name, content.clone())).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let bucket = &self.client.bucket;
        self.retry(|| bucket.put_if_absent(name, content.clone()))
            .await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        let bucket = &self.client.bucket;
        self.retry(|| bucket.get(name, part.clone())).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.retry(|| self.client.bucket.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.retry(|| self.client.bucket.delete(name)).await
    }
}
