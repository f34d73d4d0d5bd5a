//! The timeouts and limits of the replication state machine.

use super::Intent;
use crate::limits::WRITE_INTENT_BYTES_DEFAULT;

/// The settings of the replication state machine. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub intent: Intent,
    /// IO to a shard is held while the shard has fewer in-sync replicas than this.
    pub min_in_sync: u32,
    /// How long a member may be without a session before it is removed.
    pub degrade_grace_ms: u64,
    /// How long a member may refuse writes for lack of space before it is removed, if the volume can spare it.
    pub full_grace_ms: u64,
    /// How long an attach waits for members.
    pub attach_wait_ms: u64,
    /// How long to wait for metad's answer before the request is retried.
    pub metad_retry_ms: u64,
    /// The initial and the maximum backoff before a slice is reopened.
    pub reopen_ms: (u64, u64),
    /// How long a member may take for a write or flush that the other members have completed. Zero disables the
    /// timeout.
    pub slow_ms: u64,
    /// Whether a store that persistently delays writes counts as slow (rule D10). It has no effect if `slow_ms` is zero.
    pub remove_slow: bool,
    /// The initial and the maximum time that a member stays out after it was removed for being slow.
    pub slow_return_ms: (u64, u64),
    /// Whether members that do not answer are always removed. If false, a member is removed only if it was declared
    /// lost, has lost data, or blocks a pending snapshot (rule H3).
    pub may_shrink: bool,
    /// The resilver speed limit. Zero means unlimited.
    pub resilver_bytes_per_s_max: u64,
    /// The share of the time in which a resilver runs beside a host that is always busy.
    pub resilver_share_percent: u8,
    /// How long after a write the write-intent bits are cleared. Zero disables periodic clearing.
    pub stable_period_ms: u64,
    /// How much of the volume may keep its write-intent bits. Beyond this, bits are cleared early.
    pub write_intent_bytes_max: u64,
    /// How much unflushed data is retained, to be sent again to a member that loses its cache. Zero retains nothing.
    pub resend_bytes_max: u64,
    /// How long a pending snapshot waits for its in-flight writes before it assumes that they need an out-of-sync
    /// store, and allows a resilver (rule N8).
    pub snapshot_stuck_ms: u64,
    /// How long writes are held for the other volumes of a group snapshot.
    pub snapshot_hold_ms: u64,
    /// The seed for the jitter of backoffs.
    pub seed: u64,
    /// Whether every command is traced, for validation against the TLA+ models.
    pub record_commands: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            intent: Intent::Use,
            min_in_sync: 1,
            degrade_grace_ms: 300,
            full_grace_ms: 0,
            attach_wait_ms: 3_000,
            metad_retry_ms: 2_000,
            reopen_ms: (100, 10_000),
            slow_ms: 3_000,
            remove_slow: true,
            slow_return_ms: (10_000, 300_000),
            may_shrink: true,
            resilver_bytes_per_s_max: 0,
            resilver_share_percent: crate::limits::RESILVER_SHARE_PERCENT_DEFAULT,
            stable_period_ms: 45_000,
            write_intent_bytes_max: WRITE_INTENT_BYTES_DEFAULT,
            resend_bytes_max: 0,
            snapshot_stuck_ms: 2_000,
            snapshot_hold_ms: 3_000,
            seed: 1,
            record_commands: false,
        }
    }
}
