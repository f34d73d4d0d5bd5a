//! Reads the history of a stopped store: the generations of its slices, and the record of its openings.

use super::OfflineStore;
use crate::core::format::open_history::OpenIdMatch;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Nsid, OpenId};

impl OfflineStore {
    /// Returns the head and the snapshots of a slice, or `None` if the store has no such slice.
    pub fn generations(&self, nsid: Nsid) -> Option<VolumeGenerations> {
        self.core.generations_of(nsid)
    }

    /// Returns whether the store was reverted to an image from before this open ID, and has not handled that yet.
    pub fn is_older_than(&self, open_id: OpenId) -> bool {
        self.core.match_open_id(open_id) == OpenIdMatch::Unknown
    }
}
