//! Signal handling for the commands that must clean up when they are interrupted.

use backup::jobs::JobError;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Catches SIGINT, SIGTERM and SIGHUP, so that a transfer can clean up before the process exits.
///
/// A signal that arrives between two calls of [`Self::interruptible`] interrupts the second call.
/// A metad command that is sent between them is therefore never cancelled with an unknown outcome.
/// Do not combine this with a signal handler that exits at once.
#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if SIGHUP is ignored, as under nohup.
    hangup: Option<Signal>,
}

impl Signals {
    pub fn catch() -> Result<Self, JobError> {
        let catch = |kind| {
            signal(kind).map_err(|e| JobError::Failed(format!("cannot handle signals: {e}")))
        };
        Ok(Self {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            hangup: hangup_is_fatal()
                .then(|| catch(SignalKind::hangup()))
                .transpose()?,
        })
    }

    /// Runs `work`, or cancels it and fails when a signal arrives.
    pub async fn interruptible<T, E: From<JobError>>(
        &mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        let signal = tokio::select! {
            biased;
            _ = hangup => "SIGHUP",
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            result = work => return result,
        };
        Err(JobError::Failed(format!("interrupted by {signal}")).into())
    }

    /// Runs `work` like [`Self::interruptible`], but ignores SIGHUP from now on. A closed terminal can send it twice,
    /// through the shell and through the kernel, and the second must not cancel the cleanup.
    pub(crate) async fn clean_up<T>(
        &mut self,
        work: impl Future<Output = Result<T, JobError>>,
    ) -> Result<T, JobError> {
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
