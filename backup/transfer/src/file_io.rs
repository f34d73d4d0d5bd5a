//! The worker thread that reads or writes an image, its limits and its errors.

use backup::jobs::JobError;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use tokio::sync::oneshot;

/// The largest read or write that a volume accepts, in blocks.
pub(crate) const REQUEST_BLOCKS_MAX: u32 = 32;
/// The maximum number of pieces of data that are queued between the worker thread and the cluster.
pub(crate) const QUEUE_LENGTH: usize = 32;

/// Runs blocking IO on a thread of its own, so that a stalled pipe delays neither heartbeats nor
/// signals. Unlike a task of `spawn_blocking`, the thread does not keep the process from exiting.
pub(crate) async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, JobError> + Send + 'static,
) -> Result<T, JobError> {
    let (sender, receiver) = oneshot::channel();
    // The receiver is gone only if the transfer has already failed.
    std::thread::spawn(move || drop(sender.send(work())));
    let result = receiver.await;
    result.map_err(|_| JobError::Failed("the IO thread panicked; see the message above".into()))?
}

/// Builds the error for a failed file operation.
pub(crate) fn cannot(action: &str, path: &Path, error: impl Into<std::io::Error>) -> JobError {
    JobError::Failed(format!(
        "cannot {action} {}: {}",
        path.display(),
        error.into()
    ))
}

pub(crate) fn is_same_file(file: &File, other: &Metadata) -> bool {
    let same = |ours: Metadata| (ours.dev(), ours.ino()) == (other.dev(), other.ino());
    file.metadata().is_ok_and(same)
}
