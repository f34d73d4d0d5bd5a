//! Limits how often a host repeats work that covers all its volumes, such as building its report (ADR 0089).
//!
//! A failover or a start causes a few events for each volume. The pause between two passes grows with the number of
//! volumes, so the number of passes does not.

use shardmap::units::Moment;

/// The pause for each volume: 0.2 s for 1 000 volumes, and no noticeable time for a few.
const PAUSE_NS_PER_VOLUME: u64 = 200_000;

/// Returns the pause after a pass over this many volumes, in nanoseconds.
pub const fn pause_ns(volumes: usize) -> u64 {
    volumes as u64 * PAUSE_NS_PER_VOLUME
}

/// Decides when the next pass is due.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer {
    due: Option<Moment>,
    pause_end: Moment,
}

impl Pacer {
    /// Asks for a pass at this time, or at the end of the current pause if that is later.
    pub fn request(&mut self, at: Moment) {
        let at = at.max(self.pause_end);
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub const fn next_due(&self) -> Option<Moment> {
        self.due
    }

    pub fn is_due(&self, now: Moment) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Records the end of a pass over this many volumes.
    pub const fn on_pass(&mut self, now: Moment, volumes: usize) {
        self.due = None;
        self.pause_end = Moment(now.0 + pause_ns(volumes));
    }
}
