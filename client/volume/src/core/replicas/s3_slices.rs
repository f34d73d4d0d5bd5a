//! The client's state for a slice of an S3 replica: the limit on its reads (rules X1 and X2), and the wait for an
//! offload after it ran out of space (rule X9).
//!
//! The numbered rules are in `docs/internals/replication-s3.md`.

use super::{Replica, Replicas};
use crate::core::{Members, Step};
use crate::limits::{S3_COPIES_BUSY_MAX, S3_NO_SPACE_POLL_MS, S3_NO_SPACE_WAIT_MS, S3_READS_MAX};
use shardmap::units::{Generation, Moment};

impl Replica {
    /// Returns whether another read may be sent to the store. Only the reads of an S3 slice are limited.
    pub(in crate::core) fn accepts_read(&self, s3_reads_max: u32) -> bool {
        self.s3_reads < s3_reads_max
    }

    /// Records the end of a read, and wakes the reads that the limit may have held back.
    pub(super) fn end_s3_read(&mut self, step: &mut Step) {
        step.wake_waiting |= self.s3_reads >= S3_READS_MAX - S3_COPIES_BUSY_MAX;
        self.s3_reads -= 1;
    }

    /// Returns whether a scan with this store as its source must list the blocks that it or the target inherits from a
    /// parent. The backups of a clone have no record of the inherited blocks that the clone has discarded (rule X8).
    /// A flatten can leave a parent on only one of the two sides (rule O5).
    pub(in crate::core) fn needs_parents_listed(&self, target: &Self, after: Generation) -> bool {
        let both = self.status.has_parent.zip(target.status.has_parent);
        let is_mixed = !target.is_s3 && both.is_some_and(|(source, target)| source != target);
        (self.is_s3 || is_mixed) && after == Generation(0)
    }

    /// Records that the store has refused a command for lack of space.
    pub(in crate::core) fn note_no_space(&mut self, now: Moment) {
        if self.is_s3 {
            self.no_space = Some((self.status.offloaded, now.plus_ms(S3_NO_SPACE_WAIT_MS)));
        }
    }

    /// Returns whether a resilver would run out of space again, because the slice has not offloaded since. In that case
    /// it schedules the next check. The wait has a timeout, because other slices of the store can free space too.
    pub(super) fn waits_for_offload(&mut self, now: Moment) -> bool {
        let offloaded = self.status.offloaded;
        self.no_space = self
            .no_space
            .filter(|(then, until)| offloaded <= *then && now < *until);
        if self.no_space.is_some() {
            self.failures = 0; // the backoff would delay the next check
            self.retry_at = now.plus_ms(S3_NO_SPACE_POLL_MS);
        }
        self.no_space.is_some()
    }
}

impl Replicas {
    /// Returns whether one of these members is a full replica that has lost its session, and whose grace period has not
    /// expired. Reads wait for it instead of going to an S3 slice.
    pub(super) fn expects_full_replica(&self, among: Members) -> bool {
        let is_expected = |r: &Replica| !r.is_s3 && !r.is_open() && r.eviction.is_none();
        !self.filter(among, is_expected).is_empty()
    }
}
