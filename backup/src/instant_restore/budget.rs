//! Limits the requests that all instant restores of a server have in flight.
//!
//! Background requests use at most half of a bucket's connections, so an urgent request does not wait for a large
//! transfer to end. While an urgent request is in flight, a bucket starts only one background request at a time, which
//! leaves most of a slow network link to the host that is waiting. Background work never stops entirely.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum number of background requests of a server, to all buckets together.
const BACKGROUND_MAX: usize = 16;
/// The maximum number of background requests to one bucket. An unreachable bucket must not use up the server's budget.
const BUCKET_BACKGROUND_MAX: usize = BACKGROUND_MAX / 2;
/// The maximum number of batches that are being written to a store, in addition to those that are being fetched.
const WRITING_BATCHES_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// A host is waiting for the result, or will be soon.
    Urgent,
    Background,
}

/// The budget of a server.
#[derive(Debug)]
pub(super) struct Budget {
    background: Semaphore,
    urgent_in_flight: AtomicUsize,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            background: Semaphore::new(BACKGROUND_MAX),
            urgent_in_flight: AtomicUsize::new(0),
        }
    }
}

/// One bucket's part of the budget. All queues are first in, first out.
#[derive(Debug)]
pub(super) struct BucketBudget {
    server: Arc<Budget>,
    connections: Semaphore,
    background: Semaphore,
    /// Held by a background request that starts while an urgent one is in flight.
    throttle: Semaphore,
    batches: Semaphore,
}

/// Counts an urgent request until it ends or is cancelled.
struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn acquire(semaphore: &Semaphore) -> SemaphorePermit<'_> {
    semaphore
        .acquire()
        .await
        .expect("the semaphore is never closed")
}

impl BucketBudget {
    pub(super) fn new(server: Arc<Budget>, connections: usize) -> Self {
        let background = (connections / 2).clamp(1, BUCKET_BACKGROUND_MAX);
        Self {
            server,
            connections: Semaphore::new(connections),
            background: Semaphore::new(background),
            throttle: Semaphore::new(1),
            batches: Semaphore::new(background + WRITING_BATCHES_MAX),
        }
    }

    /// Runs a request as soon as the budget allows it.
    pub(super) async fn run<T>(&self, priority: Priority, request: impl Future<Output = T>) -> T {
        let urgent = &self.server.urgent_in_flight;
        let send = async {
            let _connection = acquire(&self.connections).await;
            request.await
        };
        if priority == Priority::Urgent {
            urgent.fetch_add(1, Ordering::Relaxed);
            let _counted = InFlight(urgent);
            return send.await;
        }
        let _bucket = acquire(&self.background).await;
        let _throttle = match urgent.load(Ordering::Relaxed) {
            0 => None,
            _ => Some(acquire(&self.throttle).await),
        };
        let _server = acquire(&self.server.background).await;
        send.await
    }

    /// Reserves the memory for one background batch.
    pub(super) async fn reserve_batch(&self) -> SemaphorePermit<'_> {
        acquire(&self.batches).await
    }
}
