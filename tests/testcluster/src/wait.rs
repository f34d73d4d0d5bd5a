//! Runs asynchronous tests, and waits for conditions.

use crate::process::temp_dir;
use crate::program_build::build_before_timeouts;
use futures::future::LocalBoxFuture;
use std::path::Path;
use std::time::{Duration, Instant};

/// The limit of every wait. It only ends a test that hangs, so it is far above the delays of a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the pause before the next check of a condition. It grows, because a check may start a process.
#[track_caller]
fn next_pause(what: &str, started: Instant) -> Duration {
    let waited = started.elapsed();
    assert!(waited < TIMEOUT, "timed out waiting until {what}");
    (waited / 4).clamp(Duration::from_millis(10), Duration::from_millis(200))
}

/// Blocks the thread until the condition holds.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        std::thread::sleep(next_pause(what, started));
    }
}

/// Like [`until`], but the thread's other tasks keep running.
pub async fn until_async(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        tokio::time::sleep(next_pause(what, started)).await;
    }
}

/// Runs a future on a new single-threaded runtime that supports `spawn_local`.
pub fn block_on(future: LocalBoxFuture<'_, ()>) {
    build_before_timeouts();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, future);
}

/// Runs a test that must end within [`TIMEOUT`].
pub fn run<T>(test: impl Future<Output = T>) -> T {
    let mut output = None;
    run_with_timeout(Box::pin(async { output = Some(test.await) }));
    output.expect("the test has ended")
}

fn run_with_timeout(test: LocalBoxFuture<'_, ()>) {
    block_on(Box::pin(async {
        tokio::time::timeout(TIMEOUT, test)
            .await
            .expect("the test timed out");
    }));
}

/// Runs a test with a [`temp_dir`]. Only its individual waits have a timeout.
pub fn run_in_dir(test: impl AsyncFnOnce(&Path)) {
    let dir = temp_dir();
    block_on(Box::pin(test(dir.path())));
}
