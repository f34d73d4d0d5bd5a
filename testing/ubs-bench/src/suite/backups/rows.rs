//! Builds the report rows that the backup benchmarks share.

use crate::suite::report::{Bound, Figures, Row};

pub(super) fn value_row(name: &str, found: f64, most: Option<f64>) -> Row {
    Row {
        ours: Some(Figures::from([("value", found)])),
        checked_value: Some(found),
        bound: Bound::AtMost,
        ..Row::new(name, most, None)
    }
}
