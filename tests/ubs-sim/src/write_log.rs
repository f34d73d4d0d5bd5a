//! The history of all writes that hosts have issued, indexed by request and by block.

use std::collections::BTreeMap;
use std::ops::Range;

/// The completion time of a write that is in flight, or that failed and may be partly applied.
const NEVER: u64 = u64::MAX;

/// A write or a zeroing of the blocks `[start, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoggedWrite {
    /// The value written, which is zero for a zeroing.
    pub(crate) value: u64,
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// The times of issue and completion, on the oracle's clock.
    pub(crate) issued: u64,
    pub(crate) completed: u64,
    /// The write was reissued after part of it may have been applied, so it is not atomic.
    pub(crate) reissued: bool,
}

impl LoggedWrite {
    pub(crate) const fn has_completed(&self) -> bool {
        self.completed != NEVER
    }
}

#[derive(Debug, Default)]
pub(crate) struct WriteLog {
    /// The writes by their request ID.
    all: BTreeMap<u64, LoggedWrite>,
    by_block: BTreeMap<u64, Vec<u64>>,
}

impl WriteLog {
    /// Records the start of a write. A `value` of `None` means a zeroing.
    pub(crate) fn issued(
        &mut self,
        request: u64,
        value: Option<u64>,
        (start, end): (u64, u64),
        issued: u64,
    ) {
        let written = LoggedWrite {
            value: value.unwrap_or(0),
            start,
            end,
            issued,
            completed: NEVER,
            reissued: false,
        };
        self.all.insert(request, written);
        for block in start..end {
            self.by_block.entry(block).or_default().push(request);
        }
    }

    /// Records that a write was reissued to another clientd, or will be retried for lack of space.
    pub(crate) fn issued_again(&mut self, request: u64) {
        if let Some(written) = self.all.get_mut(&request) {
            written.reissued = true;
        }
    }

    /// Records a successful completion. Requests that are not in the log are ignored.
    pub(crate) fn completed(&mut self, request: u64, at: u64) {
        if let Some(written) = self.all.get_mut(&request) {
            written.completed = at;
        }
    }

    /// Records that a block has data without a write in this log.
    pub(crate) fn add_initial_data(&mut self, block: u64) {
        self.by_block.entry(block).or_default();
    }

    /// Lists the blocks that were ever written, in ascending order.
    pub(crate) fn touched(&self) -> impl Iterator<Item = u64> + '_ {
        self.by_block.keys().copied()
    }

    /// Lists the blocks in a range that were ever written.
    pub(crate) fn touched_in(&self, blocks: Range<u64>) -> impl Iterator<Item = u64> + '_ {
        self.by_block.range(blocks).map(|(block, _)| *block)
    }

    pub(crate) fn was_written(&self, block: u64) -> bool {
        self.by_block.contains_key(&block)
    }

    pub(crate) fn of_block(&self, block: u64) -> impl Iterator<Item = &LoggedWrite> + '_ {
        let requests = self.by_block.get(&block).into_iter().flatten();
        requests.map(|request| &self.all[request])
    }

    /// Returns the write that produced a value, or `None` for zero.
    pub(crate) fn by_value(&self, value: u64) -> Option<&LoggedWrite> {
        self.all.get(&value).filter(|w| w.value == value)
    }
}
