//! Detects a metad that was reverted to an old copy of its directory. Its desired state would undo changes that this
//! server has already applied, so the server ignores it.

/// The index of the last desired state that the server received before it started.
#[derive(Clone, Copy, Debug)]
pub struct SavedListIndex(pub u64);

impl SavedListIndex {
    /// Returns whether a desired state with this index comes from a reverted metad and must be ignored.
    pub const fn is_reverted(self, index: u64) -> bool {
        index < self.0
    }

    /// Returns the index to send in the watch that follows a desired state with this index. It is never lower than the
    /// saved index, which shows a reverted metad what this server has seen.
    pub fn next_watch(self, index: u64) -> u64 {
        index.max(self.0)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_list_that_is_older_than_the_saved_one_is_ignored() {
        let saved = SavedListIndex(7);
        let outcomes = [6, 7, 8].map(|index| (saved.is_reverted(index), saved.next_watch(index)));
        assert_eq!(outcomes, [(true, 7), (false, 7), (false, 8)]);
    }
}
