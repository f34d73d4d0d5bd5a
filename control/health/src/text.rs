//! Formats sizes, times and lists for the operator.

use control_api::VolumeView;
use shardmap::units::format_bytes;

pub(crate) fn size(bytes: u64) -> String {
    format_bytes(bytes).to_string()
}

/// Formats a count with its noun: `1 problem`, `2 problems`.
pub fn count_of(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Formats a Unix time in milliseconds as a UTC timestamp.
pub fn time(unix_ms: u64) -> String {
    let ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| unix_ms.to_string(), |t| format!("{t:.3}"))
}

/// Formats a duration in seconds, for example as `7 days` or `12 h`.
pub fn seconds(s: u64) -> String {
    match (s / 86_400, s % 86_400, s / 3600, s % 3600) {
        (1, 0, ..) => "1 day".into(),
        (days, 0, ..) if days > 0 => format!("{days} days"),
        (.., hours, 0) if hours > 0 => format!("{hours} h"),
        _ => format!("{s} s"),
    }
}

/// Returns the names of the first few volumes, and the number of the others.
pub fn some_names(volumes: &[&VolumeView]) -> String {
    const LISTED_MAX: usize = 5;
    let names: Vec<&str> = volumes
        .iter()
        .take(LISTED_MAX)
        .map(|v| v.name.as_str())
        .collect();
    match volumes.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
