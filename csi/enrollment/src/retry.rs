//! Repeats steps that wait for another program. A failed container would be restarted only after a growing delay.

use anyhow::Result;
use std::time::Duration;

pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// Logs the error of a repeated step whenever it changes.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog {
    last: String,
}

impl ErrorLog {
    pub(crate) fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        let text = result.as_ref().err().map(|error| format!("{error:#}"));
        let text = text.unwrap_or_default();
        if text != self.last && !text.is_empty() {
            tracing::warn!("{text}");
        }
        self.last = text;
        result.ok()
    }
}

pub(crate) async fn until_success<T>(mut step: impl AsyncFnMut() -> Result<T>) -> T {
    let mut log = ErrorLog::default();
    loop {
        if let Some(value) = log.check(step().await) {
            return value;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
