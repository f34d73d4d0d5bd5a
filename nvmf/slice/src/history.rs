//! What a store and a client exchange to detect that the store has lost flushed writes.
//!
//! The rules are in `docs/internals/replication-history.md`.

use shardmap::units::OpenId;

/// The maximum length of a list of runs or of open IDs.
pub const HISTORY_LIST_MAX: usize = 252;

/// An open ID that a store has reported to a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IssuedOpenId {
    /// The UUID of the store. Unlike its replica slot and its ID in metad, it never passes to another store.
    pub store: [u8; 16],
    pub open_id: OpenId,
    /// storaged's proof that it has issued the ID. Zero if there is none.
    pub proof: u64,
}

/// Open IDs with consecutive numbers and the same random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenIdRun {
    pub last: OpenId,
    /// The number of IDs before the last.
    pub earlier: u32,
}

impl OpenIdRun {
    pub const fn single(last: OpenId) -> Self {
        Self { last, earlier: 0 }
    }

    pub fn first_number(self) -> u64 {
        self.last.number().saturating_sub(self.earlier.into())
    }

    pub fn contains(self, open_id: OpenId) -> bool {
        let has_same_random = (self.last.0 ^ open_id.0) << 32 == 0;
        has_same_random && (self.first_number()..=self.last.number()).contains(&open_id.number())
    }
}

/// How far a store and one of its slices have advanced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The newest durable open ID.
    pub current: IssuedOpenId,
    /// Whether the ID advances while the store changes. It does from level 15.
    pub advances: bool,
    /// The number of advances after which the ID covers everything that is durable now.
    pub pending: u32,
    /// The number of writes and zeroes that the slice has received since the store opened.
    pub writes: u64,
    /// The IDs from which the store's state descends. This list and the next are empty unless they were requested.
    pub runs: Vec<OpenIdRun>,
    /// The IDs of the volume's other stores that a client has left on this slice.
    pub peers: Vec<IssuedOpenId>,
}
