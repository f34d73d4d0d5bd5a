//! Provides signal handling, timeouts and worker threads for the commands that copy whole volumes, such as
//! `ubsctl volume import` and `export`.

use crate::context::Context;
use crate::failure::Failure;
use std::path::Path;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// The largest read or write that a volume accepts, in blocks.
pub(super) const REQUEST_BLOCKS_MAX: u32 = 32;
/// The maximum number of pieces of data that are queued between the worker thread and the cluster.
pub(crate) const QUEUE_LENGTH: usize = 32;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Catches SIGINT, SIGTERM and SIGHUP, so that a transfer can clean up before the process exits.
///
/// A signal that arrives between two calls of [`Self::interruptible`] interrupts the second call.
/// A metad command that is sent between them is therefore never cancelled with an unknown outcome.
/// Do not combine this with `Context::follow_volume` and its relatives, which install a handler
/// that exits at once.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if SIGHUP is ignored, as under nohup.
    hangup: Option<Signal>,
}

impl Signals {
    pub(crate) fn catch() -> Result<Self, Failure> {
        let catch =
            |kind| signal(kind).map_err(|e| Failure::error(format!("cannot handle signals: {e}")));
        Ok(Self {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            hangup: hangup_is_fatal()
                .then(|| catch(SignalKind::hangup()))
                .transpose()?,
        })
    }

    /// Runs `work`, or cancels it and fails when a signal arrives.
    pub(crate) async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = hangup => Err(Failure::error("interrupted by SIGHUP")),
            _ = self.interrupt.recv() => Err(Failure::error("interrupted by SIGINT")),
            _ = self.terminate.recv() => Err(Failure::error("interrupted by SIGTERM")),
            result = work => result,
        }
    }

    /// Runs `work` like [`Self::interruptible`], but ignores SIGHUP from now on. A closed terminal can send it twice,
    /// through the shell and through the kernel, and the second must not cancel the cleanup.
    pub(super) async fn clean_up<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // The handler stays installed.
        self.hangup = None;
        self.interruptible(work).await
    }
}

/// Returns whether SIGHUP would end this process. Without /proc that is unknown, and the answer is no, so that a
/// handler never overrides nohup.
fn hangup_is_fatal() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|ignored| ignored & (1 << (SignalKind::hangup().as_raw_value() - 1)) == 0)
}

/// Fails if `work` takes longer than `--timeout`. `what` completes "waiting for".
pub(super) async fn with_timeout<T, E: Into<Failure>>(
    context: &Context,
    what: &str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(context.timeout, work).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(Failure::error(format!(
            "timed out after {} s waiting for {what}; see `ubsctl status`, or raise --timeout",
            context.timeout.as_secs()
        ))),
    }
}

/// Calls `check` until it returns a value, for at most `--timeout`.
pub(super) async fn poll<T>(
    context: &Context,
    what: &str,
    mut check: impl AsyncFnMut() -> Result<Option<T>, Failure>,
) -> Result<T, Failure> {
    let repeat = async {
        loop {
            if let Some(value) = check().await? {
                return Ok::<_, Failure>(value);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    with_timeout(context, what, repeat).await
}

/// Runs blocking IO on a thread of its own, so that a stalled pipe delays neither heartbeats nor
/// signals. Unlike a task of `spawn_blocking`, the thread does not keep the process from exiting.
pub(crate) async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (sender, receiver) = oneshot::channel();
    // The receiver is gone only if the transfer has already failed.
    std::thread::spawn(move || drop(sender.send(work())));
    let result = receiver.await;
    result.map_err(|_| Failure::error("the IO thread panicked; see the message above"))?
}

/// Builds the error for a failed file operation.
pub(super) fn cannot(action: &str, path: &Path, error: impl Into<std::io::Error>) -> Failure {
    Failure::error(format!(
        "cannot {action} {}: {}",
        path.display(),
        error.into()
    ))
}
