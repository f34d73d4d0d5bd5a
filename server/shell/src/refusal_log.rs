//! Counts the refusals of one reactor by reason, and logs each reason at most once a minute.

use shardmap::units::{Moment, Nsid};
use std::cell::{Cell, RefCell};
use storaged_core::access::Refusal;
use trust::Name;

const LOG_INTERVAL_MS: u64 = 60_000;

/// The methods take `&self`, because the target asks for a host's admission through a shared reference.
#[derive(Debug, Default)]
pub struct RefusalLog {
    reasons: [Reason; Refusal::ALL.len()],
    /// The first refusal of each reason since the last [`Self::flush`].
    unlogged: RefCell<Vec<Line>>,
}

#[derive(Debug, Default)]
struct Reason {
    count: Cell<u64>,
    quiet_until: Cell<Moment>,
}

#[derive(Debug)]
struct Line {
    refusal: Refusal,
    host_nqn: String,
    certificate: Option<Name>,
    nsid: Option<Nsid>,
}

impl RefusalLog {
    /// Returns how many connections, tickets and commands were refused for this reason.
    pub fn total(&self, refusal: Refusal) -> u64 {
        self.reasons[refusal as usize].count.get()
    }

    pub(crate) fn count(&self, refusal: Refusal) {
        self.reasons[refusal as usize].count.update(|n| n + 1);
    }

    /// Keeps the details of a refusal for the next [`Self::flush`].
    pub(crate) fn describe(
        &self,
        refusal: Refusal,
        host_nqn: &str,
        certificate: Option<Name>,
        nsid: Option<Nsid>,
    ) {
        let mut unlogged = self.unlogged.borrow_mut();
        if !unlogged.iter().any(|line| line.refusal == refusal) {
            unlogged.push(Line {
                refusal,
                host_nqn: host_nqn.to_owned(),
                certificate,
                nsid,
            });
        }
    }

    pub(crate) fn has_lines(&self) -> bool {
        !self.unlogged.borrow().is_empty()
    }

    /// Logs the refusals whose reasons have not been logged in the last minute, and drops the others.
    pub(crate) fn flush(&self, now: Moment) {
        for line in self.take_due(now) {
            let (reason, total) = (line.refusal.name(), self.total(line.refusal));
            let certificate = line.certificate.map(tracing::field::display);
            tracing::warn!(reason, host = ?line.host_nqn, certificate, nsid = line.nsid.map(|nsid| nsid.0), total,
                "{}", line.refusal.explanation());
        }
    }

    fn take_due(&self, now: Moment) -> Vec<Line> {
        let mut lines = self.unlogged.take();
        lines.retain(|line| {
            let quiet_until = &self.reasons[line.refusal as usize].quiet_until;
            let is_due = quiet_until.get() <= now;
            if is_due {
                quiet_until.set(now.plus_ms(LOG_INTERVAL_MS));
            }
            is_due
        });
        lines
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_reason_is_logged_once_a_minute() {
        let log = RefusalLog::default();
        let logged_at = |ms, refusals: &[Refusal]| {
            for refusal in refusals {
                log.describe(*refusal, "nqn.a", None, None);
            }
            let lines = log.take_due(Moment::default().plus_ms(ms));
            lines.iter().map(|line| line.refusal).collect::<Vec<_>>()
        };
        let (a, b) = (Refusal::Revoked, Refusal::TooManyTickets);
        assert_eq!(logged_at(0, &[a, a]), [a]);
        assert_eq!(logged_at(59_999, &[a, b]), [b]);
        assert_eq!(logged_at(60_000, &[a, b]), [a]);
    }
}
