//! What can be set.

/// Knobs of the machine. Times in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// IO to a shard is held while fewer in-sync stores than this hold it.
    pub min_in_sync: u32,
    /// How long a member may be without a session.
    pub degrade_grace_ms: u64,
    /// How long an attach waits for members.
    pub attach_wait_ms: u64,
    /// How long metad may take before it is asked again.
    pub metad_retry_ms: u64,
    /// First and longest pause before a store is opened again.
    pub reopen_ms: (u64, u64),
    /// How long a member may keep a write or flush waiting that others have done; zero is for ever.
    pub slow_ms: u64,
    /// How long a member that was removed for being slow stays out: the first time, at most.
    pub slow_return_ms: (u64, u64),
    /// Whether members that do not answer are always removed. If false, a member is removed only if it was declared
    /// lost, has lost data, or blocks a pending snapshot (rule H3).
    pub may_shrink: bool,
    /// Resilver speed limit; zero is none.
    pub resilver_bytes_per_s_max: u64,
    /// How long after a write marks are cleaned; zero is never.
    pub stable_period_ms: u64,
    /// How long the writes of a snapshot may take before a store that is out counts as what they wait
    /// for.
    pub snapshot_stuck_ms: u64,
    /// How long writes wait for other volumes that are to be cut at the same moment.
    pub snapshot_hold_ms: u64,
    /// Spreads the pauses.
    pub seed: u64,
    /// Whether commands are traced, one by one, for the models.
    pub record_commands: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            min_in_sync: 1,
            degrade_grace_ms: 300,
            attach_wait_ms: 3_000,
            metad_retry_ms: 2_000,
            reopen_ms: (100, 10_000),
            slow_ms: 3_000,
            slow_return_ms: (10_000, 300_000),
            may_shrink: true,
            resilver_bytes_per_s_max: 0,
            stable_period_ms: 45_000,
            snapshot_stuck_ms: 2_000,
            snapshot_hold_ms: 3_000,
            seed: 1,
            record_commands: false,
        }
    }
}
