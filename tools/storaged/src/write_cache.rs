//! Detects that the operator has enabled the volatile write cache of a device whose store sends it no flushes.

use crate::channels::Reactors;
use std::sync::Arc;
use std::time::Duration;
use storaged_shell::{ReactorRequest, StoreStats};

/// Checks the write-through devices at this interval, and notifies the stores of those that have changed. The kernel
/// sends no event for such a change.
pub(crate) async fn watch(reactors: Reactors, store_stats: Arc<[StoreStats]>, every: Duration) {
    let mut due = tokio::time::interval(every);
    loop {
        due.tick().await;
        for (index, stats) in store_stats.iter().enumerate() {
            let device = stats.write_through_device();
            if device.is_some_and(|number| !reactor::is_write_through(number)) {
                reactors.send(ReactorRequest::CacheEnabled(index)).await;
            }
        }
    }
}
