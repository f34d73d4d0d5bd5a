//! Runs work on the thread that owns the metad or clientd client. These clients are not `Send`, while gRPC handlers
//! must be.

use std::fmt;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

/// The maximum number of jobs that wait to start.
const WAITING_MAX: usize = 64;

type Job<C> = Box<dyn FnOnce(C) + Send>;

/// Sends jobs to the thread that created it. A job that has started runs to completion, even if the caller no longer
/// waits for the result.
pub(crate) struct LocalExecutor<C>(mpsc::Sender<Job<C>>);

impl<C> fmt::Debug for LocalExecutor<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Desk")
    }
}

impl<C: Clone + 'static> LocalExecutor<C> {
    /// Starts the task that runs the jobs. Must be called inside a `LocalSet`.
    pub(crate) fn open(client: C) -> Self {
        let (jobs, mut waiting) = mpsc::channel::<Job<C>>(WAITING_MAX);
        tokio::task::spawn_local(async move {
            while let Some(job) = waiting.recv().await {
                job(client.clone());
            }
        });
        Self(jobs)
    }

    pub(crate) async fn begin<F: Future<Output = ()> + 'static>(
        &self,
        work: impl FnOnce(C) -> F + Send + 'static,
    ) -> Result<(), Status> {
        let job = Box::new(|client| drop(tokio::task::spawn_local(work(client))));
        let taken = self.0.send(job).await;
        taken.map_err(|_| Status::unavailable("the driver is shutting down"))
    }

    pub(crate) async fn run<T, F>(
        &self,
        work: impl FnOnce(C) -> F + Send + 'static,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + 'static,
    {
        let (sender, result) = oneshot::channel();
        self.begin(|client| async move {
            // The caller may have disconnected.
            drop(sender.send(work(client).await));
        })
        .await?;
        let result = result.await;
        result.unwrap_or_else(|_| Err(Status::internal("the call panicked; see the log")))
    }
}
