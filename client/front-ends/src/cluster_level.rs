//! Shares the cluster's level among the front ends of all reactors. Below level 14, they create only devices and URIs
//! that release 0.3 can take over.

use shardmap::level::Level;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

/// Clones share the value, which is below every level until metad has sent one.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterLevel(Arc<AtomicU16>);

impl ClusterLevel {
    pub(crate) fn get(&self) -> Level {
        Level(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, level: Level) {
        self.0.store(level.0, Ordering::Release);
    }
}
