//! Builds the report rows of the store benchmarks.

use super::fixture::Rate;
use crate::suite::paired::{self, Pairs, median};
use crate::suite::report::{Bound, Figures, Row};

pub(super) fn value(value: f64) -> Option<Figures> {
    Some(Figures::from([("value", value)]))
}

pub(super) fn iops_row(name: String, found: &Pairs<Rate>) -> Row {
    rate_row(name, found, "iops", |rate| rate.iops, Bound::AtLeast)
}

/// Builds a row with the CPU time per request, in microseconds.
pub(super) fn cpu_row(name: String, found: &Pairs<Rate>) -> Row {
    rate_row(name, found, "value", |rate| rate.cpu_us, Bound::AtMost)
}

pub(super) fn steps_row(name: String, found: &Pairs<Rate>) -> Row {
    rate_row(name, found, "value", |rate| rate.steps, Bound::AtMost)
}

fn rate_row(
    name: String,
    found: &Pairs<Rate>,
    unit: &'static str,
    of: fn(&Rate) -> f64,
    bound: Bound,
) -> Row {
    let [a, b] = [&found.a, &found.b].map(|side| side.iter().map(of).collect::<Vec<_>>());
    let figures = |of: &[f64]| Some(Figures::from([(unit, median(of).unwrap_or_default())]));
    Row {
        ours: figures(&a),
        peer: figures(&b),
        ratio: paired::ratio(&a, &b),
        bound,
        ..Row::new(name, None, None)
    }
}
