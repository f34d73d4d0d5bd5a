//! Limits the log lines about unadmitted peers, which can cause them as often as they can connect.

const INTERVAL_NS: u64 = 60_000_000_000;
/// Enough for an operator who tries several wrong options of `nvme connect` in a row.
const LINES_PER_INTERVAL_MAX: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct LogLimit {
    interval_end_ns: u64,
    /// The lines of this interval, including those that were omitted.
    lines: u32,
}

impl LogLimit {
    /// Counts a line, and returns whether to log it. Logs a warning in place of the first line that is omitted.
    pub(super) fn allows(&mut self, now_ns: u64) -> bool {
        if now_ns >= self.interval_end_ns {
            (self.interval_end_ns, self.lines) = (now_ns + INTERVAL_NS, 0);
        }
        self.lines = self.lines.saturating_add(1);
        if self.lines == LINES_PER_INTERVAL_MAX + 1 {
            tracing::warn!(
                "too many errors of peers that are not admitted; further ones are not logged for up to a minute"
            );
        }
        self.lines <= LINES_PER_INTERVAL_MAX
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn logging_resumes_after_the_interval() {
        let mut limit = LogLimit::default();
        let mut logged_at = |now_ns| (0..100).filter(|_| limit.allows(now_ns)).count();
        let times = [5, INTERVAL_NS + 4, INTERVAL_NS + 5];
        assert_eq!(times.map(&mut logged_at), [20, 0, 20]);
    }
}
