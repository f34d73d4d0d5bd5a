//! Builds the report rows that the backup benchmarks share.

use crate::suite::paired::{self, median};
use crate::suite::report::{Bound, Figures, Row};

pub(super) fn value_row(name: &str, found: f64, most: Option<f64>) -> Row {
    Row {
        ours: Some(Figures::from([("value", found)])),
        checked_value: Some(found),
        bound: Bound::AtMost,
        ..Row::new(name, most, None)
    }
}

/// Builds a row with the rates of both sides in MB/s, and their ratio.
pub(super) fn rates(ours: &[f64], peer: &[f64], aim: f64) -> Row {
    let figures = |of: &[f64]| Some(Figures::from([("value", median(of).unwrap_or_default())]));
    Row {
        ours: figures(ours),
        peer: figures(peer),
        ratio: paired::ratio(ours, peer),
        ..Row::new("MB/s", Some(aim), None)
    }
}
