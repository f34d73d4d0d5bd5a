//! Tracks the writes to one store that no Settle has covered yet.

use shardmap::dirty::BlockSet;
use std::mem::take;

/// The number of Settles that it takes to settle a write.
pub(super) const SETTLE_ROUNDS: u8 = 2;

/// The blocks whose checksums a store may not have journaled yet.
#[derive(Debug, Default)]
pub(super) struct Unsettled {
    /// The blocks that were written since the last Settle was sent, and those of the period before.
    pub(super) current: BlockSet,
    pub(super) previous: BlockSet,
    /// The blocks that the Settle in flight covers.
    pub(super) settling: Option<BlockSet>,
    /// The blocks that were unsettled when the store restarted, until its status shows whether it doubts any.
    pub(super) at_restart: BlockSet,
    pub(super) rounds_left: u8,
    /// The writes up to this start number must end before the next Settle.
    pub(super) barrier: u64,
}

impl Unsettled {
    pub(super) fn blocks(&self) -> BlockSet {
        let mut blocks = self.settling.clone().unwrap_or_default();
        blocks.merge(&self.previous);
        blocks.merge(&self.current);
        blocks
    }

    /// Handles the end of a session. The first Settle of the next one settles nothing.
    pub(super) fn on_session_ended(&mut self) {
        self.current.merge(&take(&mut self.previous));
        self.current
            .merge(&self.settling.take().unwrap_or_default());
    }

    pub(super) fn on_restart(&mut self) {
        self.at_restart.merge(&take(&mut self.current));
    }
}
