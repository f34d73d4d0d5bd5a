//! Parses the durations that options take.

use jiff::{Span, SpanRelativeTo};
use std::time::Duration;

/// Parses a duration such as `7d`, `12h` or `1w 2d` into seconds. A day has 24 hours.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a duration; use a value such as 12h, 7d or 4w");
    let span: Span = text.parse().map_err(|_| wrong())?;
    let length = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let length = Duration::try_from(length.map_err(|_| wrong())?).map_err(|_| wrong())?;
    // A fraction is rounded up, because zero often means "at once" or "never".
    Ok(length.as_secs() + u64::from(length.subsec_nanos() > 0))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::text::seconds;

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, s, formatted) in [
            ("7d", 604_800, "7 days"),
            ("24h", 86_400, "1 day"),
            ("1w 12h", 648_000, "180 h"),
            ("90s", 90, "90 s"),
            ("500ms", 1, "1 s"),
        ] {
            assert_eq!(parse_seconds(text), Ok(s), "{text}");
            assert_eq!(seconds(s), formatted);
        }
        for wrong in ["", "7", "-1d", "soon"] {
            assert!(parse_seconds(wrong).is_err(), "{wrong}");
        }
    }
}
