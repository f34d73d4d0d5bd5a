//! Detects that the operator has enabled the volatile write cache of a device whose store sends it no flushes.

use crate::channels::Reactors;
use crate::ticks::Ticks;
use std::sync::Arc;
use storaged_shell::{ReactorRequest, StoreStats};

/// Checks the write-through devices at each tick, and notifies the stores of those that have changed. The kernel
/// sends no event for such a change. Each store has its own task, so that a hung device delays no other store's check.
pub(crate) fn start_watching(reactors: &Reactors, store_stats: &Arc<[StoreStats]>, ticks: Ticks) {
    for index in 0..store_stats.len() {
        let (reactors, store_stats) = (reactors.clone(), Arc::clone(store_stats));
        tokio::task::spawn_local(async move {
            loop {
                let device = store_stats[index].write_through_device();
                if must_start_flushing(device, reactor::is_write_through).await {
                    reactors.send(ReactorRequest::CacheEnabled(index)).await;
                }
                ticks.next().await;
            }
        });
    }
}

/// Returns whether a store relies on a `device` that is no longer known to be write-through.
///
/// The query runs on another thread. It needs a lock that the kernel can hold while it waits for the device's IO, and
/// the control thread must keep reporting to metad for the other stores.
async fn must_start_flushing(
    device: Option<u64>,
    is_write_through: impl FnOnce(u64) -> bool + Send + 'static,
) -> bool {
    let Some(number) = device else {
        return false;
    };
    let answer = tokio::task::spawn_blocking(move || is_write_through(number)).await;
    !matches!(answer, Ok(true))
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn a_store_starts_flushing_unless_its_device_is_still_write_through() {
        assert!(!must_start_flushing(Some(7), |number| number == 7).await);
        assert!(must_start_flushing(Some(7), |_| false).await);
        assert!(!must_start_flushing(None, |_| false).await);
    }

    #[tokio::test]
    async fn a_device_that_is_missing_from_sysfs_counts_as_having_a_cache() {
        assert!(must_start_flushing(Some(u64::MAX), reactor::is_write_through).await);
    }

    #[tokio::test]
    async fn the_control_thread_does_not_read_sysfs() {
        let control = std::thread::current().id();
        let on_another_thread = move |_| std::thread::current().id() != control;
        assert!(!must_start_flushing(Some(7), on_another_thread).await);
    }
}
