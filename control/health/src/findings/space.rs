//! Reports, for `ubsctl doctor` and `ubsctl status`, the stores that are full or running out of space.

use super::finding::{Finding, Level};
use crate::free_space::{largest_volumes, remedies};
use crate::text::size;
use control_api::{StoreReport, StoreView};

/// Checks the space of an online store. `mark` is the high-water mark in percent.
pub(super) fn finding(s: &StoreView, report: &StoreReport, mark: u32) -> Option<Finding> {
    if !report.is_filling(mark) {
        return None;
    }
    let percent = report.used_percent();
    let reserved = match report.reserved_free_bytes {
        0 => String::new(),
        bytes => format!(", and {} more are reserved", size(bytes)),
    };
    let usage = if percent > report.data_percent() {
        format!("has {percent} % of its metadata pages in use")
    } else {
        let (used, all) = (size(report.used_bytes), size(report.size_bytes));
        format!("is {percent} % full ({used} of {all}{reserved})")
    };
    let (level, effect) = if report.is_full() {
        (Level::Problem, "has no space for writes".to_owned())
    } else if report.is_low() {
        (
            Level::Warning,
            "has no space for resilvers or new replicas".to_owned(),
        )
    } else {
        (
            Level::Warning,
            format!("receives no new replicas at {mark} % or more"),
        )
    };
    let found = format!(
        "{} on {} {usage} and {effect}{}",
        s.id,
        s.server_name,
        largest_volumes(s)
    );
    Some(Finding::new(level, "store", found, remedies(s)))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::store;
    use control_api::FreeSpace;

    #[test]
    fn a_filling_store_is_a_warning_and_a_full_one_a_problem() {
        let found = |used_percent, space| {
            let mut store = store(used_percent, 0);
            store.report.as_mut().unwrap().space = space;
            finding(&store, store.report.as_ref().unwrap(), 85)
        };
        assert_eq!(found(84, FreeSpace::Ample), None);
        for (used_percent, space, level, effect) in [
            (
                85,
                FreeSpace::Ample,
                Level::Warning,
                "no new replicas at 85 %",
            ),
            (98, FreeSpace::Low, Level::Warning, "no space for resilvers"),
            (50, FreeSpace::Full, Level::Problem, "no space for writes"),
        ] {
            let found = found(used_percent, space).unwrap();
            assert!(
                found.level == level && found.found.contains(effect),
                "{found:?}"
            );
        }
    }
}
