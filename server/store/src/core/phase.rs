//! The phases of a store, from opening to stopping.

use super::errors::StoreFault;
use super::open_progress::Opening;

#[derive(Debug)]
pub(super) enum Phase {
    Opening(Box<Opening>),
    Serving,
    Stopping(StopStage),
    Poisoned(StoreFault),
    /// The store failed to open, or has stopped.
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopStage {
    Draining,
    OpenHistory,
    Superblock,
}
