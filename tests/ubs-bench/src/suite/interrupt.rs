//! Turns SIGINT and SIGTERM into errors, so that an interrupted benchmark stops its daemons and deletes its files.

use anyhow::{Result, ensure};
use signal_hook::consts::{SIGINT, SIGTERM};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

static RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Runs `work`, which must call [`check`] regularly. A second signal, or one after `work`, ends the process at once.
/// A process can call this function only once.
pub(super) fn deferred<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_fatal = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_fatal))?;
        signal_hook::flag::register(signal, Arc::clone(&is_fatal))?;
        signal_hook::flag::register(signal, Arc::clone(&RECEIVED))?;
    }
    let result = work();
    is_fatal.store(true, Ordering::SeqCst);
    check().and(result)
}

/// Fails if a signal has arrived.
pub(super) fn check() -> Result<()> {
    ensure!(!RECEIVED.load(Ordering::SeqCst), "interrupted by a signal");
    Ok(())
}
