//! Runs the operations of requests. The handlers of axum must be `Send` and the client of metad is not, so a handler
//! passes its operation to a local task.

use crate::error::Refusal;
use crate::limits::{CONNECTIONS_MAX, OPERATION_TIMEOUT, OPERATIONS_MAX};
use bucket::{BucketSources, Connect};
use dashboard::OnDemand;
use dashboard::survey::Survey;
use operations::{Failure, Session};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::spawn_local;

/// The cluster and its buckets, as the identity of the server reaches them.
#[derive(Debug)]
pub struct Cluster {
    pub session: Session,
    /// Without an identity, metad shares no bucket.
    pub has_identity: bool,
    /// The bucket files are beside this file.
    pub config_path: PathBuf,
    pub connect: Connect,
    pub surveys: OnDemand<Survey>,
}

impl std::ops::Deref for Cluster {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

type Job = Box<dyn FnOnce(Rc<Cluster>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

#[derive(Clone, Debug)]
pub(crate) struct Handle(mpsc::Sender<Job>);

impl Cluster {
    pub(crate) fn buckets(&self) -> BucketSources {
        BucketSources::beside(&self.config_path)
    }

    pub(crate) fn start(self) -> Handle {
        let (sender, mut jobs) = mpsc::channel::<Job>(CONNECTIONS_MAX as usize);
        let (cluster, slots) = (Rc::new(self), Arc::new(Semaphore::new(OPERATIONS_MAX)));
        let surveyed = Rc::clone(&cluster);
        spawn_local(async move {
            surveyed
                .surveys
                .run(async || Survey::take(&surveyed.client).await)
                .await
        });
        spawn_local(async move {
            while let (Ok(slot), Some(job)) =
                (Arc::clone(&slots).acquire_owned().await, jobs.recv().await)
            {
                let work = job(Rc::clone(&cluster));
                spawn_local(async move {
                    work.await;
                    drop(slot);
                });
            }
        });
        Handle(sender)
    }
}

impl Handle {
    /// Queues an operation, and returns its result. It is dropped as soon as the result is no longer awaited.
    pub(crate) fn run<T, F>(
        &self,
        operation: F,
    ) -> impl Future<Output = Result<T, Refusal>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: AsyncFnOnce(&Cluster) -> Result<T, Failure> + Send + 'static,
    {
        let (mut sender, result) = oneshot::channel();
        let job: Job = Box::new(move |cluster| {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    result = operation(&cluster) => drop(sender.send(result)),
                }
            })
        });
        let is_queued = self.0.try_send(job).is_ok();
        async move {
            let unavailable = |message: String| Err(Failure::Unreachable(message).into());
            if !is_queued {
                return unavailable(
                    "too many requests are waiting for the cluster; try again later".into(),
                );
            }
            match tokio::time::timeout(OPERATION_TIMEOUT, result).await {
                Ok(Ok(result)) => Ok(result?),
                Ok(Err(_)) => {
                    unavailable("the operation was aborted; see the log of `ubsctl serve`".into())
                }
                Err(_) => unavailable(format!(
                    "the request did not end within {} s; see `ubsctl status`, and repeat it",
                    OPERATION_TIMEOUT.as_secs()
                )),
            }
        }
    }
}
