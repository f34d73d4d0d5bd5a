//! The HTTP endpoints `/livez` and `/readyz`, for Kubernetes and other supervisors. They are served beside `/metrics`,
//! and are evaluated only on request.

use crate::metrics::{PLAIN, Page};

/// Answers a liveness or readiness probe, or returns `None` for another path. `readiness` returns why the daemon is
/// ready, or why it is not.
///
/// A daemon is live if its control thread answers. A failure of any other thread ends the process, and a restart
/// repairs neither a disk nor another daemon.
pub async fn answer(
    path: &str,
    readiness: impl AsyncFnOnce() -> Result<String, String>,
) -> Option<Page> {
    let (ok, line) = match path {
        "/livez" => (true, "live: the control thread responds\n".to_owned()),
        "/readyz" => match readiness().await {
            Ok(reason) => (true, format!("ready: {reason}\n")),
            Err(reason) => (false, format!("not ready: {reason}\n")),
        },
        _ => return None,
    };
    Some(Page {
        kind: PLAIN,
        ok,
        body: line.into(),
    })
}
