//! The target's activity and error counters.

use crate::proto::pdu::{FatalError, Fes};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetCounters {
    pub connections_accepted: u64,
    /// Connections that were closed immediately because no buffers were available, and hosts that were refused
    /// because too many are connected.
    pub connections_refused: u64,
    /// Connections of peers that were not admitted hosts, and extra IO queues, closed in favour of a newer connection.
    pub connections_evicted: u64,
    /// Connections that were closed because they held buffers and made no progress.
    pub connections_stalled: u64,
    /// TLS handshakes that failed.
    pub handshakes_failed: u64,
    /// DH-HMAC-CHAP transactions that failed.
    pub authentications_failed: u64,
    pub associations_begun: u64,
    pub commands_admitted: u64,
    /// Commands that completed with an error status.
    pub commands_failed: u64,
    pub replies_dropped: u64,
    /// Receives submitted. Each may carry many commands.
    pub receives: u64,
    /// Sends submitted. Each may carry many replies.
    pub sends: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub data_digest_errors: u64,
    pub buffer_waits: u64,
    /// How often a connection paused after a full batch of commands.
    pub batch_pauses: u64,
    /// Requests for write data (R2T PDUs). Each costs its write a round trip.
    pub r2ts: u64,
    /// Connections ended because of a protocol violation, indexed by [`Fes`] (1 to 6).
    pub violations: [u64; 7],
}

impl TargetCounters {
    pub(super) fn count_violation(&mut self, fatal: FatalError) {
        self.violations[usize::from(fatal.fes as u16)] += 1;
    }

    /// Returns the number of PDUs that arrived with a wrong header digest or data digest.
    pub fn digest_errors(&self) -> u64 {
        self.data_digest_errors + self.violations_of(Fes::HeaderDigest)
    }

    /// Returns the number of connections that were ended with this error status.
    pub fn violations_of(&self, fes: Fes) -> u64 {
        self.violations[usize::from(fes as u16)]
    }
}
