//! Builds the rows of the scale benchmarks, most of which compare one value with an upper bound.

use crate::suite::report::{Bound, Figures, Row};

pub(super) fn at_most(name: &str, found: f64, aim: f64) -> Row {
    Row {
        ours: Some(Figures::from([("value", found)])),
        checked_value: Some(found),
        bound: Bound::AtMost,
        ..Row::new(name, Some(aim), None)
    }
}
