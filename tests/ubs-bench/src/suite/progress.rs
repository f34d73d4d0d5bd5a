//! Progress messages of the benchmarks.

/// Prints a progress message to standard error.
pub(super) fn progress(what: &str) {
    eprintln!("bench: {what}");
}
