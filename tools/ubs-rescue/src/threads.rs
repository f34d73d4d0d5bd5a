//! Starts the threads and runtimes that run beside a device.

use crate::failure::Failure;
use std::thread::JoinHandle;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Failure> {
    let spawned = std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work);
    spawned.map_err(|error| {
        Failure::Error(format!(
            "cannot start a thread: {error}; raise TasksMax or LimitNPROC"
        ))
    })
}

/// Returns a runtime for one thread.
pub(crate) fn new_runtime() -> Result<Runtime, Failure> {
    let built = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    built.map_err(|error| Failure::Error(format!("cannot create an event loop: {error}")))
}

/// Replaces the default action of a signal. The runtime need not be running yet.
pub(crate) fn catch(runtime: &Runtime, kind: SignalKind) -> Result<Signal, Failure> {
    let _context = runtime.enter();
    signal(kind).map_err(|error| Failure::Error(format!("cannot handle signals: {error}")))
}
