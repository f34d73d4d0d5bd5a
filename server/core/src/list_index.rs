//! Detects that metad was reverted to an old copy of its data directory, by comparing the log index of the desired
//! state that it sends with the index that this server has saved. The server ignores an older desired state, which
//! would undo changes that it has already applied.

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
