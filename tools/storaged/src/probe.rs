//! Probes a store's device before the reactor opens it. A probe may block, indefinitely if the device hangs, so each
//! one runs on its own thread, which is never joined.

use crate::config::StoreConfig;
use anyhow::{Context, Result};
use std::thread;
use std::time::{Duration, Instant};
use storaged_core::Event;
use store::{PrepareError, PrepareOptions, Store};
use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;

/// How long to wait for the previous storaged to release a port or store. The kernel tears down the io_uring of a
/// killed process asynchronously, and until then the ring holds its port and its stores.
pub(crate) const PREDECESSOR_WAIT: Duration = Duration::from_secs(10);
pub(crate) const PREDECESSOR_STEP: Duration = Duration::from_millis(20);

/// Starts a probe. It creates the store's file if so configured, waits while another process holds it, and reads the
/// store's identity. The result is an [`Event::Probed`].
pub(crate) fn start(
    store_index: usize,
    config: StoreConfig,
    cluster: Uuid,
    results: UnboundedSender<Event>,
) -> Result<()> {
    let probe = move || {
        create_if_missing(&config, cluster);
        wait_for_predecessor(&config);
        let info = Store::inspect(&config.path).ok();
        let store = info.filter(|info| info.cluster == cluster);
        let random = || Uuid::new_v4().as_fields().0.max(1);
        let probed = Event::Probed {
            store_index,
            store: store.map(|info| info.store),
            random: [random(), random()],
        };
        // The receiver is gone only when the program exits.
        results.send(probed).ok();
    };
    let name = format!("probe-{store_index}");
    let thread = thread::Builder::new().name(name).spawn(probe);
    thread.context("cannot start the thread that probes a store")?;
    Ok(())
}

/// Waits for a limited time until no other process holds the store. After that, the failed open reports the problem.
fn wait_for_predecessor(config: &StoreConfig) {
    let since = Instant::now();
    let in_use = || {
        let vacancy = Store::check_unused(&config.path);
        matches!(vacancy, Err(PrepareError::InUse { .. }))
    };
    let mut is_logged = false;
    while since.elapsed() < PREDECESSOR_WAIT && in_use() {
        if !is_logged {
            let path = config.path.display();
            tracing::info!(%path, "store in use by another process; waiting");
            is_logged = true;
        }
        thread::sleep(PREDECESSOR_STEP);
    }
}

/// Creates and prepares a missing store file, if `create_bytes` is set. A failure is only logged, because the open that
/// follows reports what is wrong with the path.
fn create_if_missing(config: &StoreConfig, cluster: Uuid) {
    let Some(size_bytes) = config.create_bytes.map(input::size::whole_blocks) else {
        return;
    };
    if config.path.exists() {
        return;
    }
    let store = Uuid::new_v4();
    let options = PrepareOptions {
        size_bytes: Some(size_bytes),
        ..PrepareOptions::new(cluster, store)
    };
    let path = config.path.display();
    match Store::prepare(&config.path, &options) {
        Ok(_) => tracing::info!(%path, size_bytes, %store, "prepared a new store"),
        Err(error) => tracing::error!(%path, %error, "cannot prepare the store"),
    }
}
