//! Tracks the last open ID that each store of a volume reported to metad or to this client.
//!
//! The client sends it whenever it opens the slice. A store that was reverted to an old disk image detects that from
//! the ID, before it serves any read.

use crate::api::SlicePath;
use shardmap::units::{Life, Nsid, StoreId};
use slice::wire::KnownLives;
use std::collections::BTreeMap;

/// The known open IDs, by namespace ID.
#[derive(Debug, Default)]
pub(super) struct Lives(BTreeMap<Nsid, KnownLives>);

impl Lives {
    /// Starts with the open IDs from metad's grant.
    pub(super) fn told(slices: &BTreeMap<StoreId, SlicePath>) -> Self {
        let known = |slice: &SlicePath| {
            let (heard, told) = (Life(0), slice.life);
            (slice.nsid, KnownLives { heard, told })
        };
        Self(slices.values().map(known).collect())
    }

    /// Returns the open IDs to send when the slice is opened.
    pub(super) fn of(&self, slice: Nsid) -> Option<KnownLives> {
        self.0.get(&slice).copied()
    }

    /// Records the open ID that the store itself has reported.
    pub(super) fn hear(&mut self, slice: Nsid, heard: Life) {
        let told = Life(0);
        self.0.insert(slice, KnownLives { heard, told });
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_open_id_from_the_store_replaces_the_one_from_metad() {
        let path = SlicePath {
            nsid: Nsid(7),
            address: ([127, 0, 0, 1], 1).into(),
            subsystem_nqn: String::new(),
            life: Life(3),
            leaving: false,
        };
        let mut lives = Lives::told(&[(StoreId(1), path)].into());
        let known = |heard, told| {
            let [heard, told] = [heard, told].map(Life);
            Some(KnownLives { heard, told })
        };
        assert_eq!(lives.of(Nsid(7)), known(0, 3));
        assert_eq!(lives.of(Nsid(8)), None);
        lives.hear(Nsid(7), Life(5));
        assert_eq!(lives.of(Nsid(7)), known(5, 0));
    }
}
